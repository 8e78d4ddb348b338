//! Decides after each run of a closure whether its outcome stands, or whether and when the closure runs again.

use std::ops::ControlFlow;
use std::sync::Arc;

use kontiki_types::{Error, ErrorKind, Version};

use super::Transaction;
use super::barrier::Barriers;
use super::outside::Outside;
use crate::client::Client;
use crate::client::contention::Contention;

/// What a run passes on to the next.
#[derive(Default)]
pub(super) struct Retries {
    conflicts: u32,
    contention: Contention,
    pub(super) barriers: Barriers,
}

impl Transaction {
    pub(super) async fn begin(client: &Client) -> Result<Self, Error> {
        let mut call = client.call();
        client.router().await_transactions(&mut call, None).await.map_err(|error| client.failed(error))?;
        Ok(Self::new(client.clone(), call.part(), Outside::new(client), Retries::default()))
    }

    /// Commits or checks the run. If the closure's result or error stands, this breaks with the version of the commit, if any.
    /// After a conflict, it waits until the closure may run again.
    pub(super) async fn end_run(&mut self, is_ok: bool) -> Result<ControlFlow<Option<Version>>, Error> {
        let run = self.outside.end_run(self);
        let has_finished = self.conflict.is_none();
        let is_own_error = has_finished && !is_ok;
        let is_reader = is_own_error || self.only_reads();
        // A call limits its timeout, which the client does not.
        let reserve = self.client.call().left() / 10;

        // An error is checked like a read-only result. It stands unchecked if that could only replace it with a timeout, or make
        // the closure repeat a write that it has made outside of the transaction.
        if is_own_error && (run.has_outside_writes || self.call.left() < reserve) {
            return Ok(ControlFlow::Break(None));
        }
        if is_ok {
            self.outside.check_commit(&run)?;
        }

        let suits_snapshot = is_reader && !run.has_outside_writes;
        let ended = if is_reader { self.check_reads(suits_snapshot).await.map(|()| None) } else { self.commit().await };
        let Some(contended) = self.conflict.take() else { return ended.map(ControlFlow::Break) };
        self.outside.note_conflict(run)?;
        let mut retries = std::mem::take(&mut self.retries);
        retries.conflicts += 1;

        // Start another run only if it is likely to finish: if the deadline passes during the commit, the outcome is ambiguous.
        let left = self.call.left();
        let needed = self.call.elapsed() + reserve;
        if needed >= left {
            let message = format!(
                "other writes changed what the transaction read, in each of {} runs within {:?}; read fewer keys, allow more \
                 time, do not call the client between two reads, or use a scan, which reads one version and never conflicts",
                retries.conflicts, self.client.timeout
            );
            return if is_own_error { Ok(ControlFlow::Break(None)) } else { Err(Error::new(ErrorKind::Conflict, message)) };
        }

        if suits_snapshot {
            retries.barriers.note_conflict(self.read_set().cloned(), has_finished, left < reserve * 9);
        } else {
            retries.barriers = Barriers::default();
        }
        if retries.barriers.is_due() {
            retries.contention = Contention::default();
        } else {
            retries.contention.wait(&self.client, contended, (left - needed) / 2).await;
        }

        *self = Self::new(self.client.clone(), self.call.part(), Arc::clone(&self.outside), retries);
        Ok(ControlFlow::Continue(()))
    }
}
