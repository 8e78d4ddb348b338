//! Builds the timing report of a call that was slow or traced, or whose caller asked for an
//! explanation. The report names the peer, disk or lock that the call waited for.

use std::time::Duration;

use kontiki_observe::{Stopwatch, TRACE_TARGET};
use kontiki_types::access::Need;
use kontiki_types::report::{CallReport, Millis, Stage, StageTime};
use kontiki_types::{CallError, Error, NodeId, PartitionId};
use tokio::time::Instant;
use tracing::field::Empty;
use tracing::{Span, debug_span};

use super::Local;

/// Times a call, and reports it when it ends. A slow call is also reported if its caller stops
/// waiting for it.
pub(super) struct Timed<'a> {
    pub(super) stopwatch: Stopwatch,
    local: &'a Local,
    operation: &'static str,
    /// `None` for a call that is never reported, and once the call has ended.
    partition: Option<PartitionId>,
    since: Instant,
}

impl<'a> Timed<'a> {
    #[inline]
    pub(super) fn start(
        local: &'a Local,
        operation: &'static str,
        partition: Option<PartitionId>,
        since: Instant,
    ) -> Self {
        let mut stopwatch = Stopwatch::start(since);
        if let Some(partition) = partition.filter(|_| kontiki_observe::may_trace()) {
            stopwatch.trace(local.span(operation, partition));
        }
        Self { stopwatch, local, operation, partition, since }
    }

    /// Ends the call, and returns its duration.
    #[inline]
    pub(super) fn end(&mut self, error: Option<&CallError>) -> Duration {
        self.end_with(|| error.map(|error| Error::from(error.clone()).kind().name()))
    }

    #[inline]
    fn end_with(&mut self, error: impl FnOnce() -> Option<&'static str>) -> Duration {
        let at = Instant::now();
        let took = at - self.since;
        let is_slow = took >= self.local.this.slow_calls.threshold;
        if let Some(partition) = self.partition.take()
            && (is_slow || kontiki_observe::is_explaining() || self.stopwatch.span().is_some())
        {
            self.local.report(
                &Ended { operation: self.operation, partition, took, at, error: error() },
                &mut self.stopwatch,
            );
        }
        took
    }
}

impl Drop for Timed<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.partition.is_some() && !std::thread::panicking() {
            self.end_with(|| Some("cancelled"));
        }
    }
}

/// A call that has just ended.
struct Ended {
    operation: &'static str,
    partition: PartitionId,
    took: Duration,
    at: Instant,
    error: Option<&'static str>,
}

/// Returns how long a call has spent in a stage.
pub(super) fn time_in(report: &CallReport, stage: Stage) -> Duration {
    report.stages.iter().filter(|time| time.stage == stage).map(|time| time.took).sum()
}

impl Local {
    /// Returns the span in which this node serves a call.
    #[cold]
    fn span(&self, operation: &'static str, partition: PartitionId) -> Span {
        debug_span!(
            target: TRACE_TARGET,
            "serve",
            operation,
            %partition,
            node = %self.this.node,
            stages = Empty,
            error = Empty
        )
    }

    /// Builds a call's report, and adds it to the call's tracing span, to the caller's explanation
    /// and, if the call was slow, to the node's list of slow calls.
    #[cold]
    fn report(&self, call: &Ended, stopwatch: &mut Stopwatch) {
        let mut report = CallReport::new(call.operation, call.took);
        report.partition = Some(call.partition);
        report.error = call.error.map(str::to_owned);
        for (stage, mut took) in stopwatch.stop(call.at) {
            if stage == Stage::Commit {
                for part in self.stages_of_write(call, stopwatch) {
                    let part = StageTime::new(part.stage, part.took.min(took), part.cause);
                    took -= part.took;
                    report.add(part);
                }
            }
            report.add(StageTime::new(stage, took, self.cause(stage, call.partition, stopwatch)));
        }
        if let Some(span) = stopwatch.span() {
            span.record("stages", report.summary()).record("error", report.error.as_deref());
        }
        // Some reads deliberately wait for a future write, so that wait does not count towards the
        // slow-call threshold.
        let intended = time_in(&report, Stage::Version);
        self.publish(report, call.took.saturating_sub(intended));
    }

    /// Adds a report to the caller's explanation, and to the node's slow calls if `delay` reaches
    /// the slow-call threshold.
    pub(super) fn publish(&self, mut report: CallReport, delay: Duration) {
        report.node = Some(self.this.node);
        report.ended_ms = self.this.wall_ms();
        let slow_calls = &self.this.slow_calls;
        if delay >= slow_calls.threshold {
            slow_calls.add(&report);
        }
        if kontiki_observe::is_explaining()
            && !self.this.authorizer.may(&self.origin, Need::Observe)
        {
            report.stages.iter_mut().for_each(|time| time.cause.clear());
        }
        kontiki_observe::collect(report);
    }

    fn stages_of_write(&self, call: &Ended, stopwatch: &Stopwatch) -> Vec<StageTime> {
        let (Some(group), Some(queued_at)) =
            (self.this.replicas.get(call.partition), stopwatch.queued_at())
        else {
            return Vec::new();
        };
        group.stages_of_write(queued_at, call.at, &|node| self.about(node), self.engine_trouble())
    }

    fn cause(&self, stage: Stage, partition: PartitionId, stopwatch: &Stopwatch) -> String {
        match stage {
            Stage::Lock => {
                stopwatch.blocker().map(|blocker| blocker.to_string()).unwrap_or_default()
            }
            Stage::Engine => self.engine_trouble(),
            Stage::Confirm => {
                let map = self.this.map.current();
                let trips = self.this.peers.round_trips_us();
                let others =
                    map.get(partition).into_iter().flat_map(|descriptor| &descriptor.replicas);
                let trip = |node: NodeId| match trips.get(&node) {
                    Some(us) => {
                        format!("round trip to {node} {}", Millis::from(Duration::from_micros(*us)))
                    }
                    None => format!("no ping answered by {node}"),
                };
                let others =
                    others.filter(|replica| replica.votes() && replica.node != self.this.node);
                others.map(|replica| trip(replica.node)).collect::<Vec<_>>().join("; ")
            }
            _ => String::new(),
        }
    }

    /// Returns a clause with a peer's round-trip time and fsync latency as measured by pings, to be
    /// appended to a sentence about that peer. The clause is empty if these figures are unknown.
    fn about(&self, peer: NodeId) -> String {
        let Some((trip, fsync)) = self.this.peers.latencies(peer) else { return String::new() };
        format!(", its round trip is {} and its fsync {}", Millis::from(trip), Millis::from(fsync))
    }

    fn engine_trouble(&self) -> String {
        let Some(groups) = self.this.replicas.groups() else { return String::new() };
        match groups.disk_hang() {
            Some(hang) => hang.to_string(),
            None if groups.engine_stats().stalled => {
                "the engine holds writes back until its compactions catch up".to_owned()
            }
            None => String::new(),
        }
    }
}
