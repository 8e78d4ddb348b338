//! Sends each [`Request`] as its gRPC call.
//!
//! The unary calls share one codec for encoded messages, because tonic's generated client compiles
//! a whole transport for each method.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _};
use kontiki_proto::codec::{Encoded, Message};
use kontiki_proto::convert::{self, Space};
use kontiki_proto::v1::access_client::AccessClient;
use kontiki_proto::v1::stream_answer::Response as Answered;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_proto::{error, v1};
use kontiki_types::limits::MESSAGE_BYTES_MAX;
use kontiki_types::replication::Replication;
use kontiki_types::reshape::Bound;
use kontiki_types::{CallError, NamespaceId, NodeId, ReadLevel, Reject, encoding, key};
use tonic::Status;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;

use super::{Remote, observe, wrong_response_type};
use crate::endpoint::Answer;
use crate::endpoint::cluster_change::{ClusterChange, Join, Joined};
use crate::endpoint::request::*;

/// The value of `grpc.health.v1.HealthCheckResponse.status` for a node that is ready.
const SERVING: u32 = 1;

// Every node implements these methods, so a server that lacks them is not a node.
const PARTITIONS: &str = "/kontiki.v1.Cluster/Partitions";
const STATUS: &str = "/kontiki.v1.Cluster/Status";

impl Remote {
    pub(super) fn send_request(&self, request: Request, timeout: Duration) -> Answer<Response> {
        let applies = request.terms().is_ambiguous_if_lost;
        Sender { remote: self.clone(), timeout, applies }.send(request).boxed()
    }

    /// Like [`ChangeCluster`], but the node forwards the request to the responsible leader.
    pub async fn change_cluster_anywhere(
        &self,
        change: ClusterChange,
        timeout: Duration,
    ) -> Result<Option<Joined>, CallError> {
        let terms = Request::from(ChangeCluster { change: change.clone() }).terms();
        let applies = terms.is_ambiguous_if_lost;
        Sender { remote: self.clone(), timeout, applies }.change_cluster(change, false).await
    }
}

/// Sends one request.
struct Sender {
    remote: Remote,
    timeout: Duration,
    /// Whether the outcome is ambiguous if no response arrives.
    applies: bool,
}

