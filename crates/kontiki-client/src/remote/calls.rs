//! Implements each method of [`Endpoint`] as a gRPC call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _};
use kontiki_proto::convert::Space;
use kontiki_proto::v1::access_client::AccessClient;
use kontiki_proto::v1::stream_answer::Response as Answered;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_proto::{convert, error, v1};
use kontiki_types::access::{AccessChange, AuditRow, Fingerprint, OnBehalf, Refusals, Users};
use kontiki_types::command::Route;
use kontiki_types::lease::{LeaseRef, LeaseStatus, Lifetimes, Listing, Ttl};
use kontiki_types::namespace::{NamespaceChange, NamespaceList, Selection, UsageQuery, Usages};
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::read::Scan;
use kontiki_types::reshape::{Bound, ReshapeStep, Reshaped};
use kontiki_types::txn::{Branch, ReadRange, StepReply, TurnRequest, Txn, TxnStatus, TxnStep};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    CallError, ClusterId, KeyRange, NamespaceId, NodeId, PartitionId, PartitionMap, Read,
    ReadLevel, ReadReply, Reject, Reply, SessionId, Version, Write, WriteReply, encoding, pinned,
};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::large_reads::is_too_large_for_stream;
use super::silence::Silence;
use super::{Node, Remote, observe, time_left};
use crate::endpoint::cluster_change::{ClusterChange, Joined};
use crate::endpoint::delivery::Delivery;
use crate::endpoint::request::{NodeRequest, NodeResponse};
use crate::endpoint::status::NodeStatus;
use crate::endpoint::{Answer, Answers, Contact, Endpoint};

/// Returns the error for a response of the wrong type.
fn wrong_response_type(applies: bool) -> CallError {
    error::from_status(&Status::internal("the response type does not match the request"), applies)
}

/// Restores the key in a `ConditionFailed` error from the condition's index. The node omits large
/// keys from the error.
fn with_key(error: CallError, write: &Write<Bytes>) -> CallError {
    match error {
        CallError::Reject(Reject::ConditionFailed { index, key, version }) if key.is_empty() => {
            let known = write
                .conditions
                .get(index as usize)
                .map(|condition| Bytes::copy_from_slice(condition.key()));
            Reject::ConditionFailed { index, key: known.unwrap_or(key), version }.into()
        }
        other => other,
    }
}

impl Endpoint for Remote {
    fn write(&self, route: Route, write: Write<Bytes>, timeout: Duration) -> Answer<WriteReply> {
        self.commit(route, write.into(), timeout).map_ok(|(_, reply)| reply).boxed()
    }

    fn commit(&self, route: Route, txn: Txn, timeout: Duration) -> Answer<(Branch, WriteReply)> {
        self.commit_among(route, txn, Vec::new(), timeout)
    }

    fn commit_among(
        &self,
        route: Route,
        txn: Txn,
        others: Vec<PartitionId>,
        timeout: Duration,
    ) -> Answer<(Branch, WriteReply)> {
        let this = self.clone();
        Box::pin(async move {
            let participant_ids = others.into_iter().map(|partition| partition.0).collect();
            let question = Question::Write(v1::WriteRequest {
                participant_ids,
                ..convert::txn_request(route, &txn)?
            });
            let answer = this.ask(question, timeout, true).await;
            let answer = answer.map_err(|error| with_key(error, &txn.write))?;
            let Answered::Write(response) = answer else { return Err(wrong_response_type(true)) };
            if let (Some(local), Some(entry)) = (&this.local, response.committed) {
                local.note_committed(route.partition, entry.into());
            }

            let branch = if response.took_else { Branch::Else } else { Branch::Then };
            Ok((branch, convert::write_reply(response)?))
        })
    }

