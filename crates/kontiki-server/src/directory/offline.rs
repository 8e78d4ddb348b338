//! Reads the data directory of a stopped node, for `recover`, which rebuilds a cluster that has lost its majorities.
//!
//! **Invariant:** opening a directory repairs it as a start would. Callers that must not change it pass a copy.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

use kontiki_raft::Offline;
pub use kontiki_raft::{FoundReplica, LogEnd, Looked, VoterSets};
use kontiki_storage::engine::RocksOptions;
use kontiki_storage::log::LogOptions;
use kontiki_storage::machine::MachineReader;
use kontiki_storage::system;
pub use kontiki_storage::system::partitioning::Partitioning;
use kontiki_types::access::{Policy, Rules};
use kontiki_types::lease::Lifetime;
use kontiki_types::limits::{SCAN_PAGE_BYTES_MAX, SCAN_ROWS_MAX};
use kontiki_types::pinned::{self, Pair, Query};
use kontiki_types::read::{ReadData, Scan};
use kontiki_types::reshape::Seal;
pub use kontiki_types::txn::{Decision, TxnId};
use kontiki_types::{
    Bytes, CallError, Descriptor, Error, ErrorKind, Fault, KeyRange, NamespaceId, PartitionId, PartitionMap, Read, Row, Version,
    key,
};

use crate::base::env::{DataDir, Env};
use crate::directory::identity::Identity;

/// The directory of a node that does not run.
pub struct Survivor {
    identity: Identity,
    offline: Offline,
    /// Holds the lock.
    dir: Arc<dyn DataDir>,
}

impl Survivor {
    /// Opens a data directory that is there. Blocking. Refused while a node uses it.
    pub fn open(env: &Env, path: &Path) -> Result<Self, Error> {
        let dir = env.data_dirs.open(path)?;
        let identity = Identity::load(dir.as_ref())?;
        let engine = dir.engine(&RocksOptions::default())?;
        let log = dir.log().map_err(|error| Fault::io(format!("opening the raft log in {}", path.display()), error))?;
        let offline = Offline::open(log, identity.store, LogOptions::default(), engine)?;
        Ok(Self { identity, offline, dir })
    }

    /// The owner of the directory.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Its copy of the rules. Blocking.
    pub fn rules(&self) -> Result<Rules, Error> {
        Ok(self.policy()?.rules().clone())
    }

    /// Its copy of the rules, with the namespaces. Blocking.
    pub fn policy(&self) -> Result<Policy, Error> {
        super::rules::read(self.dir.as_ref())
    }

    /// What it holds; a fault where a replica cannot be read.
    pub fn replicas(&self) -> Result<Looked<Error>, Error> {
        let found = self.offline.replicas()?;
        Ok(found.into_iter().map(|(partition, found)| (partition, found.map_err(Error::from))).collect())
    }

    /// The partitions that it holds now. A replay adds the children of splits, and removes what a merge absorbs.
    pub fn partitions(&self) -> Result<Vec<PartitionId>, Error> {
        Ok(self.offline.partitions()?)
    }

    /// Its replica of a partition that it holds. Blocking.
    pub fn replica(&self, partition: PartitionId) -> Result<FoundReplica, Error> {
        Ok(self.offline.found(partition)?)
    }

    /// What this directory knows of a partition to be committed. Blocking.
    pub fn replay_committed(&self, partition: PartitionId) -> Result<Replayed, Error> {
        Ok(Replayed { reader: self.offline.replay_committed(partition)? })
    }

    /// As [`Survivor::replay`], without the merges for whose right partition and seal `is_void` says so. Blocking.
    pub fn replay_unless(&self, partition: PartitionId, is_void: impl Fn(PartitionId, Seal) -> bool) -> Result<Replayed, Error> {
        Ok(Replayed { reader: self.offline.replay_unless(partition, is_void)? })
    }

    /// Everything that this directory knows of a partition, its log's end applied. Blocking.
    pub fn replay(&self, partition: PartitionId) -> Result<Replayed, Error> {
        Ok(Replayed { reader: self.offline.replay(partition)? })
    }

    /// As [`Survivor::replay`], then lifts a seal and finishes the transactions that hold locks, by the decisions of all
    /// partitions. Only for a copy of a directory: its node cannot use it afterwards. Blocking.
    pub fn resolve(&self, partition: PartitionId, decisions: &BTreeMap<TxnId, Decision>) -> Result<Replayed, Error> {
        Ok(Replayed { reader: self.offline.resolve(partition, decisions)? })
    }
}

/// A replica with its log's end applied.
pub struct Replayed {
    reader: MachineReader,
}

impl Replayed {
    /// The partition, as of the end of the log.
    pub fn descriptor(&self) -> Descriptor {
        self.reader.descriptor().as_ref().clone()
    }

    /// The version of its newest write.
    pub fn clock(&self) -> Version {
        self.reader.clock()
    }

    /// The commits that other partitions may not know yet.
    pub fn decisions(&self) -> BTreeMap<TxnId, Decision> {
        self.decisions_in(&KeyRange::all())
    }

    /// Those of them whose anchor is one of these internal keys.
    pub fn decisions_in(&self, keys: &KeyRange) -> BTreeMap<TxnId, Decision> {
        let inside = self.reader.decisions().all().into_iter().filter(|(_, decided)| keys.contains(&decided.anchor));
        inside.map(|(txn, decided)| (txn, decided.decision)).collect()
    }

    /// The index of the last entry applied; `None` if it has no state, and waits for one.
    pub fn applied_index(&self) -> Option<u64> {
        self.reader.has_state().then(|| self.reader.applied_index())
    }

