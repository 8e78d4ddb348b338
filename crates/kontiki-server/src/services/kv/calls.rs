//! The calls that can be made individually or over a multiplexed stream. One function serves each
//! call, so that callers get the same response either way. Calls without a route go through the
//! node's own client. Their futures are boxed, which keeps the futures of the many routed calls
//! small.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::rpc::request::AdvanceClock;
use kontiki_client::rpc::request::{ApplyTxnStep, EndTurns};
use kontiki_client::rpc::{Endpoint as _, EndpointExt as _};
use kontiki_client::{Client, Seen};
use kontiki_proto::convert::{self, Answerer, header_with_token};
use kontiki_proto::v1;
use kontiki_proto::v1::stream_answer::Response as Answer;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_types::access::Need;
use kontiki_types::command::Route;
use kontiki_types::txn::{Branch, Txn, turn_keys};
use kontiki_types::{
    Bytes, Error, Level, NamespaceId, Op, OpResult, PartitionMap, ReadLevel, Reject, Token,
    Version, encoding, key,
};
use tonic::Status;

use super::{failed, route_of};
use crate::local::Local;
use crate::services::NodeService;
use crate::services::failure::Failure;

/// Refuses the write of a client library that is older than the floor. Its tables and queues do not
/// keep the rules that newer clients rely on.
fn check_client_level(request: &v1::WriteRequest) -> Result<(), Reject> {
    if request.route.is_some() && Level::from(request.client_level) < Level::OLDEST {
        return Err(Reject::invalid(format!(
            "this client is too old to write, because it does not know cluster level {}; update \
             the program's Kontiki library to the nodes' version",
            Level::OLDEST
        )));
    }
    Ok(())
}

/// Converts the result of one operation as the client returns it, which already has user keys.
fn op_result(result: OpResult) -> v1::OpResult {
    use v1::op_result::Result as Outcome;
    let outcome = match result {
        OpResult::Put => Outcome::Put(v1::PutResult {}),
        OpResult::Deleted { existed } => Outcome::Delete(v1::DeleteResult { existed }),
        OpResult::DeletedRange { count, resume } => {
            Outcome::DeleteRange(v1::DeleteRangeResult { deleted: count, resume })
        }
    };
    v1::OpResult { result: Some(outcome) }
}

/// The positions of the `Add` operations in each branch of a write. They are recorded because a
/// reply does not say which of its results come from `Add` operations.
struct Adds([Vec<usize>; 2]);

impl Adds {
    fn of(txn: &Txn) -> Self {
        let branches = [&txn.write.ops[..], txn.otherwise.as_deref().unwrap_or_default()];
        Self(
            branches.map(|ops| {
                (0..ops.len()).filter(|at| matches!(ops[*at], Op::Add { .. })).collect()
            }),
        )
    }

    /// Replaces the converted results of the `Add` operations with `AddResult`s.
    fn fill(&self, branch: Branch, results: &[OpResult], converted: &mut [v1::OpResult]) {
        for at in &self.0[branch as usize] {
            if let Some((value, slot)) =
                results.get(*at).and_then(OpResult::number).zip(converted.get_mut(*at))
            {
                slot.result = Some(v1::op_result::Result::Add(v1::AddResult { value }));
            }
        }
    }
}

/// Reads keys, and returns each row with the clock of its partition. The read token has these
/// clocks, but they can be matched to the keys only if the partitions' ranges did not change during
/// the read. After a split or merge, the keys are read again.
async fn lookups(
    client: &Client,
    namespace: NamespaceId,
    keys: Vec<Bytes>,
    level: ReadLevel,
) -> Result<Seen<Vec<v1::Lookup>>, Error> {
    let homes = |map: &PartitionMap| -> Vec<_> {
        keys.iter()
            .map(|user| {
                map.lookup(&key::internal(namespace, user)).map(|home| (home.id, home.epoch.bounds))
            })
            .collect()
    };
    loop {
        let before = client.map();
        let seen = client.batch_get_with(&keys, level.clone()).await?;
        let after = client.map();
        let found = homes(&before);
        if Arc::ptr_eq(&before, &after) || found == homes(&after) {
            let clocks: Vec<_> = found
                .into_iter()
                .map(|home| home.map_or(0, |(partition, _)| seen.token.at(partition).0))
                .collect();
            let lookup = |(row, clock): (Option<_>, _)| v1::Lookup {
                row: row.map(convert::user_row),
                clock,
            };
            return Ok(seen.map(|rows| rows.into_iter().zip(clocks).map(lookup).collect()));
        }
    }
}