    fn validate(
        &self,
        route: Route,
        reads: Vec<ReadRange>,
        _at_least: Option<Version>,
        timeout: Duration,
    ) -> Answer<Option<Version>> {
        let this = self.clone();
        Box::pin(async move {
            match this
                .ask(Question::Validate(convert::validate_request(route, &reads)?), timeout, false)
                .await?
            {
                Answered::Validate(v1::ValidateResponse { header: Some(header), unchanged }) => {
                    Ok(unchanged.then_some(Version(header.clock)))
                }
                _ => Err(wrong_response_type(false)),
            }
        })
    }

    fn step(
        &self,
        route: Route,
        step: TxnStep,
        waits: bool,
        timeout: Duration,
    ) -> Answer<StepReply> {
        let this = self.clone();
        let message = v1::StepRequest {
            step: encoding::encode(&step).into(),
            waits,
            route: Some(convert::route_to(route)),
        };
        Box::pin(async move {
            match this.ask(Question::Step(message), timeout, true).await? {
                Answered::Step(response) => {
                    encoding::decode(&response.reply).map_err(|_| wrong_response_type(true))
                }
                _ => Err(wrong_response_type(true)),
            }
        })
    }

    fn transactions(&self, timeout: Duration) -> Answer<Vec<TxnStatus>> {
        let this = self.clone();
        Box::pin(async move {
            let mut kv = this.node.kv.clone();
            let listed = this
                .call(
                    timeout,
                    false,
                    kv.transactions(this.request(v1::TransactionsRequest {}, timeout)),
                )
                .await?;
            Ok(listed.into_inner().transactions.into_iter().map(Into::into).collect())
        })
    }

    fn open_session(&self, route: Route, timeout: Duration) -> Answer<SessionId> {
        let this = self.clone();
        Box::pin(async move {
            let message = v1::OpenSessionRequest {
                route: Some(convert::route_to(route)),
                ..Default::default()
            };
            let mut kv = this.node.kv.clone();
            let request = this.request(message, timeout);
            let call = async move { kv.open_session(request).await.map(observe::message) };
            Ok(convert::session(this.call(timeout, false, call).await?.session)?)
        })
    }

    fn read_short_page(
        &self,
        route: Route,
        level: ReadLevel,
        scan: Scan,
        timeout: Duration,
    ) -> Answer<ReadReply> {
        let this = self.clone();
        Box::pin(async move {
            let question =
                || convert::scan_request(route, &level, &scan).map(Box::new).map(Question::Scan);
            match this.ask_for_rows(route.partition, &question, timeout).await? {
                Answered::Scan(page) => convert::reply_of_scan(*page),
                _ => Err(wrong_response_type(false)),
            }
        })
    }

    fn read(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        timeout: Duration,
    ) -> Answer<ReadReply> {
        let this = self.clone();
        Box::pin(async move {
            let answered = match read {
                Read::Get { keys } => {
                    this.ask_for_rows(
                        route.partition,
                        &|| this.get_question(route, &level, &keys),
                        timeout,
                    )
                    .await?
                }
                Read::Clock => {
                    this.ask(
                        Question::Clock(convert::clock_request(route, &level, Version::ZERO)),
                        timeout,
                        false,
                    )
                    .await?
                }
                // A page is large, so it is fetched with a separate gRPC call. That call is boxed,
                // to keep the futures of gets small.
                Read::Scan(scan) => {
                    let message = convert::scan_request(route, &level, &scan)?;
                    return convert::reply_of_scan(
                        Box::pin(this.scan_page(route.partition, message, timeout)).await?,
                    );
                }
                Read::Count(scan) => {
                    let message = convert::count_request(route, &level, &scan)?;
                    return convert::reply_of_scan(
                        Box::pin(this.scan_page(route.partition, message, timeout)).await?,
                    );
                }
                Read::Changes(changes) => {
                    let ReadLevel::Snapshot(at) = level else {
                        return Err(
                            Reject::invalid("changes are read at a snapshot version").into()
                        );
                    };
                    let mut kv = this.node.kv.clone();
                    let message = convert::changes_request(route, at, &changes)?;
                    let request = this.request(message, timeout);
                    let call = async move {
                        let mut pages = observe::message(kv.changes(request).await?);
                        pages
                            .message()
                            .await?
                            .ok_or_else(|| Status::unavailable("the stream ended without a page"))
                    };
                    return convert::reply_of_changes(
                        Box::pin(this.call(timeout, false, call)).await?,
                    );
                }
            };

            match answered {
                Answered::Get(response) => convert::reply_of_get(response),
                Answered::BatchGet(response) => convert::reply_of_batch_get(response),
                Answered::Clock(response) => convert::reply_of_clock(response),
                _ => Err(wrong_response_type(false)),
            }
        })
    }

