//! Notices the calls that a closure makes through the client, instead of through its transaction.
//!
//! If it writes in this way to a key that it has read, the transaction conflicts with itself, and
//! every run would repeat the write. The closure runs again, and a repetition of that write is
//! refused before it is sent. A closure whose runs converge succeeds, such as one that creates the
//! keys that it finds missing. Other tasks and connections count as concurrent writers.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::txn::{Branch, Txn};
use kontiki_types::{Condition, Error, KeyRange, Op, OpResult, Reject, Version, WriteReply, key};
use parking_lot::Mutex;
use tokio::task::futures::TaskLocalFuture;

use super::Transaction;
use crate::client::keys::user;
use crate::client::{Client, Shared};

/// How often a closure may create other keys instead of reading the one that it created last. A
/// concurrent write can cause such a move, but a closure that invents a key in every run would
/// never end.
const MOVES_MAX: u32 = 8;

tokio::task_local! {
    /// The innermost transaction whose closure is being polled.
    static RUNNING: Option<Arc<Outside>>;
}

/// The calls that the closure of one transaction makes outside of that transaction. All keys are
/// internal keys.
pub(super) struct Outside {
    connection: Arc<Shared>,
    /// The transaction in whose closure this one runs. This one's reads are outside calls for it.
    pub(super) enclosing: Option<Arc<Outside>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The writes of the current run.
    written: Vec<(KeyRange, Version, Kind)>,
    /// The writes of the current run that may or may not have been applied, such as those that the
    /// closure has stopped waiting for. Each has the keys that it [updates], and the highest
    /// version that the client had seen before.
    unsettled: Vec<(Vec<KeyRange>, Version)>,
    /// Whether the closure has used the client since its last read through the transaction.
    has_called: bool,
    /// The overwrites of earlier runs, without the deletes.
    puts: Vec<Overwrite>,
    /// The number of runs that have [moved on](Run::has_moved).
    moves: u32,
    /// A read that a partly applied run has overwritten.
    partial: Option<KeyRange>,
    /// A read to which a repeated write was refused.
    refused: Option<KeyRange>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Delete,
    /// Part of a write that requires a key to be absent and creates that key, so that it cannot be
    /// applied twice.
    Create,
    Update,
}

/// An outside write to `span` that has invalidated `read`.
struct Overwrite {
    read: KeyRange,
    span: KeyRange,
    kind: Kind,
}

impl Overwrite {
    /// Returns the keys whose update by a later run counts as a repetition of this write.
    fn protected(&self) -> &KeyRange {
        if self.kind == Kind::Update { &self.read } else { &self.span }
    }
}

/// What one run of the closure has done outside of its transaction.
pub(super) struct Run {
    overwrites: Vec<Overwrite>,
    pub(super) has_outside_writes: bool,
    has_writes: bool,
    /// Whether a conflict leaves the run partly applied, because it discards the run's writes to
    /// other keys.
    is_partial: bool,
    /// Whether the run has not read what the last put of the earlier runs has overwritten.
    has_moved: bool,
}

impl Outside {
    pub(super) fn new(client: &Client) -> Arc<Self> {
        let enclosing = RUNNING.try_with(Option::clone).ok().flatten();
        Arc::new(Self {
            connection: Arc::clone(&client.shared),
            enclosing,
            state: Mutex::default(),
        })
    }

    /// Reports the calls of a future to `innermost`, and to the transactions that enclose it.
    pub(super) fn watch<F: Future>(
        innermost: Option<Arc<Self>>,
        future: F,
    ) -> TaskLocalFuture<Option<Arc<Self>>, F> {
        RUNNING.scope(innermost, future)
    }

    /// Returns whether the closure has used the client since this was last asked.
    pub(super) fn take_call(&self) -> bool {
        std::mem::take(&mut self.state.lock().has_called)
    }

    /// Returns whether the current run has made a write that may have been applied.
    pub(super) fn has_writes(&self) -> bool {
        let state = self.state.lock();
        !state.written.is_empty() || !state.unsettled.is_empty()
    }

