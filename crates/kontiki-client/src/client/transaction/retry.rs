//! Decides after each run of a closure whether its outcome stands, or whether and when the closure
//! runs again.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::{Error, ErrorKind, Version, key};
use tokio::time::{sleep, timeout};

use super::Transaction;
use super::barrier::Barriers;
use super::outside::Outside;
use crate::client::Client;
use crate::router::{Taking, Turns};

/// The longest check of a closure's error. The closure may have given up because the cluster does
/// not answer.
const ERROR_CHECK_MAX: Duration = Duration::from_secs(1);
/// A failed validation does not say which read has changed. Up to this many suspects are named.
const SUSPECTS_MAX: usize = 4;

/// What a run passes on to the next.
#[derive(Default)]
pub(super) struct Retries {
    conflicts: u32,
    /// Whether the last run had writes. A run that a conflict interrupts before its first write
    /// leaves this as it is.
    is_writer: bool,
    /// Whether the latest transactions of this closure have only read.
    is_known_reader: bool,
    /// Whether a confirmed follower serves the run's further reads.
    pub(super) trusts_followers: bool,
    pub(super) barriers: Barriers,
}

impl Transaction {
    pub(super) async fn begin(client: &Client, is_known_reader: bool) -> Result<Self, Error> {
        let mut call = client.call();
        client.router().await_floor(&mut call).await.map_err(|error| client.failed(error))?;

        let taking = if is_known_reader { Taking::Never } else { Taking::Always };
        let turns = Turns::new(client.router().contender(call.left()), 0, taking);
        let retries = Retries { is_known_reader, ..Retries::default() };
        Ok(Self::new(client.clone(), call.part(), Outside::new(client), turns, retries))
    }

    /// Commits or checks the run. If the closure's result or error stands, this breaks with the
    /// version of the commit, if any. After a conflict, it waits until the closure may run again.
    pub(super) async fn end_run(
        &mut self,
        is_ok: bool,
    ) -> Result<ControlFlow<Option<Version>>, Error> {
        let run = self.outside.end_run(self);
        let has_outside_writes = run.has_outside_writes;
        let has_finished = self.conflict.is_none();
        let is_own_error = has_finished && !is_ok;
        let is_reader = is_own_error || self.only_reads();

        // An error stands unchecked if another run could repeat a write that the closure has made
        // outside of the transaction.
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
        self.turns.end();
        let Some(suspects) = self.conflict.take() else { return ended.map(ControlFlow::Break) };
        self.outside.note_conflict(run)?;
        let mut retries = std::mem::take(&mut self.retries);
        retries.conflicts += 1;
        // The conflict may then mean only that the follower has lagged.
        let has_trusted_follower = self.confirmed.has_trusted_follower();

        // Start another run only if it is likely to finish: if the deadline passes during the
        // commit, the outcome is ambiguous. A call limits its timeout, which the client does not.
        let reserve = self.client.call().left() / 10;
        let left = self.call.left();
        let needed = self.call.elapsed().saturating_sub(self.turns.waited()) + reserve;
        if needed >= left {
            let message = format!(
                "other writes changed what the transaction read, in each of {} runs within {:?}{}; \
                 read fewer keys, allow more time, do not call the client between two reads, or \
                 use a scan, which reads one version and never conflicts",
                retries.conflicts,
                self.client.timeout,
                last_changed(&suspects)
            );
            let error_stands = is_own_error && !has_trusted_follower;
            return if error_stands {
                Ok(ControlFlow::Break(None))
            } else {
                Err(Error::new(ErrorKind::Conflict, message))
            };
        }

        if !suits_snapshot {
            retries.barriers = Barriers::default();
        } else if !has_trusted_follower {
            retries.barriers.note_conflict(
                self.read_set().cloned(),
                has_finished,
                left < reserve * 9,
            );
        }

        // Plain writes take no turns, so a writer that pays a round trip for each read would always
        // lose to them. Every second run still confirms each read, so that a closure ends that
        // depends on a write which it has learned of elsewhere.
        retries.is_writer = !is_reader || (retries.is_writer && !has_finished);
        let may_trust_followers =
            retries.is_writer && !has_outside_writes && !retries.barriers.is_due();
        retries.trusts_followers = may_trust_followers && !retries.trusts_followers;

        // After the first conflict, the turn paces the next run. A further one may show a rival
        // that takes no turns.
        let awaits_barrier = retries.is_known_reader && suits_snapshot;
        let was_reader = !retries.is_writer && (has_finished || awaits_barrier);
        let mut changed = suspects.first().filter(|_| suspects.len() == 1).cloned();
        if retries.conflicts > 1 && !retries.barriers.is_due() {
            let spare = (left - needed) / 4;
            if suspects.len() > 1 && !was_reader {
                changed = timeout(spare, self.find_changed(&suspects)).await.ok().flatten();
            }
            sleep(self.client.conflict_backoff(retries.conflicts - 1).min(spare)).await;
        }

        let turns = self.next_turns(changed, &retries, was_reader);
        *self = Self::new(
            self.client.clone(),
            self.call.part(),
            Arc::clone(&self.outside),
            turns,
            retries,
        );
        Ok(ControlFlow::Continue(()))
    }

    /// Decides which turns the next run takes, after a conflict on the key `changed`.
    fn next_turns(
        &self,
        changed: Option<Bytes>,
        retries: &Retries,
        was_reader: bool,
    ) -> Arc<Turns> {
        // One change of a key that many only read, such as a setting, is no reason for them to wait
        // for each other.
        let mut contender = self.turns.contender.clone();
        if let Some(key) = changed
            && (retries.conflicts > 1
                || self.written.contains(&key)
                || self.scans.since(&key).is_some())
        {
            contender.note_conflict(key);
        }

        // A reader has barriers instead. A writer that has lost even with its turn is quickest if
        // it stays at its follower.
        let taking = if was_reader {
            Taking::Never
        } else if retries.trusts_followers && retries.conflicts > 1 {
            Taking::AtLeaders
        } else {
            Taking::Always
        };
        Turns::new(contender, retries.conflicts, taking)
    }

    /// Looks briefly for a conflict that may have caused the closure's error. If the check fails,
    /// that error stands.
    async fn check_error(&mut self) {
        let _ = timeout(ERROR_CHECK_MAX.min(self.call.left() / 2), self.check_reads(true)).await;
    }
}

/// Names the keys of the last conflict, as a clause of its message.
fn last_changed(suspects: &[Bytes]) -> String {
    let named: Vec<_> = suspects
        .iter()
        .take(SUSPECTS_MAX)
        .map(|key| format!("`{}`", key::display_user(key)))
        .collect();
    match suspects.len() {
        0 => String::new(),
        1 => format!(", last at {}", named[0]),
        2..=SUSPECTS_MAX => format!(", last at one of {}", named.join(", ")),
        count => format!(", last at one of {count} reads that begin with {}", named.join(", ")),
    }
}
