//! The builder for applications that embed a node: one method per option, each with a default that suits a single node.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use kontiki_client::Dial;
use kontiki_raft::{LogRetention, RaftOptions};
use kontiki_storage::engine::RocksOptions;
use kontiki_storage::log::LogOptions;
use kontiki_tls::{Certificates, Secret};
use kontiki_types::{Bytes, Error, Level, NodeId};

use crate::base::env::threads::Threads;
use crate::base::options::{AdmissionOptions, NodeOptions};
use crate::start::member_list::Naming;
use crate::start::node::Node;
use crate::start::site::BuilderOptions;

impl Node {
    /// Opens a single-node store in `data_dir`, and creates the directory if it is missing. The node listens on no port, so
    /// only this process can reach it, through [`Node::client`].
    ///
    /// This is short for `Node::builder(data_dir).start()`, and fails like [`Node::start`]. To grow the store
    /// into a cluster, start the same directory with [`NodeBuilder::listen`], and let other nodes [`NodeBuilder::join`] it.
    /// From then on, `open` fails with `ErrorKind::Config`.
    pub async fn open(data_dir: impl Into<PathBuf>) -> Result<Self, Error> {
        Self::builder(data_dir).start().await
    }

    /// Returns a builder for a node that keeps its data in `data_dir`. By default the node forms a single-node cluster,
    /// serves this process, and listens on no port.
    pub fn builder(data_dir: impl Into<PathBuf>) -> NodeBuilder {
        let options = NodeOptions { data_dir: data_dir.into(), ..NodeOptions::default() };
        let naming = Naming { finds_itself: true, is_list_plain: false };
        NodeBuilder { options, more: BuilderOptions { naming, ..BuilderOptions::default() } }
    }
}

/// The settings of a node that is about to start. Each one is documented on the field of [`NodeOptions`] with the same
/// name.
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it is started"]
pub struct NodeBuilder {
    options: NodeOptions,
    more: BuilderOptions,
}

impl NodeBuilder {
    /// This node's id in its cluster, starting at 1. Without an id, the node finds itself in [`NodeBuilder::members`] by its
    /// address.
    pub fn node_id(mut self, id: impl Into<NodeId>) -> Self {
        self.options.node_id = id.into();
        self.more.naming.finds_itself = false;
        self
    }

    /// The cluster's name, the same on all members.
    pub fn cluster_name(mut self, name: impl Into<String>) -> Self {
        self.options.cluster_name = name.into();
        self
    }

    /// Where to serve gRPC, `host:port`. An address that other machines can reach needs a [secret](NodeBuilder::secret),
    /// [certificates](NodeBuilder::certificates) or [`NodeBuilder::insecure`]. Default: no port.
    pub fn listen(mut self, addr: impl Into<String>) -> Self {
        self.options.listen = addr.into();
        self.more.explicit.listen = true;
        self
    }

    /// The address at which others reach this node, if it differs from its member address (or, for a single node, from the
    /// listen address).
    pub fn advertise(mut self, addr: impl Into<String>) -> Self {
        self.options.advertise = Some(addr.into());
        self
    }

    /// Where to serve `/metrics`, `/livez` and `/readyz`, `host:port`. An address that other machines can reach needs credentials
    /// or [`NodeBuilder::http_open`].
    pub fn http(mut self, addr: impl Into<String>) -> Self {
        self.options.http_listen = Some(addr.into());
        self
    }

    /// Serves the metrics without authentication, even to other machines and in a closed cluster.
    pub fn http_open(mut self) -> Self {
        self.options.security.http_open = true;
        self
    }

    /// Where to serve etcd clients, `host:port`. Needs the cargo feature `etcd`, and credentials as [`NodeBuilder::listen`] does.
    pub fn etcd(mut self, addr: impl Into<String>) -> Self {
        self.options.etcd.listen = Some(addr.into());
        self
    }

    /// Lets etcd clients save snapshots. Pass `kontiki_backup::etcd_snapshot`, which streams a backup of the named namespace as
    /// one file. Without this setting, the node answers `Snapshot` with `UNIMPLEMENTED`.
    pub fn etcd_snapshots(
        mut self,
        write: fn(kontiki_client::Client, String) -> BoxStream<'static, Result<Bytes, Error>>,
    ) -> Self {
        self.more.etcd_snapshots = Some(write);
        self
    }

