//! Creates the tracing spans of a call and of its attempts, and reports the time that a call has
//! spent on failed attempts.

use futures::FutureExt as _;
use kontiki_observe::{TRACE_TARGET, may_trace};
use kontiki_types::report::{CallReport, Stage, StageTime};
use kontiki_types::{CallError, Error, NodeId, PartitionId};
use tokio::time::Instant;
use tracing::field::Empty;
use tracing::{Instrument as _, Span, debug_span};

use super::call::CallSpan;
use super::{Call, Router, Target};
use crate::endpoint::Answer;

impl Call {
    /// Marks this as a call that reads or writes data. Only such calls are traced and reported.
    #[inline]
    pub(super) fn name(&mut self, operation: &'static str) {
        self.operation = Some(operation);
        if may_trace() {
            self.open_span(operation);
        }
    }

    #[cold]
    fn open_span(&mut self, operation: &'static str) {
        if self.span.is_none() {
            let span = debug_span!(target: TRACE_TARGET, "call", operation);
            self.span = (!span.is_disabled()).then(|| Box::new(CallSpan(span)));
        }
    }

    /// Gives an attempt its own span, if the call is traced.
    #[inline]
    pub(super) fn traced<T: 'static>(
        &self,
        router: &Router,
        partition: PartitionId,
        node: NodeId,
        answer: Answer<T>,
    ) -> Answer<T> {
        match &self.span {
            None => answer,
            Some(call) => in_attempt(&call.0, router, partition, node, answer),
        }
    }
}

#[cold]
fn in_attempt<T: 'static>(
    call: &Span,
    router: &Router,
    partition: PartitionId,
    node: NodeId,
    answer: Answer<T>,
) -> Answer<T> {
    // Tracing back ends expect a server span below each client span, and a call within the process
    // has none.
    let kind = if router.peers.local() == Some(node) { "internal" } else { "client" };
    // Create the span inside the call's span, because a subscriber bases its sampling decision on
    // the current span.
    let span = call.in_scope(|| {
        debug_span!(
            target: TRACE_TARGET,
            "attempt",
            otel.kind = kind,
            %partition,
            %node,
            error = Empty
        )
    });
    let failed = span.clone();
    let note_error = move |result: &Result<T, CallError>| {
        if let Err(error) = result {
            failed.record("error", kind_of(error));
        }
    };
    answer.inspect(note_error).instrument(span).boxed()
}

/// Returns the name of an error's kind. Spans and reports use it instead of the error's message,
/// which may contain keys.
fn kind_of(error: &CallError) -> &'static str {
    Error::from(error.clone()).kind().name()
}

impl Router {
    /// Reports the time that a call spent before its last attempt, which began at `since`. The node
    /// that served the last attempt reports the stages of that attempt separately.
    #[cold]
    pub(super) fn report_retries(&self, call: &Call, target: &Target, since: Instant) {
        let (Some(operation), Some(error), Some((_, node))) =
            (call.operation, call.history.last_error.as_deref(), call.history.last_target)
        else {
            return;
        };
        let refusal = if let CallError::Retry(retry) = error {
            retry.to_string()
        } else {
            kind_of(error).to_owned()
        };
        let cause = format!("the last failed attempt was at {node}: {refusal}");
        let mut report = CallReport::new(operation, call.elapsed());
        let last = since.elapsed();
        report.partition = Some(target.partition);
        report.add(StageTime::new(Stage::Routing, report.took.saturating_sub(last), cause));
        report.add(StageTime::new(
            Stage::Other,
            last,
            format!("the last attempt, at {}", target.node),
        ));
        match self.peers.local_endpoint().and_then(|local| local.embedded()) {
            Some(local) => local.report_retries(report),
            None => kontiki_observe::collect(report),
        }
    }
}
