//! Optimistic transactions: a closure reads the newest state and buffers its writes; one commit carries the writes, with
//! all reads as conditions. No node keeps anything between the calls.
//!
//! **Invariant:** what a closure has read is one state of the store. A read that shows a write of version V returns only
//! after all reads made below V were validated: those made at V or above have seen that write and all its causes.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use futures::future::join_all;
use kontiki_types::command::Route;
use kontiki_types::read::{ReadData, Scan};
use kontiki_types::txn::{ReadRange, StepReply, TxnStatus, TxnStep};
use kontiki_types::{
    CallError, Condition, Epoch, Error, ErrorKind, KeyRange, NodeId, Op, PartitionId, ReadLevel, Reject, Row, Version, Write,
    key, limits,
};

use super::Client;
use super::access::members;
use super::contention::Contention;
use super::keys::{internal, user, user_row};
use super::reads::newest_write;
use super::scan::ScanOptions;
use crate::router::Call;

/// Rows of a page: it fits in one condition, and nodes admit many of this size at once.
const PAGE_ROWS_MAX: usize = 1024;
/// Up to so many earlier reads are validated without asking whether there is a need.
const FEW_READS: usize = 16;

/// Transactions.
impl Client {
    /// Runs a closure that reads and writes keys of any partitions as if it were alone: strictly serializable. Its writes
    /// are applied together when it returns `Ok`, and not at all when it returns `Err`.
    ///
    /// If another write has changed what it has read, a clone of the closure runs **again from the start**, so it should have
    /// no effect outside of the transaction. The client's timeout covers all runs: then `Conflict` or `Unavailable`. As with
    /// [`Client::write`], only after `ErrorKind::Ambiguous` may the writes be applied. Reading alone makes no log entry.
    ///
    /// ```
    /// # async fn rename(client: &kontiki_client::Client) -> Result<(), kontiki_types::Error> {
    /// let renamed = client
    ///     .transact(async |tx| {
    ///         let Some(row) = tx.get("draft/7").await? else { return Ok(false) };
    ///         tx.delete("draft/7");
    ///         tx.put("published/7", row.value);
    ///         Ok(true)
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    // Not `AsyncFnMut`: the compiler cannot prove its future `Send` if the closure borrows, and `tokio::spawn` needs that.
    pub async fn transact<T>(&self, body: impl AsyncFnOnce(&mut Transaction) -> Result<T, Error> + Clone) -> Result<T, Error> {
        Ok(self.transact_with(body).await?.0)
    }

    /// As [`Client::transact`], with the caller's own type of error. Returns also the version of the writes, if any.
    pub async fn transact_with<T, E: From<Error>>(
        &self,
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<(T, Option<Version>), E> {
        let mut call = self.call();
        self.router().await_transactions(&mut call, None).await.map_err(|error| self.failed(error))?;
        let reserve = call.left() / 10;
        let (mut runs, mut contention) = (0, Contention::default());
        loop {
            let (mut tx, before) = (Transaction::new(self.clone(), call.part()), call.left());
            let ended = match body.clone()(&mut tx).await {
                Ok(value) => tx.commit().await.map(|version| (value, version)).map_err(E::from),
                Err(error) => Err(error),
            };
            let Some(contended) = tx.conflict else { return ended };
            runs += 1;
            // A run that the deadline cuts off during its commit would end ambiguous.
            let needed = before.saturating_sub(call.left()) + reserve;
            if needed >= call.left() {
                let message = format!(
                    "other writes changed what the transaction read, in each of {runs} runs within {:?}; read fewer keys, allow more \
                     time, or use a scan, which reads one version and never conflicts",
                    self.timeout
                );
                return Err(Error::new(ErrorKind::Conflict, message).into());
            }
            contention.wait(self, contended, call.left().saturating_sub(needed) / 2).await;
        }
    }

    /// The transactions under way in the partitions that each member leads, in the order of the members' ids.
    pub async fn transactions(&self) -> Result<Vec<(NodeId, Result<Vec<TxnStatus>, Error>)>, Error> {
        let map = self.refresh_map().await?;
        let answers = join_all(members(&map).map(|node| self.router().transactions(&map, node, self.call()))).await;
        Ok(members(&map).zip(answers).map(|(node, answer)| (node, answer.map_err(|error| self.failed(error)))).collect())
    }

    /// Applies one step of a two-phase commit. For nodes. After an error the step may have been applied.
    #[doc(hidden)]
    pub async fn step(&self, route: Route, step: &TxnStep, waits: bool) -> Result<StepReply, CallError> {
        self.router().step(route, step, waits, self.call()).await
    }

    /// Tells the client which node leads a partition. For nodes, whose replicas know it first.
    #[doc(hidden)]
    pub fn suggest_leader(&self, partition: PartitionId, leader: NodeId) {
        self.router().map.set_leader(partition, leader);
    }
}

/// One run of the closure of [`Client::transact`]. Reads see its own writes, as rows with `Version::ZERO`. A read fails
/// with `ErrorKind::Conflict` if an earlier one no longer holds: pass the error on, and the closure runs again.
pub struct Transaction {
    client: Client,
    call: Call,
    /// The keys that were read. All maps have internal keys.
    keys: BTreeMap<Bytes, (Option<Row>, ReadRange)>,
    /// The pages that were scanned.
    ranges: Vec<ReadRange>,
    /// `None` deletes.
    writes: BTreeMap<Bytes, Option<Bytes>>,
    /// What was read since the last validation.
    fresh: Vec<KeyRange>,
    /// No read was made below this version.
    oldest: Version,
    /// The highest version that a write seen since the last validation may have.
    newest: Version,
    /// After a conflict: the user key that has changed or, if that is not known, the first that may have.
    conflict: Option<Bytes>,
}

impl std::fmt::Debug for Transaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transaction").field("writes", &self.writes.len()).finish_non_exhaustive()
    }
}

