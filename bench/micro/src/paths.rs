//! The hot paths. Each is the work that one layer does for every request, under a typical load:
//! values of 256 B, and 64 writers whose writes share an entry. All data comes from one seed.
//!
//! To add a path, add a line to [`ALL`] and a function that prepares it, then run
//! `make bench ARGS='micro guard --record'`.

mod access;
mod client;
mod cluster;
mod encoding;
mod storage;

use kontiki_bench::Failure;
use kontiki_bench::workload::{self, Source};
use kontiki_types::{
    Bytes, Command, Epoch, NamespaceId, Op, PartitionId, RequestId, SessionId, Version, Write, key,
};

use crate::meter::Allocated;

/// The number of concurrent writers, and therefore of writes in one Raft log entry.
pub(crate) const WRITERS: u64 = 64;
/// The number of keys.
const KEYS: u64 = 10_000;
const SEED: u64 = 1;

/// One hot path.
pub(crate) struct Path {
    pub(crate) name: &'static str,
    /// A description of one operation.
    pub(crate) operation: &'static str,
    /// The number of operations to measure. It is large enough to include work that happens only
    /// occasionally.
    pub(crate) count: u64,
    pub(crate) kind: Kind,
}

/// How a path is run.
pub(crate) enum Kind {
    /// In isolation: prepared once and then repeated.
    Alone(fn() -> Result<Box<dyn Operation>, Failure>),
    /// In a simulated cluster with concurrent callers. The function runs the given number of
    /// operations and returns their allocations. Such a path can be counted but not timed, so use
    /// `bench quick` to time real nodes.
    Cluster(fn(u64) -> Result<Allocated, Failure>),
}

/// A repeatable operation.
pub(crate) trait Operation {
    /// Creates the input for the next operations, so that this work is neither counted nor timed.
    fn prepare(&mut self, _count: u64) -> Result<(), Failure> {
        Ok(())
    }

    /// Runs the operation once.
    fn run(&mut self) -> Result<(), Failure>;
}

impl<F: FnMut() -> Result<(), Failure>> Operation for F {
    fn run(&mut self) -> Result<(), Failure> {
        self()
    }
}

/// All paths, from the lowest layer to the highest.
pub(crate) const ALL: &[Path] = &[
    Path {
        name: "types/encode",
        operation: "encode a command of 64 puts",
        count: 200,
        kind: Kind::Alone(encoding::encode),
    },
    Path {
        name: "types/decode",
        operation: "decode it, borrowed",
        count: 200,
        kind: Kind::Alone(encoding::decode),
    },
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
    Path {
        name: "client/put",
        operation: "route a put, as a request of a session",
        count: 5000,
        kind: Kind::Alone(client::put),
    },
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
        operation: "put by 64 callers into each of 64 partitions, likewise: most are an entry of \
                    their own",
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

/// The partition id for the hot paths that need one.
const PARTITION: PartitionId = PartitionId(2);

fn source() -> Source {
    Source::new(SEED, &Source::pool(SEED))
}

/// Returns the `n`th key in its internal form, with the namespace prefix.
fn internal(n: u64) -> Bytes {
    key::internal(NamespaceId::DEFAULT, &workload::key(n))
}

/// Returns the command of log entry `entry`, with one put per writer. The writers share one session
/// and have received the replies to all earlier entries.
fn command(source: &mut Source, session: SessionId, entry: u64) -> Command<Bytes> {
    let first = entry * WRITERS + 1;
    let write = |sequence| Write {
        epoch: Epoch { conf: 1, bounds: 1 },
        request: Some(RequestId { session, sequence, acknowledged_below: first }),
        conditions: vec![],
        ops: vec![Op::Put {
            key: key::internal(NamespaceId::DEFAULT, &source.key(KEYS)),
            value: source.value(),
        }],
    };
    Command::Writes {
        stamp_ms: 1_700_000_000_000 + entry,
        writes: (first..first + WRITERS).map(write).collect(),
    }
}

/// Returns the id of a session opened at this version.
fn session(opened: Version) -> SessionId {
    SessionId { partition: PARTITION, opened }
}
