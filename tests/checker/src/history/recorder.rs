//! Collects the calls of many processes while they are made. The times are the caller's; their order is kept even
//! where its clock stands still.
//!
//! **Invariant:** no moment is given twice, so nothing overlaps but what did.

use super::{Fate, ListOp, Operation, Outcome, Transaction};

/// A history that grows.
#[derive(Debug, Default)]
pub struct Recorder {
    operations: Vec<Operation>,
    transactions: Vec<Transaction>,
    last_us: Option<u64>,
}

/// A call that was begun.
#[derive(Debug, PartialEq, Eq)]
pub struct Ticket(usize);

impl Recorder {
    /// At `now_us`, or just after the last moment, if the clock has not moved since.
    fn moment(&mut self, now_us: u64) -> u64 {
        let moment = self.last_us.map_or(now_us, |last| now_us.max(last + 1));
        self.last_us = Some(moment);
        moment
    }

    /// A call begins. Its outcome is unknown until [`Recorder::end`], or for ever if that never comes.
    pub fn begin(&mut self, invoked: Operation, now_us: u64) -> Ticket {
        let start_us = self.moment(now_us);
        self.operations.push(Operation { start_us, ..invoked });
        Ticket(self.operations.len() - 1)
    }

    /// Notes something about a call that was not known when it was made.
    pub fn mark(&mut self, ticket: &Ticket, mark: impl FnOnce(&mut Operation)) {
        if let Some(operation) = self.operations.get_mut(ticket.0) {
            mark(operation);
        }
    }

    /// The process stops waiting for it, and knows this.
    pub fn end(&mut self, ticket: Ticket, outcome: Outcome, now_us: u64) {
        let end_us = self.moment(now_us);
        if let Some(operation) = self.operations.get_mut(ticket.0) {
            (operation.outcome, operation.end_us) = (outcome, Some(end_us));
        }
    }

    /// A transaction begins. Returns its index.
    pub fn begin_transaction(&mut self, ops: Vec<ListOp>, now_us: u64) -> usize {
        let start_us = self.moment(now_us);
        self.transactions.push(Transaction { ops, fate: Fate::Unknown, start_us, end_us: start_us });
        self.transactions.len() - 1
    }

    /// Its caller stops waiting for it.
    pub fn end_transaction(&mut self, index: usize, ops: Vec<ListOp>, fate: Fate, now_us: u64) {
        let end_us = self.moment(now_us);
        self.transactions[index] = Transaction { ops, fate, end_us, ..self.transactions[index] };
    }

    /// All transactions so far.
    pub fn transactions(&self) -> &[Transaction] {
        &self.transactions
    }

    /// All calls so far, in their order.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// All of it.
    pub fn into_operations(self) -> Vec<Operation> {
        self.operations
    }
}
