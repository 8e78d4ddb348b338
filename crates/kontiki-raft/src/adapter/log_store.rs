//! openraft's log storage: one group's view of the node's shared log. The newest entries are cached
//! in decoded form, because replication and apply mostly read entries that were just appended.
//! Older entries are read back from disk.
//!
//! openraft's requirements are met as follows:
//!
//! - Entries must be readable when `append` returns, before they are durable. They enter the cache
//!   first.
//! - When `save_vote` returns, the vote and all earlier writes must be durable. All writes go
//!   through one FIFO queue. The only exception is setting `committed` (the election was won) on a
//!   vote that is already durable, which is written in the background.
//! - An entry leaves the cache only once it is durable, so a reader never needs bytes that are
//!   still in the queue.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kontiki_storage::log::{LogReader, Record, RecoveredGroup};
use kontiki_types::{Fault, PartitionId, limits};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;

use crate::base::codec;
use crate::base::type_config::{Entry, LogId, TypeConfig, Vote, entry_bytes};
use crate::log::backlog::Backlog;
use crate::log::cache_share::CacheShare;
use crate::log::queue::LogQueue;
use crate::log::writer::Completion;

struct Cached {
    entry: Entry,
    ticket: u64,
    bytes: usize,
}

#[derive(Default)]
struct State {
    purged: Option<LogId>,
    /// The index of the oldest entry or, while the log is empty, the one after the purge point.
    first: u64,
    last: Option<LogId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// The position of the state machine when the replica was opened. The stored commit index may
    /// be older.
    resumed_after: Option<LogId>,
    /// The commit index to be written with the next append or vote. If it is lost, the leader sends
    /// it again.
    unsaved_committed: Option<Bytes>,
    /// Contiguous entries that end at `last`. The cache may start later than the log does.
    cache: VecDeque<Cached>,
    cache_bytes: usize,
    /// The first error that a log read returned to openraft. openraft stops the replica after such
    /// an error.
    failed_read: Option<Fault>,
}

/// The vote and the positions of a log at one moment.
pub(crate) struct Bounds {
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogId>,
    /// The newest entry that is known to be committed, also through a snapshot or an earlier run.
    pub(crate) committed: Option<LogId>,
    pub(crate) last: Option<LogId>,
}

/// One group's log. Cheap to clone; all clones share one state.
#[derive(Clone)]
pub(crate) struct GroupLog {
    group: PartitionId,
    queue: LogQueue,
    reader: LogReader,
    state: Arc<Mutex<State>>,
    votes_saved: Arc<AtomicU64>,
    share: Arc<CacheShare>,
    backlog: Arc<Mutex<Backlog>>,
}

impl GroupLog {
    /// Opens the log of a group from what recovery found. `found` is `None` if the group has no log
    /// yet.
    pub(crate) fn open(
        group: PartitionId,
        queue: LogQueue,
        reader: LogReader,
        found: Option<&RecoveredGroup>,
    ) -> Result<Self, Fault> {
        let mut state = State::default();
        if let Some(found) = found {
            state.vote = found.vote.as_deref().map(codec::decode_vote).transpose()?;
            state.committed = found
                .committed
                .as_deref()
                .map(|bytes| codec::decode_log_id(bytes, "the stored commit point"))
                .transpose()?;
            if let Some((_, stored)) = &found.purged {
                state.purged = Some(codec::decode_log_id(stored, "the stored purge point")?);
            }
            state.last = state.purged;
            state.first = state.purged.map_or(0, |purged| purged.index + 1);

            if let Some(last) = found.last_index {
                let entries = reader.read(group, last..last + 1, 0)?;
                let (index, bytes) = entries.into_iter().next().ok_or_else(|| hole(group, last))?;
                state.first = found.first_index;
                state.last = Some(codec::decode_entry(index, &bytes)?.log_id);
            }
        }

        let share = Arc::new(CacheShare::new(queue.cached.clone()));
        let backlog = Arc::new(Mutex::new(Backlog::new(queue.backlog().clone())));
        Ok(Self {
            group,
            queue,
            reader,
            state: Arc::new(Mutex::new(state)),
            votes_saved: Arc::default(),
            share,
            backlog,
        })
    }

    /// Records that the entries before `next` are applied.
    pub(crate) fn note_applied(&self, next: u64) {
        self.backlog.lock().remove_before(next);
    }

