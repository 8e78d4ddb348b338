//! The settings of `server`. Flags override the environment, which overrides the settings file,
//! which overrides the defaults. Only this module reads a settings file. clap has already merged
//! the environment with the flags.
//!
//! ```text
//!   flags, variables ─┐
//!   settings file ────┴─> text, with its source (`given`) ── one parser for each setting ──> ServerSettings
//! ```

mod aws;
mod backups;
mod container;
mod credentials;
mod diagnostics;
mod etcd;
mod file;
mod flags;
mod given;
mod local;
mod location;
mod otel;

use std::ffi::OsStr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum as _;
use kontiki::admin::Problem;
use kontiki::{EtcdOptions, Level, NodeId, RaftOptions, limits};

pub use backups::Backups;
pub use credentials::{CredentialSources, Credentials};
pub use diagnostics::Diagnostics;
use file::SettingsFile;
pub use file::{Mention, SettingList};
pub use flags::{CredentialArgs, LogFormat, ServerArgs};
use given::{Given, Source, Sources};
pub use local::LocalServer;
pub use location::TypedLocation;
pub use otel::{CollectorTls, TraceExport};

use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::paths;
use crate::text::{bare, unquoted};
use crate::values::addresses::{self, Addresses, PORT};
use crate::values::{amounts, node};

/// The default time after which an unresponsive node is declared dead.
const DEAD_AFTER: Duration = Duration::from_secs(600);
/// The default time for which old versions remain readable.
const RETENTION: Duration = Duration::from_millis(limits::RETENTION_MS);
/// The accepted heartbeat intervals. Two fixed timeouts rule out a longer interval. First, a node's
/// copy of the access rules counts as current for 5 s, but always appears at least ten heartbeats
/// old. Second, the etcd front end reports "no leader" after 2.5 s, while an idle follower can
/// appear up to six heartbeats stale.
const HEARTBEATS: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_millis(300);
/// The minimum of the setting `rules_max_age`, in heartbeat intervals.
const RULES_AGE_HEARTBEATS_MIN: u64 = 50;

/// The merged settings of one node.
#[derive(Clone, Debug, PartialEq)]
pub struct ServerSettings {
    pub data: PathBuf,
    pub node_id: NodeId,
    /// Whether the user has set the node id. Otherwise the node looks for its address in `members`.
    pub has_node_id: bool,
    /// The address to serve gRPC on.
    pub listen: String,
    /// The gRPC address that other nodes and clients connect to.
    pub advertise: Option<String>,
    /// The address to serve HTTP on, if any.
    pub http: Option<String>,
    /// Additional host names under which the web console is served. Each is stored with a port,
    /// which is ignored.
    pub console_hosts: Vec<String>,
    pub etcd: EtcdOptions,
    /// The sources of the etcd port's own certificates.
    pub etcd_credentials: CredentialSources,
    /// The initial members. Empty for a single-node cluster.
    pub members: Vec<(NodeId, String)>,
    /// Whether the members were given without ids.
    pub is_list_plain: bool,
    /// The addresses of an existing cluster to join, if any.
    pub join: Vec<String>,
    pub zone: String,
    /// The preferred zone for leaders, or empty.
    pub leader_zone: String,
    /// Whether leaders are spread at any load.
    pub spread_leaders: bool,
    /// The number of replicas per partition of a new cluster, if given.
    pub replicas: Option<u32>,
    /// The time after which an unresponsive node is declared dead.
    pub dead_after: Duration,
    /// The Raft timers, which derive from the heartbeat interval.
    pub raft: RaftOptions,
    /// How long old versions can be read.
    pub retention: Duration,
    /// The rate for sending snapshots to other nodes, in bytes per second. `None` uses the default.
    pub snapshot_rate: Option<u64>,
    /// The disk space reserved for the Raft log, in bytes. `None` uses the default.
    pub disk_reserve: Option<u64>,
    /// The memory budget. `None` derives it from the machine's memory.
    pub memory: Option<Budget>,
    /// The size of the block cache in bytes. `None` derives it from the memory budget.
    pub cache_size: Option<usize>,
    /// The number of the engine's background threads. `None` derives it from the number of cores.
    pub background_jobs: Option<u32>,
    /// The highest cluster level (feature version) that the node agrees to. `None` means the
    /// newest.
    pub level_max: Option<Level>,
    /// The initial partitioning of a new cluster, if given.
    pub partitioning: Option<InitialPartitioning>,
    /// The cluster's name. If empty, the name in the data directory is used.
    pub cluster_name: String,
    /// The sources of the node's secret or certificates.
    pub credentials: CredentialSources,
    /// Whether the node may serve callers without credentials on any address.
    pub insecure: bool,
    /// Whether `insecure` applies until the node gets credentials.
    pub was_open: bool,
    /// Whether metrics are served without authentication.
    pub http_open: bool,
    /// The maximum age of the node's copy of the access rules.
    pub rules_max_age: Option<Duration>,
    /// How long the node may take to leave its cluster after SIGTERM. With `None`, it stays a
    /// member.
    pub leave_timeout: Option<Duration>,
    pub diagnostics: Diagnostics,
    pub backups: Backups,
    /// The log filter from the settings file.
    pub log: Option<String>,
    /// The log format from the settings file.
    pub log_format: Option<LogFormat>,
    /// Warnings about values that are used literally, but may have been meant differently.
    pub doubts: Vec<String>,
    /// Problems with the settings that `kontiki doctor` should list.
    pub problems: Vec<Problem>,
    /// The settings that the settings file mentions.
    pub in_file: Vec<Mention>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Budget {
    pub bytes: usize,
    /// A description of where the budget comes from, for the log.
    pub source: String,
}

/// The initial partitioning of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitialPartitioning {
    /// This many partitions that divide the key space evenly.
    Even(u32),
    /// Partitions with these split keys.
    At(Vec<Bytes>),
}

