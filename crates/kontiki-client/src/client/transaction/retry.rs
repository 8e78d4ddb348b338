//! Decides after each run of a closure whether its outcome stands, or whether and when the closure runs again.

use std::sync::Arc;
use std::time::Duration;

use kontiki_types::{Error, ErrorKind, Version};

use super::Transaction;
use super::barrier::Barriers;
use super::outside::Outside;
use crate::client::Client;
use crate::client::contention::Contention;
use crate::router::Call;

/// What follows a run.
pub(super) enum Next {
    /// The caller gets the closure's result or error, and the version of the commit if there was one.
    Return(Option<Version>),
    RunAgain,
}

/// The state of one transaction across its runs.
pub(super) struct Retries<'a> {
    client: &'a Client,
    call: Call,
    /// A tenth of the timeout, which is kept free for a commit.
    reserve: Duration,
    runs: u32,
    /// The time that was left when the current run began.
    left_before: Duration,
    contention: Contention,
    outside: Arc<Outside>,
    barriers: Barriers,
}

impl<'a> Retries<'a> {
    pub(super) async fn begin(client: &'a Client) -> Result<Self, Error> {
        let mut call = client.call();
        client.router().await_transactions(&mut call, None).await.map_err(|error| client.failed(error))?;
        Ok(Self {
            client,
            reserve: call.left() / 10,
            runs: 0,
            left_before: call.left(),
            call,
            contention: Contention::default(),
            outside: Outside::new(client),
            barriers: Barriers::default(),
        })
    }

    pub(super) fn begin_run(&mut self) -> Transaction {
        self.runs += 1;
        self.left_before = self.call.left();
        Transaction::new(self.client.clone(), self.call.part(), Arc::clone(&self.outside), std::mem::take(&mut self.barriers))
    }

    /// Commits or checks a run. After a conflict, it waits until the next run may begin.
    pub(super) async fn end_run(&mut self, mut tx: Transaction, is_ok: bool) -> Result<Next, Error> {
        let run = self.outside.end_run(&tx);
        let has_finished = tx.conflict.is_none();
        let is_own_error = has_finished && !is_ok;
        let is_reader = is_own_error || tx.only_reads();

        // An error is checked like a read-only result. It stands unchecked if that could only replace it with a timeout, or make
        // the closure repeat a write that it has made outside of the transaction.
        if is_own_error && (run.has_outside_writes || self.call.left() < self.reserve) {
            return Ok(Next::Return(None));
        }
        if is_ok {
            self.outside.check_commit(&run)?;
        }

        let suits_snapshot = is_reader && !run.has_overwrites();
        let ended = if is_reader { tx.check_reads(suits_snapshot).await.map(|()| None) } else { tx.commit().await };
        let Some(contended) = tx.conflict.take() else { return ended.map(Next::Return) };
        self.outside.note_conflict(run)?;

        // Start another run only if it is likely to finish: if the deadline passes during the commit, the outcome is ambiguous.
        let left = self.call.left();
        let needed = self.left_before.saturating_sub(left) + self.reserve;
        if needed >= left {
            return if is_own_error { Ok(Next::Return(None)) } else { Err(self.gave_up()) };
        }

        let patience = (left - needed) / 2;
        if suits_snapshot {
            let is_late = left < self.reserve * 9;
            self.barriers = std::mem::take(&mut tx.barriers);
            self.barriers.note_conflict(tx.read_set().cloned(), has_finished, is_late, patience);
        }
        if self.barriers.is_due() {
            self.contention = Contention::default();
        } else {
            self.contention.wait(self.client, contended, patience).await;
        }
        Ok(Next::RunAgain)
    }

    fn gave_up(&self) -> Error {
        let message = format!(
            "other writes changed what the transaction read, in each of {} runs within {:?}; read fewer keys, allow more time, \
             do not call the client between two reads, or use a scan, which reads one version and never conflicts",
            self.runs, self.client.timeout
        );
        Error::new(ErrorKind::Conflict, message)
    }
}