    /// Returns the size in bytes of the entries that are appended but not yet applied.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        self.backlog.lock().bytes()
    }

    /// Initializes the vote of a replica that a split created, unless it has voted already. The
    /// vote names the leader id of the replica's initial log position, because openraft requires a
    /// vote that is not older than the replica's state.
    pub(crate) fn assume_vote(&self, start: LogId) {
        self.state.lock().vote.get_or_insert(Vote { leader_id: start.leader_id, committed: false });
    }

    /// Empties a log that ends before `applied`, as after a crash between installing a snapshot and
    /// purging the log. openraft does this itself only if the log's last id also compares lower
    /// than `applied`. That is not enough, because an entry that was never committed can have a
    /// newer term than the snapshot.
    ///
    /// Fails if the log has another entry at the applied position. openraft would continue one
    /// history with the other.
    pub(crate) async fn resume_after(&self, applied: LogId) -> Result<(), Fault> {
        let stored = self.read_all(applied.index, applied.index + 1).await?;
        if let Some(other) =
            stored.first().map(|entry| entry.log_id).filter(|stored| *stored != applied)
        {
            let detail = format!(
                "it has the entry {other}, but {applied} was applied here: the directories `log` \
                 and `data` come from different copies; put back a matching pair, or replace this \
                 node by a new one (the other replicas have the data)"
            );
            return Err(Fault::corrupt(format!("the raft log of {}", self.group), detail));
        }

        self.state.lock().resumed_after = Some(applied);
        if self.last_index() < Some(applied.index) {
            self.purge_through(applied).await
        } else {
            Ok(())
        }
    }

    async fn purge_through(&self, last: LogId) -> Result<(), Fault> {
        self.state.lock().purge(last);
        let record = Record::Purge {
            group: self.group,
            upto: last.index,
            state: codec::encode_log_id(&last),
        };
        self.queue.push(vec![record], Completion::Ignore).await.map(drop)
    }

    /// Queues a write of the commit index, raised to at least `applied`. It reaches the log before
    /// any record that any group queues afterwards. Does not wait for the disk.
    pub(crate) async fn push_committed(&self, applied: LogId) -> Result<(), Fault> {
        let committed = self.state.lock().committed.map_or(applied, |known| known.max(applied));
        let record =
            Record::Committed { group: self.group, committed: codec::encode_log_id(&committed) };
        self.queue.push(vec![record], Completion::Ignore).await.map(drop)
    }

    /// Returns the index of the last entry, or of the purge point if no entry follows it.
    pub(crate) fn last_index(&self) -> Option<u64> {
        self.state.lock().last.map(|id| id.index)
    }

    /// Returns the last saved vote. Its leader id is durable, but its `committed` flag may not be
    /// yet. No vote is sent to another replica until the vote's leader id is durable.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.state.lock().vote
    }

    /// Returns a number that rises with each saved vote, before any other replica hears of that
    /// vote.
    pub(crate) fn votes_saved(&self) -> u64 {
        self.votes_saved.load(Ordering::Acquire)
    }

    /// Returns the newest entry that is known to be committed. The Raft core records it before the
    /// entry is applied.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.state.lock().committed
    }

    pub(crate) fn bounds(&self) -> Bounds {
        let state = self.state.lock();
        let committed = state.committed.max(state.purged).max(state.resumed_after);
        Bounds { vote: state.vote, purged: state.purged, committed, last: state.last }
    }

    /// Returns the index of the last purged entry, or `None` if nothing has been purged.
    pub(crate) fn purged_index(&self) -> Option<u64> {
        self.state.lock().purged.map(|id| id.index)
    }

    /// Returns the index of the first entry or, if the log is empty, of the next entry to be
    /// appended.
    pub(crate) fn first_index(&self) -> u64 {
        self.state.lock().purged.map_or(0, |id| id.index + 1)
    }

    /// Waits until all earlier requests of this group are durable, including truncations and
    /// purges.
    pub(crate) async fn settle(&self) -> Result<(), Fault> {
        self.queue.push_and_wait(Vec::new()).await
    }

    /// Waits until the append that contained `index` is durable. Entries that have left the cache
    /// are already durable.
    pub(crate) async fn wait_durable(&self, index: u64) -> Result<(), Fault> {
        let ticket = self.state.lock().ticket_of(index);
        match ticket {
            Some(ticket) if ticket > self.queue.durable() => self.queue.wait_durable(ticket).await,
            _ => Ok(()),
        }
    }

    /// Returns the duration of the log's last fsync, or `None` if the entry at `index` is not
    /// durable yet.
    pub(crate) fn fsync_of(&self, index: u64) -> Option<std::time::Duration> {
        let ticket = self.state.lock().ticket_of(index);
        ticket
            .is_none_or(|ticket| ticket <= self.queue.durable())
            .then(|| self.queue.disk().last_fsync())
    }

    /// Returns whether the log contains this entry, and therefore all entries before it. If so,
    /// waits until the entry is durable.
    pub(crate) async fn holds(&self, id: LogId) -> Result<bool, Fault> {
        let found = self.read(id.index, id.index + 1, 0).await?;
        let holds = found.first().is_some_and(|entry| entry.log_id == id);
        if holds {
            self.wait_durable(id.index).await?;
        }
        Ok(holds)
    }

    /// Returns the read error that stopped the replica, if any.
    pub(crate) fn failed_read(&self) -> Option<Fault> {
        self.state.lock().failed_read.clone()
    }

    /// Records a read error that is about to be returned to openraft. `Groups::reopen_stopped`
    /// needs the reason.
    fn noted(&self, fault: Fault) -> io::Error {
        self.state.lock().failed_read.get_or_insert_with(|| fault.clone());
        fault.into()
    }

    /// Reads contiguous entries of `[from, to)`, starting at `from` or, if that is purged, at the
    /// first entry of the log. Returns about `bytes_max` bytes at most, but at least one entry if
    /// there is any.
    async fn read(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Entry>, Fault> {
        loop {
            let (from, to) = {
                let state = self.state.lock();
                let from = from.max(state.first);
                let to = to.min(state.last.map_or(0, |id| id.index + 1));
                if from >= to {
                    return Ok(Vec::new());
                }
                let cached_from =
                    state.cache.front().map_or(u64::MAX, |cached| cached.entry.log_id.index);
                if from >= cached_from {
                    return Ok(state.cached(from, to, bytes_max));
                }
                (from, to.min(cached_from))
            };

            let stored = self.queue.read(&self.reader, self.group, from..to, bytes_max).await?;
            if stored.first().is_some_and(|(index, _)| *index == from) {
                return stored
                    .iter()
                    .map(|(index, bytes)| codec::decode_entry(*index, bytes))
                    .collect();
            }

            // An entry that was purged since the check above is not a gap in the log.
            if self.state.lock().first <= from {
                return Err(hole(self.group, from));
            }
        }
    }

    /// Reads all entries of `[from, to)`, regardless of their size.
    pub(crate) async fn read_all(&self, mut from: u64, to: u64) -> Result<Vec<Entry>, Fault> {
        let mut entries = Vec::new();
        loop {
            let more = self.read(from, to, usize::MAX).await?;
            let Some(last) = more.last() else { return Ok(entries) };
            from = last.log_id.index + 1;
            entries.extend(more);
        }
    }
}

