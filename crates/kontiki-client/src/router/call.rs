//! The state of one application call across all its attempts. Every setting that applies to a whole
//! call is a field here.

use std::sync::Arc;
use std::time::Duration;

use kontiki_types::access::OnBehalf;
use kontiki_types::{CallError, Fault, NodeId, PartitionId, Reject, Retry};
use tokio::time::Instant;
use tracing::Span;

use super::confirmed::Confirmed;
use super::turns::Turns;
use crate::endpoint::{Endpoint, Variant};

/// The span of a call. The span is entered once more when the call ends, because OpenTelemetry uses
/// a span's last exit as its end time.
pub(super) struct CallSpan(pub(super) Span);

impl Drop for CallSpan {
    fn drop(&mut self) {
        drop(self.0.enter());
    }
}

/// The maximum timeout of a call. gRPC's timeout header and `Instant` arithmetic both have a
/// limited range.
const TIMEOUT_MAX: Duration = Duration::from_hours(24);

/// The deadline, settings and retry state of one call.
pub(crate) struct Call {
    pub(super) timeout: Duration,
    pub(super) deadline: Instant,
    /// An upper bound on the timeout of one attempt, in addition to the client's attempt timeout.
    pub(super) attempt_max: Duration,
    /// Whether an attempt may exceed the client's attempt timeout, because the request may cause an
    /// unbounded amount of work.
    pub(super) is_patient: bool,
    /// Extra time for each attempt, so that a large write can be replicated over slow links.
    pub(super) allowance: Duration,
    /// The callers on whose behalf the call is made, and whose permissions apply. With `None`, the
    /// client's own permissions apply.
    pub(super) on_behalf: Option<Arc<OnBehalf>>,
    /// Whether a cluster that has not reached the floor serves the call.
    pub(super) works_below_floor: bool,
    /// Whether the call is past the point at which a read may have to wait in a burst.
    pub(super) is_admitted: bool,
    /// The name of the operation, set only if the call reads or writes data. `span` is set if such
    /// a call is also traced.
    pub(super) operation: Option<&'static str>,
    pub(super) span: Option<Box<CallSpan>>,
    pub(super) read: ReadSettings,
    pub(super) history: History,
}

/// How a read may be served. The parts of a read inherit these settings.
#[derive(Clone, Default)]
pub(super) struct ReadSettings {
    /// Set for the reads of a transaction.
    pub(super) confirmed: Option<Arc<Confirmed>>,
    /// Set if a stale read may replace a linearizable one.
    pub(super) age_ms_max: Option<u64>,
    /// Set for the reads of a transaction that may take turns on busy keys.
    pub(super) turns: Option<Arc<Turns>>,
    /// Whether a snapshot or at-least read goes to the leader at once, unless a local replica has
    /// reached its version.
    pub(super) skips_lagging: bool,
}

/// What has happened to the attempts of a call so far.
#[derive(Default)]
pub(super) struct History {
    /// A write is sent only if at least this much time is left before the deadline. It is zero
    /// until the partition has shown signs of congestion.
    reserve: Duration,
    /// The last node at which an attempt timed out, and the number of timeouts there.
    timed_out: Option<(NodeId, u32)>,
    /// Attempts made so far.
    pub(super) attempts: u32,
    pub(super) pauses: u32,
    pub(super) redirects: u32,
    /// The number of attempts that found no node to serve the call. Unlike `rotation`, it is not
    /// reset by a leader hint, because the hint may point to an unreachable address again.
    pub(super) failures: u32,
    /// Incremented when the next attempt should go to another replica.
    pub(super) rotation: usize,
    /// Where the last failed attempt went.
    pub(super) last_target: Option<(PartitionId, NodeId)>,
    /// Boxed, because every call moves this struct several times and few calls have an error.
    pub(super) last_error: Option<Box<CallError>>,
    /// The error that preceded the latest redirects, if the last attempt was redirected.
    before_redirect: Option<Box<CallError>>,
    /// The last fault that a node has reported. It names a remedy, which a later timeout does not.
    fault: Option<Box<Fault>>,
    /// Whether an attempt so far may have been applied.
    pub(super) may_be_applied: bool,
}

impl Call {
    pub(crate) fn new(timeout: Duration) -> Self {
        let timeout = timeout.min(TIMEOUT_MAX);
        Self::until(Instant::now() + timeout, timeout)
    }

    fn until(deadline: Instant, timeout: Duration) -> Self {
        Self {
            timeout,
            deadline,
            attempt_max: timeout,
            is_patient: false,
            allowance: Duration::ZERO,
            on_behalf: None,
            works_below_floor: false,
            is_admitted: false,
            operation: None,
            span: None,
            read: ReadSettings::default(),
            history: History::default(),
        }
    }

    /// Makes the call on behalf of other callers.
    pub(crate) fn on_behalf(self, on_behalf: Option<Arc<OnBehalf>>) -> Self {
        Self { on_behalf, ..self }
    }

