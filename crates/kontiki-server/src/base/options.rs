//! The options of a node, and their validation. Only `kontiki-cli` reads files and the environment; every other caller
//! fills this struct.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use kontiki_raft::{HistoryOptions, LogRetention, RaftOptions, SnapshotOptions};
use kontiki_storage::engine::RocksOptions;
use kontiki_storage::log::LogOptions;
use kontiki_types::address::{of_https, without_url};
use kontiki_types::limits::{self, NODES_MAX, PARTITIONS_MAX, REPLICAS_MAX};
use kontiki_types::partition::even_boundaries;
use kontiki_types::{Bytes, Error, ErrorKind, Level, NodeId};

use crate::base::etcd::EtcdOptions;
use crate::base::security::SecurityOptions;

/// The listen address that stands for any free port on loopback.
pub const LISTEN_ANYWHERE: &str = "127.0.0.1:0";
/// The default name of a new cluster.
pub(crate) const DEFAULT_CLUSTER_NAME: &str = "kontiki";
/// The maximum length of a cluster name, which is used as a label in logs and metrics.
const CLUSTER_NAME_BYTES_MAX: usize = 128;
/// The maximum length of a zone name, which is only compared and displayed.
const ZONE_BYTES_MAX: usize = 128;
/// The upper bound for concurrency limits: more than any node can serve, but small enough not to overflow a counter.
const AT_ONCE_MAX: usize = 1 << 20;
/// The smallest allowed value of `dead_after`.
const DEAD_AFTER_MIN: Duration = Duration::from_secs(1);

/// The settings of one node. `NodeOptions { data_dir, ..NodeOptions::default() }` is a single node that serves its own
/// process.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The directory that holds all of this node's data. Required. It is created if it is missing, and only one process can
    /// use it at a time.
    pub data_dir: PathBuf,
    /// The id of this node in its cluster, starting at 1. A node that lost its disk rejoins under a new id. Default 1. A node
    /// that is started through `NodeBuilder` needs no id, because it finds itself in `members` by its address.
    pub node_id: NodeId,
    /// The cluster's name, the same on all members. A data directory with a different name is refused. Default: empty,
    /// which adopts the name from the data directory or from the cluster being joined. A new cluster is then called
    /// `kontiki`.
    pub cluster_name: String,
    /// The `host:port` on which to serve gRPC to clients and peers. Port 0 selects any free port and is only for a single
    /// node. An address that other machines can reach needs [`NodeOptions::security`]. With the prefix `https://`, the node
    /// neither accepts nor makes gRPC connections without TLS. Default: empty, which opens no port. The node then serves only its
    /// own process, and must be the only member.
    pub listen: String,
    /// The address at which others reach this node, if it differs from its member address (or, for a single node, from
    /// `listen`).
    pub advertise: Option<String>,
    /// The `host:port` on which to serve `/metrics`, `/livez` and `/readyz` over HTTP. Port 0 selects any free port.
    /// Default: disabled. With the prefix `https://`, the port refuses plaintext.
    pub http_listen: Option<String>,
    /// The founding members of the cluster and their addresses, including this node. All of them must be given the same list. On
    /// later starts, the list supplies the members' current addresses and may be omitted, because the data directory remembers
    /// them. An empty list creates a single-node cluster.
    pub members: Vec<(NodeId, String)>,
    /// Addresses of nodes in an existing cluster. A node with a new directory joins that cluster and is assigned its id. On
    /// later starts the list is optional, and is used to find members that have moved. Default: none.
    pub join: Vec<String>,
    /// The node's failure domain, such as a rack or data centre. The replicas of a partition are placed in different zones
    /// where possible. Default: none.
    pub zone: String,
    /// The number of replicas per partition, once there are enough nodes. An even number is rounded down to an odd one.
    /// Used only when the cluster is created; `Client::set_replicas` changes it later. Default 3.
    pub replicas: u32,
    /// A node that has not responded for this long is considered dead until it returns, and its replicas are rebuilt on
    /// other nodes. Default 10 min.
    pub dead_after: Duration,
    /// The number of partitions that a new cluster starts with. Ignored later. Default 1.
    pub partitions: u32,
    /// Explicit split keys, as an alternative to `partitions`: sorted user keys. `n` boundaries make `n + 1` partitions.
    /// Default: evenly spaced.
    pub boundaries: Vec<Bytes>,
    /// Raft timers; the same on all members.
    pub raft: RaftOptions,
    /// How the Raft log is divided into segments.
    pub log: LogOptions,
    /// How much of the Raft log is kept. Each node trims at its own threshold, between 50% and 100% of `bytes_per_group` and
    /// `node_bytes`, so that the nodes do not all trim at once. If this option is left at its default, extra log is kept so that
    /// a node that is down can catch up. With any other value, no extra log is kept for such a node.
    pub log_retention: LogRetention,
    /// How long old versions of the keys can be read.
    pub history: HistoryOptions,
    /// Limits on the snapshots that catch up replicas.
    pub snapshots: SnapshotOptions,
    /// How much memory and how many threads the storage engine takes.
    pub engine: RocksOptions,
    /// Limits on concurrent requests.
    pub admission: AdmissionOptions,
    /// Whether the node that leads the system partition places leaders, spreads replicas, replaces missing replicas, and
    /// splits and merges partitions. Default true.
    pub balance: bool,
    /// The highest cluster level that this node lets its cluster reach. While any node holds the level down, all nodes can
    /// be rolled back to the previous version of the program, and the features of higher levels are unavailable. Default:
    /// the highest level that the program supports.
    pub level_max: Level,
    /// Encryption and access control.
    pub security: SecurityOptions,
    /// The etcd front end.
    pub etcd: EtcdOptions,
}