    fn read_in_turn(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        turn: TurnRequest,
        timeout: Duration,
    ) -> Answer<(ReadReply, Vec<u32>)> {
        let this = self.clone();
        Box::pin(async move {
            let turn = || Some(convert::turn_to(turn.clone()));
            match read {
                Read::Get { keys } => {
                    let request = || convert::batch_get_request(route, &level, &keys);
                    let question = || {
                        Ok(Question::BatchGet(v1::BatchGetRequest { turn: turn(), ..request()? }))
                    };
                    let Answered::BatchGet(mut response) =
                        this.ask_for_rows(route.partition, &question, timeout).await?
                    else {
                        return Err(wrong_response_type(false));
                    };
                    let held = std::mem::take(&mut response.turns);
                    Ok((convert::reply_of_batch_get(response)?, held))
                }
                Read::Scan(scan) => {
                    let message = v1::ScanRequest {
                        turn: turn(),
                        ..convert::scan_request(route, &level, &scan)?
                    };
                    let page = Box::pin(this.scan_page(route.partition, message, timeout)).await?;
                    let held = if page.has_turn { vec![0] } else { Vec::new() };
                    Ok((convert::reply_of_scan(page)?, held))
                }
                Read::Clock | Read::Changes(_) | Read::Count(_) => {
                    Ok((this.read(route, level, read, timeout).await?, Vec::new()))
                }
            }
        })
    }

    fn advance_clock(&self, route: Route, to: Version, timeout: Duration) -> Answer<Version> {
        let this = self.clone();
        Box::pin(async move {
            let question =
                Question::Clock(convert::clock_request(route, &ReadLevel::Linearizable, to));
            match this.ask(question, timeout, false).await? {
                Answered::Clock(response) => Ok(convert::reply_of_clock(response)?.clock),
                _ => Err(wrong_response_type(false)),
            }
        })
    }

    fn map(&self, timeout: Duration) -> Answer<PartitionMap> {
        let this = self.clone();
        Box::pin(async move {
            let mut cluster = this.node.cluster.clone();
            let request = this.request(v1::PartitionsRequest {}, timeout);
            let known = this.known.clone();
            let call = async {
                cluster.partitions(request).await.map_err(|status| this.or_wrong_server(status))
            };
            let response = this.call(timeout, false, call).await?;
            known.learn(response.metadata());
            convert::partition_map(response.into_inner())
        })
    }

    fn status(&self, timeout: Duration) -> Answer<NodeStatus> {
        let this = self.clone();
        Box::pin(async move {
            let mut cluster = this.node.cluster.clone();
            let request = this.request(v1::StatusRequest {}, timeout);
            let call = async {
                cluster.status(request).await.map_err(|status| this.or_wrong_server(status))
            };
            let status = this.call(timeout, false, call).await?.into_inner().status;
            status.ok_or_else(|| Reject::invalid("the response carries no status"))?.try_into()
        })
    }

    fn transfer_leader(&self, partition: PartitionId, to: NodeId, timeout: Duration) -> Answer<()> {
        let this = self.clone();
        Box::pin(async move {
            let message = v1::TransferLeaderRequest {
                partition_id: partition.0,
                to_node_id: to.0,
                local_only: true,
            };
            let mut cluster = this.node.cluster.clone();
            let request = this.request(message, timeout);
            let call =
                async move { cluster.transfer_leader(request).await.map(Response::into_inner) };
            this.call(timeout, false, call).await.map(|_| ())
        })
    }

