//! Decides after each run of a closure whether its outcome stands, or whether and when the closure runs again.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use kontiki_types::{Error, ErrorKind, Version};
use tokio::time::timeout;

use super::Transaction;
use super::barrier::Barriers;
use super::outside::Outside;
use crate::client::Client;
use crate::client::contention::Contention;

/// The longest check of a closure's error. The closure may have given up because the cluster does not answer.
const ERROR_CHECK_MAX: Duration = Duration::from_secs(1);

/// What a run passes on to the next.
#[derive(Default)]
pub(super) struct Retries {
    conflicts: u32,
    /// Whether the last run had writes. A run that a conflict interrupts before its first write leaves this as it is.
    is_writer: bool,
    /// Whether a confirmed follower serves the run's further reads.
    pub(super) trusts_followers: bool,
    contention: Contention,
    pub(super) barriers: Barriers,
}

impl Transaction {
    pub(super) async fn begin(client: &Client) -> Result<Self, Error> {
        let mut call = client.call();
        client.router().await_floor(&mut call).await.map_err(|error| client.failed(error))?;
        Ok(Self::new(client.clone(), call.part(), Outside::new(client), Retries::default()))
    }

    /// Commits or checks the run. If the closure's result or error stands, this breaks with the version of the commit, if any.
    /// After a conflict, it waits until the closure may run again.
    pub(super) async fn end_run(&mut self, is_ok: bool) -> Result<ControlFlow<Option<Version>>, Error> {
        let run = self.outside.end_run(self);
        let has_outside_writes = run.has_outside_writes;
        let has_finished = self.conflict.is_none();
        let is_own_error = has_finished && !is_ok;
        let is_reader = is_own_error || self.only_reads();

        // An error stands unchecked if another run could repeat a write that the closure has made outside of the transaction.
        if is_own_error && has_outside_writes {
            return Ok(ControlFlow::Break(None));
        }
        if is_ok {
            self.outside.check_commit(&run)?;
        }

        let suits_snapshot = is_reader && !has_outside_writes;
        let ended = if is_own_error {
            self.check_error().await;
            Ok(None)
        } else if is_reader {
            self.check_reads(suits_snapshot).await.map(|()| None)
        } else {
            self.commit().await
        };
        let Some(contended) = self.conflict.take() else { return ended.map(ControlFlow::Break) };
        self.outside.note_conflict(run)?;
        let mut retries = std::mem::take(&mut self.retries);
        retries.conflicts += 1;
        // The conflict may then mean only that the follower has lagged.
        let has_trusted_follower = self.confirmed.has_trusted_follower();

        // Start another run only if it is likely to finish: if the deadline passes during the commit, the outcome is ambiguous.
        // A call limits its timeout, which the client does not.
        let reserve = self.client.call().left() / 10;
        let left = self.call.left();
        let needed = self.call.elapsed() + reserve;
        if needed >= left {
            let message = format!(
                "other writes changed what the transaction read, in each of {} runs within {:?}; read fewer keys, allow more \
                 time, do not call the client between two reads, or use a scan, which reads one version and never conflicts",
                retries.conflicts, self.client.timeout
            );
            let error_stands = is_own_error && !has_trusted_follower;
            return if error_stands { Ok(ControlFlow::Break(None)) } else { Err(Error::new(ErrorKind::Conflict, message)) };
        }

        if !suits_snapshot {
            retries.barriers = Barriers::default();
        } else if !has_trusted_follower {
            retries.barriers.note_conflict(self.read_set().cloned(), has_finished, left < reserve * 9);
        }

        // A writer that pays a round trip for each read would lose to any busy key. Every second run still confirms each read, so
        // that a closure ends that depends on a write which it has learned of elsewhere.
        retries.is_writer = !is_reader || (retries.is_writer && !has_finished);
        let may_trust_followers = retries.is_writer && !has_outside_writes && !retries.barriers.is_due();
        retries.trusts_followers = may_trust_followers && !retries.trusts_followers;

        if retries.barriers.is_due() {
            retries.contention = Contention::default();
        } else {
            retries.contention.wait(&self.client, contended, (left - needed) / 2).await;
        }

        *self = Self::new(self.client.clone(), self.call.part(), Arc::clone(&self.outside), retries);
        Ok(ControlFlow::Continue(()))
    }

    /// Looks briefly for a conflict that may have caused the closure's error. If the check fails, that error stands.
    async fn check_error(&mut self) {
        let _ = timeout(ERROR_CHECK_MAX.min(self.call.left() / 2), self.check_reads(true)).await;
    }
}