    /// Compares the writes of the run that has just ended with its reads.
    pub(super) fn end_run(&self, tx: &Transaction) -> Run {
        let has_outside_writes = self.has_writes();
        let mut state = self.state.lock();
        for (spans, seen) in std::mem::take(&mut state.unsettled) {
            let version = Version(seen.0.saturating_add(1));
            state.written.extend(spans.into_iter().map(|span| (span, version, Kind::Update)));
        }

        let mut overwrites = Vec::new();
        for (span, version, kind) in std::mem::take(&mut state.written) {
            let reads = tx.reads_in(&span).filter(|read| read.since < version);
            overwrites.extend(reads.map(|read| Overwrite {
                read: read.range.clone(),
                span: span.clone(),
                kind,
            }));
        }

        // An outside write to a key that the transaction writes too plays a rival. It is no
        // misplaced part of the work.
        let is_rival = overwrites.iter().any(|one| tx.writes.keys_in(&one.read).next().is_some());
        let has_writes = tx.writes.len() > 0;
        let has_moved =
            state.puts.last().is_some_and(|last| tx.reads_in(&last.read).next().is_none());
        Run {
            overwrites,
            has_outside_writes,
            has_writes,
            is_partial: has_writes && !is_rival,
            has_moved,
        }
    }

    /// Fails if the closure has swallowed a refusal. Also fails if its own earlier write has made
    /// it conclude that nothing is left to do, because it would then report success with half of
    /// its writes applied.
    pub(super) fn check_commit(&self, run: &Run) -> Result<(), Error> {
        let state = self.state.lock();
        let partial = state.partial.as_ref().filter(|_| !run.has_writes);
        state.refused.as_ref().or(partial).map_or(Ok(()), |read| Err(mistake(read)))
    }

    /// Records a run that has ended in a conflict. Fails if further runs would not converge.
    pub(super) fn note_conflict(&self, run: Run) -> Result<(), Error> {
        let Some(first) = run.overwrites.first() else { return Ok(()) };
        tracing::warn!(
            "a transaction conflicts with a write that its own closure has made outside of the \
             transaction"
        );

        let mut state = self.state.lock();
        if run.is_partial {
            state.partial = Some(first.read.clone());
        }

        let puts: Vec<_> =
            run.overwrites.into_iter().filter(|one| one.kind != Kind::Delete).collect();
        if let Some(repeated) =
            puts.iter().find(|put| state.puts.iter().any(|earlier| earlier.span == put.span))
        {
            return Err(mistake(&repeated.read));
        }

        if let Some(put) = puts.first().filter(|_| run.has_moved) {
            state.moves += 1;
            if state.moves > MOVES_MAX || puts.iter().any(|put| put.kind == Kind::Update) {
                return Err(mistake(&put.read));
            }
        }

        state.puts.extend(puts);
        Ok(())
    }
}

impl Client {
    /// Returns whether the caller is the closure of one of this client's transactions, whose writes
    /// are checked. Used by queues.
    #[doc(hidden)]
    pub fn is_in_transaction(&self) -> bool {
        let mut is_running = false;
        self.each_running(|_| is_running = true);
        is_running
    }

    /// Refuses a write that would repeat one with which a running transaction has already
    /// conflicted.
    pub(in crate::client) fn check_outside_write(&self, txn: &Txn) -> Result<(), Error> {
        let mut refusal = None;
        self.each_running(|state| {
            if state.puts.is_empty() {
                return;
            }

            let updates = updates(txn);
            let is_repeated =
                |put: &&Overwrite| updates.iter().any(|span| put.protected().overlaps(span));
            if let Some(read) = state.puts.iter().find(is_repeated).map(|put| put.read.clone()) {
                refusal = Some(mistake(&read));
                state.refused = Some(read);
            }
        });
        refusal.map_or(Ok(()), Err)
    }

    /// Reports a write that is about to be sent. It counts as applied until
    /// [`Client::settle_outside_write`] is called.
    pub(in crate::client) fn begin_outside_write(&self, txn: &Txn) {
        self.each_running(|state| {
            if changes_keys(txn) {
                state.unsettled.push((updates(txn), self.highest_seen()));
            }
        });
    }