/// Limits on a node's concurrent requests. A request beyond them is rejected immediately with `Overloaded`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmissionOptions {
    /// The maximum number of concurrent key reads. Each holds its keys and a response, usually a few KiB. Default 8192.
    pub reads_max: usize,
    /// The maximum number of concurrent scan pages. Each may hold 1 MiB and keeps a core busy for about a millisecond. The
    /// limit is 16 times higher for pages of at most 1024 rows. Default 64.
    pub scans_max: usize,
    /// The maximum total size of writes in flight. The log and the followers hold another copy of them. Default 128 MiB.
    pub write_bytes_max: usize,
    /// The maximum number of calls that this node forwards to other nodes at a time for its callers. Default 8192.
    pub forwards_max: usize,
}

/// Checks the value of an option that names a zone.
pub(crate) fn check_zone(option: &str, zone: &str) -> Result<(), Error> {
    if zone.len() > ZONE_BYTES_MAX {
        return Err(config(format!("{option} has {} bytes; give it at most {ZONE_BYTES_MAX}", zone.len())));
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
        Self { reads_max: 8192, scans_max: 64, write_bytes_max: 128 * 1024 * 1024, forwards_max: 8192 }
    }
}

impl Default for NodeOptions {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::new(),
            node_id: NodeId(1),
            cluster_name: String::new(),
            listen: String::new(),
            advertise: None,
            http_listen: None,
            members: Vec::new(),
            join: Vec::new(),
            zone: String::new(),
            replicas: 3,
            dead_after: Duration::from_secs(600),
            partitions: 1,
            boundaries: Vec::new(),
            raft: RaftOptions::default(),
            log: LogOptions::default(),
            log_retention: LogRetention::default(),
            history: HistoryOptions::default(),
            snapshots: SnapshotOptions::default(),
            engine: RocksOptions::default(),
            admission: AdmissionOptions::default(),
            balance: true,
            level_max: Level::NEWEST,
            security: SecurityOptions::default(),
            etcd: EtcdOptions::default(),
        }
    }
}