    fn change_cluster(&self, change: ClusterChange, timeout: Duration) -> Answer<Option<Joined>> {
        let this = self.clone();
        Box::pin(async move { this.change(change, true, timeout).await })
    }

    fn reshape(&self, bound: Bound, at: Bytes, timeout: Duration) -> Answer<Reshaped> {
        self.send_reshape(bound, &at, timeout)
    }

    fn partition_settings(
        &self,
        change: SettingsChange,
        timeout: Duration,
    ) -> Answer<PartitionSettings> {
        self.send_settings(change, timeout)
    }

    fn reports(
        &self,
        settings: Option<PartitionSettings>,
        timeout: Duration,
    ) -> Answer<Vec<ReplicaReport>> {
        self.send_report(settings, timeout)
    }

    fn reshape_step(
        &self,
        partition: PartitionId,
        step: ReshapeStep,
        timeout: Duration,
    ) -> Answer<Reply> {
        self.send_step(partition, &step, timeout)
    }

    fn watch(
        &self,
        route: Route,
        asked: Subscription,
        timeout: Duration,
    ) -> Answer<Answers<Delivery>> {
        self.open_watch(route, asked, timeout)
    }

    fn maps(&self, timeout: Duration) -> Answer<Answers<PartitionMap>> {
        self.open_maps(timeout)
    }

    fn renew(
        &self,
        route: Route,
        leases: Vec<LeaseRef>,
        only_look: bool,
        timeout: Duration,
    ) -> Answer<Vec<u64>> {
        self.send_renew(route, leases, only_look, timeout)
    }

    fn leases(
        &self,
        route: Route,
        listing: Listing,
        timeout: Duration,
    ) -> Answer<Vec<LeaseStatus>> {
        self.send_list(route, NamespaceId::DEFAULT, listing, timeout)
    }

    fn leases_in(
        &self,
        route: Route,
        namespace: NamespaceId,
        listing: Listing,
        timeout: Duration,
    ) -> Answer<Vec<LeaseStatus>> {
        self.send_list(route, namespace, listing, timeout)
    }

    fn namespaces(&self, selection: Selection, timeout: Duration) -> Answer<NamespaceList> {
        self.send_selection(selection, timeout)
    }

    fn change_namespace(
        &self,
        change: NamespaceChange,
        after: u64,
        timeout: Duration,
    ) -> Answer<u64> {
        self.send_namespace_change(change, after, timeout)
    }

    fn usages(&self, query: UsageQuery, timeout: Duration) -> Answer<Usages> {
        self.send_usage_query(query, timeout)
    }

    fn key_ttl(&self, route: Route, key: Bytes, timeout: Duration) -> Answer<Option<Ttl>> {
        self.send_ttl(route, key, timeout)
    }

    fn lifetimes(
        &self,
        route: Route,
        range: KeyRange,
        at: Version,
        timeout: Duration,
    ) -> Answer<Lifetimes> {
        self.send_lifetimes(route, range, at, timeout)
    }

    fn pinned(
        &self,
        route: Route,
        call: pinned::Call,
        timeout: Duration,
    ) -> Answer<pinned::Answer> {
        let this = self.clone();
        let applies = matches!(call, pinned::Call::Change(_));
        let encoded = Bytes::from(encoding::encode(&call));
        let is_small = call.is_small();
        Box::pin(async move {
            let question = || {
                Question::Pinned(v1::PinnedRequest {
                    call: encoded.clone(),
                    route: Some(convert::route_to(route)),
                })
            };
            let unary =
                || Box::pin(this.call(timeout, applies, this.ask_unary(question(), timeout)));
            let answered =
                if is_small { this.ask(question(), timeout, applies).await } else { unary().await };
            let answered = match answered {
                // A single key-value pair can be too large for the shared stream, so retry with a
                // unary call. If the request was a write, it has already been applied, and a retry
                // with the same request id gets the same reply. An error from the retry must
                // therefore never say that the change was not applied.
                Err(error) if is_small && is_too_large_for_stream(&error) => {
                    let lost = |error: CallError| {
                        CallError::ambiguous(format!("its answer could not be fetched: {error}"))
                    };
                    unary().await.map_err(|error| if applies { lost(error) } else { error })
                }
                answered => answered,
            };

            match answered? {
                Answered::Pinned(response) => encoding::decode_answer(&response.answer)
                    .map_err(|_| wrong_response_type(applies)),
                _ => Err(wrong_response_type(applies)),
            }
        })
    }