impl NodeService {
    /// Returns the endpoint that serves a routed get as a follower, if the caller allows that and
    /// this node is not the leader.
    fn follower_for(&self, route: Route, level: Option<&v1::ReadLevel>) -> Option<Local> {
        let Some(v1::read_level::Level::Linearizable(v1::Linearizable { allow_follower: true })) =
            level?.level
        else {
            return None;
        };
        (!self.local.this().replicas.get(route.partition)?.is_leader())
            .then(|| self.local.following())
    }

    /// Serves one call of a stream. `question` is `None` for a kind of call that this version does
    /// not know.
    pub(super) async fn answer(
        &self,
        question: Option<Question>,
        time: Duration,
    ) -> Result<Answer, Status> {
        match question {
            Some(Question::Get(request)) => self.answer_get(request, time).await.map(Answer::Get),
            Some(Question::BatchGet(request)) => {
                self.answer_batch_get(request, time).await.map(Answer::BatchGet)
            }
            Some(Question::Put(request)) => self.answer_put(request, time).await.map(Answer::Put),
            Some(Question::Delete(request)) => {
                self.answer_delete(request, time).await.map(Answer::Delete)
            }
            Some(Question::Write(request)) => {
                self.answer_write(request, time).await.map(Answer::Write)
            }
            Some(Question::Clock(request)) => {
                self.answer_clock(request, time).await.map(Answer::Clock)
            }
            Some(Question::Validate(request)) => {
                self.answer_validate(request, time).await.map(Answer::Validate)
            }
            Some(Question::Step(request)) => {
                self.answer_step(request, time).await.map(Answer::Step)
            }
            Some(Question::Pinned(request)) => {
                self.answer_pinned(request, time).await.map(Answer::Pinned)
            }
            Some(Question::Scan(request)) => {
                Box::pin(self.answer_scan(*request, time)).await.map(Box::new).map(Answer::Scan)
            }
            None => Err(failed(Reject::invalid(
                "the call has no request that this node knows; give it one of get, batch_get, put, \
                 delete, write, clock, validate",
            ))),
        }
    }

    pub(super) async fn answer_get(
        &self,
        mut request: v1::GetRequest,
        time: Duration,
    ) -> Result<v1::GetResponse, Status> {
        self.count("Kv/Get", async {
            let space = self.space(&mut request)?;
            if let Some(route) = request.route.map(convert::route_from) {
                let follower = self.follower_for(route, request.level.as_ref());
                let (level, read) = convert::read_of_get(request)?.body;
                let reply =
                    follower.as_ref().unwrap_or(&self.local).read(route, level, read, time).await?;
                return Ok(convert::get_response(self.answerer(route), reply)?);
            }
            let level = convert::read_level(request.level)?;
            let (client, _place) = self.forward(space, time)?;
            let seen = Box::pin(client.get_with(request.key, level)).await?;
            let header = Some(self.header(&seen));
            Ok(v1::GetResponse { header, row: seen.value.map(convert::user_row) })
        })
        .await
    }

    pub(super) async fn answer_batch_get(
        &self,
        mut request: v1::BatchGetRequest,
        time: Duration,
    ) -> Result<v1::BatchGetResponse, Status> {
        self.count("Kv/BatchGet", async {
            let space = self.space(&mut request)?;
            if let Some(route) = request.route.map(convert::route_from) {
                if let Some(turn) = request.turn.take_if(|turn| turn.ends) {
                    return self.end_turns(route, request, turn, time).await;
                }
                let follower = self.follower_for(route, request.level.as_ref());
                let turn = request.turn.take().map(convert::turn).transpose()?;
                let (level, read) = convert::read_of_batch_get(request)?.body;
                if let Some(turn) = turn.filter(|_| follower.is_none()) {
                    let (reply, turns) =
                        self.local.read_in_turn(route, level, read, turn, time).await?;
                    let response = convert::batch_get_response(self.answerer(route), reply)?;
                    return Ok(v1::BatchGetResponse { turns, ..response });
                }
                let reply =
                    follower.as_ref().unwrap_or(&self.local).read(route, level, read, time).await?;
                return Ok(convert::batch_get_response(self.answerer(route), reply)?);
            }
            let level = convert::read_level(request.level)?;
            let (client, _place) = self.forward(space, time)?;
            let seen = Box::pin(lookups(&client, space.id(), request.keys, level)).await?;
            let header = Some(self.header(&seen));
            Ok(v1::BatchGetResponse { header, lookups: seen.value, turns: Vec::new() })
        })
        .await
    }