impl NodeOptions {
    /// Checks everything that can be checked without touching disk or network. Each error names the option, its value,
    /// and what to do (`ErrorKind::Config`).
    pub fn check(&self) -> Result<(), Error> {
        if self.data_dir.as_os_str().is_empty() {
            return Err(config("data_dir is not set; give the directory that holds this node's data"));
        }

        if self.node_id.0 == 0 {
            return Err(config("node_id is 0; node ids start at 1"));
        }

        if self.cluster_name.len() > CLUSTER_NAME_BYTES_MAX {
            let length = self.cluster_name.len();
            return Err(config(format!("cluster_name has {length} bytes; give it at most {CLUSTER_NAME_BYTES_MAX}")));
        }

        self.check_listen()?;
        self.check_other_ports()?;
        self.check_members()?;
        self.check_place()?;
        self.check_partitions()?;
        self.check_admission()?;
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
        self.log_retention.check()?;
        self.history.check()?;
        self.snapshots.check()?;
        self.raft.check()
    }

    /// Whether the node opens a gRPC port.
    pub(crate) fn listens(&self) -> bool {
        !self.listen.is_empty()
    }

    fn check_listen(&self) -> Result<(), Error> {
        if !self.listens() {
            let given =
                [("members", !self.members.is_empty()), ("join", !self.join.is_empty()), ("advertise", self.advertise.is_some())];
            let Some((option, _)) = given.iter().find(|(_, is_given)| *is_given) else { return Ok(()) };
            return Err(config(format!("{option} is given without listen, so no node could reach this one; set listen")));
        }

        let (listen_host, listen_port) = host_and_port("listen", &self.listen)?;
        if let Some(advertise) = &self.advertise {
            reachable("advertise", advertise)?;
        } else if self.members.is_empty() && is_wildcard(listen_host) {
            return Err(config(format!(
                "listen is {}, which no other process can connect to as it is; set advertise to the address that others use",
                self.listen
            )));
        }

        if listen_port == 0 && self.members.len() > 1 {
            return Err(config(format!(
                "listen is {}, any free port, but the other members must know the port; set listen to this node's member address",
                self.listen
            )));
        }
        Ok(())
    }

