//! The queries that a replica of a pinned (etcd-compatible) namespace answers without going through
//! the Raft log.

use std::iter;

use kontiki_types::lease::LeaseId;
use kontiki_types::pinned::{
    Answer, Body, History, Lease, Op, Query, Refusal, Revision, Status, Txn,
};
use kontiki_types::{CallError, Fault, KeyRange, Reject, key};

use super::{MachineReader, later};
use crate::engine::Engine;
use crate::pinned::{self, Pairs, Pending, Recount, Stage, revision_of};
use crate::schema;

type Found = Result<Result<Body, Refusal>, Fault>;

impl MachineReader {
    /// Answers a query from this replica's applied state. A leader passes its current lease clock
    /// timestamp as `lease_clock_ms`. The Raft term in the answer is left at 0, and the answer to a
    /// status query contains only what the engine knows. Blocks.
    pub fn query(&self, query: &Query, lease_clock_ms: Option<u64>) -> Result<Answer, CallError> {
        self.query_in(self.open()?.as_ref(), query, lease_clock_ms)
    }

    /// Like [`MachineReader::query`], for a thread that must not block. Returns `None` if the query
    /// needs the disk.
    pub fn query_cached(
        &self,
        query: &Query,
        lease_clock_ms: Option<u64>,
    ) -> Option<Result<Answer, CallError>> {
        match query {
            Query::Members => Some(self.query(query, lease_clock_ms)),
            Query::Status => None,
            _ => self.in_cache(|engine| self.query_in(engine, query, lease_clock_ms)),
        }
    }

    fn query_in(
        &self,
        engine: &dyn Engine,
        query: &Query,
        lease_clock_ms: Option<u64>,
    ) -> Result<Answer, CallError> {
        loop {
            let view = self.published.view();
            let Some(head) = &view.pinned else {
                return Err(Reject::invalid(format!(
                    "{} holds no pinned namespace",
                    view.descriptor.id
                ))
                .into());
            };
            if !view.has_state && view.descriptor.epoch.bounds > 1 {
                return Err(later("caught up").into());
            }

            let revision = revision_of(view.clock);
            let compacted = revision_of(view.horizon);
            let range = &view.descriptor.range;
            let pairs = Pairs {
                engine,
                namespace: key::namespace_of(&range.start),
                pending: &Pending::default(),
                hints: &self.published.hints,
                point_reads: None,
            };

            let stage = Stage { pairs, revision, compacted, check_lease: &|_| Ok(()) };
            let (body, oldest) = match query {
                Query::Read(txn) if txn.writes() => {
                    return Err(Reject::invalid("the read would change keys").into());
                }
                Query::Read(txn) => {
                    let growth = |range: &KeyRange, after, upto| self.growth(range, after, upto);
                    // Cached key counts are not used during an import, which changes keys without
                    // advancing the revision.
                    let ran = if head.importing.is_some() {
                        pinned::run(&stage, txn)
                    } else {
                        self.published.counts.read(&stage, txn, &growth)
                    };
                    (ran?.map(|(reply, _)| Body::Txn(reply)), oldest_read(txn, revision))
                }
                Query::History(asked) => {
                    let asked = History {
                        from: asked.from.max(1),
                        upto: asked.upto.min(revision),
                        ..asked.clone()
                    };
                    match self.recent(&asked) {
                        Some(page) => (Ok(page), Revision::MAX),
                        None if asked.from < compacted => (Err(Refusal::Compacted), Revision::MAX),
                        None => {
                            let page =
                                pinned::read_history(pairs, view.descriptor.id, &asked, compacted)?;
                            (
                                page.map(|(events, reached)| Body::Events(events, reached)),
                                asked.from - 1,
                            )
                        }
                    }
                }
                Query::Hash(at) => (hash(&stage, *at)?, if *at > 0 { *at } else { revision }),
                Query::Lease { lease, with_keys } => {
                    (Ok(Body::Lease(self.lease(*lease, *with_keys, lease_clock_ms))), Revision::MAX)
                }
                Query::Leases => {
                    let all = self
                        .ends()
                        .lock()
                        .statuses(LeaseId(0), 0)
                        .map(|lease| lease.id.0.cast_signed())
                        .collect();
                    (Ok(Body::Leases(all)), Revision::MAX)
                }
                Query::Members => (Ok(Body::Members(head.members.clone())), Revision::MAX),
                Query::Status => {
                    let (from, to) = schema::data(range);
                    let status = Status {
                        applied_index: view.applied_index,
                        bytes: engine.table_bytes(&from, &to)?,
                        ..Status::default()
                    };
                    (Ok(Body::Status(status)), Revision::MAX)
                }
            };

            // Retry if a concurrent compaction has passed the oldest revision that the query read,
            // because the compaction may have dropped records that the query needed.
            let now = revision_of(self.horizon());
            if now == compacted || now <= oldest {
                return Ok(Answer { revision, compacted, term: 0, body });
            }
        }
    }