impl InitialPartitioning {
    /// Parses a list of split keys. Keys in text encoding are not trimmed.
    pub fn at(list: &SettingList, encoding: Encoding) -> Result<Self, Failure> {
        let typed: Vec<&str> = match list {
            SettingList::Joined(line) => unquoted(line.trim()).unwrap_or(line).split(',').collect(),
            SettingList::Single(keys) => keys.iter().map(String::as_str).collect(),
        };
        let typed =
            typed.into_iter().map(|key| if encoding == Encoding::Text { key } else { key.trim() });
        let typed: Vec<&str> = typed.filter(|key| !key.is_empty()).collect();
        let trimmed: Vec<&str> = typed.iter().map(|key| key.trim()).collect();
        if !typed.is_sorted() && trimmed.is_sorted() {
            return Err(Failure::usage(format!(
                "the boundaries must be in ascending order, and a leading space is part of a key; \
                 give {}",
                trimmed.join(",")
            )));
        }
        Ok(Self::At(
            typed
                .iter()
                .map(|key| encoding.decode_key("boundary", key))
                .collect::<Result<_, _>>()?,
        ))
    }
}

impl ServerSettings {
    /// Merges the flags with the settings file and the defaults. The node itself checks that the
    /// values are consistent.
    pub fn load(args: ServerArgs, encoding: Encoding) -> Result<Self, Failure> {
        let (file, path) = SettingsFile::named(args.get("config"))?;
        let container = args.container.clone();
        let merged = Self::merge(args, container.with_defaults(file), &path, encoding)?;
        Ok(container.complete(merged))
    }

    /// Returns the address at which others reach this node, as far as it can be derived from the
    /// settings.
    pub fn address(&self) -> &str {
        let goes_by_id = self.has_node_id
            || addresses::on_loopback(self.listen.trim_start_matches("https://")).is_some();
        let as_member = self
            .members
            .iter()
            .find(|(id, _)| goes_by_id && *id == self.node_id)
            .map(|(_, address)| address);
        self.advertise.as_ref().or(as_member).unwrap_or(&self.listen).trim_start_matches("https://")
    }

