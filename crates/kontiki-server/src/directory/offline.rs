//! Reads the data directory of a stopped node. `recover` uses it to rebuild a cluster that has lost
//! its quorums. A [`Loader`] writes rows into such a directory.
//!
//! **Invariant:** opening a directory repairs it, as starting a node would. Callers that must not
//! change the directory pass a copy.

mod load;
mod refusals;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use kontiki_raft::Offline;
pub use kontiki_raft::{FoundReplica, LogEnd, Salvaged, VoterSets};
use kontiki_storage::disk::Disk;
use kontiki_storage::engine::{Engine, RocksOptions};
use kontiki_storage::log::{LogOptions, SalvagedLog};
use kontiki_storage::machine::{Machine, MachineReader};
use kontiki_storage::system;
use kontiki_storage::system::membership::{read_cluster_replicas, read_namespace_replicas};
pub use kontiki_storage::system::partitioning::Partitioning;
use kontiki_types::access::Policy;
use kontiki_types::lease::{Expiring, Lifetime};
use kontiki_types::limits::{SCAN_PAGE_BYTES_MAX, SCAN_ROWS_MAX};
use kontiki_types::pinned::{self, Pair, Query};
use kontiki_types::read::{ReadData, Scan};
use kontiki_types::replication::Replication;
use kontiki_types::reshape::Seal;
pub use kontiki_types::txn::{Decision, TxnId};
use kontiki_types::{
    Bytes, CallError, ClusterId, Descriptor, Error, ErrorKind, Fault, KeyRange, NamespaceId,
    PartitionId, PartitionMap, Read, Row, Version, key,
};

pub use self::load::Loader;
use crate::base::env::{DataDir, Env};
use crate::base::options::NodeOptions;
use crate::directory::identity::Identity;

/// The data directory of a stopped node.
pub struct Survivor {
    identity: Identity,
    offline: Offline,
    /// The wall time at which the directory was opened.
    opened_ms: u64,
    /// Keeps the directory locked.
    dir: Arc<dyn DataDir>,
}

impl Survivor {
    /// Opens an existing data directory. Fails while a node uses it. Blocking.
    pub fn open(env: &Env, path: &Path) -> Result<Self, Error> {
        let dir = env.data_dirs.open(path)?;
        let identity = Identity::load(dir.as_ref())?;
        let engine = dir.engine(&RocksOptions::default())?;
        let log = open_log(dir.as_ref())?;
        let offline = Offline::open(log, identity.store, LogOptions::default(), engine)?;
        Ok(Self { identity, offline, opened_ms: (env.wall_ms)(), dir })
    }

    /// Reads all data, and fails if the directory is damaged. Blocking.
    pub fn verify(&self) -> Result<(), Error> {
        Ok(self.offline.verify()?)
    }

    /// Fills a directory that has only the top-level files of a damaged one, and opens it. The
    /// engine gets the `records`, which are in key order and may be incomplete within the `gaps`.
    /// The log gets what is readable of the log of the directory `damaged`. If IDENTITY is damaged,
    /// the cluster id is zero. No node may start on the result. Blocking.
    #[doc(hidden)]
    pub fn salvage(
        env: &Env,
        path: &Path,
        damaged: &Path,
        records: &mut dyn Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>>,
        gaps: &[RangeInclusive<Vec<u8>>],
    ) -> Result<(Self, Salvaged), Error> {
        let dir = env.data_dirs.open(path)?;
        let identity = Identity::load_if_intact(dir.as_ref())?;
        let engine = dir.engine(&RocksOptions::default())?;

        let mut records = records.peekable();
        if records.peek().is_some() {
            let mut stage = engine.stage_for_load()?;
            stage.replace(&[u8::MIN], &[u8::MAX])?;
            for record in records {
                let (key, value) = record.map_err(|error| Fault::io("reading a table", error))?;
                stage.put(&key, &value)?;
            }
            stage.install()?;
        }

        let damaged = open_log(env.data_dirs.open(damaged)?.as_ref())?;
        let log = open_log(dir.as_ref())?;
        let identity = identity.map_or_else(|| infer_identity(damaged.as_ref(), &engine), Ok)?;
        let (offline, salvaged) =
            Offline::salvage(damaged.as_ref(), log, (identity.store, identity.node), engine, gaps)?;
        Ok((Self { identity, offline, opened_ms: (env.wall_ms)(), dir }, salvaged))
    }