impl Sender {
    async fn send(self, request: Request) -> Result<Response, CallError> {
        let Self { ref remote, timeout, applies } = self;
        let local_only = true;
        Ok(match request {
            Request::GetMap(_) => {
                let response = self.exchange(PARTITIONS, Bytes::new()).await?;
                remote.known.learn(response.metadata());
                Response::GetMap(convert::partition_map(self.decode(response)?)?)
            }
            Request::FollowMap(_) => Response::FollowMap(remote.open_maps(timeout).await?),
            Request::GetStatus(_) => {
                let v1::StatusResponse { status } = self.unary(STATUS, ()).await?;
                let status =
                    status.ok_or_else(|| Reject::invalid("the response carries no status"))?;
                Response::GetStatus(status.try_into()?)
            }
            Request::GetHealth(_) => {
                // An empty request asks about the whole node. The response's only field is a
                // number, so it can be decoded as a plain number.
                let status: u32 = self.unary("/grpc.health.v1.Health/Check", ()).await?;
                Response::GetHealth(status == SERVING)
            }
            Request::GetProblems(_) => {
                let problems: v1::ProblemsResponse =
                    self.unary("/kontiki.v1.Diagnostics/Problems", ()).await?;
                Response::GetProblems(problems.into())
            }
            Request::GetSlowCalls(_) => {
                let v1::SlowCallsResponse { node_id, calls } =
                    self.unary("/kontiki.v1.Diagnostics/SlowCalls", ()).await?;
                let calls = calls.into_iter().map(Into::into).collect();
                Response::GetSlowCalls((NodeId(node_id), calls))
            }

            Request::OpenSession(OpenSession { route }) => {
                let route = Some(convert::route_to(route));
                let message = v1::OpenSessionRequest { route, ..Default::default() };
                let v1::OpenSessionResponse { session, .. } =
                    self.unary("/kontiki.v1.Kv/OpenSession", message).await?;
                Response::OpenSession(convert::session(session)?)
            }
            Request::AdvanceClock(AdvanceClock { route, to }) => {
                let message = convert::clock_request(route, &ReadLevel::Linearizable, to);
                let Answered::Clock(response) = self.ask(Question::Clock(message)).await? else {
                    return Err(wrong_response_type(applies));
                };
                Response::AdvanceClock(convert::reply_of_clock(response)?.clock)
            }
            Request::ApplyTxnStep(ApplyTxnStep { route, step, waits }) => {
                let message = v1::StepRequest {
                    step: encoding::encode(&step).into(),
                    waits,
                    route: Some(convert::route_to(route)),
                };
                let Answered::Step(response) = self.ask(Question::Step(message)).await? else {
                    return Err(wrong_response_type(applies));
                };
                let reply = encoding::decode(&response.reply);
                Response::ApplyTxnStep(reply.map_err(|error| self.unreadable(error))?)
            }
            Request::EndTurns(EndTurns { route, keys, turn }) => {
                let message = v1::BatchGetRequest {
                    turn: Some(v1::Turn { ends: true, ..convert::turn_to(turn) }),
                    ..convert::batch_get_request(route, &ReadLevel::Linearizable, &keys)?
                };
                self.ask(Question::BatchGet(message)).await?;
                Response::EndTurns(())
            }
            Request::ListTransactions(_) => {
                let v1::TransactionsResponse { transactions } =
                    self.unary("/kontiki.v1.Kv/Transactions", ()).await?;
                Response::ListTransactions(transactions.into_iter().map(Into::into).collect())
            }

            Request::RenewLeases(RenewLeases { route, leases, only_look }) => {
                let space = Space::of_first(leases.iter().map(|lease| &lease.at));
                let named = leases
                    .iter()
                    .map(|lease| convert::lease::lease_ref_from(space, lease.id, &lease.at))
                    .collect::<Result<_, _>>()?;
                let message = v1::RenewRequest {
                    leases: named,
                    only_look,
                    route: Some(convert::route_to(route)),
                    namespace: String::new(),
                    namespace_id: space.field(),
                };
                let v1::RenewResponse { ttl_ms } =
                    self.unary("/kontiki.v1.Leases/Renew", message).await?;
                if ttl_ms.len() != leases.len() {
                    return Err(CallError::unavailable(format!(
                        "the node has answered for {} of {} leases",
                        ttl_ms.len(),
                        leases.len()
                    )));
                }
                Response::RenewLeases(ttl_ms)
            }
            Request::ListLeases(ListLeases { route, namespace, listing }) => {
                let message = v1::ListLeasesRequest {
                    which: Some(listing.into()),
                    route: Some(convert::route_to(route)),
                    namespace: String::new(),
                    namespace_id: Space::named(namespace.0).field(),
                };
                let v1::ListLeasesResponse { leases } =
                    self.unary("/kontiki.v1.Leases/List", message).await?;
                Response::ListLeases(leases.into_iter().map(Into::into).collect())
            }
            Request::GetTtl(GetTtl { route, key }) => {
                let space = Space::of(&key);
                let message = v1::TtlRequest {
                    key: space.user_key(&key)?,
                    route: Some(convert::route_to(route)),
                    namespace: String::new(),
                    namespace_id: space.field(),
                };
                let ttl: v1::TtlResponse = self.unary("/kontiki.v1.Leases/Ttl", message).await?;
                Response::GetTtl(ttl.into())
            }
            Request::ListLifetimes(ListLifetimes { route, range, at }) => {
                let space = Space::of(&range.start);
                let (start, end) = space.user_range(&range)?;
                let message = v1::LifetimesRequest {
                    start,
                    end,
                    version: at.0,
                    route: Some(convert::route_to(route)),
                    namespace: String::new(),
                    namespace_id: space.field(),
                };
                let page: v1::LifetimesResponse =
                    self.unary("/kontiki.v1.Leases/Lifetimes", message).await?;
                Response::ListLifetimes(page.into())
            }

            Request::TransferLeader(TransferLeader { partition, to }) => {
                let message = v1::TransferLeaderRequest {
                    partition_id: partition.0,
                    to_node_id: to.0,
                    local_only,
                };
                let done = self.unary("/kontiki.v1.Cluster/TransferLeader", message);
                Response::TransferLeader(done.await?)
            }
            Request::ChangeCluster(ChangeCluster { change }) => {
                Response::ChangeCluster(self.change_cluster(change, local_only).await?)
            }
            Request::Readmit(Readmit { addr }) => {
                let message = v1::ReadmitRequest { addr, local_only };
                Response::Readmit(self.unary("/kontiki.v1.Cluster/Readmit", message).await?)
            }
            Request::ListReadmissions(_) => {
                let message = v1::ReadmissionsRequest { local_only };
                let v1::ReadmissionsResponse { addrs } =
                    self.unary("/kontiki.v1.Cluster/Readmissions", message).await?;
                Response::ListReadmissions(addrs)
            }
            Request::GetReplication(_) => {
                let message = v1::ReplicationRequest { local_only };
                let v1::ReplicationResponse { replicas, namespaces } =
                    self.unary("/kontiki.v1.Cluster/Replication", message).await?;
                let namespaces = namespaces.into_iter().map(|(id, own)| (NamespaceId(id), own));
                Response::GetReplication(Replication::new(replicas, namespaces.collect()))
            }
            Request::SetReplicas(SetReplicas { namespace, replicas }) => {
                let message = v1::SetReplicasRequest {
                    replicas: replicas.unwrap_or_default(),
                    namespace: namespace.unwrap_or_default(),
                    inherit: replicas.is_none(),
                    local_only,
                };
                Response::SetReplicas(self.unary("/kontiki.v1.Cluster/SetReplicas", message).await?)
            }
            Request::CheckSpan(CheckSpan { route, from, discard_diverged }) => {
                let route = Some(convert::route_to(route));
                let message = v1::CheckSpanRequest { route, from, discard_diverged };
                let span: v1::CheckSpanResponse =
                    self.unary("/kontiki.v1.Diagnostics/CheckSpan", message).await?;
                Response::CheckSpan(span.into())
            }
            Request::CheckPage(CheckPage { page }) => {
                let message = v1::CheckPageRequest {
                    page: encoding::encode(&page).into(),
                    stops: page.stops,
                    releases: page.releases,
                };
                let v1::CheckPageResponse { reply } =
                    self.unary("/kontiki.v1.Diagnostics/CheckPage", message).await?;
                let reply = encoding::decode(&reply);
                Response::CheckPage(reply.map_err(|error| self.unreadable(error))?)
            }

            Request::ChangeBoundary(ChangeBoundary { bound, at }) => {
                let message = v1::ReshapeRequest {
                    key: at.slice(key::NAMESPACE_PREFIX_BYTES.min(at.len())..),
                    local_only,
                    namespace: String::new(),
                    namespace_id: Space::of(&at).field(),
                };
                let path = match bound {
                    Bound::Add => "/kontiki.v1.Partitioning/Split",
                    Bound::Remove => "/kontiki.v1.Partitioning/Merge",
                };
                let reshaped: v1::ReshapeResponse = self.unary(path, message).await?;
                Response::ChangeBoundary(reshaped.into())
            }
            Request::ChangeSettings(ChangeSettings { change }) => {
                let message =
                    v1::PartitionSettingsRequest { change: Some(change.into()), local_only };
                let settings: v1::PartitionSettings =
                    self.unary("/kontiki.v1.Partitioning/Settings", message).await?;
                Response::ChangeSettings(settings.try_into()?)
            }
            Request::GetReports(GetReports { settings }) => {
                let message = v1::ReportRequest { settings: settings.map(Into::into) };
                let v1::ReportResponse { replicas } =
                    self.unary("/kontiki.v1.Partitioning/Report", message).await?;
                let reports = replicas.into_iter().map(TryInto::try_into);
                Response::GetReports(reports.collect::<Result<_, _>>()?)
            }
            Request::ApplyReshapeStep(ApplyReshapeStep { partition, step }) => {
                let message = v1::ReshapeStepRequest {
                    partition_id: partition.0,
                    step: encoding::encode(&step).into(),
                };
                let v1::ReshapeStepResponse { reply } =
                    self.unary("/kontiki.v1.Partitioning/Step", message).await?;
                let reply = encoding::decode(&reply);
                Response::ApplyReshapeStep(reply.map_err(|error| self.unreadable(error))?)
            }

            Request::ListNamespaces(ListNamespaces { selection }) => {
                let message = v1::ListNamespacesRequest::from(selection);
                let list: v1::ListNamespacesResponse =
                    self.unary("/kontiki.v1.Namespaces/List", message).await?;
                Response::ListNamespaces(list.try_into()?)
            }
            Request::ChangeNamespace(ChangeNamespace { change, after }) => {
                let message = convert::namespace::change_request(change, after)?;
                let v1::ChangeNamespaceResponse { version, .. } =
                    self.unary("/kontiki.v1.Namespaces/Change", message).await?;
                Response::ChangeNamespace(version)
            }
            Request::GetUsages(GetUsages { query }) => {
                let message = v1::UsageRequest::from(query);
                let v1::UsageResponse { usages } =
                    self.unary("/kontiki.v1.Namespaces/Usage", message).await?;
                Response::GetUsages(convert::namespace::usages(usages))
            }

            Request::GetUsers(GetUsers { with_users }) => {
                let message = v1::UsersRequest { without_users: !with_users, local_only };
                let users: v1::UsersResponse =
                    self.unary("/kontiki.v1.Access/Users", message).await?;
                Response::GetUsers(users.try_into()?)
            }
            Request::ChangeAccess(ChangeAccess { change, after }) => {
                let message = v1::ChangeAccessRequest {
                    change: Some(change.into()),
                    after_version: Some(after),
                    all_namespaces: true,
                };
                let v1::ChangeAccessResponse { version, .. } =
                    self.unary("/kontiki.v1.Access/Change", message).await?;
                Response::ChangeAccess(version)
            }
            Request::GetLogins(_) => {
                let v1::LoginsResponse { logins } =
                    self.unary("/kontiki.v1.Access/Logins", ()).await?;
                Response::GetLogins(encoding::decode(&logins).map_err(|error| {
                    Reject::invalid(format!(
                        "the node's accounts and roles cannot be read: {error}"
                    ))
                })?)
            }
            Request::ChangeLogins(ChangeLogins { change, after }) => {
                let change = encoding::encode(&change).into();
                let message = v1::ChangeLoginsRequest { change, after_version: after };
                let v1::ChangeAccessResponse { version, .. } =
                    self.unary("/kontiki.v1.Access/ChangeLogins", message).await?;
                Response::ChangeLogins(version)
            }
            Request::AwaitRules(AwaitRules { version }) => {
                let message = v1::AwaitRulesRequest { version };
                Response::AwaitRules(self.unary("/kontiki.v1.Access/AwaitRules", message).await?)
            }
            Request::CheckWrite(CheckWrite { range }) => {
                let space = Space::of(&range.start);
                let (start, end) = space.user_range(&range)?;
                let message = v1::CheckWriteRequest {
                    start,
                    end,
                    namespace: String::new(),
                    namespace_id: space.field(),
                };
                Response::CheckWrite(self.unary("/kontiki.v1.Access/CheckWrite", message).await?)
            }
            Request::GetRevokedKeys(_) => {
                let message = v1::RevokedKeysRequest { local_only };
                let keys: v1::RevokedKeysResponse =
                    self.unary("/kontiki.v1.Access/RevokedKeys", message).await?;
                Response::GetRevokedKeys(keys.try_into()?)
            }
            Request::GetRefusals(_) => {
                let refusals: v1::RefusalsResponse =
                    self.unary("/kontiki.v1.Access/Refusals", ()).await?;
                Response::GetRefusals(refusals.into())
            }
            Request::ReadAudit(ReadAudit { after, follow }) => {
                let mut access = AccessClient::new(remote.node.channel.clone())
                    .max_decoding_message_size(MESSAGE_BYTES_MAX);
                let request =
                    remote.request(v1::AuditRequest { after, follow, local_only }, timeout);
                let rows = remote.call(timeout, applies, access.audit(request)).boxed().await?;
                let rows = rows.into_inner().map(|row| {
                    row.map(Into::into).map_err(|status| error::from_status(&status, false))
                });
                Response::ReadAudit(rows.boxed())
            }
        })
    }