impl Transaction {
    fn new(client: Client, call: Call) -> Self {
        let (keys, ranges, writes) = Default::default();
        Self {
            client,
            call,
            keys,
            ranges,
            writes,
            fresh: Vec::new(),
            oldest: Version::MAX,
            newest: Version::ZERO,
            conflict: None,
        }
    }

    /// The key's row; `None` if it has no value.
    pub async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Row>, Error> {
        Ok(self.batch_get(vec![key.into()]).await?.pop().flatten())
    }

    /// The rows of several keys, in their order. Asks all their partitions at once.
    pub async fn batch_get(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Row>>, Error> {
        limits::at_most("keys of one batch get", keys.len(), limits::BATCH_GET_KEYS_MAX)?;
        let keys: Vec<_> = keys.iter().map(|key| internal(self.client.namespace, key)).collect::<Result<_, _>>()?;
        let unknown: Vec<_> =
            keys.iter().filter(|key| !self.writes.contains_key(*key) && !self.keys.contains_key(*key)).cloned().collect();
        let (found, clocks) = self.in_time().get_each(&unknown, &ReadLevel::Linearizable).await?;

        self.newest = self.newest.max(newest_write(&found.value, &clocks));
        for ((key, row), since) in unknown.into_iter().zip(found.value).zip(clocks) {
            self.oldest = self.oldest.min(since);
            let range = KeyRange::of_key(&key);
            self.fresh.push(range.clone());
            self.keys.insert(key, (row, ReadRange { range, since }));
        }
        self.fit().await?;
        let row = |key| {
            self.writes.get(key).map_or_else(|| self.keys[key].0.clone(), |value| value.clone().map(|value| own_row(key, value)))
        };
        Ok(keys.iter().map(row).collect())
    }

    /// The rows of a range. The transaction depends on all of the range up to where the limit has stopped the scan, also on
    /// keys that are absent. The level must be `Linearizable`; the size of pages is ignored.
    pub async fn scan(&mut self, options: ScanOptions) -> Result<Vec<Row>, Error> {
        let ScanOptions { start, end, reverse, keys_only, limit, level, .. } = options;
        if level != ReadLevel::Linearizable {
            return Err(Reject::invalid("a scan in a transaction reads the newest state; leave its level out").into());
        }
        let mut left = KeyRange::in_namespace(self.client.namespace, &start, &end);
        limits::check_range(&left)?;
        let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        let mut rows = Vec::new();
        while rows.len() < limit && !left.is_empty() {
            let deleted = self.writes_in(&left).filter(|(_, value)| value.is_none()).count();
            let rows_max = (limit - rows.len()).saturating_add(deleted).min(PAGE_ROWS_MAX) as u32;
            let scan = Scan { range: left.clone(), reverse, keys_only, rows_max, bytes_max: limits::SCAN_PAGE_BYTES_MAX };
            let (page, read) = self.page(&scan).await?;
            rows.extend(page);
            match reverse {
                _ if read == left => break,
                true => left.end = read.start,
                false => left.start = read.end,
            }
        }
        self.fit().await?;
        rows.truncate(limit);
        Ok(rows)
    }

    /// Sets a key at the commit.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.writes.insert(key::internal(self.client.namespace, &key.into()), Some(value.into()));
    }