    fn on_behalf(&self, callers: &Arc<OnBehalf>) -> Option<Arc<dyn Endpoint>> {
        self.on_behalf
            .is_empty()
            .then(|| Arc::new(Self { on_behalf: callers.encode().into(), ..self.clone() }) as _)
    }

    fn users(&self, with_users: bool, timeout: Duration) -> Answer<Users> {
        let message = v1::UsersRequest { without_users: !with_users, local_only: true };
        let answer = self.access(message, timeout, false, |mut node, request| async move {
            node.users(request).await
        });
        Box::pin(async { Ok(answer.await?.try_into()?) })
    }

    fn revoked_node_keys(&self, timeout: Duration) -> Answer<BTreeMap<Fingerprint, NodeId>> {
        let message = v1::RevokedKeysRequest { local_only: true };
        let answer = self.access(message, timeout, false, |mut node, request| async move {
            node.revoked_keys(request).await
        });
        Box::pin(async { Ok(answer.await?.try_into()?) })
    }

    fn change_access(&self, change: AccessChange, after: u64, timeout: Duration) -> Answer<u64> {
        let message = v1::ChangeAccessRequest {
            change: Some(change.into()),
            after_version: Some(after),
            all_namespaces: true,
        };
        let answer = self.access(message, timeout, true, |mut node, request| async move {
            node.change(request).await
        });
        answer.map_ok(|changed| changed.version).boxed()
    }

    fn await_rules(&self, version: u64, timeout: Duration) -> Answer<()> {
        let message = v1::AwaitRulesRequest { version };
        let answer = self.access(message, timeout, false, |mut node, request| async move {
            node.await_rules(request).await
        });
        answer.map_ok(drop).boxed()
    }

    fn check_write(&self, range: KeyRange, timeout: Duration) -> Answer<()> {
        let space = Space::of(&range.start);
        let message = match space.user_range(&range) {
            Ok((start, end)) => v1::CheckWriteRequest {
                start,
                end,
                namespace: String::new(),
                namespace_id: space.field(),
            },
            Err(reject) => return std::future::ready(Err(reject.into())).boxed(),
        };
        let answer = self.access(message, timeout, false, |mut node, request| async move {
            node.check_write(request).await
        });
        answer.map_ok(drop).boxed()
    }

    fn refusals(&self, timeout: Duration) -> Answer<Refusals> {
        let message = v1::RefusalsRequest {};
        let answer = self.access(message, timeout, false, |mut node, request| async move {
            node.refusals(request).await
        });
        answer.ok_into().boxed()
    }

    fn audit(&self, after: u64, follow: bool, timeout: Duration) -> Answer<Answers<AuditRow>> {
        let message = v1::AuditRequest { after, follow, local_only: true };
        let answer = self.access(message, timeout, false, |mut node, request| async move {
            node.audit(request).await
        });
        answer
            .map_ok(|rows| {
                rows.map(|row| {
                    row.map(Into::into).map_err(|status| error::from_status(&status, false))
                })
                .boxed()
            })
            .boxed()
    }

    fn cluster(&self) -> Option<ClusterId> {
        self.known.get()
    }

    fn contact(&self) -> Contact {
        if self.node.home.is_gone() { Contact::Over } else { self.node.last.contact() }
    }