    /// The cluster and node that the directory belongs to.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the directory's copy of the access rules and namespaces. Blocking.
    pub fn policy(&self) -> Result<Policy, Error> {
        super::rules::read_enforced(self.dir.as_ref())
    }

    /// Returns the partitions that the directory currently holds. A replay adds the children of
    /// splits and removes partitions absorbed by merges.
    pub fn partitions(&self) -> Result<Vec<PartitionId>, Error> {
        Ok(self.offline.partitions()?)
    }

    /// Returns the replica of a partition that the directory holds. Blocking.
    pub fn replica(&self, partition: PartitionId) -> Result<FoundReplica, Error> {
        Ok(self.offline.found(partition)?)
    }

    /// Returns the encoded commands that a start would apply to a partition. Blocking.
    pub fn unapplied(&self, partition: PartitionId) -> Result<Vec<Bytes>, Error> {
        Ok(self.offline.unapplied(partition)?)
    }

    /// Replays the log entries of a partition that this directory knows to be committed. Blocking.
    pub fn replay_committed(&self, partition: PartitionId) -> Result<Replayed, Error> {
        Ok(self.replayed(self.offline.replay_committed(partition)?))
    }

    /// Like [`Survivor::replay`], but skips a merge if `is_void` returns true for its right
    /// partition and seal. Blocking.
    pub fn replay_unless(
        &self,
        partition: PartitionId,
        is_void: impl Fn(PartitionId, Seal) -> bool,
    ) -> Result<Replayed, Error> {
        Ok(self.replayed(self.offline.replay_unless(partition, is_void)?))
    }

    /// Replays a partition's log to its end, including entries not known to be committed. Blocking.
    pub fn replay(&self, partition: PartitionId) -> Result<Replayed, Error> {
        Ok(self.replayed(self.offline.replay(partition)?))
    }

    /// Like [`Survivor::replay`], but then lifts the seal of any unfinished merge and resolves the
    /// transactions that hold locks, using the commit `decisions` of all partitions. Use it only on
    /// a copy of a directory, because the node cannot use the directory afterwards. Blocking.
    pub fn resolve(
        &self,
        partition: PartitionId,
        decisions: &BTreeMap<TxnId, Decision>,
    ) -> Result<Replayed, Error> {
        Ok(self.replayed(self.offline.resolve(partition, decisions)?))
    }

    fn replayed(&self, reader: MachineReader) -> Replayed {
        Replayed { reader, opened_ms: self.opened_ms }
    }
}

fn open_log(dir: &dyn DataDir) -> Result<Arc<dyn Disk>, Fault> {
    let action = format!("opening the raft log in {}", dir.path().display());
    dir.log().map_err(|error| Fault::io(action, error))
}

/// Takes the store from the log and the node from a replica, for a directory whose IDENTITY is
/// damaged.
fn infer_identity(log: &dyn Disk, engine: &Arc<dyn Engine>) -> Result<Identity, Fault> {
    let node_of = |partition| {
        let machine = Machine::open(engine.clone(), partition).ok()??;
        machine.reader().descriptor().node_of(machine.replica())
    };
    let defaults = NodeOptions::default();
    let node =
        Machine::list(engine.as_ref())?.into_iter().find_map(node_of).unwrap_or(defaults.node_id);
    let store = SalvagedLog::store(log)?.unwrap_or_default();
    Ok(Identity { cluster: ClusterId::default(), node, ..Identity::founder(&defaults, store, 0) })
}