    fn check_other_ports(&self) -> Result<(), Error> {
        if let Some(http) = &self.http_listen {
            let (_, port) = host_and_port("http_listen", http)?;
            if port != 0 && *http == self.listen {
                return Err(config(format!("listen and http_listen are both {http}; give HTTP a port of its own")));
            }
        }

        let listens = self.etcd.listens();
        for (at, &(etcd, kind)) in listens.iter().enumerate() {
            let option = kind.option();
            let is_fixed = host_and_port(option, etcd)?.1 != 0;
            if is_fixed && (etcd == self.listen || Some(etcd) == self.http_listen.as_deref()) {
                return Err(config(format!("{option} is {etcd}, as is listen or http_listen; give etcd a port of its own")));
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
            return Err(config(format!("members lists {} nodes, the limit is {NODES_MAX}", self.members.len())));
        }

        let mut ids = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        for (id, address) in &self.members {
            if id.0 == 0 {
                return Err(config(format!("members lists node 0 at {address}; node ids start at 1")));
            }
            reachable("a member's address", address)?;
            if !ids.insert(*id) {
                return Err(config(format!("members lists {id} twice; each node has one entry")));
            }
            if !addresses.insert(address) {
                return Err(config(format!("members lists the address {address} twice; each node has its own")));
            }
        }

        if !ids.contains(&self.node_id) {
            let listed: Vec<_> = ids.iter().map(NodeId::to_string).collect();
            let own = self.node_id;
            let listed = listed.join(", ");
            return Err(config(format!("node_id is {own}, but members lists only {listed}; correct one of them")));
        }
        Ok(())
    }

    fn check_place(&self) -> Result<(), Error> {
        if !self.join.is_empty() && !self.members.is_empty() {
            return Err(config(
                "join and members are both given; members is for a new cluster, join for an existing one: give one",
            ));
        }
        self.join.iter().try_for_each(|address| reachable("join", address))?;
        check_zone("zone", &self.zone)?;
        if !(1..=REPLICAS_MAX).contains(&self.replicas) {
            return Err(config(format!("replicas is {}; give 1 to {REPLICAS_MAX}, preferably 3 or 5", self.replicas)));
        }
        if self.dead_after < DEAD_AFTER_MIN {
            let given = self.dead_after.as_millis();
            let least = DEAD_AFTER_MIN.as_millis();
            return Err(config(format!(
                "dead_after is {given} ms; give at least {least}: a restart must not look like a node failure"
            )));
        }
        Ok(())
    }

    fn check_partitions(&self) -> Result<(), Error> {
        let wanted = self.partitions;
        if wanted == 0 || wanted >= PARTITIONS_MAX {
            let most = PARTITIONS_MAX - 1;
            return Err(config(format!("partitions is {wanted}; give 1 to {most} (one more is the system's own)")));
        }

        if self.boundaries.is_empty() {
            return Ok(());
        }

        let parts = self.boundaries.len() + 1;
        if parts >= PARTITIONS_MAX as usize {
            return Err(config(format!("boundaries cut the keys into {parts} partitions, the limit is {}", PARTITIONS_MAX - 1)));
        }
        if wanted != 1 && wanted as usize != parts {
            return Err(config(format!("partitions is {wanted}, but boundaries make {parts}; give only one of the two")));
        }

        for boundary in &self.boundaries {
            limits::check_user_key(boundary).map_err(|reject| config(format!("a boundary is not a valid key: {reject}")))?;
        }

        if let Some(pair) = self.boundaries.windows(2).find(|pair| pair[0] >= pair[1]) {
            let first = kontiki_types::key::display(&pair[0]);
            let second = kontiki_types::key::display(&pair[1]);
            return Err(config(format!(
                "boundaries must be in ascending order, but `{first}` comes before `{second}`; sort them, without repeats"
            )));
        }
        Ok(())
    }

    fn check_admission(&self) -> Result<(), Error> {
        let AdmissionOptions { reads_max, scans_max, write_bytes_max, forwards_max } = self.admission;
        let counts = [("reads_max", reads_max), ("scans_max", scans_max), ("forwards_max", forwards_max)];
        if let Some((name, count)) = counts.iter().find(|(_, count)| !(1..=AT_ONCE_MAX).contains(count)) {
            return Err(config(format!("admission.{name} is {count}; give 1 (with 0 nothing would be served) to {AT_ONCE_MAX}")));
        }
        // The largest request must fit, and the semaphore counts in 32 bits.
        if !(limits::REQUEST_BYTES_MAX..=1 << 29).contains(&write_bytes_max) {
            let least = limits::REQUEST_BYTES_MAX;
            let most = 1 << 29;
            return Err(config(format!("admission.write_bytes_max is {write_bytes_max}; give {least} (one request) to {most}")));
        }
        Ok(())
    }

    /// Strips `https://` from the listen addresses, and returns which ports had it.
    pub(crate) fn take_tls_only(&mut self) -> Result<TlsOnly, Error> {
        let has_credentials = self.security.has_credentials();
        let take = |option: &str, addr: &mut String| match of_https(addr).map(str::to_owned) {
            Some(_) if !has_credentials => Err(config(format!(
                "{option} asks for TLS, and there are no credentials; give the node a secret or certificates"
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
        if self.boundaries.is_empty() { even_boundaries(self.partitions) } else { self.boundaries.clone() }
    }
}

fn config(message: impl Into<String>) -> Error {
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
    let port = port.parse().map_err(|_| config(format!("{option} is `{address}`, whose port is not 0 to 65535; {example}")))?;
    Ok((host, port))
}

/// Checks that another process could connect to the address.
fn reachable(option: &str, address: &str) -> Result<(), Error> {
    let (host, port) = host_and_port(option, address)?;
    if port == 0 || is_wildcard(host) {
        return Err(config(format!("{option} is {address}, which no process can connect to; give a real host and port")));
    }
    Ok(())
}

fn is_wildcard(host: &str) -> bool {
    matches!(host, "0.0.0.0" | "[::]")
}

#[cfg(test)]
mod tests;