    /// Ends a run's turns. On the wire, that request is a batch get which returns no rows.
    async fn end_turns(
        &self,
        route: Route,
        request: v1::BatchGetRequest,
        turn: v1::Turn,
        time: Duration,
    ) -> Result<v1::BatchGetResponse, Failure> {
        let turn = convert::turn(turn)?;
        let (_, read) = convert::read_of_batch_get(request)?.body;
        let keys = turn_keys(&read).to_vec();
        self.local.send(EndTurns { route, keys, turn }, time).await?;
        let header = Some(convert::header(self.answerer(route), Version::ZERO, 0));
        Ok(v1::BatchGetResponse { header, ..Default::default() })
    }

    async fn answer_scan(
        &self,
        mut request: v1::ScanRequest,
        time: Duration,
    ) -> Result<v1::ScanResponse, Status> {
        self.count("Kv/Scan", async {
            self.space(&mut request)?;
            self.scan_page(request, time).await
        })
        .await
    }

    pub(super) async fn answer_put(
        &self,
        mut request: v1::PutRequest,
        time: Duration,
    ) -> Result<v1::PutResponse, Status> {
        self.count("Kv/Put", async {
            self.space(&mut request)?;
            let asked = convert::write_of_put(request)?;
            if let Some(route) = asked.route {
                let reply = self.write_here(route, asked.body, time).await?;
                return Ok(convert::put_response(self.answerer(route), &reply));
            }
            let ((_, reply), header) =
                Box::pin(self.write_anywhere(asked.body.into(), time)).await?;
            Ok(v1::PutResponse { header: Some(header), version: reply.version.0 })
        })
        .await
    }

    pub(super) async fn answer_delete(
        &self,
        mut request: v1::DeleteRequest,
        time: Duration,
    ) -> Result<v1::DeleteResponse, Status> {
        self.count("Kv/Delete", async {
            self.space(&mut request)?;
            let asked = convert::write_of_delete(request)?;
            if let Some(route) = asked.route {
                let reply = self.write_here(route, asked.body, time).await?;
                return Ok(convert::delete_response(self.answerer(route), &reply));
            }
            let ((_, reply), header) =
                Box::pin(self.write_anywhere(asked.body.into(), time)).await?;
            let from = Answerer { node: self.local.this().node, partition: Default::default() };
            Ok(v1::DeleteResponse {
                header: Some(header),
                ..convert::delete_response(from, &reply)
            })
        })
        .await
    }

    pub(super) async fn answer_write(
        &self,
        mut request: v1::WriteRequest,
        time: Duration,
    ) -> Result<v1::WriteResponse, Status> {
        self.count("Kv/Write", async {
            self.space(&mut request)?;
            let others =
                std::mem::take(&mut request.participant_ids).into_iter().map(Into::into).collect();
            let is_paged = convert::is_paged(&request)?;
            check_client_level(&request)?;
            let asked = convert::txn_of(request)?;
            let adds = Adds::of(&asked.body);
            if let Some(route) = asked.route {
                let (branch, reply) = self.local.commit(route, asked.body, others, time).await?;
                let mut response = convert::write_response(self.answerer(route), &reply)?;
                adds.fill(branch, &reply.results, &mut response.results);
                response.took_else = branch == Branch::Else;
                let group = self.local.this().replicas.get(route.partition);
                response.committed = group.and_then(|group| group.report_commit()).map(Into::into);
                return Ok(response);
            }
            let mut txn = asked.body;
            if !is_paged {
                txn.forbid_paging();
            }
            let ((branch, reply), header) = Box::pin(self.write_anywhere(txn, time)).await?;
            let mut results: Vec<_> = reply.results.iter().cloned().map(op_result).collect();
            adds.fill(branch, &reply.results, &mut results);
            Ok(v1::WriteResponse {
                header: Some(header),
                version: reply.version.0,
                results,
                took_else: branch == Branch::Else,
                committed: None,
            })
        })
        .await
    }