    /// The founding members of the cluster. All nodes must be given the same list.
    ///
    /// Without [`NodeBuilder::node_id`], the node finds itself in the list by the address that it advertises or listens on. A
    /// node that is not listed joins the cluster, and [`NodeBuilder::start`] waits until it has joined. The same settings thus
    /// serve to create the cluster, restart a node, add a node, and replace a lost disk.
    pub fn members<I: Into<NodeId>, A: Into<String>>(mut self, members: impl IntoIterator<Item = (I, A)>) -> Self {
        self.options.members = members.into_iter().map(|(id, addr)| (id.into(), addr.into())).collect();
        self.more.naming.is_list_plain = false;
        self
    }

    /// Like [`NodeBuilder::members`], but without ids, and in any order. It cannot be combined with [`NodeBuilder::node_id`].
    pub fn member_addresses(self, addrs: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let mut builder = self.members((1..).map(NodeId).zip(addrs));
        builder.more.naming.is_list_plain = true;
        builder
    }

    /// Nodes of an existing cluster (`host:port`), which a node with a new directory joins.
    pub fn join(mut self, addrs: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.options.join = addrs.into_iter().map(Into::into).collect();
        self
    }

    /// The node's failure domain, such as a rack. The replicas of a partition are placed in different zones where possible.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.options.zone = zone.into();
        self
    }

    /// The [zone](NodeBuilder::zone) whose nodes lead the partitions, even when they are busy. A partition without a healthy replica
    /// there is led elsewhere. Give all members the same value. Default: none.
    pub fn leader_zone(mut self, zone: impl Into<String>) -> Self {
        self.more.leader_zone = zone.into();
        self
    }

    /// Whether leaders are always spread evenly over the nodes. Give all members the same value.
    ///
    /// By default, the leaders of a small cluster stay on one node until it is busy. That saves messages and fsyncs, but a crash of
    /// that node interrupts all their partitions at once.
    pub fn spread_leaders(mut self, always: bool) -> Self {
        self.more.spreads_leaders = Some(always);
        self
    }

    /// The number of replicas per partition, once there are enough nodes. Used only when the cluster is created;
    /// [`Client::set_replicas`](kontiki_client::Client::set_replicas) changes it later.
    pub fn replicas(mut self, count: u32) -> Self {
        self.options.replicas = count;
        self
    }

    /// How long a node may be unresponsive before its replicas are rebuilt on other nodes.
    pub fn dead_after(mut self, silence: Duration) -> Self {
        self.options.dead_after = silence;
        self
    }

    /// How long a version stays readable after a newer one has replaced it. Must be the same on all members.
    pub fn retention(mut self, retention: Duration) -> Self {
        self.options.history.retention_ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
        self
    }

    /// The number of evenly spaced partitions that a new cluster starts with.
    pub fn partitions(mut self, count: u32) -> Self {
        self.options.partitions = count;
        self
    }

    /// Explicit split keys for a new cluster, as an alternative to `partitions`.
    pub fn boundaries(mut self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        self.options.boundaries = keys.into_iter().map(|key| Bytes::copy_from_slice(key.as_ref())).collect();
        self
    }

    /// Raft timers; the same on all members.
    pub fn raft(mut self, raft: RaftOptions) -> Self {
        self.options.raft = raft;
        self
    }

    /// A call that takes this long is logged with its stages, and listed by
    /// [`Client::slow_calls`](kontiki_client::Client::slow_calls). `Duration::MAX` turns that off. Default: 250 ms.
    pub fn slow_call(mut self, threshold: std::time::Duration) -> Self {
        self.more.slow_call = Some(threshold);
        self
    }

    /// The period of background replica checks: the replicas of each partition that this node leads are compared once per period.
    /// Must be at least a second. `Duration::MAX` turns background checks off, but
    /// [`Client::check_replicas`](kontiki_client::Client::check_replicas) still works. Default: a week.
    pub fn check_period(mut self, period: Duration) -> Self {
        self.more.check_period = Some(period);
        self
    }

    /// The node's memory budget in bytes, at least [`MEMORY_BYTES_MIN`](kontiki_types::limits::MEMORY_BYTES_MIN). The sizes of
    /// its caches, memtables and buffers derive from it, and large calls that do not fit get `Overloaded`. Nothing is allocated
    /// in advance.
    ///
    /// Explicit settings win: [`NodeBuilder::engine`], [`NodeBuilder::cache_size`], [`NodeBuilder::admission`], and fields of
    /// [`NodeOptions`] that differ from their defaults. A memtable never exceeds a 64th of the volume, though.
    /// Default: no budget, and the fixed sizes of [`NodeOptions`].
    pub fn memory(mut self, bytes: usize) -> Self {
        self.more.memory.budget_bytes = Some(bytes);
        self
    }

    /// The size of the storage engine's block cache in bytes. Overrides the cache size that follows from
    /// [`NodeBuilder::memory`] or [`NodeBuilder::engine`].
    pub fn cache_size(mut self, bytes: usize) -> Self {
        self.more.memory.cache_bytes = Some(bytes);
        self
    }

    /// The number of threads for the storage engine's flushes and compactions, at least 2. By default it is half of the cores,
    /// from 2 to 16, and at most one for each 32 MiB of [`NodeBuilder::memory`]. Overrides [`NodeBuilder::engine`].
    pub fn background_jobs(mut self, count: u32) -> Self {
        self.more.memory.background_jobs = Some(count);
        self
    }

    /// Runs the node on `count` worker threads of its own, from 1 to 1024, until it is stopped or dropped. The node then outlives
    /// the runtime that starts it. The threads log to the `tracing` subscriber of the caller of [`NodeBuilder::start`], and renew
    /// the leases of [`Node::client`]. Do not call such a node from a runtime whose clock is paused.
    ///
    /// By default, a node gets as many threads as the caller's multi-threaded runtime has workers, and stops when that runtime
    /// shuts down. On a current-thread runtime, the default is [`NodeBuilder::share_runtime`].
    pub fn threads(mut self, count: usize) -> Self {
        self.more.threads = Threads::Own(count);
        self
    }

    /// Runs the node on the runtime that starts it. That saves calls a change of threads, but every task that computes or blocks
    /// there delays the node, and with it the writes of the whole cluster.
    pub fn share_runtime(mut self) -> Self {
        self.more.threads = Threads::Shared;
        self
    }

    /// Keeps the cluster level from rising above `level`, so that the service can be rolled back to its previous version of
    /// Kontiki. Give the current level, which is `cluster_level` in [`Node::status`]. A lower one fails the start.
    #[doc(alias = "hold_level")]
    pub fn level_max(mut self, level: Level) -> Self {
        self.options.level_max = level;
        self
    }

    /// How much memory and how many threads the storage engine takes.
    pub fn engine(mut self, engine: RocksOptions) -> Self {
        self.options.engine = engine;
        self.more.memory.is_engine_given = true;
        self
    }

    /// Limits on concurrent requests. They override those that follow from [`NodeBuilder::memory`].
    pub fn admission(mut self, admission: AdmissionOptions) -> Self {
        self.options.admission = admission;
        self.more.memory.is_admission_given = true;
        self
    }

    /// How the Raft log is divided into segments. By default, a segment takes at most a 64th of the volume.
    pub fn log(mut self, log: LogOptions) -> Self {
        self.options.log = log;
        self.more.explicit.log = true;
        self
    }

    /// How much of the Raft log is kept. By default, a node keeps less on a small volume, and more while another node is down.
    pub fn log_retention(mut self, retention: LogRetention) -> Self {
        self.options.log_retention = retention;
        self.more.explicit.log_retention = true;
        self
    }

    /// The most bytes of snapshots that the node sends in a second, at least 256 KiB. A quarter of it applies while clients write.
    /// Default: 64 MiB, or four times the rate of writes if that is more.
    pub fn snapshot_rate(mut self, bytes_per_second: u64) -> Self {
        self.options.snapshots.bytes_per_second = bytes_per_second;
        self.more.explicit.snapshot_rate = true;
        self
    }

    /// With less free disk space than this, the node receives no snapshots. If set, it also caps the reserve below which writes are
    /// refused. Default: 256 MiB, or a quarter of the volume if that is less.
    pub fn disk_reserve(mut self, bytes: u64) -> Self {
        self.options.snapshots.disk_reserve_bytes = bytes;
        self.more.explicit.disk_reserve = true;
        self
    }

    /// The cluster's secret, as printed by `kontiki secret`. Must be the same on all members. The node then uses TLS, and
    /// requires authentication.
    pub fn secret(mut self, secret: impl Into<Secret>) -> Self {
        self.options.security.secret = Some(secret.into());
        self
    }

    /// Certificates instead of a secret. Keep a clone to replace them while the node runs.
    pub fn certificates(mut self, certificates: Certificates) -> Self {
        self.options.security.certificates = Some(certificates);
        self
    }

    /// Name patterns that identify a certificate as a node's, such as `*.kv.example`.
    pub fn node_names(mut self, patterns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.options.security.node_names = patterns.into_iter().map(Into::into).collect();
        self
    }

    /// Lets every caller do everything, even from other machines, until the cluster is closed explicitly. Together with a secret or
    /// certificates, the node accepts both TLS and plaintext, so that a running cluster can be closed without downtime.
    pub fn insecure(mut self) -> Self {
        self.options.security.insecure = true;
        self
    }

    /// Undoes [`NodeBuilder::listen`]: the node opens no port for gRPC.
    pub fn no_network(mut self) -> Self {
        self.options.listen.clear();
        self.more.explicit.listen = false;
        self
    }

    /// Marks a new cluster's split keys as taken over from a former cluster, as `restore` and `recover` do. It is then unknown
    /// which of them a user requested, so the cluster starts with merging off. Has no effect on an existing cluster.
    #[doc(hidden)]
    pub fn inherited_boundaries(mut self, is_inherited: bool) -> Self {
        self.more.inherits_split_keys = is_inherited;
        self
    }

    /// The version that the node reports in its status and metrics. The `kontiki` program adds its commit here, so that this
    /// crate need not be compiled for each commit.
    #[doc(hidden)]
    pub fn version(mut self, version: &'static str) -> Self {
        self.more.version = Some(version);
        self
    }

    /// Names the function that makes the node's [`Dial`], for its connections to other nodes. `kontiki local` uses it to cut and
    /// delay links.
    #[doc(hidden)]
    pub fn dial_with(mut self, make: fn() -> Arc<dyn Dial>) -> Self {
        self.more.dial = Some(make);
        self
    }

    /// Returns the options, for settings that have no builder method. A field counts as set only if it differs from its default.
    pub fn options(&mut self) -> &mut NodeOptions {
        &mut self.options
    }

    /// Starts the node. See [`Node::start`].
    pub async fn start(self) -> Result<Node, Error> {
        Node::start_with(self.options, self.more).await
    }

    /// Starts the node as [`Node::start_in`] does. For the simulator.
    #[doc(hidden)]
    pub async fn start_in(self, env: crate::base::env::Env) -> Result<Node, Error> {
        Node::start_in_with(env, self.options, self.more).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::volume;

    const MIB: u64 = 1 << 20;

    /// Returns, for each setting, whether it keeps its default value on a small machine.
    fn kept(builder: NodeBuilder) -> [bool; 6] {
        let NodeBuilder { mut options, more } = builder.memory(256 << 20);
        let limits_log = more.explicit.limits_log(&options);
        let reserve = more.explicit.disk_reserve_bytes(&options);

        more.memory.apply(&mut options).expect("valid");
        volume::fit(&mut options, more.explicit, 512 * MIB);

        [
            options.admission == AdmissionOptions::default(),
            options.log.segment_bytes == LogOptions::default().segment_bytes,
            options.log_retention == LogRetention::default(),
            limits_log,
            options.snapshots.disk_reserve_bytes == 256 * MIB,
            reserve == Some(256 * MIB),
        ]
    }

    #[test]
    fn a_setting_that_equals_its_default_is_still_set() {
        let unset = Node::builder("data");
        assert_eq!(kept(unset.clone()), [false; 6]);

        let set = unset.admission(AdmissionOptions::default()).log(LogOptions::default());
        assert_eq!(kept(set.log_retention(LogRetention::default()).disk_reserve(256 * MIB)), [true; 6]);
    }
}