    /// Makes the call a read of a transaction. It needs no quorum in the partitions that are
    /// confirmed, and takes the turns on its busy keys.
    pub(crate) fn in_run(self, confirmed: Arc<Confirmed>, turns: Option<Arc<Turns>>) -> Self {
        let read =
            ReadSettings { confirmed: Some(confirmed), turns, skips_lagging: true, ..self.read };
        Self { read, ..self }
    }

    /// Lets a stale read replace a linearizable one.
    pub(crate) fn allowing(self, age_ms_max: Option<u64>) -> Self {
        Self { read: ReadSettings { age_ms_max, ..self.read }, ..self }
    }

    /// Keeps a snapshot or at-least read from waiting for a follower.
    pub(crate) fn skipping_lagging(self) -> Self {
        Self { read: ReadSettings { skips_lagging: true, ..self.read }, ..self }
    }

    /// Lowers the attempt timeout, so that the call tries another node sooner.
    pub(crate) fn with_attempts_of(self, attempt_max: Duration) -> Self {
        Self { attempt_max: attempt_max.min(self.attempt_max), ..self }
    }

    /// Wraps an endpoint so that it uses this call's deadline and acts on behalf of this call's
    /// callers.
    pub(super) fn through(
        &self,
        endpoint: Arc<dyn Endpoint>,
    ) -> Result<Arc<dyn Endpoint>, CallError> {
        let endpoint = self.extensible(endpoint);
        let Some(callers) = &self.on_behalf else { return Ok(endpoint) };
        endpoint.variant(Variant::OnBehalf(callers)).ok_or_else(|| {
            CallError::unavailable("the node does not accept calls on behalf of others")
        })
    }

    /// Wraps an endpoint so that its attempts continue while data is being transferred, up to this
    /// call's deadline.
    pub(super) fn extensible(&self, endpoint: Arc<dyn Endpoint>) -> Arc<dyn Endpoint> {
        endpoint.variant(Variant::ExtensibleUntil(self.deadline)).unwrap_or(endpoint)
    }

    /// Records that the partition is congested: it has kept this call waiting for `waited` without
    /// accepting the write. The next attempt will probably need its whole timeout, and at least
    /// `waited`. That time is stored in `reserve`, capped at half of the call's timeout so that the
    /// write can always be sent during the first half.
    pub(super) fn note_congestion(&mut self, waited: Duration, attempt_timeout: Duration) {
        let attempt = attempt_timeout.min(self.timeout / 4) + self.allowance;
        self.keep_in_reserve(attempt.max(waited));
    }

    /// Sends a write only while this much time is left.
    pub(super) fn keep_in_reserve(&mut self, time: Duration) {
        self.history.reserve = self.history.reserve.max(time).min(self.timeout / 2);
    }

    /// Fails if too little time is left to send a write. A congested node might accept it and not
    /// finish in time, which would turn a definite failure into an unknown outcome. If the outcome
    /// is already unknown, another attempt can only help.
    pub(super) fn check_reserve(&mut self) -> Result<(), CallError> {
        if self.history.reserve.is_zero()
            || self.history.may_be_applied
            || self.left() >= self.history.reserve
        {
            return Ok(());
        }
        // Report the error that preceded the latest redirects, because a redirect does not explain
        // why the call ends here.
        self.history.last_error =
            self.history.before_redirect.take().or(self.history.last_error.take());
        if self.history.last_error.is_none() {
            self.note_error(CallError::unavailable(
                "waiting for a session left too little time for the write",
            ));
        }
        Err(self.expired())
    }

    /// Records why the last attempt failed.
    pub(super) fn note_error(&mut self, error: CallError) {
        let is_redirect =
            matches!(error, CallError::Retry(Retry::NotLeader { leader: Some(_), .. }));
        if let CallError::Fault(fault) = &error {
            self.history.fault = Some(Box::new(fault.clone()));
        }
        let earlier = self.history.last_error.replace(Box::new(error));
        self.history.before_redirect =
            self.history.before_redirect.take().or(earlier).filter(|_| is_redirect);
    }

    /// Records that an attempt at a node timed out.
    pub(super) fn note_timed_out(&mut self, node: NodeId) {
        self.history.timed_out = Some((node, self.timeouts_at(node) + 1));
    }

    fn timeouts_at(&self, node: NodeId) -> u32 {
        self.history.timed_out.filter(|(last, _)| *last == node).map_or(0, |(_, count)| count)
    }

    /// Returns the factor by which to multiply the attempt timeout at a node. It doubles with each
    /// timeout there, because a leader with slow links to its followers may never finish within the
    /// normal timeout.
    ///
    /// A small request first gets one more attempt at the normal timeout: it is cheap to repeat,
    /// and its leader is more likely to be failing than slow.
    pub(super) fn escalation_at(&self, node: NodeId) -> u32 {
        1 << self.timeouts_at(node).saturating_sub(self.allowance.is_zero().into()).min(16)
    }

