//! The options of a node, and their validation. Only `kontiki-cli` reads files and the environment;
//! every other caller fills this struct.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Dial;
use kontiki_raft::{HistoryOptions, LogRetention, RaftOptions, SnapshotOptions};
use kontiki_storage::engine::RocksOptions;
use kontiki_storage::log::LogOptions;
use kontiki_types::address::{of_https, without_url};
use kontiki_types::limits::{self, NODES_MAX, PARTITIONS_MAX, REPLICAS_MAX};
use kontiki_types::partition::even_boundaries;
use kontiki_types::replication::check_factor;
use kontiki_types::{Bytes, Error, ErrorKind, Level, NodeId, Reject};

use crate::base::env::threads::Threads;
use crate::base::etcd::{EtcdOptions, WriteSnapshot};
use crate::base::security::SecurityOptions;

/// The listen address that stands for any free port on loopback.
pub(crate) const LISTEN_ANYWHERE: &str = "127.0.0.1:0";
pub(crate) const DEFAULT_CLUSTER_NAME: &str = "kontiki";
/// The maximum length of a cluster name, which is used as a label in logs and metrics.
const CLUSTER_NAME_BYTES_MAX: usize = 128;
/// The maximum length of a zone name, which is only compared and displayed.
const ZONE_BYTES_MAX: usize = 128;
/// The upper bound for concurrency limits: more than any node can serve, but small enough not to
/// overflow a counter.
const AT_ONCE_MAX: usize = 1 << 20;
/// The smallest allowed value of `dead_after`.
const DEAD_AFTER_MIN: Duration = Duration::from_secs(1);

/// What a [`NodeBuilder`](crate::NodeBuilder) has been given. Its methods describe most fields.
/// Where a size is `None`, the node fits it to its memory budget, its volume or its load.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the builder's methods describe the fields")]
pub struct NodeOptions {
    pub data_dir: PathBuf,
    pub node_id: NodeId,
    /// Whether the node was given no id.
    pub(crate) finds_itself: bool,
    /// Whether the members were given without ids.
    pub(crate) is_list_plain: bool,
    /// Empty to adopt the name of the directory or of the cluster.
    pub cluster_name: String,
    /// Empty for no port.
    pub listen: String,
    pub advertise: Option<String>,
    pub http_listen: Option<String>,
    pub members: Vec<(NodeId, String)>,
    pub join: Vec<String>,
    /// Whether `members` or `join` was given, even as an empty list.
    pub(crate) expects_others: bool,
    pub zone: String,
    pub leader_zone: String,
    pub spreads_leaders: Option<bool>,
    pub replicas: u32,
    pub dead_after: Duration,
    pub partitions: u32,
    pub boundaries: Vec<Bytes>,
    /// Whether the boundaries are taken over from a former cluster. It is then unknown which of
    /// them a user requested, so the new cluster starts with merging off.
    pub inherits_split_keys: bool,
    pub balance: bool,
    pub level_max: Level,
    pub raft: RaftOptions,
    pub history: HistoryOptions,
    pub slow_call: Option<Duration>,
    pub check_period: Option<Duration>,

    pub memory_bytes: Option<usize>,
    pub cache_bytes: Option<usize>,
    pub background_jobs: Option<u32>,
    pub engine: Option<RocksOptions>,
    pub admission: Option<AdmissionOptions>,
    pub(crate) threads: Threads,

    pub log: Option<LogOptions>,
    pub log_retention: Option<LogRetention>,
    /// The chunks and timeouts of snapshots, which only tests change.
    pub snapshots: SnapshotOptions,
    pub snapshot_rate: Option<u64>,
    pub disk_reserve: Option<u64>,

    pub security: SecurityOptions,
    pub etcd: EtcdOptions,
    #[cfg_attr(
        not(feature = "etcd"),
        allow(dead_code, reason = "only the port of etcd serves snapshots")
    )]
    pub(crate) etcd_snapshots: Option<WriteSnapshot>,
    /// The version in the node's status and metrics. The `kontiki` program adds its commit here, so
    /// that this crate need not be compiled for each commit.
    pub version: Option<&'static str>,
    /// Makes the connections to other nodes. `kontiki local` uses it to cut and delay links.
    pub dial: Option<fn() -> Arc<dyn Dial>>,
}

/// Limits on a node's concurrent requests. A request beyond them is rejected immediately with
/// `Overloaded`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmissionOptions {
    /// The maximum number of concurrent key reads. Each holds its keys and a response, usually a
    /// few KiB. Default 8192.
    pub reads_max: usize,
    /// The maximum number of concurrent scan pages. Each may hold 1 MiB and keeps a core busy for
    /// about a millisecond. The limit is 16 times higher for pages of at most 1024 rows.
    /// Default 64.
    pub scans_max: usize,
    /// The maximum total size of writes in flight. The log and the followers hold another copy of
    /// them. Default 128 MiB.
    pub write_bytes_max: usize,
    /// The maximum number of calls that this node forwards to other nodes at a time for its
    /// callers. Default 8192.
    pub forwards_max: usize,
}

