//! Notices a closure that writes through the client, instead of through its transaction, to a key that it has read. Such a
//! transaction conflicts with itself, and every run would repeat the write.
//!
//! The closure gets one more run, in which that write is refused before it is sent. Programs that write only in the first run
//! therefore succeed, such as a test that provokes a conflict. Other tasks and other connections count as concurrent writers.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::txn::{Branch, Txn};
use kontiki_types::{Condition, Error, KeyRange, Op, OpResult, Reject, Version, WriteReply, key};
use parking_lot::Mutex;

use crate::client::keys::user;
use crate::client::{Client, Shared};

tokio::task_local! {
    /// The innermost transaction whose closure is being polled.
    pub(super) static RUNNING: Arc<Outside>;
}

/// The writes that the closure of one transaction makes outside of that transaction. All keys are internal keys.
pub(super) struct Outside {
    connection: Arc<Shared>,
    /// The transaction in whose closure this one runs.
    enclosing: Option<Arc<Outside>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The writes of the current run.
    written: Vec<(KeyRange, Version)>,
    /// The reads that an earlier run has overwritten.
    overwritten: Vec<KeyRange>,
    /// Whether that run is partly applied, because the conflict has discarded its writes to other keys.
    is_partial: bool,
    has_refused: bool,
}

impl Outside {
    pub(super) fn new(client: &Client) -> Arc<Self> {
        let enclosing = RUNNING.try_with(Arc::clone).ok();
        Arc::new(Self { connection: Arc::clone(&client.shared), enclosing, state: Mutex::default() })
    }

    /// Takes the writes of the run that has just ended.
    pub(super) fn take_written(&self) -> Vec<(KeyRange, Version)> {
        std::mem::take(&mut self.state.lock().written)
    }

    /// Fails if the closure has swallowed a refusal. Also fails if its own earlier write has made it conclude that nothing is
    /// left to do, because it would then report success with half of its writes applied.
    pub(super) fn check_commit(&self, has_writes: bool) -> Result<(), Error> {
        let state = self.state.lock();
        match state.overwritten.first() {
            Some(read) if state.has_refused || (state.is_partial && !has_writes) => Err(mistake(read)),
            _ => Ok(()),
        }
    }

    /// Records a conflict, with the reads that the run itself has overwritten. Fails if the closure must not run again.
    pub(super) fn note_conflict(&self, overwritten: Vec<KeyRange>, is_partial: bool) -> Result<(), Error> {
        let (Some(read), mut state) = (overwritten.first(), self.state.lock()) else { return Ok(()) };
        if !state.overwritten.is_empty() {
            return Err(mistake(read));
        }
        tracing::warn!("a transaction conflicts with a write that its own closure has made outside of the transaction");
        (state.overwritten, state.is_partial) = (overwritten, is_partial);
        Ok(())
    }
}

impl Client {
    /// Refuses a write that would repeat one with which a running transaction has already conflicted.
    pub(in crate::client) fn check_outside_write(&self, txn: &Txn) -> Result<(), Error> {
        let is_idempotent = |op: &Op<Bytes>| {
            matches!(op, Op::Delete { .. } | Op::DeleteRange { .. } | Op::Grant { .. } | Op::End { .. })
                || txn.write.conditions.iter().any(|condition| matches!(condition, Condition::Absent { key } if key == op.key()))
        };
        let mut refusal = None;
        self.each_running(|state| {
            let is_repeated = |read: &&KeyRange| txn.ops().any(|op| read.overlaps(&op.span()) && !is_idempotent(op));
            if let Some(read) = state.overwritten.iter().find(is_repeated) {
                (refusal, state.has_refused) = (Some(mistake(read)), true);
            }
        });
        refusal.map_or(Ok(()), Err)
    }

    /// Reports an applied write to the transactions whose closures have made it.
    pub(in crate::client) fn note_outside_write(&self, txn: &Txn, branch: Branch, reply: &WriteReply) {
        self.each_running(|state| {
            let ops = txn.otherwise.as_ref().filter(|_| branch == Branch::Else).unwrap_or(&txn.write.ops);
            for (op, result) in ops.iter().zip(&reply.results) {
                match (op, result) {
                    (Op::Grant { .. } | Op::End { .. }, _)
                    | (Op::Delete { .. }, OpResult::Deleted { existed: false })
                    | (Op::DeleteRange { .. }, OpResult::DeletedRange { count: 0, .. }) => {}
                    _ => state.written.push((op.span(), reply.version)),
                }
            }
        });
    }

    fn each_running(&self, mut visit: impl FnMut(&mut State)) {
        // This fails if no closure is running, which is the usual case.
        let _ = RUNNING.try_with(|innermost| {
            let all = std::iter::successors(Some(innermost), |outside| outside.enclosing.as_ref());
            all.filter(|outside| Arc::ptr_eq(&outside.connection, &self.shared))
                .for_each(|outside| visit(&mut outside.state.lock()));
        });
    }
}

fn mistake(read: &KeyRange) -> Error {
    let what = if *read == KeyRange::of_key(&read.start) { "the key" } else { "the range that starts at" };
    let why = format!(
        "the closure of a transaction has read {what} `{}`, and then written to it outside of the transaction; that write was \
         applied, but the transaction was not; write through the transaction instead, with `tx.put`, `tx.delete` or `tx.also`, \
         or with a table's `put_in` or `delete_in`",
        key::display(&user(&read.start))
    );
    Reject::invalid(why).into()
}
