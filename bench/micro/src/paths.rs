//! The hot paths. Each is the work of one layer for every request, with the data of an ordinary load: values of 256 B,
//! and 64 writers whose writes share an entry. All data comes from one seed.
//!
//! To add a path, add a line to [`ALL`] and a function that prepares it, then run `make bench-guard ARGS=--record`.

mod access;
mod client;
mod cluster;
mod encoding;
mod storage;

use kontiki_bench::Failure;
use kontiki_bench::workload::{self, Source};
use kontiki_types::{Bytes, Command, Epoch, NamespaceId, Op, PartitionId, RequestId, SessionId, Version, Write, key};

use crate::meter::Allocated;

/// Writers at the same time: as many writes are in one entry.
pub(crate) const WRITERS: u64 = 64;
/// Keys that there are.
const KEYS: u64 = 10_000;
const SEED: u64 = 1;

/// One hot path.
pub(crate) struct Path {
    pub(crate) name: &'static str,
    /// One operation, in words.
    pub(crate) operation: &'static str,
    /// How many are counted: enough for what happens only now and then.
    pub(crate) count: u64,
    pub(crate) kind: Kind,
}

/// How it is run.
pub(crate) enum Kind {
    /// By itself: prepared once, then done again and again.
    Alone(fn() -> Result<Box<dyn Operation>, Failure>),
    /// In a simulated cluster, from callers at the same time: makes this many operations and returns their allocations. It can be counted, but not timed: `bench quick` times
    /// real nodes.
    Cluster(fn(u64) -> Result<Allocated, Failure>),
}

/// Something that can be done again and again.
pub(crate) trait Operation {
    /// Makes what the next operations consume, so that it is neither counted nor timed.
    fn prepare(&mut self, _count: u64) -> Result<(), Failure> {
        Ok(())
    }

    /// Does it once.
    fn run(&mut self) -> Result<(), Failure>;
}

impl<F: FnMut() -> Result<(), Failure>> Operation for F {
    fn run(&mut self) -> Result<(), Failure> {
        self()
    }
}

/// All of them, from below to above.
pub(crate) const ALL: &[Path] = &[
    Path { name: "types/encode", operation: "encode a command of 64 puts", count: 200, kind: Kind::Alone(encoding::encode) },
    Path { name: "types/decode", operation: "decode it, borrowed", count: 200, kind: Kind::Alone(encoding::decode) },
    Path {
        name: "types/rights",
        operation: "judge a put of a user with 64 grants",
        count: 2000,
        kind: Kind::Alone(access::judge),
    },
    Path {
        name: "storage/log-append",
        operation: "write an entry of 64 puts to the raft log, without fsync",
        count: 500,
        kind: Kind::Alone(storage::append),
    },
    Path {
        name: "storage/apply",
        operation: "apply an entry of 64 puts, on an engine that keeps nothing",
        count: 200,
        kind: Kind::Alone(storage::apply),
    },
    Path {
        name: "storage/engine-write",
        operation: "write a batch of 64 records to RocksDB",
        count: 200,
        kind: Kind::Alone(storage::engine_write),
    },
    Path {
        name: "storage/get",
        operation: "read a key at a version, from RocksDB",
        count: 2000,
        kind: Kind::Alone(storage::get),
    },
    Path {
        name: "storage/get-kept",
        operation: "read the newest version of a key that is read often, from the row cache",
        count: 2000,
        kind: Kind::Alone(storage::get_kept),
    },
    Path {
        name: "storage/scan",
        operation: "read a page of 100 rows at a version, from RocksDB",
        count: 100,
        kind: Kind::Alone(storage::scan),
    },
    Path {
        name: "client/get",
        operation: "route a get to one of 64 partitions; the node answers at once",
        count: 5000,
        kind: Kind::Alone(client::get),
    },
    Path { name: "client/put", operation: "route a put, as a request of a session", count: 5000, kind: Kind::Alone(client::put) },
    Path {
        name: "node/put",
        operation: "put by 64 callers in the process of a single node",
        count: 6400,
        kind: Kind::Cluster(cluster::node_put),
    },
    Path {
        name: "node/get",
        operation: "linearizable get by 64 callers in the process of a single node",
        count: 6400,
        kind: Kind::Cluster(cluster::node_get),
    },
    Path {
        name: "cluster/put",
        operation: "put by 64 callers over gRPC: caller, three nodes and their messages",
        count: 3200,
        kind: Kind::Cluster(cluster::cluster_put),
    },
    Path {
        name: "cluster/put-alone",
        operation: "put by one caller, likewise: nothing shares an entry, a message or a sync",
        count: 500,
        kind: Kind::Cluster(cluster::cluster_put_alone),
    },
    Path {
        name: "cluster/get",
        operation: "linearizable get by 64 callers over gRPC, likewise",
        count: 3200,
        kind: Kind::Cluster(cluster::cluster_get),
    },
    Path {
        name: "cluster/put-spread",
        operation: "put by 64 callers into each of 64 partitions, likewise: most are an entry of their own",
        count: 1280,
        kind: Kind::Cluster(cluster::cluster_put_spread),
    },
    Path {
        name: "cluster/get-spread",
        operation: "linearizable get by 64 callers from each of 64 partitions, likewise",
        count: 3200,
        kind: Kind::Cluster(cluster::cluster_get_spread),
    },
];

/// The partition of the paths that have one.
const PARTITION: PartitionId = PartitionId(2);

fn source() -> Source {
    Source::new(SEED, &Source::pool(SEED))
}

/// The `n`th key, as storage knows it.
fn internal(n: u64) -> Bytes {
    key::internal(NamespaceId::DEFAULT, &workload::key(n))
}

/// The `entry`th entry of a partition whose writers share one session and have had the answers to all entries before: one put each.
fn command(source: &mut Source, session: SessionId, entry: u64) -> Command<Bytes> {
    let first = entry * WRITERS + 1;
    let write = |sequence| Write {
        epoch: Epoch { conf: 1, bounds: 1 },
        request: Some(RequestId { session, sequence, acknowledged_below: first }),
        conditions: vec![],
        ops: vec![Op::Put { key: key::internal(NamespaceId::DEFAULT, &source.key(KEYS)), value: source.value() }],
    };
    Command::Writes { stamp_ms: 1_700_000_000_000 + entry, writes: (first..first + WRITERS).map(write).collect() }
}

/// A session as the first command of a partition opens it.
fn session(opened: Version) -> SessionId {
    SessionId { partition: PARTITION, opened }
}