/// A replica after its log has been replayed.
pub struct Replayed {
    reader: MachineReader,
    opened_ms: u64,
}

impl Replayed {
    /// Returns the partition's descriptor as of the end of the log.
    pub fn descriptor(&self) -> Descriptor {
        self.reader.descriptor().as_ref().clone()
    }

    /// The version of the replica's newest write.
    pub fn clock(&self) -> Version {
        self.reader.clock()
    }

    /// Returns the transactions' commit decisions that other partitions may not know yet.
    pub fn decisions(&self) -> BTreeMap<TxnId, Decision> {
        self.decisions_in(&KeyRange::all())
    }

    /// Returns the commit decisions of the transactions whose anchor (smallest written key) is in
    /// this range of internal keys.
    pub fn decisions_in(&self, keys: &KeyRange) -> BTreeMap<TxnId, Decision> {
        let inside = self
            .reader
            .decisions()
            .all()
            .into_iter()
            .filter(|(_, decided)| keys.contains(&decided.anchor));
        inside.map(|(txn, decided)| (txn, decided.decision)).collect()
    }

    /// Returns the index of the last applied entry, or `None` if the replica is still waiting for
    /// its initial state.
    pub fn applied_index(&self) -> Option<u64> {
        self.reader.has_state().then(|| self.reader.applied_index())
    }

    /// Returns the merge seal, if the partition is frozen and waiting to be absorbed by its left
    /// neighbour. The replica then returns no rows until [`Survivor::resolve`] is called.
    pub fn seal(&self) -> Option<Seal> {
        self.reader.seal()
    }

    /// Returns the split and merge settings and the manual split keys, as stored in this replica of
    /// the system partition.
    pub fn partitioning(&self) -> Result<Partitioning, Error> {
        Ok(Partitioning::read(&self.reader)?)
    }

    /// Returns the replication factors, if this replica of the system partition has them.
    pub fn replication(&self) -> Result<Option<Replication>, Error> {
        let Some(cluster) = read_cluster_replicas(&self.reader)? else { return Ok(None) };
        Ok(Some(Replication::new(cluster, read_namespace_replicas(&self.reader)?)))
    }

    /// Returns the map, as stored in this replica of the system partition.
    pub fn map(&self) -> Result<PartitionMap, Error> {
        Ok(system::read_map(&self.reader)?)
    }

    /// Returns the users' rows within the internal `keys`, in key order. Each comes with its
    /// namespace and its TTL or lease, if any.
    pub fn rows_of_all(self, keys: &KeyRange) -> Rows {
        let of_users = KeyRange::new(key::internal(NamespaceId::DEFAULT, b""), "");
        let range = self.reader.descriptor().range.intersect(&keys.intersect(&of_users));
        let at = self.reader.clock();
        let left = (!range.is_empty()).then_some(range);
        let ttl_clock_ms = {
            let expiry = self.reader.ends();
            let table = expiry.lock();
            table.led_ms() + table.uncounted_ms(self.opened_ms, table.led_ms())
        };
        Rows {
            reader: self.reader,
            at,
            ttl_clock_ms,
            left,
            page: VecDeque::new(),
            namespace: NamespaceId::DEFAULT,
            lifetimes: BTreeMap::new(),
        }
    }

    /// Returns the key-value pairs of a pinned partition, in key order.
    pub fn pairs(self) -> impl Iterator<Item = Result<Pair, Error>> {
        let mut left = Some(pinned::Range::first_page(0));
        let pages = std::iter::from_fn(move || {
            let asked = left.take()?;
            let page = self
                .reader
                .query(&Query::Read(pinned::Op::Range(asked.clone()).into()), None)
                .map_err(not_refused);
            if page.as_ref().is_ok_and(|answer| answer.body == Err(pinned::Refusal::AnswerTooLarge))
                && let Some(smaller) = asked.smaller_page()
            {
                left = Some(smaller);
                return Some(Ok(pinned::Page::default()));
            }
            let page = page.and_then(|answer| {
                answer
                    .into_page()
                    .map_err(|refusal| Error::new(ErrorKind::Internal, format!("{refusal:?}")))
            });
            left = page.as_ref().ok().and_then(|page| asked.next_page(page));
            Some(page)
        });
        pages.flat_map(|page| {
            page.map_or_else(
                |error| vec![Err(error)],
                |page| page.pairs.into_iter().map(Ok).collect(),
            )
        })
    }
}