/// Checks the value of an option that names a zone.
fn check_zone(option: &str, zone: &str) -> Result<(), Error> {
    if zone.len() > ZONE_BYTES_MAX {
        return Err(config(format!(
            "{option} has {} bytes; give it at most {ZONE_BYTES_MAX}",
            zone.len()
        )));
    }
    Ok(())
}

/// The ports that refuse plaintext even while the cluster is open (unauthenticated).
#[derive(Clone, Copy, Debug)]
pub(crate) struct TlsOnly {
    pub(crate) grpc: bool,
    pub(crate) http: bool,
}

impl Default for AdmissionOptions {
    fn default() -> Self {
        Self {
            reads_max: 8192,
            scans_max: 64,
            write_bytes_max: 128 * 1024 * 1024,
            forwards_max: 8192,
        }
    }
}

impl AdmissionOptions {
    pub(crate) fn check(&self) -> Result<(), Error> {
        let Self { reads_max, scans_max, write_bytes_max, forwards_max } = *self;
        let counts =
            [("reads_max", reads_max), ("scans_max", scans_max), ("forwards_max", forwards_max)];
        if let Some((name, count)) =
            counts.iter().find(|(_, count)| !(1..=AT_ONCE_MAX).contains(count))
        {
            return Err(config(format!(
                "admission.{name} is {count}; give 1 (with 0 nothing would be served) to \
                 {AT_ONCE_MAX}"
            )));
        }
        // The largest request must fit, and the semaphore counts in 32 bits.
        if !(limits::REQUEST_BYTES_MAX..=1 << 29).contains(&write_bytes_max) {
            let least = limits::REQUEST_BYTES_MAX;
            let most = 1 << 29;
            return Err(config(format!(
                "admission.write_bytes_max is {write_bytes_max}; give {least} (one request) to \
                 {most}"
            )));
        }
        Ok(())
    }
}

impl Default for NodeOptions {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::new(),
            node_id: NodeId(1),
            finds_itself: true,
            is_list_plain: false,
            cluster_name: String::new(),
            listen: String::new(),
            advertise: None,
            http_listen: None,
            members: Vec::new(),
            join: Vec::new(),
            expects_others: false,
            zone: String::new(),
            leader_zone: String::new(),
            spreads_leaders: None,
            replicas: 3,
            dead_after: Duration::from_secs(600),
            partitions: 1,
            boundaries: Vec::new(),
            inherits_split_keys: false,
            balance: true,
            level_max: Level::NEWEST,
            raft: RaftOptions::default(),
            history: HistoryOptions::default(),
            slow_call: None,
            check_period: None,
            memory_bytes: None,
            cache_bytes: None,
            background_jobs: None,
            engine: None,
            admission: None,
            threads: Threads::default(),
            log: None,
            log_retention: None,
            snapshots: SnapshotOptions::default(),
            snapshot_rate: None,
            disk_reserve: None,
            security: SecurityOptions::default(),
            etcd: EtcdOptions::default(),
            etcd_snapshots: None,
            version: None,
            dial: None,
        }
    }
}

impl NodeOptions {
    /// Checks everything that can be checked without touching disk or network. Each error names the
    /// option, its value, and what to do (`ErrorKind::Config`).
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.data_dir.as_os_str().is_empty() {
            return Err(config(
                "data_dir is not set; give the directory that holds this node's data",
            ));
        }

        if self.node_id.0 == 0 {
            return Err(config("node_id is 0; node ids start at 1"));
        }

        if self.cluster_name.len() > CLUSTER_NAME_BYTES_MAX {
            let length = self.cluster_name.len();
            return Err(config(format!(
                "cluster_name has {length} bytes; give it at most {CLUSTER_NAME_BYTES_MAX}"
            )));
        }

        self.check_listen()?;
        self.check_other_ports()?;
        self.check_members()?;
        self.check_place()?;
        self.check_partitions()?;
        self.admission.as_ref().map_or(Ok(()), AdmissionOptions::check)?;
        if !(Level::OLDEST..=Level::NEWEST).contains(&self.level_max) {
            let oldest = Level::OLDEST;
            let newest = Level::NEWEST;
            return Err(config(format!(
                "level_max is {}; this program serves at the levels {oldest} to {newest}",
                self.level_max
            )));
        }