    fn merge(
        args: ServerArgs,
        file: SettingsFile,
        path: &Path,
        encoding: Encoding,
    ) -> Result<Self, Failure> {
        let mut from = Sources::new(&args, &file, path);
        let credentials = CredentialSources::of_server(&args, &file, &from)?;
        let etcd_credentials = CredentialSources::of_etcd(&args, &file, path)?;
        let etcd = etcd::options(&from)?;
        let diagnostics = Diagnostics::merge(&from)?;
        let backups = Backups::merge(&from)?;
        let data = path_setting(args.get("data"), file.line("data"), path)?.ok_or_else(|| {
            Failure::config(
                "no data directory is given: use --data DIR, KONTIKI_DATA, or data = \"DIR\" in \
                 the settings file",
            )
        })?;

        from.keep_one_of(["members", "join"])?;
        if let (Some(join), Some(node_id)) = (from.get("join"), from.get("node_id"))
            && join.source == node_id.source
            && join.source > Source::File
        {
            return Err(Failure::config(format!(
                "{node_id} is given with {join}: a node that joins is given its number; leave it \
                 out"
            )));
        }

        from.keep_one_of(["partitions", "boundaries"])?;
        let partitioning = match from.get("boundaries") {
            Some(boundaries) => Some(
                InitialPartitioning::at(&boundaries.lines, encoding)
                    .map_err(|failure| boundaries.refused(&failure.message))?,
            ),
            None => from.read("partitions", amounts::count)?.map(InitialPartitioning::Even),
        };

        let is_tls_only = from.asks_for_tls(&["listen", "advertise", "members", "join"]);
        let listen = from.read("listen", |typed| addresses::listened(typed, Some(PORT)))?;
        let listen = listen.unwrap_or_else(|| format!("127.0.0.1:{PORT}"));

        // If the advertised address has no port, it gets the port of the listen address.
        let port = addresses::port_of(&listen).filter(|port| *port > 0);
        let line = |name: &str| from.get(name).map(|given| given.line());
        let list = |typed: &str| addresses::list(typed).map(|Addresses(each)| each);
        let word = |typed: &str| {
            LogFormat::from_str(bare(typed), true).map_err(|_| "give text or json".to_owned())
        };
        let names = ["zone", "leader_zone", "cluster_name"].map(|name| from.get(name));

        let raft = from.read("heartbeat", raft_timers)?.unwrap_or_default();
        let rules_max_age = from.read("rules_max_age", |typed| rules_age(typed, &raft))?;
        Ok(Self {
            backups: backups.outside(&data)?,
            data,
            has_node_id: from.get("node_id").is_some(),
            node_id: from.read("node_id", node)?.unwrap_or(NodeId(1)),
            advertise: from.read("advertise", |typed| addresses::called(typed, port))?,
            listen: with_scheme(listen, is_tls_only),
            http: from
                .read("http", |typed| addresses::listened(typed, None))?
                .map(|http| with_scheme(http, from.asks_for_tls(&["http"]))),
            console_hosts: from.read("console_hosts", list)?.unwrap_or_default(),
            etcd,
            etcd_credentials,
            is_list_plain: line("members").is_some_and(|line| addresses::is_plain_list(&line)),
            members: from.read("members", addresses::members)?.unwrap_or_default(),
            join: from.read("join", list)?.unwrap_or_default(),
            replicas: from.read("replicas", amounts::count)?,
            dead_after: from.read("dead_after", amounts::duration)?.unwrap_or(DEAD_AFTER),
            raft,
            retention: from.read("retention", amounts::period)?.unwrap_or(RETENTION),
            snapshot_rate: from.read("snapshot_rate", amounts::rate)?,
            disk_reserve: from.read("disk_reserve", amounts::bytes)?,
            memory: from.get("memory").as_ref().map(budget).transpose()?,
            cache_size: from.read("cache_size", |typed| at_least(1 << 20, typed))?,
            background_jobs: from.read("background_jobs", amounts::within::<2, 64>)?,
            level_max: from.read("level_max", level)?,
            partitioning,
            credentials,
            insecure: from.is_on("insecure")?,
            http_open: from.is_on("http_open")?,
            rules_max_age,
            leave_timeout: from.read("leave_timeout", amounts::duration)?,
            diagnostics,
            doubts: names.iter().flatten().filter_map(quoted).collect(),
            problems: Vec::new(),
            log: file.line("log"),
            in_file: file.mentions,
            was_open: args.container.was_open.is_some(),
            zone: line("zone").unwrap_or_default(),
            leader_zone: line("leader_zone").unwrap_or_default(),
            spread_leaders: from.is_on("spread_leaders")?,
            cluster_name: line("cluster_name").unwrap_or_default(),

            log_format: from.read("log_format", word)?,
        })
    }
}