    pub(super) async fn answer_validate(
        &self,
        mut request: v1::ValidateRequest,
        time: Duration,
    ) -> Result<v1::ValidateResponse, Status> {
        self.count("Kv/Validate", async {
            let space = self.space(&mut request)?;
            let asked = convert::read_ranges(request)?;
            if let Some(route) = asked.route {
                let until = self.local.validate(route, asked.body, None, time).await?;
                let header = convert::header(self.answerer(route), until.unwrap_or_default(), 0);
                return Ok(v1::ValidateResponse {
                    header: Some(header),
                    unchanged: until.is_some(),
                });
            }
            let (client, _place) = self.forward(space, time)?;
            let unchanged = Box::pin(client.rpc().validate(asked.body)).await?;
            Ok(v1::ValidateResponse {
                header: Some(header_with_token(self.local.this().node, &Token::default(), 0)),
                unchanged,
            })
        })
        .await
    }

    pub(super) async fn answer_step(
        &self,
        request: v1::StepRequest,
        time: Duration,
    ) -> Result<v1::StepResponse, Status> {
        self.count("Kv/Step", async {
            // Any user may open a stream, but only nodes may send transaction steps, so authorize
            // the caller before decoding the step.
            self.local.this().authorizer.authorize(self.local.origin(), "Kv/Step", Need::Node)?;
            let step = encoding::decode(&request.step)
                .map_err(|error| Reject::invalid(format!("the step cannot be read: {error}")))?;
            let request =
                ApplyTxnStep { route: route_of(request.route)?, step, waits: request.waits };
            let reply = self.local.send(request, time).await?;
            Ok(v1::StepResponse { reply: encoding::encode(&reply).into() })
        })
        .await
    }

    pub(super) async fn answer_pinned(
        &self,
        request: v1::PinnedRequest,
        time: Duration,
    ) -> Result<v1::PinnedResponse, Status> {
        self.count("Pinned/Call", async {
            let route = route_of(request.route)?;
            if request.call.len() > crate::state::buffers::SMALL_REQUEST_BYTES_MAX {
                Box::pin(self.local.admit_pinned(route, time)).await?;
            }
            let call = encoding::decode(&request.call)
                .map_err(|error| Reject::invalid(format!("the call cannot be read: {error}")))?;
            let answer = self.local.pinned(route, call, time).await?;
            Ok(v1::PinnedResponse { answer: encoding::encode(&answer).into() })
        })
        .await
    }

    pub(super) async fn answer_clock(
        &self,
        mut request: v1::ClockRequest,
        time: Duration,
    ) -> Result<v1::ClockResponse, Status> {
        self.count("Kv/Clock", async {
            let space = self.space(&mut request)?;
            let to = Version(request.advance_to);
            if let Some(route) = request.route.map(convert::route_from) {
                let from = self.answerer(route);
                if to > Version::ZERO {
                    let clock = self.local.send(AdvanceClock { route, to }, time).await?;
                    return Ok(convert::clock_response(from, clock, 0));
                }
                let (level, read) = convert::read_of_clock(&request)?.body;
                let reply = self.local.read(route, level, read, time).await?;
                return Ok(convert::clock_response(from, reply.clock, reply.age_ms));
            }

            let (client, _place) = self.forward(space, time)?;
            let seen = if to > Version::ZERO {
                Box::pin(client.rpc().advance_clock(request.key, to)).await
            } else {
                let level = convert::read_level(request.level)?;
                Box::pin(client.rpc().clock(request.key, level)).await
            };
            let seen = seen?;
            Ok(v1::ClockResponse { header: Some(self.header(&seen)) })
        })
        .await
    }
}