/// Converts a range to `[from, to)`.
fn ends(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

fn hole(group: PartitionId, index: u64) -> Fault {
    Fault::Invariant(format!("entry {index} of {group} is missing in the raft log"))
}

impl State {
    fn ticket_of(&self, index: u64) -> Option<u64> {
        let first = self.cache.front()?.entry.log_id.index;
        let at = usize::try_from(index.checked_sub(first)?).ok()?;
        self.cache.get(at).map(|cached| cached.ticket)
    }

    fn cached(&self, from: u64, to: u64, bytes_max: usize) -> Vec<Entry> {
        let first = self.cache.front().map_or(0, |cached| cached.entry.log_id.index);
        let mut bytes = 0;
        let mut entries = Vec::new();
        let skip = usize::try_from(from - first).unwrap_or(usize::MAX);
        for cached in self.cache.iter().skip(skip) {
            if cached.entry.log_id.index >= to
                || (!entries.is_empty() && bytes + cached.bytes > bytes_max)
            {
                break;
            }
            bytes += cached.bytes;
            entries.push(cached.entry.clone());
        }
        entries
    }

    fn push(&mut self, entry: Entry, ticket: u64) {
        let bytes = entry_bytes(&entry);
        self.cache_bytes += bytes;
        if self.last == self.purged {
            self.first = entry.log_id.index;
        }
        self.last = Some(entry.log_id);
        self.cache.push_back(Cached { entry, ticket, bytes });
    }

    /// Evicts the oldest cached entries while the cache exceeds its budget. Only durable entries
    /// are evicted.
    fn shrink(&mut self, durable: u64, bytes_max: usize) {
        while self.cache_bytes > bytes_max {
            let Some(front) = self.cache.front().filter(|cached| cached.ticket <= durable) else {
                return;
            };
            self.cache_bytes -= front.bytes;
            self.cache.pop_front();
        }
    }

    fn truncate_after(&mut self, last: Option<LogId>) {
        let keep = last.map_or(0, |id| id.index + 1);
        if self.last.is_none_or(|known| known.index < keep) {
            return;
        }
        while let Some(back) = self.cache.back().filter(|cached| cached.entry.log_id.index >= keep)
        {
            self.cache_bytes -= back.bytes;
            self.cache.pop_back();
        }
        self.last = last.or(self.purged);
    }

    fn purge(&mut self, upto: LogId) {
        while let Some(front) =
            self.cache.front().filter(|cached| cached.entry.log_id.index <= upto.index)
        {
            self.cache_bytes -= front.bytes;
            self.cache.pop_front();
        }
        self.purged = self.purged.max(Some(upto));
        self.first = self.first.max(upto.index + 1);
        // After a snapshot is installed, the purge point lies beyond the last entry. The log is
        // then empty and continues from that point.
        if self.last.is_none_or(|last| last.index < upto.index) {
            self.last = Some(upto);
        }
    }

    fn take_committed(&mut self, group: PartitionId) -> Option<Record> {
        self.unsaved_committed.take().map(|committed| Record::Committed { group, committed })
    }
}

impl RaftLogReader<TypeConfig> for GroupLog {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = ends(&range);
        self.read_all(from, to).await.map_err(|fault| self.noted(fault))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.state.lock().vote)
    }

    /// Returns no entries if `start` is purged. openraft may purge entries that an abandoned
    /// replication stream still reads, before the stream notices that it was abandoned. Returning
    /// the entries after the purged ones would send them to the follower as if there were no gap.
    /// An empty result acts as a heartbeat until the stream stops.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let entries = self
            .read(start, end, limits::APPEND_BYTES_MAX)
            .await
            .map_err(|fault| self.noted(fault))?;
        let gap = entries.first().is_some_and(|first| first.log_id.index != start);
        Ok(if gap { Vec::new() } else { entries })
    }

    /// Reads in chunks, so that a long backlog does not occupy the log's reader for long.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl futures::Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = ends(&range);
        let log = self.clone();
        let chunks = futures::stream::unfold(Some(from), move |next| {
            let log = log.clone();
            async move {
                match log.read(next?, to, limits::APPEND_BYTES_MAX).await {
                    Ok(entries) => {
                        let next = entries.last()?.log_id.index + 1;
                        Some((
                            futures::stream::iter(entries.into_iter().map(Ok).collect::<Vec<_>>()),
                            Some(next),
                        ))
                    }
                    Err(fault) => Some((futures::stream::iter(vec![Err(log.noted(fault))]), None)),
                }
            }
        });
        Box::pin(futures::StreamExt::flatten(chunks))
    }
}