    /// Removes a key at the commit.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.writes.insert(key::internal(self.client.namespace, &key.into()), None);
    }

    /// The client, with the time that is left.
    fn in_time(&self) -> Client {
        self.client.with_timeout(self.call.left())
    }

    fn writes_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &Option<Bytes>)> {
        self.writes
            .range::<Bytes, _>((Bound::Included(&range.start), Bound::Unbounded))
            .take_while(|(key, _)| range.contains(key))
    }

    /// One page with the transaction's own writes in it, and the range that it covers.
    async fn page(&mut self, scan: &Scan) -> Result<(Vec<Row>, KeyRange), Error> {
        let page = self.client.router().page(scan, &ReadLevel::Linearizable, self.call.part()).await;
        let (served, mut range) = page.map_err(|failure| self.client.failed(failure.into_call()))?;
        let (ReadData::Page { rows, resume }, since) = (served.reply.data, served.reply.clock) else {
            return Err(Error::new(ErrorKind::Internal, "the node answered with another kind of data than a page"));
        };
        if let Some(resume) = resume {
            *if scan.reverse { &mut range.start } else { &mut range.end } = resume;
        }
        self.client.observe(served.partition, since);
        self.fresh.push(range.clone());
        if !self.ranges.iter().any(|read| read.range.contains_range(&range)) {
            self.ranges.push(ReadRange { range: range.clone(), since });
        }
        (self.oldest, self.newest) = (self.oldest.min(since), self.newest.max(since));
        let shown = |value: &Bytes| if scan.keys_only { Bytes::new() } else { value.clone() };
        let own = self.writes_in(&range).filter_map(|(key, value)| Some(own_row(key, shown(value.as_ref()?))));
        let mut rows: Vec<_> =
            rows.into_iter().filter(|row| !self.writes.contains_key(&row.key)).map(user_row).chain(own).collect();
        rows.sort_by(|a, b| if scan.reverse { b.key.cmp(&a.key) } else { a.key.cmp(&b.key) });
        Ok((rows, range))
    }

    /// Checks that the fresh reads fit the earlier ones. They do if they have not changed since the oldest read: asking that
    /// first keeps a long transaction in a busy partition from validating everything after each absent key.
    async fn fit(&mut self) -> Result<(), Error> {
        let fresh = &self.fresh;
        if self.oldest < self.newest && self.keys.len() + self.ranges.len() > 2 * fresh.len() + FEW_READS {
            let asked = fresh.iter().map(|range| ReadRange { range: range.clone(), since: self.oldest }).collect();
            if self.in_time().validate(asked).await? {
                self.newest = Version::ZERO;
            }
        }
        self.validate_below(self.newest).await
    }

    /// Checks that the reads made below a version still hold.
    async fn validate_below(&mut self, version: Version) -> Result<(), Error> {
        if self.conflict.is_none() && self.oldest < version {
            let reads = self.keys.values_mut().map(|(_, read)| read).chain(&mut self.ranges);
            let mut behind: Vec<_> = reads.filter(|read| read.since < version).collect();
            let holds = self.client.router().validate(&mut behind, self.call.part()).await;
            if !holds.map_err(|error| self.client.failed(error))? {
                self.conflict = behind.first().map(|read| user(&read.range.start));
            }
            self.oldest = behind.iter().map(|read| read.since).fold(version, Version::min);
        }
        if self.conflict.is_some() {
            return Err(Error::new(
                ErrorKind::Conflict,
                "another write has changed what the transaction has read; it runs again",
            ));
        }
        self.fresh.clear();
        self.newest = Version::ZERO;
        Ok(())
    }

    async fn commit(&mut self) -> Result<Option<Version>, Error> {
        // Reads that all still hold were true together when the last of them had ended. One key is linearizable by itself.
        let only_reads = self.writes.is_empty();
        self.validate_below(if only_reads && (self.keys.len() > 1 || !self.ranges.is_empty()) {
            Version::MAX
        } else {
            Version::ZERO
        })
        .await?;
        if only_reads {
            return Ok(None);
        }
        limits::at_most(
            "keys and ranges that a writing transaction reads",
            self.keys.len() + self.ranges.len(),
            limits::WRITE_CONDITIONS_MAX,
        )?;
        let keys = std::mem::take(&mut self.keys).into_iter();
        let keys =
            keys.map(|(key, (row, _))| Condition::VersionIs { key, version: row.map_or(Version::ZERO, |row| row.version) });
        let ranges = self.ranges.drain(..).map(|ReadRange { range, since }| Condition::Unchanged {
            start: range.start,
            end: range.end,
            since,
        });
        let ops = std::mem::take(&mut self.writes).into_iter().map(|(key, value)| match value {
            Some(value) => Op::Put { key, value },
            None => Op::Delete { key },
        });
        let write =
            Write { epoch: Epoch::default(), request: None, conditions: keys.chain(ranges).collect(), ops: ops.collect() };
        let committed = self.in_time().commit(write.into()).await;
        self.conflict = match committed.as_ref().err().and_then(Error::reject) {
            Some(Reject::ConditionFailed { key, .. }) => Some(key.clone()),
            Some(Reject::VersionTooOld { .. }) => Some(Bytes::new()),
            _ => None,
        };
        Ok(Some(committed?.value.1.version))
    }
}

fn own_row(key: &Bytes, value: Bytes) -> Row {
    Row { key: user(key), value, version: Version::ZERO }
}