    async fn change_cluster(
        &self,
        change: ClusterChange,
        local_only: bool,
    ) -> Result<Option<Joined>, CallError> {
        let done = match change {
            ClusterChange::Join(Join { addr, store, zone, cluster_name, former, level }) => {
                let message = v1::JoinRequest {
                    addr,
                    store_id: store.to_string(),
                    zone,
                    cluster_name,
                    former_node_id: former.map(|node| node.0),
                    local_only,
                    known_level: level.into(),
                };
                let joined: v1::JoinResponse =
                    self.unary("/kontiki.v1.Cluster/Join", message).await?;
                return joined.try_into().map(Some);
            }
            ClusterChange::Replicas { partition, conf, add, remove } => {
                let message = v1::ChangeReplicasRequest {
                    partition_id: partition.0,
                    conf,
                    add_node_ids: add.into_iter().map(|node| node.0).collect(),
                    remove_replica_ids: remove.into_iter().map(|replica| replica.0).collect(),
                    local_only,
                };
                self.unary("/kontiki.v1.Cluster/ChangeReplicas", message)
            }
            ClusterChange::Decommission(node) => {
                let message = v1::DecommissionRequest { node_id: node.0, local_only };
                self.unary("/kontiki.v1.Cluster/Decommission", message)
            }
            ClusterChange::Remove { node, force } => {
                let message = v1::RemoveNodeRequest { node_id: node.0, local_only, force };
                self.unary("/kontiki.v1.Cluster/RemoveNode", message)
            }
        };
        done.await.map(|()| None)
    }