        self.security.check()?;
        self.etcd.check(self.security.has_credentials())?;
        self.log_retention.as_ref().map_or(Ok(()), LogRetention::check)?;
        self.history.check()?;
        self.given_snapshots().check()?;
        self.raft.check()
    }

    /// Returns the options of snapshots, with the rate that was set.
    pub(crate) fn given_snapshots(&self) -> SnapshotOptions {
        SnapshotOptions {
            bytes_per_second: self.snapshot_rate.unwrap_or(self.snapshots.bytes_per_second),
            ..self.snapshots.clone()
        }
    }

    /// Whether the node opens a gRPC port.
    pub(crate) fn listens(&self) -> bool {
        !self.listen.is_empty()
    }

    fn check_listen(&self) -> Result<(), Error> {
        if !self.listens() {
            let given = [
                ("members", !self.members.is_empty()),
                ("join", !self.join.is_empty()),
                ("advertise", self.advertise.is_some()),
            ];
            let Some((option, _)) = given.iter().find(|(_, is_given)| *is_given) else {
                return Ok(());
            };
            return Err(config(format!(
                "{option} is given without listen, so no node could reach this one; set listen"
            )));
        }

        let (listen_host, listen_port) = host_and_port("listen", &self.listen)?;
        if let Some(advertise) = &self.advertise {
            reachable("advertise", advertise)?;
        } else if self.members.is_empty() && is_wildcard(listen_host) {
            return Err(config(format!(
                "listen is {}, which no other process can connect to as it is; set advertise to \
                 the address that others use",
                self.listen
            )));
        }

        if listen_port == 0 && self.members.len() > 1 {
            return Err(config(format!(
                "listen is {}, any free port, but the other members must know the port; set listen \
                 to this node's member address",
                self.listen
            )));
        }
        Ok(())
    }

    fn check_other_ports(&self) -> Result<(), Error> {
        if let Some(http) = &self.http_listen {
            let (_, port) = host_and_port("http_listen", http)?;
            if port != 0 && *http == self.listen {
                return Err(config(format!(
                    "listen and http_listen are both {http}; give HTTP a port of its own"
                )));
            }
        }

        let listens = self.etcd.listens();
        for (at, &(etcd, kind)) in listens.iter().enumerate() {
            let option = kind.option();
            let is_fixed = host_and_port(option, etcd)?.1 != 0;
            if is_fixed && (etcd == self.listen || Some(etcd) == self.http_listen.as_deref()) {
                return Err(config(format!(
                    "{option} is {etcd}, as is listen or http_listen; give etcd a port of its own"
                )));
            }
            if is_fixed && listens[..at].iter().any(|(earlier, _)| *earlier == etcd) {
                return Err(config(format!("{option} has {etcd} twice; give each address once")));
            }
        }

        self.etcd.advertised().try_for_each(|(addr, _)| reachable("etcd.advertise", addr))
    }

    fn check_members(&self) -> Result<(), Error> {
        if self.members.is_empty() {
            return Ok(());
        }

        if self.members.len() > NODES_MAX {
            return Err(config(format!(
                "members lists {} nodes, the limit is {NODES_MAX}",
                self.members.len()
            )));
        }

        let mut ids = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        for (id, address) in &self.members {
            if id.0 == 0 {
                return Err(config(format!(
                    "members lists node 0 at {address}; node ids start at 1"
                )));
            }
            reachable("a member's address", address)?;
            if !ids.insert(*id) {
                return Err(config(format!("members lists {id} twice; each node has one entry")));
            }
            if !addresses.insert(address) {
                return Err(config(format!(
                    "members lists the address {address} twice; each node has its own"
                )));
            }
        }

        if !ids.contains(&self.node_id) {
            let listed: Vec<_> = ids.iter().map(NodeId::to_string).collect();
            let own = self.node_id;
            let listed = listed.join(", ");
            return Err(config(format!(
                "node_id is {own}, but members lists only {listed}; correct one of them"
            )));
        }
        Ok(())
    }

    fn check_place(&self) -> Result<(), Error> {
        if !self.join.is_empty() && !self.members.is_empty() {
            return Err(config(
                "join and members are both given; members is for a new cluster, join for an \
                 existing one: give one",
            ));
        }
        self.join.iter().try_for_each(|address| reachable("join", address))?;
        check_zone("zone", &self.zone)?;
        check_zone("leader_zone", &self.leader_zone)?;
        if !(1..=REPLICAS_MAX).contains(&self.replicas) {
            self.check_replicas()?;
        }
        if self.dead_after < DEAD_AFTER_MIN {
            let given = self.dead_after.as_millis();
            let least = DEAD_AFTER_MIN.as_millis();
            return Err(config(format!(
                "dead_after is {given} ms; give at least {least}: a restart must not look like a \
                 node failure"
            )));
        }
        Ok(())
    }

    /// Also refuses an even number. Only a new node must pass this, because any other has its
    /// cluster's number.
    pub(crate) fn check_replicas(&self) -> Result<(), Error> {
        match check_factor(self.replicas) {
            Err(Reject::Invalid { reason }) => Err(config(reason)),
            _ => Ok(()),
        }
    }

    fn check_partitions(&self) -> Result<(), Error> {
        let wanted = self.partitions;
        if wanted == 0 || wanted >= PARTITIONS_MAX {
            let most = PARTITIONS_MAX - 1;
            return Err(config(format!(
                "partitions is {wanted}; give 1 to {most} (one more is the system's own)"
            )));
        }

        if self.boundaries.is_empty() {
            return Ok(());
        }

        let parts = self.boundaries.len() + 1;
        if parts >= PARTITIONS_MAX as usize {
            return Err(config(format!(
                "boundaries cut the keys into {parts} partitions, the limit is {}",
                PARTITIONS_MAX - 1
            )));
        }
        if wanted != 1 && wanted as usize != parts {
            return Err(config(format!(
                "partitions is {wanted}, but boundaries make {parts}; give only one of the two"
            )));
        }

        for boundary in &self.boundaries {
            limits::check_user_key(boundary)
                .map_err(|reject| config(format!("a boundary is not a valid key: {reject}")))?;
        }

        if let Some(pair) = self.boundaries.windows(2).find(|pair| pair[0] >= pair[1]) {
            let first = kontiki_types::key::display(&pair[0]);
            let second = kontiki_types::key::display(&pair[1]);
            return Err(config(format!(
                "boundaries must be in ascending order, but `{first}` comes before `{second}`; \
                 sort them, without repeats"
            )));
        }
        Ok(())
    }

    /// Strips `https://` from the listen addresses, and returns which ports had it.
    pub(crate) fn take_tls_only(&mut self) -> Result<TlsOnly, Error> {
        let has_credentials = self.security.has_credentials();
        let take = |option: &str, addr: &mut String| match of_https(addr).map(str::to_owned) {
            Some(_) if !has_credentials => Err(config(format!(
                "{option} asks for TLS, and there are no credentials; give the node a secret or \
                 certificates"
            ))),
            Some(plain) => {
                *addr = plain;
                Ok(true)
            }
            None => Ok(false),
        };
        let http = self.http_listen.as_mut().map_or(Ok(false), |addr| take("http_listen", addr))?;
        Ok(TlsOnly { grpc: take("listen", &mut self.listen)?, http })
    }

    /// Normalizes all addresses to `host:port`, the form in which nodes store and compare them.
    pub(crate) fn without_urls(mut self) -> Self {
        let optional = [&mut self.advertise, &mut self.http_listen];
        let listed = self.members.iter_mut().map(|(_, addr)| addr).chain(&mut self.join);
        for addr in optional.into_iter().flatten().chain(listed).chain([&mut self.listen]) {
            *addr = without_url(addr).to_owned();
        }
        self
    }

    /// The name of a cluster that this node creates.
    pub(crate) fn new_cluster_name(&self) -> &str {
        if self.cluster_name.is_empty() { DEFAULT_CLUSTER_NAME } else { &self.cluster_name }
    }

    /// Returns the user keys at which a new cluster is split into partitions.
    #[doc(alias = "split_keys")]
    pub fn cuts(&self) -> Vec<Bytes> {
        if self.boundaries.is_empty() {
            even_boundaries(self.partitions)
        } else {
            self.boundaries.clone()
        }
    }
}

