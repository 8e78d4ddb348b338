//! The flags that are also settings: those of `server`, the credentials, and the log format. Most
//! can also be set by an environment variable or in the settings file. The values of `server` are
//! kept as text here, so that all three sources are parsed the same way.
//!
//! A secret is never passed as the value of a flag, because process listings show flags.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::ValueHint::{DirPath, FilePath};
use clap::{Arg, Args, ValueEnum};
use serde::Deserialize;

use super::file::{self, Mention, SettingList, SettingValue};
use crate::failure::Failure;

/// Declares `ServerArgs` and `SettingsFile` from one list of fields. `=>` gives a setting's type in
/// the file, and `or` gives its spelling with dashes. Braces hold fields that only the file has,
/// because their flags are global options.
macro_rules! server_settings {
    ($(
        $(#[$($attribute:tt)*])*
        pub $name:ident: $kind:ident $(<$inner:ident>)? $(=> $value:ident $(or $alias:tt)?)? $({ $($global:tt)* })?,
    )*) => {
        /// Flags of `server`. What is not given here, or empty, is taken from the environment, then
        /// from the file of `--config`, then from the defaults.
        #[derive(Debug, Default, Args)]
        pub struct ServerArgs {
            $($(#[$($attribute)*])* pub $name: $kind $(<$inner>)?,)*
        }

        /// The contents of a settings file. An unknown name is an error, because a typo would
        /// otherwise silently leave a setting at its default.
        #[derive(Debug, Default, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct SettingsFile {
            $(
                $($(#[serde(alias = $alias)])? pub $name: Option<$value>,)?
                $($($global)*)?
            )*
            pub log: Option<SettingValue>,
            #[serde(alias = "log-format")]
            pub log_format: Option<SettingValue>,
            #[serde(skip)]
            pub mentions: Vec<Mention>,
        }

        /// Lists each setting's name, the value of its flag or variable, and its value in the file.
        pub(super) fn texts(
            args: &ServerArgs,
            file: &SettingsFile,
        ) -> Vec<(&'static str, String, Option<SettingList>)> {
            vec![
                $($((
                    stringify!($name),
                    joined(&args.$name),
                    file.$name.clone().map(<$value>::into),
                ),)?)*
                ("log_format", String::new(), file.log_format.clone().map(SettingValue::into)),
            ]
        }
    };
}

/// Combines the values of a repeated flag.
fn joined<'a, T: AsRef<OsStr> + 'a>(values: impl IntoIterator<Item = &'a T>) -> String {
    values.into_iter().map(|value| value.as_ref().to_string_lossy()).collect::<Vec<_>>().join(",")
}

trait Switch {
    /// Makes a flag take a boolean value, which is true if it is left out.
    fn switch(self) -> Self;
}

impl Switch for Arg {
    fn switch(self) -> Self {
        self.num_args(0..=1).default_missing_value("true").value_name("BOOL")
    }
}

server_settings! {
    /// A TOML file with the settings below, named as the flags are: node_id = 1
    #[arg(long, env = "KONTIKI_CONFIG", value_name = "FILE", value_hint = FilePath)]
    pub config: Option<OsString>,
    /// Data directory of this node; created if it does not exist
    #[arg(long, env = "KONTIKI_DATA", value_name = "DIR", value_hint = DirPath)]
    pub data: Option<OsString> => SettingValue,
    /// Id of this node in --members, from 1 [default: the entry with this node's address]
    #[arg(long, env = "KONTIKI_NODE_ID", value_name = "N")]
    pub node_id: Option<String> => SettingValue or "node-id",
    /// Address to serve gRPC on, for clients and other nodes; with https:// it accepts only TLS
    /// [default: 127.0.0.1:7601]
    #[arg(long, env = "KONTIKI_LISTEN", value_name = "ADDR")]
    pub listen: Option<String> => SettingValue,
    /// Address at which others reach this node, if it differs from --listen
    #[arg(long, env = "KONTIKI_ADVERTISE", value_name = "ADDR")]
    pub advertise: Option<String> => SettingValue,
    /// Address to serve /metrics, /livez, /readyz and the console on; with https:// it accepts only
    /// TLS [default: not served]
    #[arg(long, env = "KONTIKI_HTTP", value_name = "ADDR")]
    pub http: Option<String> => SettingValue,
    /// More host names under which browsers reach the console of --http: NAME,NAME,...
    /// [default: IP addresses, localhost and the node's own names]
    #[arg(long, env = "KONTIKI_CONSOLE_HOSTS", value_name = "NAMES")]
    pub console_hosts: Vec<String> => SettingList or "console-hosts",
    /// Addresses to serve the etcd API on, such as 127.0.0.1:2379,10.0.0.1:2379; one with https://
    /// accepts only TLS [default: not served]
    #[arg(long, env = "KONTIKI_ETCD", value_name = "ADDRS")]
    pub etcd: Option<String> => SettingList,
    /// Addresses at which etcd clients reach this node
    /// [default: the first of --etcd that is not on loopback, or else its first]
    #[arg(long, env = "KONTIKI_ETCD_ADVERTISE", value_name = "ADDRS")]
    pub etcd_advertise: Option<String> => SettingList or "etcd-advertise",
    /// Namespace that holds the keys of etcd clients, created if it does not exist; the same on
    /// every node [default: etcd]
    #[arg(long, env = "KONTIKI_ETCD_NAMESPACE", value_name = "NAME")]
    pub etcd_namespace: Option<String> => SettingValue or "etcd-namespace",
    /// The etcd version that is reported to etcd clients [default: 3.5.33]
    #[arg(long, env = "KONTIKI_ETCD_VERSION", value_name = "VERSION")]
    pub etcd_version: Option<String> => SettingValue or "etcd-version",
    /// Interval of progress notifications to idle etcd watchers; Kubernetes runs with 5s
    /// [default: 10m]
    #[arg(long, env = "KONTIKI_ETCD_PROGRESS_EVERY", value_name = "TIME")]
    pub etcd_progress_every: Option<String> => SettingValue or "etcd-progress-every",
    /// Automatically compact etcd history older than this
    /// [default: only clients compact it, as in etcd]
    #[arg(long, env = "KONTIKI_ETCD_COMPACT_AFTER", value_name = "TIME")]
    pub etcd_compact_after: Option<String> => SettingValue or "etcd-compact-after",
    /// Automatically compact all etcd history but this many revisions, every 5m; with
    /// --etcd-compact-after, history stays while either keeps it [default: 0, which is off]
    #[arg(long, env = "KONTIKI_ETCD_KEEP_REVISIONS", value_name = "N")]
    pub etcd_keep_revisions: Option<String> => SettingValue or "etcd-keep-revisions",
    /// Maximum number of operations in an etcd transaction; more than 65536 counts as that
    /// [default: 128]
    #[arg(long, env = "KONTIKI_ETCD_MAX_TXN_OPS", value_name = "N")]
    pub etcd_max_txn_ops: Option<String> => SettingValue or "etcd-max-txn-ops",
    /// Maximum size of an etcd write request; more than 32MiB counts as that [default: 1.5MiB]
    #[arg(long, env = "KONTIKI_ETCD_MAX_REQUEST_BYTES", value_name = "BYTES")]
    pub etcd_max_request_bytes: Option<String> => SettingValue or "etcd-max-request-bytes",
    /// Oldest TLS version that etcd clients may use, 1.2 or 1.3; all other ports require 1.3
    /// [default: 1.2]
    #[arg(long, env = "KONTIKI_ETCD_TLS_MIN_VERSION", value_name = "VERSION")]
    pub etcd_tls_min_version: Option<String> => SettingValue or "etcd-tls-min-version",
    /// Origins of the web pages that may call --etcd from a browser: URL,..., * or none
    /// [default: none]
    #[arg(long, env = "KONTIKI_ETCD_CORS", value_name = "ORIGINS")]
    pub etcd_cors: Option<String> => SettingList or "etcd-cors",
    /// Time after which the unused token of an etcd client expires [default: 5m]
    #[arg(long, env = "KONTIKI_ETCD_TOKEN_TTL", value_name = "TIME")]
    pub etcd_token_ttl: Option<String> => SettingValue or "etcd-token-ttl",
    /// Until `etcdctl auth enable`, give a token to every etcd client that sends a password,
    /// without checking it
    #[arg(long, env = "KONTIKI_ETCD_ANY_PASSWORD", switch())]
    pub etcd_any_password: Option<String> => SettingValue or "etcd-any-password",
    /// Until `etcdctl auth enable`, let every client certificate of --tls-ca read and write all
    /// keys at --etcd, whatever its name; afterwards, accept no password without a certificate
    #[arg(long, env = "KONTIKI_ETCD_ANY_CERTIFICATE", switch())]
    pub etcd_any_certificate: Option<String> => SettingValue or "etcd-any-certificate",
    /// Until `etcdctl auth enable`, let etcd clients without credentials make every call, even in a
    /// closed cluster
    #[arg(long, env = "KONTIKI_ETCD_OPEN", switch())]
    pub etcd_open: Option<String> => SettingValue or "etcd-open",
    /// Certificate that etcd clients are shown, in PEM; reloaded when it changes
    /// [default: the node's]
    #[arg(long, env = "KONTIKI_ETCD_CERT_FILE", value_name = "FILE", value_hint = FilePath)]
    pub etcd_cert_file: Option<OsString> => SettingValue or "etcd-cert-file",
    /// Private key of --etcd-cert-file in PEM [default: in the same file]
    #[arg(long, env = "KONTIKI_ETCD_KEY_FILE", value_name = "FILE", value_hint = FilePath)]
    pub etcd_key_file: Option<OsString> => SettingValue or "etcd-key-file",
    /// CAs from which every etcd client with TLS needs a certificate; until `etcdctl auth enable`,
    /// its holder may make every call
    #[arg(long, env = "KONTIKI_ETCD_TRUSTED_CA_FILE", value_name = "FILE", value_hint = FilePath)]
    pub etcd_trusted_ca_file: Option<OsString> => SettingValue or "etcd-trusted-ca-file",
    /// Take the common name of a certificate of --etcd-trusted-ca-file as the etcd user
    #[arg(long, env = "KONTIKI_ETCD_CLIENT_CERT_AUTH", switch())]
    pub etcd_client_cert_auth: Option<String> => SettingValue or "etcd-client-cert-auth",
    /// Addresses that serve only etcd's metrics and health checks, without asking for a user
    /// [default: not served]
    #[arg(long, env = "KONTIKI_ETCD_METRICS", value_name = "ADDRS")]
    pub etcd_metrics: Option<String> => SettingList or "etcd-metrics",
    /// The nodes that create the cluster: HOST:PORT,... or 1=HOST:PORT,2=HOST:PORT,... The same on
    /// every node; one that is not listed joins them [default: this node alone]
    #[arg(long, env = "KONTIKI_MEMBERS", value_name = "ADDRS")]
    pub members: Vec<String> => SettingList,
    /// Nodes of a running cluster, HOST:PORT,...: a node with an empty data directory joins it and
    /// is given an id. One that answers is enough
    #[arg(long, env = "KONTIKI_JOIN", value_name = "ADDRS")]
    pub join: Vec<String> => SettingList,
    /// Failure domain of the node, such as a rack, or HOST@ZONE: replicas of a partition are placed
    /// in different zones where possible
    #[arg(long, env = "KONTIKI_ZONE", value_name = "NAME")]
    pub zone: Option<String> => SettingValue,
    /// Zone whose nodes lead all partitions that have a healthy replica there; the same on every
    /// node [default: none]
    #[arg(long, env = "KONTIKI_LEADER_ZONE", value_name = "NAME")]
    pub leader_zone: Option<String> => SettingValue or "leader-zone",
    /// Always spread leaders evenly, instead of keeping them on one node until it is busy; the same
    /// on every node
    #[arg(long, env = "KONTIKI_SPREAD_LEADERS", switch())]
    pub spread_leaders: Option<String> => SettingValue or "spread-leaders",
    /// Replicas per partition of a new cluster, once it has enough nodes: 1, 3, 5 or 7, and the
    /// same on every node. `kontiki replicas set` changes it later [default: 3]
    #[arg(long, env = "KONTIKI_REPLICAS", value_name = "N")]
    pub replicas: Option<String> => SettingValue,
    /// How long a node may be unreachable before its replicas are rebuilt on other nodes; the same
    /// on every node [default: 10m]
    #[arg(long, env = "KONTIKI_DEAD_AFTER", value_name = "TIME")]
    pub dead_after: Option<String> => SettingValue or "dead-after",
    /// Raft heartbeat interval, from 100ms to 300ms; election timeouts grow in proportion. Raise it
    /// for slow links between nodes; the same on every node [default: 100ms]
    #[arg(long, env = "KONTIKI_HEARTBEAT", value_name = "TIME")]
    pub heartbeat: Option<String> => SettingValue,
    /// How long old versions of a key stay readable, for snapshots and backups; the same on every
    /// node [default: 1h]
    #[arg(long, env = "KONTIKI_RETENTION", value_name = "TIME")]
    pub retention: Option<String> => SettingValue,
    /// Maximum bytes per second of snapshots sent to other nodes; a quarter of it while clients
    /// write [default: 64MiB, or four times the rate of writes if that is more]
    #[arg(long, env = "KONTIKI_SNAPSHOT_RATE", value_name = "BYTES")]
    pub snapshot_rate: Option<String> => SettingValue or "snapshot-rate",
    /// With less free disk space, writes that add data are refused
    /// [default: 128MiB plus the size of the data, but at most 2GiB or a quarter of the volume]
    #[arg(long, env = "KONTIKI_DISK_RESERVE", value_name = "BYTES")]
    pub disk_reserve: Option<String> => SettingValue or "disk-reserve",
    /// Memory budget, at least 128MiB: the sizes of caches, memtables and buffers derive from it
    /// [default: half of the cgroup's limit, or of the machine's memory]
    #[arg(long, env = "KONTIKI_MEMORY", value_name = "BYTES")]
    pub memory: Option<String> => SettingValue,
    /// Size of the storage engine's block cache [default: an eighth to a half of --memory]
    #[arg(long, env = "KONTIKI_CACHE_SIZE", value_name = "BYTES")]
    pub cache_size: Option<String> => SettingValue or "cache-size",
    /// Threads that flush and compact the storage engine's files
    /// [default: half of the cores, from 2 to 16]
    #[arg(long, env = "KONTIKI_BACKGROUND_JOBS", value_name = "N")]
    pub background_jobs: Option<String> => SettingValue or "background-jobs",
    /// Highest cluster level (cluster version) that this node agrees to: holds the level during an
    /// upgrade, so that a rollback stays possible [default: the newest that this program knows]
    #[arg(long, env = "KONTIKI_LEVEL_MAX", value_name = "N")]
    pub level_max: Option<String> => SettingValue or "level-max",
    /// Initial number of partitions of a new cluster, split evenly by the first two bytes of the
    /// key; they split further as data and load grow [default: 1]
    #[arg(long, env = "KONTIKI_PARTITIONS", value_name = "N")]
    pub partitions: Option<String> => SettingValue,
    /// Partition boundaries of a new cluster, instead of even ones: KEY,KEY,... in the encoding of
    /// --encoding
    #[arg(long, env = "KONTIKI_BOUNDARIES", value_name = "KEYS")]
    pub boundaries: Vec<String> => SettingList,
    /// Name of the cluster, the same on every node; a data directory or cluster with another name
    /// is refused [default: the stored name, or kontiki for a new cluster]
    #[arg(long, env = "KONTIKI_CLUSTER_NAME", value_name = "NAME")]
    pub cluster_name: Option<String> => SettingValue or "cluster-name",
    /// The global options for credentials.
    #[arg(skip)]
    pub credentials: CredentialArgs {
        #[serde(alias = "tls-cert")]
        pub tls_cert: Option<SettingValue>,
        #[serde(alias = "tls-key")]
        pub tls_key: Option<SettingValue>,
        #[serde(alias = "tls-ca")]
        pub tls_ca: Option<SettingValue>,
        #[serde(alias = "node-names")]
        pub node_names: Option<SettingList>,
        #[serde(alias = "secret-file")]
        pub secret_file: Option<SettingValue>,
    },
    /// Let every caller do everything, even from other machines, until `access close`. With
    /// credentials, accept plaintext too
    #[arg(long, env = "KONTIKI_INSECURE", switch())]
    pub insecure: Option<String> => SettingValue,
    /// Serve /metrics and the console without authentication, even to other machines and in a
    /// closed cluster
    #[arg(long, env = "KONTIKI_HTTP_OPEN", switch())]
    pub http_open: Option<String> => SettingValue or "http-open",
    /// Refuse users once the node has been unable to confirm its access rules for this long
    /// [default: a disconnected node keeps its last known rules]
    #[arg(long, env = "KONTIKI_RULES_MAX_AGE", value_name = "TIME")]
    pub rules_max_age: Option<String> => SettingValue or "rules-max-age",
    /// On SIGTERM, leave the cluster for good: wait up to this long for the node's replicas to move
    /// to other nodes, and then stop. For nodes whose data directory does not come back
    /// [default: the node stops, and stays a member]
    #[arg(long, env = "KONTIKI_LEAVE_TIMEOUT", value_name = "TIME")]
    pub leave_timeout: Option<String> => SettingValue or "leave-timeout",
    /// A call that takes this long is logged with its stages, and listed by `kontiki slow`; off
    /// disables both [default: 250ms]
    #[arg(long, env = "KONTIKI_SLOW_CALL", value_name = "TIME")]
    pub slow_call: Option<String> => SettingValue or "slow-call",
    /// Time within which the replicas of each partition are compared once in the background, at
    /// least 1s; off leaves only `kontiki check` [default: 7d]
    #[arg(long, env = "KONTIKI_CHECK_PERIOD", value_name = "TIME")]
    pub check_period: Option<String> => SettingValue or "check-period",
    /// OpenTelemetry collector to send traces to, without TLS, such as 127.0.0.1:4317; by
    /// OTLP/gRPC, or by OTLP/HTTP to port 4318 [default: that of the OTEL_ variables, or no traces]
    #[arg(long, env = "KONTIKI_OTLP", value_name = "URL")]
    pub otlp: Option<String> => SettingValue,
    /// Share of the calls without a traceparent that are traced, from 0 to 1
    /// [default: that of the OTEL_ variables, or 0.01]
    #[arg(long, env = "KONTIKI_TRACE_RATIO", value_name = "RATIO")]
    pub trace_ratio: Option<String> => SettingValue or "trace-ratio",
    /// Where one elected node writes scheduled backups: a directory that all nodes share, or
    /// s3://BUCKET/PREFIX with the usual AWS_ variables; the same on every node
    /// [default: no scheduled backups]
    #[arg(long, env = "KONTIKI_BACKUP_TO", value_name = "LOCATION", value_hint = DirPath)]
    pub backup_to: Option<String> => SettingValue or "backup-to",
    /// Interval of scheduled backups; they are incremental where possible, so keep it at half of
    /// --retention or less [default: 30m]
    #[arg(long, env = "KONTIKI_BACKUP_EVERY", value_name = "TIME")]
    pub backup_every: Option<String> => SettingValue or "backup-every",
    /// Interval of scheduled full backups [default: 1d]
    #[arg(long, env = "KONTIKI_BACKUP_FULL_EVERY", value_name = "TIME")]
    pub backup_full_every: Option<String> => SettingValue or "backup-full-every",
    /// Number of scheduled full backups that are kept with their incremental ones, or the period
    /// that stays restorable, such as 14d [default: 7d, and at least 7 full backups]
    #[arg(long, env = "KONTIKI_BACKUP_KEEP", value_name = "N|TIME")]
    pub backup_keep: Option<String> => SettingValue or "backup-keep",
    #[command(flatten)]
    pub container: ContainerArgs,
    /// The names of the settings whose values came from environment variables rather than from the
    /// command line.
    #[arg(skip)]
    pub from_environment: Vec<String>,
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

impl SettingsFile {
    /// Reads a file.
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let (file, mentions): (Self, _) = file::read(path)?;
        Ok(Self { mentions, ..file })
    }

    /// Reads the file that `--config` names, if it names one, and also returns its path.
    pub(super) fn named(config: Option<&OsStr>) -> Result<(Self, PathBuf), Failure> {
        let Some(config) = config.filter(|config| !config.is_empty()) else {
            return Ok(Default::default());
        };
        let path = crate::paths::setting(config, Path::new("")).map_err(Failure::config)?;
        Ok((Self::read(&path)?, path))
    }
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