fn budget(given: &Given) -> Result<Budget, Failure> {
    Ok(Budget {
        bytes: given.parse(|typed| at_least(limits::MEMORY_BYTES_MIN, typed))?,
        source: format!("set by {given}"),
    })
}

/// Parses a heartbeat interval, and scales all default Raft timers in proportion to it.
fn raft_timers(typed: &str) -> Result<RaftOptions, String> {
    let heartbeat = amounts::duration(typed)?;
    if !HEARTBEATS.contains(&heartbeat) {
        return Err(format!(
            "give a time from {:?} to {:?}, with its unit",
            HEARTBEATS.start(),
            HEARTBEATS.end()
        ));
    }
    let heartbeat_ms = heartbeat.as_millis() as u64;
    let default = RaftOptions::default();
    let scaled = |default_ms: u64| default_ms * heartbeat_ms / default.heartbeat_ms;
    Ok(RaftOptions {
        heartbeat_ms,
        election_min_ms: scaled(default.election_min_ms),
        election_max_ms: scaled(default.election_max_ms),
        rest_after_ms: scaled(default.rest_after_ms),
    })
}

/// Parses `rules_max_age`, which must be longer than a Raft election. With the default Raft timers,
/// the node checks that minimum itself.
fn rules_age(typed: &str, raft: &RaftOptions) -> Result<Duration, String> {
    let age = amounts::duration(typed)?;
    let heartbeat_ms = raft.heartbeat_ms;
    let least = Duration::from_millis(RULES_AGE_HEARTBEATS_MIN * heartbeat_ms);
    if age < least && *raft != RaftOptions::default() {
        return Err(format!(
            "with a heartbeat of {heartbeat_ms} ms, give at least {least:?}: an election must not \
             lock users out"
        ));
    }
    Ok(age)
}

/// Parses a size of at least `least` bytes.
fn at_least(least: usize, typed: &str) -> Result<usize, String> {
    let bytes = usize::try_from(amounts::bytes(typed)?).unwrap_or(usize::MAX);
    if bytes < least {
        Err(format!("that is too little; give at least {}MiB", least >> 20))
    } else {
        Ok(bytes)
    }
}

/// Formats a listen address for the node, with `https://` if it must serve only TLS.
fn with_scheme(address: String, is_tls_only: bool) -> String {
    if is_tls_only { format!("https://{address}") } else { address }
}

/// Parses a cluster level that this program supports.
pub fn level(typed: &str) -> Result<Level, String> {
    let level = amounts::count(typed)
        .ok()
        .map(Level)
        .filter(|level| (Level::OLDEST..=Level::NEWEST).contains(level));
    level.ok_or_else(|| {
        format!(
            "give a level from {} to {}; `kontiki status` shows the present one",
            Level::OLDEST,
            Level::NEWEST
        )
    })
}

/// Returns a warning if a name is enclosed in quotes. The quotes are not stripped, because they may
/// have been part of the name since the cluster was created.
fn quoted(name: &Given) -> Option<String> {
    unquoted(name.line().trim())?;
    Some(format!("{name} is {}, and the quotes are a part of the name", name.line()))
}

/// Returns the path from a flag or variable, or otherwise from the settings file at `path`.
fn path_setting(
    typed: Option<&OsStr>,
    line: Option<String>,
    path: &Path,
) -> Result<Option<PathBuf>, Failure> {
    let typed = typed.filter(|typed| !typed.is_empty()).map(|typed| (typed, Path::new("")));
    // A path in the settings file is relative to that file, not to the working directory.
    let folder = path.parent().unwrap_or(Path::new(""));
    let in_file = line.as_ref().filter(|line| !line.is_empty()).map(|line| (line.as_ref(), folder));
    typed
        .or(in_file)
        .map(|(given, folder)| paths::setting(given, folder).map_err(Failure::config))
        .transpose()
}

#[cfg(test)]
mod tests;