    /// The seal, if it waits to be absorbed. It then gives no rows before [`Survivor::resolve`].
    pub fn seal(&self) -> Option<Seal> {
        self.reader.seal()
    }

    /// The settings of splits and merges and the users' cuts, as the system partition's replica knows them.
    pub fn partitioning(&self) -> Result<Partitioning, Error> {
        Ok(Partitioning::read(&self.reader)?)
    }

    /// The map, as the system partition's replica knows it.
    pub fn map(&self) -> Result<PartitionMap, Error> {
        Ok(system::read_map(&self.reader)?)
    }

    /// Its rows of `default` with user keys, in key order, at its newest version.
    pub fn rows(self) -> Rows {
        self.rows_in(&KeyRange::all())
    }

    /// Those of its rows of `default` that have one of these internal keys.
    pub fn rows_in(self, keys: &KeyRange) -> Rows {
        self.rows_of(&keys.intersect(&KeyRange::namespace(NamespaceId::DEFAULT)))
    }

    /// As [`Replayed::rows_in`], for all namespaces: each row with its own, and with how it ends.
    pub fn rows_of_all(
        self,
        keys: &KeyRange,
    ) -> impl Iterator<Item = Result<(NamespaceId, Bytes, Bytes, Option<Lifetime>), Error>> {
        let mut rows = self.rows_of(&keys.intersect(&KeyRange::new(key::internal(NamespaceId::DEFAULT, b""), "")));
        std::iter::from_fn(move || {
            let row = rows.next()?;
            Some(
                row.map(|(key, value)| (rows.ends.remove(&key), key, value))
                    .map(|(end, key, value)| (rows.namespace, key, value, end)),
            )
        })
    }

    /// The pairs of a pinned partition, in key order.
    pub fn pairs(self) -> impl Iterator<Item = Result<Pair, Error>> {
        let mut left = Some(pinned::Range::first_page(0));
        let pages = std::iter::from_fn(move || {
            let asked = left.take()?;
            let page = self.reader.query(&Query::Read(pinned::Op::Range(asked.clone()).into()), None).map_err(not_refused);
            let page = page
                .and_then(|answer| answer.into_page().map_err(|refusal| Error::new(ErrorKind::Internal, format!("{refusal:?}"))));
            left = page.as_ref().ok().and_then(|page| asked.next_page(page));
            Some(page)
        });
        pages.flat_map(|page| page.map_or_else(|error| vec![Err(error)], |page| page.pairs.into_iter().map(Ok).collect()))
    }

    fn rows_of(self, keys: &KeyRange) -> Rows {
        let range = self.reader.descriptor().range.intersect(keys);
        let (at, left) = (self.reader.clock(), (!range.is_empty()).then_some(range));
        Rows { reader: self.reader, at, left, page: VecDeque::new(), namespace: NamespaceId::DEFAULT, ends: BTreeMap::new() }
    }
}

/// The rows of one replica.
pub struct Rows {
    reader: MachineReader,
    at: Version,
    left: Option<KeyRange>,
    page: VecDeque<Row>,
    /// That of all rows of the page.
    namespace: NamespaceId,
    /// The rows of the page that end, by user key.
    ends: BTreeMap<Bytes, Lifetime>,
}

impl Rows {
    /// Adds how each row ends, if it does. A copy without that would keep such rows for ever.
    pub fn with_lifetimes(mut self) -> impl Iterator<Item = Result<(Bytes, Bytes, Option<Lifetime>), Error>> {
        std::iter::from_fn(move || {
            let row = self.next()?;
            Some(row.map(|(key, value)| (self.ends.remove(&key), key, value)).map(|(end, key, value)| (key, value, end)))
        })
    }

    fn next_page(&mut self, range: KeyRange) -> Result<(), Error> {
        let end = range.end.clone();
        let scan = Scan { range, reverse: false, keys_only: false, rows_max: SCAN_ROWS_MAX, bytes_max: SCAN_PAGE_BYTES_MAX };
        let ReadData::Page { mut rows, mut resume } =
            self.reader.read(&Read::Scan(scan), Some(self.at)).map_err(not_refused)?.data
        else {
            return Err(Error::new(ErrorKind::Internal, "a scan was not answered with a page"));
        };
        self.ends.clear();
        self.namespace = rows.first().map_or(self.namespace, |first| key::namespace_of(&first.key));
        if let Some(other) = rows.iter().position(|row| key::namespace_of(&row.key) != self.namespace) {
            resume = rows.drain(other..).next().map(|row| row.key);
        }
        let mut left =
            rows.first().zip(rows.last()).map(|(first, last)| KeyRange::new(first.key.clone(), key::successor(&last.key)));
        while let Some(keys) = left {
            let (ends, next) = self.reader.lifetimes(&keys, self.at).map_err(not_refused)?;
            self.ends.extend(ends);
            left = next.map(|user| KeyRange::new(key::internal(self.namespace, &user), keys.end));
        }
        self.page = rows.into();
        self.left = resume.map(|start| KeyRange { start, end });
        Ok(())
    }
}

/// Reading a replica's own keys at its own clock is never refused.
fn not_refused(error: CallError) -> Error {
    match error {
        CallError::Fault(fault) => fault.into(),
        other => Error::new(ErrorKind::Internal, format!("a replica refused to read its own keys: {other}")),
    }
}

impl Iterator for Rows {
    /// Key and value.
    type Item = Result<(Bytes, Bytes), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(Row { key, value, .. }) = self.page.pop_front() {
                return Some(Ok((key.slice(key::NAMESPACE_PREFIX_BYTES..), value)));
            }
            let range = self.left.take()?;
            if let Err(error) = self.next_page(range) {
                return Some(Err(error));
            }
        }
    }
}
