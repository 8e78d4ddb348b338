//! Implements the methods of [`Endpoint`] as gRPC calls.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_proto::v1::stream_answer::Response as Answered;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_proto::{convert, v1};
use kontiki_types::command::Route;
use kontiki_types::read::Scan;
use kontiki_types::txn::{Branch, ReadRange, TurnRequest, Txn};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    CallError, ClusterId, NodeId, PartitionId, Read, ReadLevel, ReadReply, Reject, Version, Write,
    WriteReply, encoding, pinned,
};
use tokio::time::Instant;

use super::large_reads::is_too_large_for_stream;
use super::silence::Silence;
use super::{Node, Remote, first_page, time_left, wrong_response_type};
use crate::dial::activity::Activity;
use crate::endpoint::delivery::Delivery;
use crate::endpoint::request::{Request, Response};
use crate::endpoint::{Answer, Answers, Contact, EmbeddedNode, Endpoint, Variant};

/// A page of up to this many rows is usually as small as the reply to a get, and is sent in the
/// same way.
const SHORT_PAGE_ROWS_MAX: u32 = 128;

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
    fn commit(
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
            if let Some(entry) = response.committed
                && let Some(local) = this.local.as_ref().and_then(|local| local.embedded())
            {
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
                Read::Scan(scan) if scan.rows_max <= SHORT_PAGE_ROWS_MAX => {
                    return Box::pin(this.scan_short_page(route, &level, &scan, timeout)).await;
                }
                // A page is large, so it is fetched with a separate gRPC call. That call is boxed,
                // to keep the futures of gets small.
                Read::Scan(ref scan) | Read::Count(ref scan) => {
                    let message = v1::ScanRequest {
                        count_only: matches!(read, Read::Count(_)),
                        ..convert::scan_request(route, &level, scan)?
                    };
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
                    let call = async move { first_page(kv.changes(request).await?).await };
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

    fn watch(
        &self,
        route: Route,
        asked: Subscription,
        timeout: Duration,
    ) -> Answer<Answers<Delivery>> {
        self.open_watch(route, asked, timeout)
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

    fn cluster(&self) -> Option<ClusterId> {
        self.known.get()
    }

    fn contact(&self) -> Contact {
        if self.node.home.is_gone() { Contact::Over } else { self.node.last.contact() }
    }

    fn handle(&self, request: Request, timeout: Duration) -> Answer<Response> {
        self.send_request(request, timeout)
    }

    fn variant(&self, variant: Variant<'_>) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(match variant {
            Variant::OnBehalf(_) if !self.on_behalf.is_empty() => return None,
            Variant::OnBehalf(callers) => {
                Self { on_behalf: callers.encode().into(), ..self.clone() }
            }
            Variant::Toward(node) => Self { node: self.toward(node)?, ..self.clone() },
            Variant::ExtensibleUntil(deadline) => self.clone().yielding_until(deadline),
            Variant::Follower => Self { allows_follower: true, ..self.clone() },
        }))
    }

    fn activity(&self) -> Option<&Activity> {
        Some(&self.node.silence.activity)
    }

    fn embedded(&self) -> Option<&dyn EmbeddedNode> {
        None
    }

    fn is_reachable(&self) -> bool {
        self.node.breaker.lock().would_admit(Instant::now())
    }
}

impl Remote {
    /// Returns the state of the calls that this node forwards to another.
    fn toward(&self, node: NodeId) -> Option<Arc<Node>> {
        let this = self.node.as_ref();
        if this.behind.is_some() {
            return None;
        }
        let breaker = this.breaker.lock().another()?;
        let through = || {
            let addr = format!("{node} through {}", this.addr).into();
            let silence = Silence::new(this.silence.activity.clone(), this.silence.lasts_max);
            let (channel, home) = (this.channel.clone(), this.home.clone());
            Arc::new(Node::new(addr, Some(node), channel, breaker, silence, home))
        };
        Some(this.onward.lock().entry(node).or_insert_with(through).clone())
    }

    async fn scan_short_page(
        &self,
        route: Route,
        level: &ReadLevel,
        scan: &Scan,
        timeout: Duration,
    ) -> Result<ReadReply, CallError> {
        let question =
            || convert::scan_request(route, level, scan).map(Box::new).map(Question::Scan);
        match self.ask_for_rows(route.partition, &question, timeout).await? {
            Answered::Scan(page) => convert::reply_of_scan(*page),
            _ => Err(wrong_response_type(false)),
        }
    }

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
}