    /// Reports that the outcome of a write is known.
    pub(in crate::client) fn settle_outside_write(&self, txn: &Txn) {
        self.each_running(|state| {
            let updates = updates(txn);
            let at = state.unsettled.iter().rposition(|(spans, _)| *spans == updates);
            if let Some(at) = at.filter(|_| changes_keys(txn)) {
                state.unsettled.remove(at);
            }
        });
    }

    /// Reports an applied write to the transactions whose closures have made it.
    pub(in crate::client) fn note_outside_write(
        &self,
        txn: &Txn,
        branch: Branch,
        reply: &WriteReply,
    ) {
        self.settle_outside_write(txn);
        self.each_running(|state| {
            let ops =
                txn.otherwise.as_ref().filter(|_| branch == Branch::Else).unwrap_or(&txn.write.ops);
            let kind_of_puts =
                if branch == Branch::Then && creates(txn) { Kind::Create } else { Kind::Update };

            for (op, result) in ops.iter().zip(&reply.results) {
                let kind = match (op, result) {
                    (Op::Grant { .. } | Op::End { .. }, _)
                    | (Op::Delete { .. }, OpResult::Deleted { existed: false })
                    | (Op::DeleteRange { .. }, OpResult::DeletedRange { count: 0, .. }) => continue,
                    (Op::Delete { .. } | Op::DeleteRange { .. }, _) => Kind::Delete,
                    _ => kind_of_puts,
                };
                state.written.push((op.span(), reply.version, kind));
            }
        });
    }

    /// Reports that a call has begun, or has had a reply.
    pub(in crate::client) fn note_outside_call(&self) {
        self.each_running(|state| state.has_called = true);
    }

    fn each_running(&self, mut visit: impl FnMut(&mut State)) {
        // This fails if no closure is running, which is the usual case.
        let _ = RUNNING.try_with(|innermost| {
            let all =
                std::iter::successors(innermost.as_ref(), |outside| outside.enclosing.as_ref());
            all.filter(|outside| Arc::ptr_eq(&outside.connection, &self.shared))
                .for_each(|outside| visit(&mut outside.state.lock()));
        });
    }
}

fn is_put(op: &Op<Bytes>) -> bool {
    !matches!(op, Op::Delete { .. } | Op::DeleteRange { .. } | Op::Grant { .. } | Op::End { .. })
}

fn changes_keys(txn: &Txn) -> bool {
    txn.ops().any(|op| !matches!(op, Op::Grant { .. } | Op::End { .. }))
}

/// Returns the keys that a repetition of the write would change again.
fn updates(txn: &Txn) -> Vec<KeyRange> {
    let is_idempotent = creates(txn);
    let then = txn.write.ops.iter().filter(|_| !is_idempotent);
    then.chain(txn.otherwise.iter().flatten()).filter(|op| is_put(op)).map(Op::span).collect()
}

/// Returns whether a write requires a key to be absent, and creates that key.
fn creates(txn: &Txn) -> bool {
    let requires_absence = |condition: &&Condition<Bytes>| match condition {
        Condition::Absent { .. } => true,
        Condition::VersionIs { version, .. } => *version == Version::ZERO,
        _ => false,
    };
    let is_created = |condition: &Condition<Bytes>| {
        txn.write.ops.iter().any(|op| is_put(op) && op.key() == condition.key())
    };
    txn.write.conditions.iter().filter(requires_absence).any(is_created)
}

fn mistake(read: &KeyRange) -> Error {
    let what =
        if *read == KeyRange::of_key(&read.start) { "the key" } else { "the range that starts at" };
    let why = format!(
        "the closure of a transaction has read {what} `{}`, and then written to it outside of the \
         transaction; that write was applied, but the transaction was not; write through the \
         transaction instead, with `tx.put`, `tx.delete` or `tx.also`, or with a table's `put_in` \
         or `delete_in`",
        key::display(&user(&read.start))
    );
    Reject::invalid(why).into()
}
