//! The calls of [`Endpoint`]. Each chooses the task that it runs in, its name in the metrics, and
//! whether a timeout leaves its outcome ambiguous.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use kontiki_client::{
    Answer, Answers, ClusterChange, Contact, Delivery, Endpoint, Joined, NodeRequest, NodeResponse,
    NodeStatus,
};
use kontiki_types::access::{AccessChange, AuditRow, Fingerprint, Need, OnBehalf, Refusals, Users};
use kontiki_types::command::{Committed, Route};
use kontiki_types::lease::{LeaseRef, LeaseStatus, Lifetimes, Listing, Ttl};
use kontiki_types::namespace::{NamespaceChange, NamespaceList, Selection, UsageQuery, Usages};
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::pinned::{Answer as PinnedAnswer, Call as PinnedCall, Query};
use kontiki_types::report::{CallReport, Stage};
use kontiki_types::reshape::{Bound, ReshapeStep, Reshaped};
use kontiki_types::txn::{Branch, ReadRange, StepReply, TurnRequest, Txn, TxnStatus, TxnStep};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    Bytes, CallError, ClusterId, KeyRange, Level, NamespaceId, NodeId, PartitionId, PartitionMap,
    Read, ReadLevel, ReadReply, Reject, Reply, SessionId, Version, Write, WriteReply,
};

use super::Local;
use crate::cluster::access::access_change;
use crate::cluster::members::changes;
use crate::cluster::namespaces::{pinning, usage};
use crate::state::admission::SMALL_ROWS_MAX;
use crate::state::paused::InlineShare;
use crate::state::status;
use crate::txn::resolver;
use crate::watch::HistoryQueue;

impl Endpoint for Local {
    fn write(&self, route: Route, write: Write<Bytes>, timeout: Duration) -> Answer<WriteReply> {
        self.commit(route, write.into(), timeout).map_ok(|(_, reply)| reply).boxed()
    }

    fn commit(&self, route: Route, txn: Txn, timeout: Duration) -> Answer<(Branch, WriteReply)> {
        self.commit_among(route, txn, Vec::new(), timeout)
    }