    fn toward(&self, node: NodeId) -> Option<Arc<dyn Endpoint>> {
        let this = self.node.as_ref();
        if this.behind.is_some() {
            return None;
        }
        let through = || {
            let addr = format!("{node} through {}", this.addr).into();
            let silence = Silence::new(this.silence.activity.clone(), this.silence.lasts_max);
            Arc::new(Node::new(
                addr,
                Some(node),
                this.channel.clone(),
                this.breaker.lock().another(),
                silence,
                this.home.clone(),
            ))
        };
        let node = this.onward.lock().entry(node).or_insert_with(through).clone();
        Some(Arc::new(Self { node, ..self.clone() }))
    }

    fn extensible_until(&self, deadline: Instant) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(self.clone().yielding_until(deadline)))
    }

    fn handle(&self, request: NodeRequest, timeout: Duration) -> Answer<NodeResponse> {
        match request {
            NodeRequest::Check(call) => {
                self.send_check(call, timeout).map_ok(NodeResponse::Check).boxed()
            }
            NodeRequest::Problems => self.send_problems(timeout),
            NodeRequest::SlowCalls => self.send_slow_calls(timeout),
            NodeRequest::Health => self.clone().send_health(timeout).boxed(),
            NodeRequest::Readmit(addr) => self.clone().send_readmit(addr, timeout).boxed(),
            NodeRequest::Readmissions => self.clone().send_readmissions(timeout).boxed(),
            NodeRequest::Replication => self.clone().send_replication(timeout).boxed(),
            NodeRequest::SetReplicas { namespace, replicas } => {
                self.clone().send_set_replicas(namespace, replicas, timeout).boxed()
            }
            NodeRequest::Logins => self.clone().send_logins(timeout).boxed(),
            NodeRequest::ChangeLogins(change, after) => {
                self.clone().send_change_logins(change, after, timeout).boxed()
            }
        }
    }

    fn as_follower(&self) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(Self { allows_follower: true, ..self.clone() }))
    }

    fn last_transfer(&self) -> Option<Instant> {
        self.node.silence.activity.last_transfer()
    }

    fn ask_for_sign_of_life(&self) -> Duration {
        self.node.silence.activity.ask_for_sign_of_life()
    }

    fn is_reachable(&self) -> bool {
        self.node.breaker.lock().would_admit(Instant::now())
    }
}

impl Remote {
    async fn scan_page(
        &self,
        partition: PartitionId,
        message: v1::ScanRequest,
        timeout: Duration,
    ) -> Result<v1::ScanResponse, CallError> {
        // The holder of a turn needs no place, because the reads that have one may wait for it.
        let holds_turn = message.turn.as_ref().is_some_and(|turn| turn.holds_others);
        let until = self.deadline_for(timeout);
        let _place = if holds_turn { None } else { Some(self.take_place(partition, until).await?) };

        // Boxed, to keep the futures of the reads that wait for a place small.
        let timeout = time_left(timeout, until);
        Box::pin(self.call(timeout, false, self.ask_for_page(message, timeout))).await
    }

    /// Builds a get, or a batch get if there are several keys.
    fn get_question(
        &self,
        route: Route,
        level: &ReadLevel,
        keys: &[Bytes],
    ) -> Result<Question, Reject> {
        let mut question = match keys {
            [key] => Question::Get(convert::get_request(route, level, key)?),
            keys => Question::BatchGet(convert::batch_get_request(route, level, keys)?),
        };

        if self.allows_follower
            && *level == ReadLevel::Linearizable
            && let Question::Get(v1::GetRequest { level, .. })
            | Question::BatchGet(v1::BatchGetRequest { level, .. }) = &mut question
        {
            let allowing =
                v1::read_level::Level::Linearizable(v1::Linearizable { allow_follower: true });
            *level = Some(v1::ReadLevel { level: Some(allowing) });
        }
        Ok(question)
    }

    /// Makes one call to the `Access` service.
    fn access<M, T, F>(
        &self,
        message: M,
        timeout: Duration,
        applies: bool,
        send: fn(AccessClient<Channel>, Request<M>) -> F,
    ) -> Answer<T>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let this = self.clone();
        let call = send(self.node.access.clone(), self.request(message, timeout));
        Box::pin(async move { this.call(timeout, applies, call).await.map(Response::into_inner) })
    }
}