/// The rows of one replica, without those whose TTL has passed.
pub struct Rows {
    reader: MachineReader,
    at: Version,
    /// The lease clock, plus the time since its last timestamp.
    ttl_clock_ms: u64,
    left: Option<KeyRange>,
    page: VecDeque<Row>,
    /// The namespace of all rows in the page.
    namespace: NamespaceId,
    /// The remaining TTLs and the leases of the page's rows, by user key.
    lifetimes: BTreeMap<Bytes, Lifetime>,
}

impl Rows {
    fn next_page(&mut self, range: KeyRange) -> Result<(), Error> {
        let end = range.end.clone();
        let scan = Scan {
            range,
            reverse: false,
            keys_only: false,
            rows_max: SCAN_ROWS_MAX,
            bytes_max: SCAN_PAGE_BYTES_MAX,
        };
        let ReadData::Page { mut rows, mut resume } =
            self.reader.read(&Read::Scan(scan), Some(self.at)).map_err(not_refused)?.data
        else {
            return Err(Error::new(ErrorKind::Internal, "a scan was not answered with a page"));
        };
        self.lifetimes.clear();
        self.namespace = rows.first().map_or(self.namespace, |first| key::namespace_of(&first.key));
        if let Some(other) =
            rows.iter().position(|row| key::namespace_of(&row.key) != self.namespace)
        {
            resume = rows.drain(other..).next().map(|row| row.key);
        }
        let mut left = rows
            .first()
            .zip(rows.last())
            .map(|(first, last)| KeyRange::new(first.key.clone(), key::successor(&last.key)));
        let mut expired = BTreeSet::new();
        while let Some(keys) = left {
            let (lifetimes, next) =
                self.reader.lifetimes(&keys, self.at, self.ttl_clock_ms).map_err(not_refused)?;
            let is_expired = |row: &&Expiring| row.left_ms == Some(0);
            expired.extend(lifetimes.iter().filter(is_expired).map(|row| row.key.clone()));
            self.lifetimes
                .extend(lifetimes.into_iter().map(|row| (row.key.clone(), row.remaining(0))));
            left = next.map(|user| KeyRange::new(key::internal(self.namespace, &user), keys.end));
        }
        rows.retain(|row| !expired.contains(&row.key[key::NAMESPACE_PREFIX_BYTES..]));
        self.page = rows.into();
        self.left = resume.map(|start| KeyRange { start, end });
        Ok(())
    }
}

/// Converts a read error. A replica never refuses to read its own keys at its own clock, so a
/// refusal is an internal error.
fn not_refused(error: CallError) -> Error {
    match error {
        CallError::Fault(fault) => fault.into(),
        other => Error::new(
            ErrorKind::Internal,
            format!("a replica refused to read its own keys: {other}"),
        ),
    }
}

impl Iterator for Rows {
    type Item = Result<(NamespaceId, Bytes, Bytes, Option<Lifetime>), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(Row { key, value, .. }) = self.page.pop_front() {
                let key = key.slice(key::NAMESPACE_PREFIX_BYTES..);
                let lifetime = self.lifetimes.remove(&key);
                return Some(Ok((self.namespace, key, value, lifetime)));
            }
            let range = self.left.take()?;
            if let Err(error) = self.next_page(range) {
                return Some(Err(error));
            }
        }
    }
}