    /// Sends a request that may share the stream of the frequent calls.
    fn ask(&self, question: Question) -> BoxFuture<'_, Result<Answered, CallError>> {
        self.remote.ask(question, self.timeout, self.applies).boxed()
    }

    /// Makes a unary call. The type `()` stands for any message without fields.
    fn unary<T: Message + Default + 'static>(
        &self,
        path: &'static str,
        message: impl Message,
    ) -> BoxFuture<'_, Result<T, CallError>> {
        let response = self.exchange(path, message.encode_to_vec().into());
        response.and_then(|response| std::future::ready(self.decode(response))).boxed()
    }

    fn exchange(
        &self,
        path: &'static str,
        message: Bytes,
    ) -> BoxFuture<'_, Result<tonic::Response<Bytes>, CallError>> {
        let remote = &self.remote;
        let call = async move {
            let mut grpc =
                Grpc::new(remote.node.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
            grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            let request = remote.request(message, self.timeout);
            let response = grpc.unary(request, PathAndQuery::from_static(path), Encoded).await;
            match path {
                PARTITIONS | STATUS => response.map_err(|status| remote.or_wrong_server(status)),
                _ => response,
            }
        };
        remote.call(self.timeout, self.applies, call).boxed()
    }

    fn decode<T: Message + Default>(
        &self,
        response: tonic::Response<Bytes>,
    ) -> Result<T, CallError> {
        T::decode(observe::message(response)).map_err(|error| self.unreadable(error))
    }

    fn unreadable(&self, error: impl std::fmt::Display) -> CallError {
        let status = Status::internal(format!("the reply does not parse: {error}"));
        error::from_status(&status, self.applies)
    }
}
