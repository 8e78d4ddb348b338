//! One multiplexed stream of watches. It runs only while its connection accepts messages, and polls
//! a watch only while the watch has flow control credit. So a slow reader delays neither the
//! applying of writes nor the other watches of its stream.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{AbortHandle, Abortable, BoxFuture};
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _};
use kontiki_proto::v1::watch_request::Request as Asked;
use kontiki_proto::{error, v1};
use kontiki_types::limits::{self, STREAM_WATCHES_MAX, UPDATE_BYTES_MAX};
use kontiki_types::watch::Event;
use kontiki_types::{Bytes, CallError, Reject, Version};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::source::{Source, Sources, WatchUpdate};
use crate::services::failed;

/// How long a stream batches updates after it has sent events. One message costs as much as dozens
/// of events.
const BATCH_FOR: Duration = Duration::from_millis(5);
/// The flow control credit that a message costs in addition to its events and resume token, so that
/// a paused reader is not sent resume tokens forever.
const MESSAGE_COST: u64 = 256;
/// One round of collecting updates ends after this many bytes of distinct events.
const ROUND_BYTES_MAX: usize = 2 * UPDATE_BYTES_MAX;

type Pulled = (u64, Source, Result<WatchUpdate, Status>);

/// One running watch.
struct Slot {
    /// The remaining flow control credit, or `None` if it is unlimited.
    credit: Option<i64>,
    /// Cancels the wait for the next update.
    abort: Option<AbortHandle>,
    /// The watch's source, parked here while the watch has no credit.
    parked: Option<Source>,
}

struct Watches {
    sources: Sources,
    /// `None` once the caller has closed its side.
    requests: Option<BoxStream<'static, Result<v1::WatchRequest, Status>>>,
    slots: BTreeMap<u64, Slot>,
    pulling: FuturesUnordered<Abortable<BoxFuture<'static, Pulled>>>,
    ready: VecDeque<v1::WatchResponse>,
    batch_until: Option<Instant>,
    /// The latest `stamp_ms` (a reading of the caller's clock) that the caller has sent, and when
    /// it arrived.
    stamp: (u64, Instant),
}

/// The responses to the requests of one stream.
pub(super) fn responses(
    sources: Sources,
    requests: BoxStream<'static, Result<v1::WatchRequest, Status>>,
) -> BoxStream<'static, Result<v1::WatchResponse, Status>> {
    let (slots, pulling, ready) = Default::default();
    let watches = Watches {
        sources,
        requests: Some(requests),
        slots,
        pulling,
        ready,
        batch_until: None,
        stamp: (0, Instant::now()),
    };
    stream::try_unfold(watches, |mut watches| async {
        Ok(watches.next().await?.map(|response| (response, watches)))
    })
    .boxed()
}

impl Watches {
    async fn next(&mut self) -> Result<Option<v1::WatchResponse>, Status> {
        while self.ready.is_empty() && (self.requests.is_some() || !self.pulling.is_empty()) {
            if let Some(until) = self.batch_until.take() {
                sleep_until(until).await;
            }
            let this = self.sources.local.this();
            let requests = self.requests.as_mut();
            tokio::select! {
                biased;
                () = this.stopping.cancelled() => {
                    return Err(failed(CallError::unavailable(format!(
                        "{} is stopping; watch at another node",
                        this.node
                    ))));
                }
                Some(request) = async { Some(requests?.next().await) } => match request {
                    Some(request) => self.take(request?).map_err(failed)?,
                    None => self.requests = None,
                },
                Some(pulled) = self.pulling.next() => self.round(pulled.ok()),
            }
        }
        Ok(self.ready.pop_front())
    }

    /// Handles one request. An error ends the stream.
    fn take(
        &mut self,
        v1::WatchRequest { id, request, stamp_ms }: v1::WatchRequest,
    ) -> Result<(), Reject> {
        if stamp_ms > 0 {
            self.stamp = (stamp_ms, Instant::now());
        }

        match request {
            Some(Asked::Create(_)) if self.slots.contains_key(&id) => {
                return Err(Reject::invalid(format!(
                    "watch {id} is already running; give each watch of a stream a number of its own"
                )));
            }
            Some(Asked::Create(create)) => {
                match limits::at_most(
                    "watches of one stream",
                    self.slots.len() + 1,
                    STREAM_WATCHES_MAX,
                ) {
                    Err(full) => self.fail(id, &failed(full)),
                    Ok(()) => {
                        let credit = (create.credit > 0).then(|| signed(create.credit));
                        self.slots.insert(id, Slot { credit, abort: None, parked: None });
                        self.pull(id, self.sources.open(&create));
                    }
                }
            }
            // Ignore an unknown id, because the watch may have ended while a credit or cancel
            // request was in flight.
            Some(Asked::Credit(more)) => {
                let Some(slot) = self.slots.get_mut(&id) else { return Ok(()) };
                slot.credit = slot.credit.map(|credit| credit.saturating_add(signed(more)));
                slot.parked.take().into_iter().for_each(|source| self.pull(id, source));
            }
            Some(Asked::Cancel(_)) => self
                .slots
                .remove(&id)
                .and_then(|slot| slot.abort)
                .iter()
                .for_each(AbortHandle::abort),
            None => {}
        }

        Ok(())
    }