/// Builds an error about the options.
pub(crate) fn config(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Config, message)
}

/// Splits `host:port`; a host may be an IPv6 address in brackets.
fn host_and_port<'a>(option: &str, address: &'a str) -> Result<(&'a str, u16), Error> {
    let example = "give host:port, such as 127.0.0.1:7601";
    let Some((host, port)) = without_url(address).rsplit_once(':') else {
        return Err(config(format!("{option} is `{address}`, which has no port; {example}")));
    };
    let bare_ipv6 = host.contains(':') && !(host.starts_with('[') && host.ends_with(']'));
    if host.is_empty() || bare_ipv6 || host.contains(['/', ' ', '@']) {
        return Err(config(format!("{option} is `{address}`, which has no valid host; {example}")));
    }
    let port = port.parse().map_err(|_| {
        config(format!("{option} is `{address}`, whose port is not 0 to 65535; {example}"))
    })?;
    Ok((host, port))
}

/// Checks that another process could connect to the address.
fn reachable(option: &str, address: &str) -> Result<(), Error> {
    let (host, port) = host_and_port(option, address)?;
    if port == 0 || is_wildcard(host) {
        return Err(config(format!(
            "{option} is {address}, which no process can connect to; give a real host and port"
        )));
    }
    Ok(())
}

fn is_wildcard(host: &str) -> bool {
    matches!(host, "0.0.0.0" | "[::]")
}

#[cfg(test)]
mod tests;