    /// Returns whether [`MachineReader::query`] can answer this history request from memory,
    /// without the engine.
    pub fn has_recent(&self, asked: &History) -> bool {
        let first = History { upto: asked.from, range: KeyRange::new("a", "a"), ..asked.clone() };
        asked.is_live && (asked.from > revision_of(self.clock()) || self.recent(&first).is_some())
    }

    /// Returns the size of a pinned namespace's keys and values with their uncompacted history, or
    /// `None` if it has not been counted since the replica was opened. After a compaction, the
    /// result is too high until the next count.
    pub fn total_bytes(&self) -> Option<u64> {
        self.published.total.read().bytes()
    }

    /// Returns whether a new count could change [`MachineReader::total_bytes`].
    pub fn needs_recount(&self) -> bool {
        self.published.total.read().is_stale()
    }

    /// Runs one step of the scan that measures the namespace's total size. Pass `None` as `begun`
    /// to start a scan. Returns the value to pass to the next call, or `None` when the scan is
    /// finished. Blocks.
    pub fn recount(&self, begun: Option<Recount>) -> Result<Option<Recount>, CallError> {
        let descriptor = self.descriptor();
        let mut recount =
            begun.unwrap_or_else(|| self.published.total.read().begin(&descriptor.range));
        if !recount.step(self.open()?.as_ref())? {
            return Ok(Some(recount));
        }
        self.published.total.write().finish(&recount);
        Ok(None)
    }

    fn growth(&self, range: &KeyRange, after: Revision, upto: Revision) -> Option<i64> {
        // A key count that was cached at a compacted revision may come from a scan that missed
        // dropped records, so it is not reused.
        (after >= revision_of(self.horizon()))
            .then(|| self.published.recent.read().growth(range, after, upto))?
    }

    fn recent(&self, asked: &History) -> Option<Body> {
        let page = if asked.is_live { self.published.recent.read().page(asked) } else { None };
        page.map(|(events, reached)| Body::Events(events, reached))
    }

    fn lease(&self, lease: i64, with_keys: bool, lease_clock_ms: Option<u64>) -> Option<Lease> {
        let expiry = self.ends();
        let id = LeaseId(lease.cast_unsigned());
        let table = expiry.lock();
        let found = table
            .statuses(id, lease_clock_ms.unwrap_or(table.led_ms()))
            .next()
            .filter(|found| found.id == id)?;
        let keys = table
            .keys_of(id)
            .take_while(|_| with_keys)
            .map(|key| key.slice(key::NAMESPACE_PREFIX_BYTES..))
            .collect();
        Some(Lease { ttl_ms: found.ttl_ms, left_ms: found.left_ms, keys })
    }
}

fn oldest_read(txn: &Txn, newest: Revision) -> Revision {
    let named = txn
        .ops()
        .filter_map(|op| if let Op::Range(range) = op { Some(range.revision) } else { None });
    named.filter(|revision| *revision > 0).fold(newest, Revision::min)
}

fn hash(stage: &Stage<'_>, at: Revision) -> Found {
    let at = if at > 0 { at } else { stage.revision };
    if !(stage.compacted..=stage.revision).contains(&at) {
        return Ok(Err(if at > stage.revision {
            Refusal::FutureRevision
        } else {
            Refusal::Compacted
        }));
    }
    let mut sum = crc32fast::Hasher::new();
    stage.pairs.each(&KeyRange::all(), at, iter::empty(), |pair| {
        let numbers = [
            pair.key.len() as i64,
            pair.value.len() as i64,
            pair.created,
            pair.modified,
            pair.version,
            pair.lease,
        ];
        numbers.iter().for_each(|number| sum.update(&number.to_be_bytes()));
        [pair.key, pair.value].iter().for_each(|bytes| sum.update(bytes));
        true
    })?;
    Ok(Ok(Body::Hash(sum.finalize().max(1))))
}
