//! Serves each [`Request`] on this node, as its terms say.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use kontiki_client::rpc::request::*;
use kontiki_client::rpc::{Answer, ClusterChange, Destination, Joined};
use kontiki_types::access::Need;
use kontiki_types::check::CheckedSpan;
use kontiki_types::namespace::NamespaceChange;
use kontiki_types::replication::Replication;
use kontiki_types::reshape::Bound;
use kontiki_types::{CallError, Reject};

use super::Local;
use crate::cluster::access::access_change;
use crate::cluster::members::{changes, readmission, replication};
use crate::cluster::namespaces::{pinning, usage};
use crate::cluster::replicas::checks::page;
use crate::cluster::replicas::checks::span::{self, Pace};
use crate::cluster::reshape::reshape;
use crate::cluster::system::system_write;
use crate::state::paused::InlineShare;
use crate::state::status;
use crate::state::system_partition::SystemState;
use crate::txn::resolver;

type Work<'a> = BoxFuture<'a, Result<Response, CallError>>;

impl Local {
    pub(super) fn serve_request(&self, request: Request, timeout: Duration) -> Answer<Response> {
        let terms = request.terms();
        let lost = terms.lost();
        let reported_at = match terms.destination {
            Destination::Routed(route) => Some(route.partition),
            Destination::Node | Destination::Leader(_) | Destination::Near(_) => None,
        };

        // The requests that occupy an admission slot must not hold it in a paused caller's task.
        let share = match request {
            Request::RenewLeases(_) | Request::ListLeases(_) => self.inline_read(),
            Request::GetTtl(_) | Request::ListLifetimes(_) => None,
            _ => Some(InlineShare::FREE),
        };
        self.admitted(share, lost, |mut local, share| {
            local.works_below_floor |= terms.works_below_floor;
            let name = terms.name;
            Box::pin(async move {
                let _share = share;
                let work = pin!(async { local.work(request, timeout).await });
                match name {
                    Some(name) => local.serve(name, reported_at, timeout, work, lost).await,
                    None => work.await,
                }
            })
        })
    }