    /// Starts waiting for a watch's next update, or parks the watch until it has credit.
    fn pull(&mut self, id: u64, mut source: Source) {
        let Some(slot) = self.slots.get_mut(&id) else { return };
        if slot.credit.is_some_and(|credit| credit <= 0) {
            slot.parked = Some(source);
            return;
        }
        let pulling = async move {
            let update = source
                .next()
                .await
                .unwrap_or_else(|| Err(Status::unavailable("the watch has ended")));
            (id, source, update)
        };
        let (abort, registration) = AbortHandle::new_pair();
        slot.abort = Some(abort);
        self.pulling.push(Abortable::new(pulling.boxed(), registration));
    }

    fn fail(&mut self, id: u64, why: &Status) {
        self.slots.remove(&id);
        self.ready.push_back(v1::WatchResponse {
            ids: vec![id],
            failure: Some(error::to_failure(why)),
            ..Default::default()
        });
    }

    /// Takes all updates that are ready, and combines identical ones into one message.
    fn round(&mut self, first: Option<Pulled>) {
        let mut messages = Vec::<(WatchUpdate, usize, Vec<(u64, Source)>)>::new();
        let mut index_of = BTreeMap::new();
        let mut next = Some(first);
        let mut bytes = 0;
        while let Some(pulled) = next {
            match pulled {
                None => {}
                Some((id, _, Err(why))) => self.fail(id, &why),
                Some((id, source, Ok(update))) => {
                    let index =
                        index_of.get(&grouping_key(&update)).copied().filter(|at: &usize| {
                            update.is_routed && messages[*at].0.resume_token == update.resume_token
                        });
                    if let Some(at) = index {
                        messages[at].2.push((id, source));
                    } else {
                        let size = update.events.iter().map(Event::size_bytes).sum();
                        bytes += size;
                        index_of.insert(grouping_key(&update), messages.len());
                        messages.push((update, size, vec![(id, source)]));
                    }
                }
            }

            next = if bytes < ROUND_BYTES_MAX {
                self.pulling.next().now_or_never().flatten().map(Result::ok)
            } else {
                None
            };
        }

        self.batch_until =
            (1..UPDATE_BYTES_MAX / 2).contains(&bytes).then(|| Instant::now() + BATCH_FOR);
        for (update, size, watches) in messages {
            let resume_token = update.resume_token.to_bytes();
            let cost = (size + resume_token.len()) as u64 + MESSAGE_COST;
            self.send(update, resume_token, cost, watches.iter().map(|(id, _)| *id).collect());
            for (id, source) in watches {
                self.slots.entry(id).and_modify(|slot| {
                    slot.credit = slot.credit.map(|credit| credit.saturating_sub(signed(cost)))
                });
                self.pull(id, source);
            }
        }
    }

    fn send(&mut self, update: WatchUpdate, resume_token: Bytes, cost: u64, ids: Vec<u64>) {
        let mut events = Vec::with_capacity(update.events.len());
        let mut restarts = update.restarts;
        let mut bytes = 0;
        for event in Arc::unwrap_or_clone(update.events) {
            if bytes >= UPDATE_BYTES_MAX && !update.is_routed {
                let events = std::mem::take(&mut events);
                let restarts = std::mem::take(&mut restarts);
                self.ready.push_back(v1::WatchResponse {
                    ids: ids.clone(),
                    events,
                    restarts,
                    continues: true,
                    ..Default::default()
                });
                bytes = 0;
            }

            bytes += event.size_bytes();
            events.push(event.into());
        }

        let now = Instant::now();
        let age_ms = update
            .complete_at
            .map(|at| now.saturating_duration_since(at).as_micros().div_ceil(1000) as u64);
        let stamp_ms = self.stamp.0.saturating_add((now - self.stamp.1).as_millis() as u64);
        self.ready.push_back(v1::WatchResponse {
            ids,
            events,
            mark: resume_token,
            age_ms,
            restarts,
            cost,
            stamp_ms,
            ..Default::default()
        });
    }
}

/// Returns the key by which updates are grouped. Updates with the same key and resume token can
/// share a message.
fn grouping_key(update: &WatchUpdate) -> (usize, Option<Instant>, Version, bool) {
    (
        Arc::as_ptr(&update.events).addr(),
        update.complete_at,
        update.resume_token.version(),
        update.is_routed,
    )
}

fn signed(amount: u64) -> i64 {
    i64::try_from(amount).unwrap_or(i64::MAX)
}
