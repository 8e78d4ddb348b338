//! The flags that are also settings: those of `server`, the credentials, and the log format. Most
//! can also be set by an environment variable or in the settings file. The values of `server` are
//! kept as text here, so that all three sources are parsed the same way.
//!
//! A secret is never passed as the value of a flag, because process listings show flags.

use std::ffi::{OsStr, OsString};

use clap::ValueHint::{DirPath, FilePath};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, ValueEnum, value_parser};

use self::Kind::{Dir, File, List, Location, One, Repeated, Switch};

/// What a setting holds. The text is the name of its value in the help.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    One(&'static str),
    /// Several values, which the settings file may give as a list.
    List(&'static str),
    /// A list whose flag may also be repeated.
    Repeated(&'static str),
    /// A boolean, which is true if the flag has no value.
    Switch,
    File,
    Dir,
    /// A directory or a URL.
    Location,
}

/// Declares `SETTINGS`, with each doc comment as the help of its setting.
macro_rules! settings {
    ($($(#[doc = $help:literal])+ $name:ident: $kind:expr,)*) => {
        /// The name, the kind and the help of each setting of `server`. Its flag, its variable and
        /// its key in the settings file all derive from its name.
        pub(super) const SETTINGS: &[(&str, Kind, &str)] =
            &[$((stringify!($name), $kind, concat!($($help),+))),*];
    };
}

settings! {
    /// A TOML file with the settings below, named as the flags are: node_id = 1
    config: File,
    /// Data directory of this node; created if it does not exist
    data: Dir,
    /// Id of this node in --members, from 1 [default: the entry with this node's address]
    node_id: One("N"),
    /// Address to serve gRPC on, for clients and other nodes; with https:// it accepts only TLS
    /// [default: 127.0.0.1:7601]
    listen: One("ADDR"),
    /// Address at which others reach this node, if it differs from --listen
    advertise: One("ADDR"),
    /// Address to serve /metrics, /livez, /readyz and the console on; with https:// it accepts only
    /// TLS [default: not served]
    http: One("ADDR"),
    /// More host names under which browsers reach the console of --http: NAME,NAME,...
    /// [default: IP addresses, localhost and the node's own names]
    console_hosts: Repeated("NAMES"),
    /// Addresses to serve the etcd API on, such as 127.0.0.1:2379,10.0.0.1:2379; one with https://
    /// accepts only TLS [default: not served]
    etcd: List("ADDRS"),
    /// Addresses at which etcd clients reach this node
    /// [default: the first of --etcd that is not on loopback, or else its first]
    etcd_advertise: List("ADDRS"),
    /// Namespace that holds the keys of etcd clients, created if it does not exist; the same on
    /// every node [default: etcd]
    etcd_namespace: One("NAME"),
    /// The etcd version that is reported to etcd clients [default: 3.5.33]
    etcd_version: One("VERSION"),
    /// Interval of progress notifications to idle etcd watchers; Kubernetes runs with 5s
    /// [default: 10m]
    etcd_progress_every: One("TIME"),
    /// Automatically compact etcd history older than this
    /// [default: only clients compact it, as in etcd]
    etcd_compact_after: One("TIME"),
    /// Automatically compact all etcd history but this many revisions, every 5m; with
    /// --etcd-compact-after, history stays while either keeps it [default: 0, which is off]
    etcd_keep_revisions: One("N"),
    /// Maximum number of operations in an etcd transaction; more than 65536 counts as that
    /// [default: 128]
    etcd_max_txn_ops: One("N"),
    /// Maximum size of an etcd write request; more than 32MiB counts as that [default: 1.5MiB]
    etcd_max_request_bytes: One("BYTES"),
    /// Oldest TLS version that etcd clients may use, 1.2 or 1.3; all other ports require 1.3
    /// [default: 1.2]
    etcd_tls_min_version: One("VERSION"),
    /// Origins of the web pages that may call --etcd from a browser: URL,..., * or none
    /// [default: none]
    etcd_cors: List("ORIGINS"),
    /// Time after which the unused token of an etcd client expires [default: 5m]
    etcd_token_ttl: One("TIME"),
    /// Until `etcdctl auth enable`, give a token to every etcd client that sends a password,
    /// without checking it
    etcd_any_password: Switch,
    /// Until `etcdctl auth enable`, let every client certificate of --tls-ca read and write all
    /// keys at --etcd, whatever its name; afterwards, accept no password without a certificate
    etcd_any_certificate: Switch,
    /// Until `etcdctl auth enable`, let etcd clients without credentials make every call, even in a
    /// closed cluster
    etcd_open: Switch,
    /// Certificate that etcd clients are shown, in PEM; reloaded when it changes
    /// [default: the node's]
    etcd_cert_file: File,
    /// Private key of --etcd-cert-file in PEM [default: in the same file]
    etcd_key_file: File,
    /// CAs from which every etcd client with TLS needs a certificate; until `etcdctl auth enable`,
    /// its holder may make every call
    etcd_trusted_ca_file: File,
    /// Take the common name of a certificate of --etcd-trusted-ca-file as the etcd user
    etcd_client_cert_auth: Switch,
    /// Addresses that serve only etcd's metrics and health checks, without asking for a user
    /// [default: not served]
    etcd_metrics: List("ADDRS"),
    /// The nodes that create the cluster: HOST:PORT,... or 1=HOST:PORT,2=HOST:PORT,... The same on
    /// every node; one that is not listed joins them [default: this node alone]
    members: Repeated("ADDRS"),
    /// Nodes of a running cluster, HOST:PORT,...: a node with an empty data directory joins it and
    /// is given an id. One that answers is enough
    join: Repeated("ADDRS"),
    /// Failure domain of the node, such as a rack, or HOST@ZONE: replicas of a partition are placed
    /// in different zones where possible
    zone: One("NAME"),
    /// Zone whose nodes lead all partitions that have a healthy replica there; the same on every
    /// node [default: none]
    leader_zone: One("NAME"),
    /// Always spread leaders evenly, instead of keeping them on one node until it is busy; the same
    /// on every node
    spread_leaders: Switch,
    /// Replicas per partition of a new cluster, once it has enough nodes: 1, 3, 5 or 7, and the
    /// same on every node. `kontiki replicas set` changes it later [default: 3]
    replicas: One("N"),
    /// How long a node may be unreachable before its replicas are rebuilt on other nodes; the same
    /// on every node [default: 10m]
    dead_after: One("TIME"),
    /// Raft heartbeat interval, from 100ms to 300ms; election timeouts grow in proportion. Raise it
    /// for slow links between nodes; the same on every node [default: 100ms]
    heartbeat: One("TIME"),
    /// How long old versions of a key stay readable, for snapshots and backups; the same on every
    /// node [default: 1h]
    retention: One("TIME"),
    /// Maximum bytes per second of snapshots sent to other nodes; a quarter of it while clients
    /// write [default: 64MiB, or four times the rate of writes if that is more]
    snapshot_rate: One("BYTES"),
    /// With less free disk space, writes that add data are refused
    /// [default: 128MiB plus the size of the data, but at most 2GiB or a quarter of the volume]
    disk_reserve: One("BYTES"),
    /// Memory budget, at least 128MiB: the sizes of caches, memtables and buffers derive from it
    /// [default: half of the cgroup's limit, or of the machine's memory]
    memory: One("BYTES"),
    /// Size of the storage engine's block cache [default: an eighth to a half of --memory]
    cache_size: One("BYTES"),
    /// Threads that flush and compact the storage engine's files
    /// [default: half of the cores, from 2 to 16]
    background_jobs: One("N"),
    /// Highest cluster level (cluster version) that this node agrees to: holds the level during an
    /// upgrade, so that a rollback stays possible [default: the newest that this program knows]
    level_max: One("N"),
    /// Initial number of partitions of a new cluster, split evenly by the first two bytes of the
    /// key; they split further as data and load grow [default: 1]
    partitions: One("N"),
    /// Partition boundaries of a new cluster, instead of even ones: KEY,KEY,... in the encoding of
    /// --encoding
    boundaries: Repeated("KEYS"),
    /// Name of the cluster, the same on every node; a data directory or cluster with another name
    /// is refused [default: the stored name, or kontiki for a new cluster]
    cluster_name: One("NAME"),
    /// Let every caller do everything, even from other machines, until `access close`. With
    /// credentials, accept plaintext too
    insecure: Switch,
    /// Serve /metrics and the console without authentication, even to other machines and in a
    /// closed cluster
    http_open: Switch,
    /// Refuse users once the node has been unable to confirm its access rules for this long
    /// [default: a disconnected node keeps its last known rules]
    rules_max_age: One("TIME"),
    /// On SIGTERM, leave the cluster for good: wait up to this long for the node's replicas to move
    /// to other nodes, and then stop. For nodes whose data directory does not come back
    /// [default: the node stops, and stays a member]
    leave_timeout: One("TIME"),
    /// A call that takes this long is logged with its stages, and listed by `kontiki slow`; off
    /// disables both [default: 250ms]
    slow_call: One("TIME"),
    /// Time within which the replicas of each partition are compared once in the background, at
    /// least 1s; off leaves only `kontiki check` [default: 7d]
    check_period: One("TIME"),
    /// OpenTelemetry collector to send traces to, without TLS, such as 127.0.0.1:4317; by
    /// OTLP/gRPC, or by OTLP/HTTP to port 4318 [default: that of the OTEL_ variables, or no traces]
    otlp: One("URL"),
    /// Share of the calls without a traceparent that are traced, from 0 to 1
    /// [default: that of the OTEL_ variables, or 0.01]
    trace_ratio: One("RATIO"),
    /// Where one elected node writes scheduled backups: a directory that all nodes share, or
    /// s3://BUCKET/PREFIX with the usual AWS_ variables; the same on every node
    /// [default: no scheduled backups]
    backup_to: Location,
    /// Interval of scheduled backups; they are incremental where possible, so keep it at half of
    /// --retention or less [default: 30m]
    backup_every: One("TIME"),
    /// Interval of scheduled full backups [default: 1d]
    backup_full_every: One("TIME"),
    /// Number of scheduled full backups that are kept with their incremental ones, or the period
    /// that stays restorable, such as 14d [default: 7d, and at least 7 full backups]
    backup_keep: One("N|TIME"),
}

/// Returns the flag of a setting, such as `--node-id` with the variable `KONTIKI_NODE_ID`.
fn flag(&(name, kind, help): &(&'static str, Kind, &'static str)) -> Arg {
    // clap needs static names, and a process builds its command only a few times.
    let long: &str = name.replace('_', "-").leak();
    let variable: &str = format!("KONTIKI_{}", name.to_uppercase()).leak();

    let arg = Arg::new(name).long(long).env(variable).help(help.trim_start());
    match kind {
        One(value) | List(value) => arg.value_name(value),
        Repeated(value) => arg.value_name(value).action(ArgAction::Append),
        Switch => arg.value_name("BOOL").num_args(0..=1).default_missing_value("true"),
        File => arg.value_name("FILE").value_hint(FilePath).value_parser(value_parser!(OsString)),
        Dir => arg.value_name("DIR").value_hint(DirPath).value_parser(value_parser!(OsString)),
        Location => arg.value_name("LOCATION").value_hint(DirPath),
    }
}

/// Flags of `server`. What is not given here, or empty, is taken from the environment, then from
/// the file of `--config`, then from the defaults.
#[derive(Debug, Default, Args)]
#[command(args = SETTINGS.iter().map(flag))]
pub struct ServerArgs {
    #[command(flatten)]
    pub container: ContainerArgs,
    /// The global options for credentials.
    #[arg(skip)]
    pub credentials: CredentialArgs,
    /// The value of each flag or variable that is given, after its name. Those of a repeated flag
    /// are joined with commas.
    #[arg(skip)]
    pub values: Vec<(String, OsString)>,
    /// The names of the values that came from variables rather than from the command line.
    #[arg(skip)]
    pub from_environment: Vec<String>,
}

impl ServerArgs {
    /// Takes the values from the matches of the command `server`.
    pub fn fill(&mut self, server: &Command, matches: &ArgMatches) {
        for name in server.get_arguments().map(|arg| arg.get_id().as_str()) {
            let Some(values) = matches.get_raw(name) else { continue };
            self.values.push((name.to_owned(), Vec::from_iter(values).join(OsStr::new(","))));
            if matches.value_source(name) == Some(ValueSource::EnvVariable) {
                self.from_environment.push(name.to_owned());
            }
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&OsStr> {
        self.values.iter().find(|(given, _)| given == name).map(|(_, value)| &**value)
    }
}

/// The defaults of the image and the package, and the facts that a pod learns when it is scheduled.
#[derive(Clone, Debug, Default, Args)]
pub struct ContainerArgs {
    /// Default of --data
    #[arg(long, hide = true)]
    pub(super) default_data: Option<String>,
    /// Default of --listen
    #[arg(long, hide = true)]
    pub(super) default_listen: Option<String>,
    /// Default of --http
    #[arg(long, hide = true)]
    pub(super) default_http: Option<String>,
    /// Addresses of the pod
    #[arg(long, hide = true, env = "KONTIKI_POD_IPS")]
    pub(super) pod_ips: Option<String>,
    /// Host of the pod
    #[arg(long, hide = true, env = "KONTIKI_POD_HOST")]
    pub(super) pod_host: Option<String>,
    /// Zone of the pod's host
    #[arg(long, hide = true, env = "KONTIKI_POD_ZONE")]
    pub(super) pod_zone: Option<String>,
    /// Counts as --insecure until the node gets credentials; set by the Debian package
    #[arg(long, hide = true, env = "KONTIKI_WAS_OPEN")]
    pub(super) was_open: Option<String>,
}

/// The credentials of a node or a client.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Credentials")]
pub struct CredentialArgs {
    /// This node's or client's certificate in PEM, with its intermediates; reloaded when it changes
    #[arg(
        long,
        global = true,
        env = "KONTIKI_TLS_CERT",
        value_name = "FILE",
        value_hint = FilePath
    )]
    pub tls_cert: Option<OsString>,
    /// Private key of --tls-cert in PEM [default: in the same file]
    #[arg(long, global = true, env = "KONTIKI_TLS_KEY", value_name = "FILE", value_hint = FilePath)]
    pub tls_key: Option<OsString>,
    /// Trusted CA certificates in PEM
    #[arg(long, global = true, env = "KONTIKI_TLS_CA", value_name = "FILE", value_hint = FilePath)]
    pub tls_ca: Option<OsString>,
    /// Name patterns that identify a certificate as a node's, such as '*.kv.example'
    /// [default: node.kontiki.internal; for a client, also the host that it calls]
    #[arg(long, global = true, env = "KONTIKI_NODE_NAMES", value_name = "PATTERNS")]
    pub node_names: Vec<String>,
    /// File with the cluster's secret, instead of certificates; a client that has the secret is
    /// root. Alternatively, put the secret itself in KONTIKI_SECRET
    #[arg(
        long,
        global = true,
        env = "KONTIKI_SECRET_FILE",
        value_name = "FILE",
        value_hint = FilePath
    )]
    pub secret_file: Option<OsString>,
    /// File with a user's access token, for a client. Alternatively, put the token itself in
    /// KONTIKI_TOKEN
    #[arg(
        long,
        global = true,
        env = "KONTIKI_TOKEN_FILE",
        value_name = "FILE",
        value_hint = FilePath
    )]
    pub token_file: Option<OsString>,
    /// Whether to ignore an access token from the environment, because the command line gives a
    /// secret or certificate but no token.
    #[arg(skip)]
    pub ignores_token: bool,
    /// Whether an address of `--endpoints` asks for TLS.
    #[arg(skip)]
    pub needs_tls: bool,
}

/// How the log is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
}

#[cfg(test)]
impl ServerArgs {
    /// Gives a setting as its flag would.
    pub fn with(mut self, name: &str, value: impl Into<OsString>) -> Self {
        self.values.retain(|(given, _)| given != name);
        self.values.push((name.to_owned(), value.into()));
        self
    }
}