    /// Authorizes and executes a request. Each arm is boxed, so that a request needs only the
    /// memory of its own future.
    fn work(&self, request: Request, timeout: Duration) -> Work<'_> {
        let Self { this, origin, .. } = self;
        match request {
            Request::GetMap(_) => Box::pin(async move {
                let map = if self.is_internal {
                    this.standing.advertised_map()
                } else {
                    this.standing.embedded_map(timeout).await?
                };
                Ok(Response::GetMap(Arc::unwrap_or_clone(map)))
            }),
            Request::FollowMap(_) => ready(Ok(Response::FollowMap(self.maps_now()))).boxed(),
            Request::GetStatus(_) => self.at_once("Cluster/Status", Need::Observe, || {
                Response::GetStatus(status::now(this))
            }),
            Request::GetHealth(_) => {
                ready(Ok(Response::GetHealth(this.standing.is_ready()))).boxed()
            }
            Request::GetProblems(_) => self.at_once("Diagnostics/Problems", Need::Observe, || {
                Response::GetProblems(status::own_problems(this))
            }),
            Request::GetSlowCalls(_) => {
                self.at_once("Diagnostics/SlowCalls", Need::Observe, || {
                    Response::GetSlowCalls((this.node, this.slow_calls.recent()))
                })
            }

            Request::OpenSession(OpenSession { route }) => Box::pin(async move {
                self.authorize("open_session", Need::Partition(route.partition))?;
                let group = self.group_in_reach("open_session", route).await?;
                // A session that is opened after a split is unknown to the new partition, so check
                // that the range has not changed.
                self.of_whole(&group, route, group.open_session().await).map(Response::OpenSession)
            }),
            Request::AdvanceClock(AdvanceClock { route, to }) => Box::pin(async move {
                self.authorize_advance(route.partition, to).await?;
                let group = self.group_in_reach("advance_clock", route).await?;
                let clock = group.advance_clock(to).await;
                self.of_whole(&group, route, clock).map(Response::AdvanceClock)
            }),
            Request::ApplyTxnStep(ApplyTxnStep { route, step, waits }) => {
                self.step_now(route, step, waits, timeout).map_ok(Response::ApplyTxnStep).boxed()
            }
            Request::EndTurns(EndTurns { route, keys, turn }) => {
                ready(self.end_turns(route, keys, &turn).map(Response::EndTurns)).boxed()
            }
            Request::ListTransactions(_) => self.at_once("Kv/Transactions", Need::Admin, || {
                Response::ListTransactions(resolver::list(this))
            }),

            Request::RenewLeases(RenewLeases { route, leases, only_look }) => {
                Box::pin(async move {
                    self.renew_now(route, &leases, only_look, timeout)
                        .await
                        .map(Response::RenewLeases)
                })
            }
            Request::ListLeases(ListLeases { route, namespace, listing }) => self
                .leases_now(route, namespace, listing, timeout)
                .map_ok(Response::ListLeases)
                .boxed(),
            Request::GetTtl(GetTtl { route, key }) => {
                self.ttl_now(route, key, timeout).map_ok(Response::GetTtl).boxed()
            }
            Request::ListLifetimes(ListLifetimes { route, range, at }) => self
                .lifetimes_now(route, range, at, timeout)
                .map_ok(Response::ListLifetimes)
                .boxed(),

            Request::TransferLeader(TransferLeader { partition, to }) => {
                self.transfer_leader_now(partition, to).map_ok(Response::TransferLeader).boxed()
            }
            Request::ChangeCluster(ChangeCluster { change }) => {
                self.change_cluster(change).map_ok(Response::ChangeCluster).boxed()
            }
            Request::Readmit(Readmit { addr }) => Box::pin(async move {
                readmission::readmit(this, origin, &addr).await.map(Response::Readmit)
            }),
            Request::ListReadmissions(_) => Box::pin(async move {
                let held = self.newest_held("Cluster/Readmissions", Need::Map).await?;
                Ok(Response::ListReadmissions(readmission::open(&held)))
            }),
            Request::GetReplication(_) => Box::pin(async move {
                let held = self.newest_held("Cluster/Replication", Need::Observe).await?;
                Ok(Response::GetReplication(Replication::clone(&held.replication)))
            }),
            Request::SetReplicas(SetReplicas { namespace, replicas }) => Box::pin(async move {
                replication::set(this, origin, namespace.as_deref(), replicas).await?;
                Ok(Response::SetReplicas(()))
            }),
            Request::CheckSpan(request) => {
                self.check_span(request, timeout).map_ok(Response::CheckSpan).boxed()
            }
            Request::CheckPage(request) => Box::pin(async move {
                self.authorize("Diagnostics/CheckPage", Need::Node)?;
                page::read(this, request.page).await.map(Response::CheckPage)
            }),

            Request::ChangeBoundary(ChangeBoundary { bound, at }) => Box::pin(async move {
                let method = match bound {
                    Bound::Add => "Partitioning/Split",
                    Bound::Remove => "Partitioning/Merge",
                };
                self.authorize(method, Need::Admin)?;
                let caller = this.authorizer.caller_name(origin);
                reshape(this, caller, bound, at).await.map(Response::ChangeBoundary)
            }),
            Request::ChangeSettings(ChangeSettings { change }) => {
                self.settings_now(change).map_ok(Response::ChangeSettings).boxed()
            }
            Request::GetReports(GetReports { settings }) => {
                self.reports_now(settings).map_ok(Response::GetReports).boxed()
            }
            Request::ApplyReshapeStep(ApplyReshapeStep { partition, step }) => {
                self.reshape_step_now(partition, step).map_ok(Response::ApplyReshapeStep).boxed()
            }

            Request::ListNamespaces(ListNamespaces { selection }) => {
                self.namespaces_now(selection).map_ok(Response::ListNamespaces).boxed()
            }
            Request::ChangeNamespace(ChangeNamespace { change, after }) => Box::pin(async move {
                self.change_namespace(&change, after).await.map(Response::ChangeNamespace)
            }),
            Request::GetUsages(GetUsages { query }) => Box::pin(async move {
                self.authorize("Namespaces/Usage", Need::Node)?;
                Ok(Response::GetUsages(usage::own(this, &query).await))
            }),

            Request::GetUsers(GetUsers { with_users }) => {
                self.users_now(with_users).map_ok(Response::GetUsers).boxed()
            }
            Request::ChangeAccess(ChangeAccess { change, after }) => Box::pin(async move {
                access_change::change(this, origin, &change, after)
                    .await
                    .map(Response::ChangeAccess)
            }),
            Request::GetLogins(_) => self.logins_now().map_ok(Response::GetLogins).boxed(),
            Request::ChangeLogins(ChangeLogins { change, after }) => Box::pin(async move {
                let version = access_change::change_logins(this, origin, &change, after).await?;
                Ok(Response::ChangeLogins(version))
            }),
            Request::AwaitRules(AwaitRules { version }) => {
                self.rules_kept(version).map_ok(Response::AwaitRules).boxed()
            }
            Request::CheckWrite(CheckWrite { range }) => {
                self.at_once("write", Need::WriteRange(&range), || Response::CheckWrite(()))
            }
            Request::GetRevokedKeys(_) => {
                self.revoked_now().map_ok(Response::GetRevokedKeys).boxed()
            }
            Request::GetRefusals(_) => self.at_once("Access/Refusals", Need::Admin, || {
                Response::GetRefusals(this.access.refusals.lock().report())
            }),
            Request::ReadAudit(ReadAudit { after, follow }) => {
                self.audit_rows(after, follow).map_ok(Response::ReadAudit).boxed()
            }
        }
    }

    /// Answers from the node's memory, if the caller is authorized.
    fn at_once(
        &self,
        method: &'static str,
        need: Need<'_>,
        respond: impl FnOnce() -> Response,
    ) -> Work<'static> {
        ready(self.authorize(method, need).map(|()| respond())).boxed()
    }

    /// Returns the current content of the system partition, if the access rules allow the call.
    async fn newest_held(
        &self,
        method: &'static str,
        need: Need<'static>,
    ) -> Result<SystemState, CallError> {
        let system = system_write::newest(&self.this).await?;
        self.authorize(method, need)?;
        Ok(self.this.system.read(&system).await?)
    }

    async fn change_cluster(&self, change: ClusterChange) -> Result<Option<Joined>, CallError> {
        let need = if matches!(change, ClusterChange::Join(_)) { Need::Node } else { Need::Admin };
        self.authorize("change_cluster", need)?;
        let caller = self.this.authorizer.caller_name(&self.origin);
        let joined = changes::change_cluster(&self.this, &caller, change.clone()).await?;

        if let ClusterChange::Replicas { partition, add, remove, .. } = change {
            let added = add.iter().map(|node| format!(" +{node}"));
            let removed = remove.iter().map(|replica| format!(" -{replica}"));
            let steps: String = added.chain(removed).collect();
            self.audit_later(format!("change the replicas of {partition}:{steps}"));
        }
        Ok(joined)
    }

    async fn check_span(
        &self,
        CheckSpan { route, from, discard_diverged }: CheckSpan,
        timeout: Duration,
    ) -> Result<CheckedSpan, CallError> {
        self.authorize("Diagnostics/CheckSpan", Need::Admin)?;
        // Concurrent checks of one partition would interrupt each other.
        let _one_at_a_time = self.this.replicas.requested_check.lock().await;
        let group = self.group(route).await?;
        let pace = Pace::on_request(timeout, discard_diverged);
        let span = span::check(&self.this, &group, from, pace).await;
        self.of_whole(&group, route, span)
    }

    async fn change_namespace(
        &self,
        change: &NamespaceChange,
        after: u64,
    ) -> Result<u64, CallError> {
        let Self { this, origin, .. } = self;
        match change {
            NamespaceChange::Pin { name } => pinning::pin(this, origin, name, false).await,
            NamespaceChange::PinOnce { name } => pinning::pin(this, origin, name, true).await,
            NamespaceChange::Open { .. } => {
                Err(Reject::invalid("only the cluster itself opens a pinned namespace").into())
            }
            _ => access_change::change_namespace(this, origin, change, after).await,
        }
    }
}
