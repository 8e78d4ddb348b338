//! Collects the calls of many processes as they are made. The caller supplies the times, and events
//! stay in order even if its clock does not advance.
//!
//! **Invariant:** no timestamp is used twice, so calls overlap in the history only if they really
//! did.

use super::{Fate, ListOp, Operation, Outcome, Transaction};

/// A history that is being recorded.
#[derive(Debug, Default)]
pub struct Recorder {
    operations: Vec<Operation>,
    transactions: Vec<Transaction>,
    last_us: Option<u64>,
}

/// A handle to a call in progress.
#[derive(Debug, PartialEq, Eq)]
pub struct Ticket(usize);

impl Recorder {
    /// Returns `now_us`, or the last timestamp plus one if the clock has not advanced past it.
    fn moment(&mut self, now_us: u64) -> u64 {
        let moment = self.last_us.map_or(now_us, |last| now_us.max(last + 1));
        self.last_us = Some(moment);
        moment
    }

    /// Records the start of a call. Its outcome stays unknown unless [`Recorder::end`] is called.
    pub fn begin(&mut self, invoked: Operation, now_us: u64) -> Ticket {
        let start_us = self.moment(now_us);
        self.operations.push(Operation { start_us, ..invoked });
        Ticket(self.operations.len() - 1)
    }

    /// Updates a call with information that was not known when it began.
    pub fn mark(&mut self, ticket: &Ticket, mark: impl FnOnce(&mut Operation)) {
        if let Some(operation) = self.operations.get_mut(ticket.0) {
            mark(operation);
        }
    }

    /// Records that the process has stopped waiting for a call, with this outcome.
    pub fn end(&mut self, ticket: Ticket, outcome: Outcome, now_us: u64) {
        let end_us = self.moment(now_us);
        if let Some(operation) = self.operations.get_mut(ticket.0) {
            operation.outcome = outcome;
            operation.end_us = Some(end_us);
        }
    }

    /// Records the start of a transaction, and returns its index.
    pub fn begin_transaction(&mut self, ops: Vec<ListOp>, now_us: u64) -> usize {
        let start_us = self.moment(now_us);
        self.transactions.push(Transaction {
            ops,
            fate: Fate::Unknown,
            start_us,
            end_us: start_us,
        });
        self.transactions.len() - 1
    }

    /// Records that the caller has stopped waiting for a transaction.
    pub fn end_transaction(&mut self, index: usize, ops: Vec<ListOp>, fate: Fate, now_us: u64) {
        let end_us = self.moment(now_us);
        self.transactions[index] = Transaction { ops, fate, end_us, ..self.transactions[index] };
    }

    /// Returns all transactions so far.
    pub fn transactions(&self) -> &[Transaction] {
        &self.transactions
    }

    /// Returns all calls so far, in the order in which they began.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// Consumes the recorder and returns all calls.
    pub fn into_operations(self) -> Vec<Operation> {
        self.operations
    }
}