    fn commit_among(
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

    fn step(
        &self,
        route: Route,
        step: TxnStep,
        waits: bool,
        timeout: Duration,
    ) -> Answer<StepReply> {
        let local = self.clone();
        async move {
            local
                .serve(
                    "txn_step",
                    Some(route.partition),
                    timeout,
                    pin!(local.step_now(route, step, waits, timeout)),
                    CallError::ambiguous,
                )
                .await
        }
        .boxed()
    }

    fn transactions(&self, _: Duration) -> Answer<Vec<TxnStatus>> {
        std::future::ready(
            self.authorize("Kv/Transactions", Need::Admin).map(|()| resolver::list(&self.this)),
        )
        .boxed()
    }

    fn open_session(&self, route: Route, timeout: Duration) -> Answer<SessionId> {
        let local = self.clone();
        let work = async move |local: &Self| {
            local.authorize("open_session", Need::Partition(route.partition))?;
            let group = local.group_in_reach("open_session", route).await?;
            // A session that is opened after a split is unknown to the new partition, so check that
            // the range has not changed.
            local.of_whole(&group, route, group.open_session().await)
        };
        async move {
            local
                .serve(
                    "open_session",
                    Some(route.partition),
                    timeout,
                    pin!(work(&local)),
                    CallError::unavailable,
                )
                .await
        }
        .boxed()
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

    fn advance_clock(&self, route: Route, to: Version, timeout: Duration) -> Answer<Version> {
        let local = self.clone();
        let work = async move |local: &Self| {
            local.authorize_advance(route.partition, to).await?;
            let group = local.group_in_reach("advance_clock", route).await?;
            local.of_whole(&group, route, group.advance_clock(to).await)
        };
        // Advancing a clock is idempotent, so a timeout is not ambiguous.
        async move {
            local
                .serve(
                    "advance_clock",
                    Some(route.partition),
                    timeout,
                    pin!(work(&local)),
                    CallError::unavailable,
                )
                .await
        }
        .boxed()
    }

    fn watch(
        &self,
        route: Route,
        asked: Subscription,
        timeout: Duration,
    ) -> Answer<Answers<Delivery>> {
        self.clone().watch_queued(route, asked, HistoryQueue::default(), timeout).boxed()
    }

    fn maps(&self, _: Duration) -> Answer<Answers<PartitionMap>> {
        std::future::ready(Ok(self.maps_now())).boxed()
    }

    fn renew(
        &self,
        route: Route,
        leases: Vec<LeaseRef>,
        only_look: bool,
        timeout: Duration,
    ) -> Answer<Vec<u64>> {
        // A renewal is idempotent, so a timeout is not ambiguous.
        self.admitted(self.inline_read(), CallError::unavailable, |local, share| {
            Box::pin(async move {
                let _share = share;
                let work = pin!(local.renew_now(route, &leases, only_look, timeout));
                local
                    .serve("renew", Some(route.partition), timeout, work, CallError::unavailable)
                    .await
            })
        })
    }

    fn leases(
        &self,
        route: Route,
        listing: Listing,
        timeout: Duration,
    ) -> Answer<Vec<LeaseStatus>> {
        self.leases_in(route, NamespaceId::DEFAULT, listing, timeout)
    }

    fn leases_in(
        &self,
        route: Route,
        namespace: NamespaceId,
        listing: Listing,
        timeout: Duration,
    ) -> Answer<Vec<LeaseStatus>> {
        self.admitted(self.inline_read(), CallError::unavailable, |local, share| {
            Box::pin(async move {
                let _share = share;
                local
                    .bounded(
                        "leases",
                        timeout,
                        local.leases_now(route, namespace, listing, timeout),
                        CallError::unavailable,
                    )
                    .await
            })
        })
    }

    fn namespaces(&self, selection: Selection, timeout: Duration) -> Answer<NamespaceList> {
        let local = self.clone();
        async move {
            local
                .bounded(
                    "namespaces",
                    timeout,
                    local.namespaces_now(selection),
                    CallError::unavailable,
                )
                .await
        }
        .boxed()
    }

    fn change_namespace(
        &self,
        change: NamespaceChange,
        after: u64,
        timeout: Duration,
    ) -> Answer<u64> {
        let local = self.clone();
        let work = async move |local: &Self| match &change {
            NamespaceChange::Pin { name } => {
                pinning::pin(&local.this, &local.origin, name, false).await
            }
            NamespaceChange::PinOnce { name } => {
                pinning::pin(&local.this, &local.origin, name, true).await
            }
            NamespaceChange::Open { .. } => {
                Err(Reject::invalid("only the cluster itself opens a pinned namespace").into())
            }
            _ => access_change::change_namespace(&local.this, &local.origin, &change, after).await,
        };
        async move {
            local.bounded("change_namespace", timeout, work(&local), CallError::ambiguous).await
        }
        .boxed()
    }

    fn usages(&self, query: UsageQuery, timeout: Duration) -> Answer<Usages> {
        let local = self.clone();
        let work = async move |local: &Self| {
            local.authorize("Namespaces/Usage", Need::Node)?;
            Ok(usage::own(&local.this, &query).await)
        };
        async move { local.bounded("usages", timeout, work(&local), CallError::unavailable).await }
            .boxed()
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

    fn key_ttl(&self, route: Route, key: Bytes, timeout: Duration) -> Answer<Option<Ttl>> {
        self.admitted(None, CallError::unavailable, |local, _| {
            Box::pin(async move {
                let work = pin!(local.ttl_now(route, key, timeout));
                local
                    .serve("read", Some(route.partition), timeout, work, CallError::unavailable)
                    .await
            })
        })
    }

    fn lifetimes(
        &self,
        route: Route,
        range: KeyRange,
        at: Version,
        timeout: Duration,
    ) -> Answer<Lifetimes> {
        self.admitted(None, CallError::unavailable, |local, _| {
            Box::pin(async move {
                let work = pin!(local.lifetimes_now(route, range, at, timeout));
                local
                    .serve("scan", Some(route.partition), timeout, work, CallError::unavailable)
                    .await
            })
        })
    }

    fn map(&self, time: Duration) -> Answer<PartitionMap> {
        let local = self.clone();
        async move {
            let standing = &local.this.standing;
            let map = if local.is_internal {
                standing.advertised_map()
            } else {
                standing.embedded_map(time).await?
            };
            Ok(Arc::unwrap_or_clone(map))
        }
        .boxed()
    }

    fn status(&self, _: Duration) -> Answer<NodeStatus> {
        std::future::ready(
            self.authorize("Cluster/Status", Need::Observe).map(|()| status::now(&self.this)),
        )
        .boxed()
    }

    fn on_behalf(&self, callers: &Arc<OnBehalf>) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(self.called_from(self.origin.naming(callers.clone()))))
    }

    fn note_committed(&self, partition: PartitionId, entry: Committed) {
        if let Some(group) = self.this.replicas.get(partition) {
            group.note_commit(entry);
        }
    }

    fn as_follower(&self) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(self.following()))
    }

    fn users(&self, with_users: bool, timeout: Duration) -> Answer<Users> {
        let local = self.clone();
        async move {
            local
                .bounded("users", timeout, local.users_now(with_users), CallError::unavailable)
                .await
        }
        .boxed()
    }

    fn revoked_node_keys(&self, timeout: Duration) -> Answer<BTreeMap<Fingerprint, NodeId>> {
        let local = self.clone();
        async move {
            local
                .bounded("revoked_keys", timeout, local.revoked_now(), CallError::unavailable)
                .await
        }
        .boxed()
    }

    fn change_access(&self, change: AccessChange, after: u64, timeout: Duration) -> Answer<u64> {
        let local = self.clone();
        let work = async move |local: &Self| {
            access_change::change(&local.this, &local.origin, &change, after).await
        };
        async move {
            local.bounded("change_access", timeout, work(&local), CallError::ambiguous).await
        }
        .boxed()
    }

    fn await_rules(&self, version: u64, timeout: Duration) -> Answer<()> {
        let local = self.clone();
        async move {
            local
                .bounded("await_rules", timeout, local.rules_kept(version), CallError::unavailable)
                .await
        }
        .boxed()
    }

    fn check_write(&self, range: KeyRange, _: Duration) -> Answer<()> {
        std::future::ready(self.authorize("write", Need::WriteRange(&range))).boxed()
    }

    fn refusals(&self, _: Duration) -> Answer<Refusals> {
        let allowed = self.authorize("Access/Refusals", Need::Admin);
        std::future::ready(allowed.map(|()| self.this.access.refusals())).boxed()
    }

    fn audit(&self, after: u64, follow: bool, timeout: Duration) -> Answer<Answers<AuditRow>> {
        let local = self.clone();
        async move {
            local
                .bounded("audit", timeout, local.audit_rows(after, follow), CallError::unavailable)
                .await
        }
        .boxed()
    }

    fn cluster(&self) -> Option<ClusterId> {
        (!self.this.own.is_id_provisional()).then(|| self.this.own.identity().cluster)
    }

    #[deny(
        clippy::wildcard_enum_match_arm,
        reason = "every kind of request needs an arm, although the enum is non-exhaustive"
    )]
    fn handle(&self, request: NodeRequest, timeout: Duration) -> Answer<NodeResponse> {
        match request {
            NodeRequest::Check(call) => {
                let local = self.clone();
                let reply = async move {
                    local
                        .bounded(
                            "check",
                            timeout,
                            local.check_now(call, timeout),
                            CallError::unavailable,
                        )
                        .await
                };
                reply.map_ok(NodeResponse::Check).boxed()
            }
            NodeRequest::SlowCalls => {
                let allowed = self.authorize("Diagnostics/SlowCalls", Need::Observe);
                let calls = allowed.map(|()| {
                    NodeResponse::SlowCalls(self.this.node, self.this.slow_calls.recent())
                });
                std::future::ready(calls).boxed()
            }
            NodeRequest::Problems => {
                let allowed = self.authorize("Diagnostics/Problems", Need::Observe);
                std::future::ready(
                    allowed.map(|()| NodeResponse::Problems(status::own_problems(&self.this))),
                )
                .boxed()
            }
            NodeRequest::Health => {
                std::future::ready(Ok(NodeResponse::Health(self.this.standing.is_ready()))).boxed()
            }
            NodeRequest::Readmit(_)
            | NodeRequest::Readmissions
            | NodeRequest::Replication
            | NodeRequest::SetReplicas { .. } => {
                let local = self.clone();
                async move {
                    local
                        .bounded(
                            "membership",
                            timeout,
                            local.membership_now(request),
                            CallError::unavailable,
                        )
                        .await
                }
                .boxed()
            }
            NodeRequest::Logins | NodeRequest::ChangeLogins(..) => {
                self.clone().answer_logins(request, timeout).boxed()
            }
            _ => std::future::ready(Err(request.unsupported())).boxed(),
        }
    }

    fn report_retries(&self, report: CallReport) {
        let lost = report
            .stages
            .iter()
            .filter(|time| time.stage == Stage::Routing)
            .map(|time| time.took)
            .sum();
        self.publish(report, lost);
    }

    fn cluster_level(&self) -> Option<Level> {
        Some(self.this.level.now())
    }

    fn contact(&self) -> Contact {
        if self.this.admission.is_closed() { Contact::Over } else { Contact::Answers }
    }

    fn is_reachable(&self) -> bool {
        !self.this.admission.is_closed()
    }

    fn transfer_leader(&self, partition: PartitionId, to: NodeId, timeout: Duration) -> Answer<()> {
        let local = self.clone();
        let work = async move |local: &Self| local.transfer_leader_now(partition, to).await;
        // A transfer is idempotent, so a timeout is not ambiguous.
        async move {
            local.bounded("transfer_leader", timeout, work(&local), CallError::unavailable).await
        }
        .boxed()
    }

    fn reshape(&self, bound: Bound, at: Bytes, timeout: Duration) -> Answer<Reshaped> {
        let local = self.clone();
        let work = async move |local: &Self| {
            local.authorize(
                if bound == Bound::Add { "Partitioning/Split" } else { "Partitioning/Merge" },
                Need::Admin,
            )?;
            crate::cluster::reshape::reshape(
                &local.this,
                local.this.authorizer.caller_name(&local.origin),
                bound,
                at,
            )
            .await
        };
        async move { local.bounded("reshape", timeout, work(&local), CallError::unavailable).await }
            .boxed()
    }

    fn partition_settings(
        &self,
        change: SettingsChange,
        timeout: Duration,
    ) -> Answer<PartitionSettings> {
        let local = self.clone();
        async move {
            local
                .bounded(
                    "partition_settings",
                    timeout,
                    local.settings_now(change),
                    CallError::unavailable,
                )
                .await
        }
        .boxed()
    }

    fn reports(
        &self,
        settings: Option<PartitionSettings>,
        _: Duration,
    ) -> Answer<Vec<ReplicaReport>> {
        let local = self.clone();
        async move { local.reports_now(settings).await }.boxed()
    }

    fn reshape_step(
        &self,
        partition: PartitionId,
        step: ReshapeStep,
        timeout: Duration,
    ) -> Answer<Reply> {
        let local = self.clone();
        async move {
            local
                .bounded(
                    "reshape_step",
                    timeout,
                    local.reshape_step_now(partition, step),
                    CallError::ambiguous,
                )
                .await
        }
        .boxed()
    }

    fn change_cluster(&self, change: ClusterChange, timeout: Duration) -> Answer<Option<Joined>> {
        // A cluster rises to the floor only once its dead members are removed, and those that have
        // moved are found.
        let local = Self { works_below_floor: true, ..self.clone() };
        let work = async move |local: &Self| {
            local.authorize(
                "change_cluster",
                if matches!(change, ClusterChange::Join(_)) { Need::Node } else { Need::Admin },
            )?;
            let joined = changes::change_cluster(
                &local.this,
                &local.this.authorizer.caller_name(&local.origin),
                change.clone(),
            )
            .await?;
            if let ClusterChange::Replicas { partition, add, remove, .. } = change {
                let steps = add
                    .iter()
                    .map(|node| format!(" +{node}"))
                    .chain(remove.iter().map(|replica| format!(" -{replica}")));
                local.audit_later(format!(
                    "change the replicas of {partition}:{}",
                    steps.collect::<String>()
                ));
            }
            Ok(joined)
        };
        async move {
            local.bounded("change_cluster", timeout, work(&local), CallError::unavailable).await
        }
        .boxed()
    }
}