    /// Creates a sub-call that inherits this call's deadline and `on_behalf`, with its own retry
    /// state.
    pub(crate) fn part(&self) -> Self {
        let on_behalf = self.on_behalf.clone();
        Self { on_behalf, is_admitted: self.is_admitted, ..Self::until(self.deadline, self.left()) }
    }

    /// Like [`Call::part`], but keeps all settings of a read.
    pub(crate) fn part_of_read(&self) -> Self {
        Self { attempt_max: self.attempt_max, read: self.read.clone(), ..self.part() }
    }

    /// The time that is left.
    pub(crate) fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// When the call began.
    pub(super) fn began(&self) -> Instant {
        self.deadline - self.timeout
    }

    /// The time that has passed.
    pub(crate) fn elapsed(&self) -> Duration {
        self.timeout.saturating_sub(self.left())
    }

    /// Returns the error for a passed deadline. It is ambiguous if any attempt may have been
    /// applied. Otherwise the request was definitely not applied.
    pub(super) fn expired(&self) -> CallError {
        // Round up to whole ms for the message, because a sub-call's timeout is its parent's
        // remaining time, to the nanosecond.
        let timeout = Duration::from_millis(
            self.timeout.as_micros().div_ceil(1000).try_into().unwrap_or(u64::MAX),
        );
        let mut last = self.last();
        if let Some(fault) = &self.history.fault
            && !matches!(self.history.last_error.as_deref(), Some(CallError::Fault(_)))
        {
            last = format!("{last}; before that: {fault}");
        }
        let reason = match self.history.attempts {
            0 | 1 => format!("no answer within {timeout:?}: {last}"),
            count => {
                format!("no answer within {timeout:?}, after {count} attempts; the last: {last}")
            }
        };
        match self.history.last_error.as_deref() {
            _ if self.history.may_be_applied => CallError::ambiguous(reason),
            Some(cause @ CallError::Retry(Retry::Overloaded { .. } | Retry::BeingCreated)) => {
                cause.clone()
            }
            _ => CallError::unavailable(reason),
        }
    }

    /// Returns the error for a call in which no later attempt can succeed.
    pub(super) fn given_up(&self) -> CallError {
        let last = self
            .history
            .last_error
            .as_deref()
            .cloned()
            .filter(|last| matches!(last, CallError::Retry(_)));
        self.final_error(last.unwrap_or_else(|| CallError::unavailable(self.last())))
    }

    /// Describes the outcome of the last attempt.
    fn last(&self) -> String {
        match self.history.last_error.as_deref() {
            None => "nothing answered".to_owned(),
            // Use only the reason. The outer error that quotes this text is also `Ambiguous`, and
            // already tells the user what to do.
            Some(CallError::Ambiguous(ambiguous)) if self.history.may_be_applied => {
                ambiguous.reason.clone()
            }
            Some(error) => error.to_string(),
        }
    }

    /// Returns the error with which the call ends after `error`. If an earlier attempt may have
    /// been applied, a rejected retry leaves the outcome ambiguous.
    ///
    /// The exception is a rejection from evaluating the request itself, such as a failed condition.
    /// The partition looks up a retry in its session table first: if an earlier attempt had been
    /// applied, the partition would have returned that attempt's reply. Such a rejection therefore
    /// proves that no attempt was applied, and is returned unchanged.
    pub(super) fn final_error(&self, error: CallError) -> CallError {
        let answers_all = match &error {
            CallError::Reject(Reject::ConditionFailed { .. } | Reject::SessionConflict { .. }) => {
                true
            }
            CallError::Reject(_) | CallError::Retry(_) | CallError::Denied(_) => false,
            CallError::Ambiguous(_) | CallError::Fault(_) => true,
        };
        if self.history.may_be_applied && !answers_all {
            return CallError::ambiguous(format!(
                "an attempt was sent and not answered, and a repeat was refused: {error}"
            ));
        }
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_keeps_the_cause_that_the_cluster_is_being_created() {
        let mut call = Call::new(Duration::from_secs(1));
        call.note_error(Retry::BeingCreated.into());
        assert!(matches!(call.expired(), CallError::Retry(Retry::BeingCreated)));
    }

    #[test]
    fn a_timeout_at_the_deadline_does_not_hide_an_earlier_fault() {
        let mut call = Call::new(Duration::from_secs(1));
        call.note_error(Fault::corrupt("the engine", Fault::DAMAGE_ADVICE).into());
        assert_eq!(call.expired().to_string().matches(Fault::DAMAGE_ADVICE).count(), 1);

        call.note_error(CallError::unavailable("the attempt has timed out"));
        let message = call.expired().to_string();
        assert!(message.contains("the attempt has timed out"), "{message}");
        assert!(message.contains(Fault::DAMAGE_ADVICE), "{message}");
    }
}