impl RaftLogStorage<TypeConfig> for GroupLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.state.lock();
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: state.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let committed = self.state.lock().take_committed(self.group);
        let mut records = vec![Record::Vote { group: self.group, vote: codec::encode_vote(vote) }];
        records.extend(committed);
        // Setting `committed` on a vote that is already durable promises nothing new. A replica
        // that loses the flag in a crash only forgets its leader's lease. So this write does not
        // wait, and shares the fsync of the leader's first entry.
        if vote.committed && self.vote() == Some(Vote { committed: false, ..*vote }) {
            self.queue.push(records, Completion::Ignore).await?;
        } else {
            self.queue.push_and_wait(records).await?;
        }
        self.state.lock().vote = Some(*vote);
        self.votes_saved.fetch_add(1, Ordering::Release);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let mut state = self.state.lock();
        state.committed = committed;
        state.unsaved_committed = committed.as_ref().map(codec::encode_log_id);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.state.lock().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut records: Vec<Record> = Vec::with_capacity(entries.len() + 1);
        for entry in &entries {
            let (head, body) = codec::encode_entry(entry);
            records.push(Record::Entry {
                group: self.group,
                index: entry.log_id.index,
                head,
                body,
            });
        }
        records.extend(self.state.lock().take_committed(self.group));

        // Only this group's Raft core appends, and it waits for this call. So no other append can
        // occur between getting the queue's sequence number (the ticket) and updating the cache.
        let ticket = self.queue.push(records, Completion::Append(callback)).await?;
        let mut backlog = self.backlog.lock();
        entries
            .iter()
            .for_each(|entry| backlog.push(entry.log_id.index, entry_bytes(entry) as u64));
        drop(backlog);

        let durable = self.queue.durable();
        let mut state = self.state.lock();
        for entry in entries {
            state.push(entry, ticket);
        }

        state.shrink(durable, self.share.bytes_max());
        self.share.note(state.cache_bytes);
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.state.lock().truncate_after(last_log_id);
        let from = last_log_id.map_or(0, |id| id.index + 1);
        self.backlog.lock().remove_from(from);
        self.queue
            .push(vec![Record::Truncate { group: self.group, from }], Completion::Ignore)
            .await?;
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        Ok(self.purge_through(log_id).await?)
    }
}
