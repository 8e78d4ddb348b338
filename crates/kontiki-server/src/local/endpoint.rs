//! The methods of [`Endpoint`]. Each chooses the task that it runs in, its name in the metrics, and
//! whether a timeout leaves its outcome ambiguous.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_client::dial::Activity;
use kontiki_client::rpc::request::{Request, Response};
use kontiki_client::rpc::{Answer, Answers, Contact, Delivery, EmbeddedNode, Endpoint, Variant};
use kontiki_types::command::{Committed, Route};
use kontiki_types::pinned::{Answer as PinnedAnswer, Call as PinnedCall, Query};
use kontiki_types::report::{CallReport, Stage};
use kontiki_types::txn::{Branch, ReadRange, TurnRequest, Txn};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    CallError, ClusterId, Level, PartitionId, Read, ReadLevel, ReadReply, Version, WriteReply,
};

use super::Local;
use super::report::time_in;
use crate::state::admission::SMALL_ROWS_MAX;
use crate::state::paused::InlineShare;
use crate::watch::HistoryQueue;

impl Endpoint for Local {
    fn commit(
        &self,
        route: Route,
        mut txn: Txn,
        others: Vec<PartitionId>,
        timeout: Duration,
    ) -> Answer<(Branch, WriteReply)> {
        self.admitted(
            self.inline_write(|| txn.size_bytes()),
            CallError::ambiguous,
            |local, share| {
                Box::pin(async move {
                    let _share = share;
                    let work = pin!(local.commit_now(route, &mut txn, others, timeout));
                    local
                        .serve("write", Some(route.partition), timeout, work, CallError::ambiguous)
                        .await
                })
            },
        )
    }

    fn validate(
        &self,
        route: Route,
        reads: Vec<ReadRange>,
        at_least: Option<Version>,
        timeout: Duration,
    ) -> Answer<Option<Version>> {
        self.admitted(self.inline_read(), CallError::unavailable, |mut local, share| {
            local.is_unconfirmed = at_least.is_some();
            Box::pin(async move {
                let _share = share;
                let work = pin!(local.validate_now(route, &reads, at_least, timeout));
                local
                    .serve("validate", Some(route.partition), timeout, work, CallError::unavailable)
                    .await
            })
        })
    }

    fn read(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        timeout: Duration,
    ) -> Answer<ReadReply> {
        let is_page = matches!(read, Read::Scan(_) | Read::Count(_) | Read::Changes(_));
        let is_small_page = matches!(
            &read,
            Read::Scan(scan) | Read::Count(scan) if scan.rows_max <= SMALL_ROWS_MAX
        );
        let operation = if is_page { "scan" } else { "read" };
        let is_counted =
            !is_page && self.origin.link.is_none() && self.this.admission.inline_reads.has_room();
        let call = |mut local: Self, _| -> Answer<ReadReply> {
            local.is_unconfirmed = level != ReadLevel::Linearizable;
            Box::pin(async move {
                let work = pin!(local.read_now(route, &level, &read, timeout));
                let served = pin!(local.serve(
                    operation,
                    Some(route.partition),
                    timeout,
                    work,
                    CallError::unavailable
                ));
                if is_counted {
                    local.this.admission.inline_reads.count_if_waiting(served).await
                } else {
                    served.await
                }
            })
        };

        if is_small_page {
            return self.begun_inline(call(self.clone(), None));
        }
        let is_inline = is_counted || (!is_page && self.origin.link.is_some());
        self.admitted(is_inline.then_some(InlineShare::FREE), CallError::unavailable, call)
    }

    fn read_in_turn(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        turn: TurnRequest,
        timeout: Duration,
    ) -> Answer<(ReadReply, Vec<u32>)> {
        self.serve_in_turn(route, level, read, turn, timeout)
    }

    fn watch(
        &self,
        route: Route,
        asked: Subscription,
        timeout: Duration,
    ) -> Answer<Answers<Delivery>> {
        self.clone().watch_queued(route, asked, HistoryQueue::default(), timeout).boxed()
    }

    fn pinned(&self, route: Route, call: PinnedCall, timeout: Duration) -> Answer<PinnedAnswer> {
        let (operation, late): (_, fn(String) -> CallError) = match call {
            PinnedCall::Change(_) => ("pinned_change", CallError::ambiguous),
            PinnedCall::Renew(_) => ("renew", CallError::unavailable),
            PinnedCall::Query(Query::History(_), _) => ("pinned_history", CallError::unavailable),
            PinnedCall::Query(..) => ("pinned_query", CallError::unavailable),
        };
        let share = match &call {
            PinnedCall::Change(step) => self.inline_write(|| step.change.size_bytes()),
            PinnedCall::Query(..) if !call.is_small() => None,
            _ => self.inline_read(),
        };
        self.admitted(share, late, |local, share| {
            Box::pin(async move {
                let _share = share;
                let work = pin!(local.pinned_now(route, call, timeout));
                local.serve(operation, Some(route.partition), timeout, work, late).await
            })
        })
    }

    fn cluster(&self) -> Option<ClusterId> {
        (!self.this.own.is_id_provisional()).then(|| self.this.own.identity().cluster)
    }

    fn handle(&self, request: Request, timeout: Duration) -> Answer<Response> {
        self.serve_request(request, timeout)
    }

    fn variant(&self, variant: Variant<'_>) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(match variant {
            Variant::OnBehalf(callers) => self.called_from(self.origin.naming(callers.clone())),
            Variant::Follower => self.following(),
            Variant::Toward(_) | Variant::ExtensibleUntil(_) => return None,
        }))
    }

    fn activity(&self) -> Option<&Activity> {
        None
    }

    fn embedded(&self) -> Option<&dyn EmbeddedNode> {
        Some(self)
    }

    fn contact(&self) -> Contact {
        if self.this.admission.is_closed() { Contact::Over } else { Contact::Answers }
    }

    fn is_reachable(&self) -> bool {
        !self.this.admission.is_closed()
    }
}

impl EmbeddedNode for Local {
    fn cluster_level(&self) -> Level {
        self.this.level.now()
    }

    fn note_committed(&self, partition: PartitionId, entry: Committed) {
        if let Some(group) = self.this.replicas.get(partition) {
            group.note_commit(entry);
        }
    }

    fn report_retries(&self, report: CallReport) {
        let lost = time_in(&report, Stage::Routing);
        self.publish(report, lost);
    }
}
