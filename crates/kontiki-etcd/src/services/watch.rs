//! `etcdserverpb.Watch`: one gRPC stream and its watchers. Responses are built only when the
//! connection is ready for them, so a slow client uses no extra memory. Its watchers fall behind
//! instead, and later catch up from the stored history.
//!
//! **Invariant:** responses are sent in the order in which they are built, and progress
//! notifications are built only for watchers without pending events. No event is therefore sent
//! after a progress notification that covers its revision.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream, Fuse};
use futures::{FutureExt as _, StreamExt as _};
use kontiki_types::limits::{UPDATE_BYTES_MAX, WATCHES_MAX};
use kontiki_types::pinned::{self, Answer, Body, Freshness, History, Query, Refusal, Revision};
use kontiki_types::{KeyRange, Read};
use prost::Message as _;
use tokio::sync::Notify;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, timeout};
use tonic::{Code, Status};

use super::{Call, Messages, encoded};
use crate::convert;
use crate::error::{COMPACTED, timed_out};
use crate::pb::etcdserverpb::watch_create_request::FilterType;
use crate::pb::etcdserverpb::watch_request::RequestUnion;
use crate::pb::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::store::hub::{Item, Items, by_revision, revision_of};
use crate::store::{CALL_TIMEOUT, CATCH_UP_TIMEOUT};

/// The watch id that refers to no watcher. It is used when a create request is rejected, and in a
/// progress notification for the whole stream.
const NO_WATCHER: i64 = -1;
/// The maximum size of a fragment: etcd's message limit, minus room for the header.
const FRAGMENT_BYTES_MAX: usize = 2 * 1024 * 1024 - 256;
/// The maximum number of revisions in one response, as in etcd.
const RESPONSE_REVISIONS_MAX: usize = 1000;
/// A watcher that is at most this many revisions behind gets one response per revision, as in etcd.
/// For a watcher further behind, a combined response saves most of the work on both sides.
const APART_REVISIONS_MAX: usize = 4;

struct Watcher {
    range: KeyRange,
    /// The watched key range, as the read request whose permission is checked.
    read: Read,
    asked: WatchCreateRequest,
    /// The first revision to deliver.
    start: Revision,
    /// Whether the watcher has caught up with the node's live event feed at least once.
    has_caught_up: bool,
    /// Whether the watcher was sent events since the last progress notification was due.
    had_events: bool,
}

impl Watcher {
    fn wants(&self, Item { event, .. }: &Item) -> bool {
        let filter = if event.pair.is_deleted() { FilterType::Nodelete } else { FilterType::Noput };
        self.range.contains(&event.pair.key) && !self.asked.filters.contains(&filter.into())
    }

    /// Returns whether a progress notification for revision `upto` may be sent. The result is
    /// `false` if a client that resumes from that notification would receive events from before the
    /// watcher's start revision.
    fn has_begun_at(&self, upto: Revision) -> bool {
        upto >= self.start - Revision::from(self.asked.start_revision == 0)
    }
}

struct Stream {
    call: Call,
    number: u64,
    wake: Arc<Notify>,
    requests: Fuse<BoxStream<'static, Result<WatchRequest, Status>>>,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    /// The watchers that have unsent events up to revision `upto`. Maps each watch id to the first
    /// revision that the watcher may be missing.
    due: BTreeMap<i64, Revision>,
    /// The watcher that was served last, for round-robin order.
    served: i64,
    upto: Revision,
    /// If a progress request is pending, the revision that the stream must reach before responding.
    progress_from: Option<Revision>,
    ticks: Interval,
    ready: VecDeque<Bytes>,
}

/// Serves a watch stream. The responses continue even after the client has closed its request side.
pub(super) fn watch(
    call: Call,
    requests: BoxStream<'static, Result<WatchRequest, Status>>,
) -> Messages {
    let wake = Arc::<Notify>::default();
    let every = call.store.settings.progress_every;
    let mut ticks = interval_at(Instant::now() + every, every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let stream = Stream {
        number: call.store.hub.open(wake.clone()),
        call,
        wake,
        requests: requests.fuse(),
        watchers: BTreeMap::new(),
        next_id: 0,
        due: BTreeMap::new(),
        served: 0,
        upto: 0,
        progress_from: None,
        ticks,
        ready: VecDeque::new(),
    };
    stream::try_unfold(Box::new(stream), async |mut stream| {
        Ok(Some((stream.next().await?, stream)))
    })
    .boxed()
}

impl Drop for Stream {
    fn drop(&mut self) {
        let hub = &self.call.store.hub;
        self.watchers
            .iter()
            .for_each(|(id, watcher)| hub.remove((self.number, *id), &watcher.range));
        hub.close(self.number);
    }
}

impl Stream {
    async fn next(&mut self) -> Result<Bytes, Status> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Ok(response);
            }
            tokio::task::consume_budget().await;
            if let Some(Some(request)) = self.requests.next().now_or_never() {
                Box::pin(self.answer(request?)).await?;
            }
            self.take_pending();
            let turn = self
                .due
                .range(self.served.saturating_add(1)..)
                .next()
                .or_else(|| self.due.first_key_value());
            if let Some((&id, &from)) = turn {
                self.serve(id, from).await?;
            } else if self.progress_from.is_some_and(|from| self.may_report_progress(from)) {
                self.progress_from = None;
                self.send(
                    self.upto,
                    WatchResponse { watch_id: NO_WATCHER, ..WatchResponse::default() },
                );
            } else if self.ready.is_empty() {
                self.wait().await?;
            }
        }
    }

    async fn wait(&mut self) -> Result<(), Status> {
        let hub = &self.call.store.hub;
        let upto = self.upto;
        let awaits_feed = self.progress_from.is_some();
        let fed = async { hub.upto.subscribe().wait_for(|now| *now > upto).await.is_ok() };
        tokio::select! {
            biased;
            () = self.wake.notified() => {}
            Some(request) = self.requests.next() => Box::pin(self.answer(request?)).await?,
            true = fed, if awaits_feed => {}
            _ = self.ticks.tick() => self.notify_progress(),
        }
        Ok(())
    }

    fn take_pending(&mut self) {
        let pending;
        (pending, self.upto) = self.call.store.hub.take(self.number);
        for (id, from) in pending {
            if let Some(watcher) =
                self.watchers.get(&id).filter(|watcher| watcher.start <= self.upto)
            {
                self.due.entry(id).or_insert(from.max(watcher.start));
            }
        }
    }

    fn may_report_progress(&self, from: Revision) -> bool {
        self.upto >= from.max(1)
            && self.watchers.values().all(|watcher| watcher.has_begun_at(self.upto))
    }

    fn notify_progress(&mut self) {
        self.take_pending();
        for (id, watcher) in &mut self.watchers {
            let is_quiet = !std::mem::take(&mut watcher.had_events) && !self.due.contains_key(id);
            if watcher.asked.progress_notify && is_quiet && watcher.has_begun_at(self.upto) {
                let response = WatchResponse {
                    header: self.call.header(self.upto),
                    watch_id: *id,
                    ..WatchResponse::default()
                };
                self.ready.push_back(encoded(&response));
            }
        }
    }

    fn send(&mut self, revision: Revision, response: WatchResponse) {
        self.ready
            .push_back(encoded(&WatchResponse { header: self.call.header(revision), ..response }));
    }

    async fn answer(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(asked)) => {
                let current = self.current().await?;
                if let Err(cancel_reason) = self.create(asked, current)? {
                    let refusal = WatchResponse {
                        watch_id: NO_WATCHER,
                        created: true,
                        canceled: true,
                        cancel_reason,
                        ..Default::default()
                    };
                    self.send(current, refusal);
                }
            }
            Some(RequestUnion::CancelRequest(asked)) => {
                self.cancel(asked.watch_id, self.call.store.revision(), WatchResponse::default())
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress_from = self.progress_from.or(Some(self.call.store.revision()))
            }
            None => {}
        }

        Ok(())
    }

    /// Returns the current revision, which is at least as high as any revision that this node has
    /// returned to a client. Waits briefly for the node's event feed to reach it.
    async fn current(&mut self) -> Result<Revision, Status> {
        let seen = self.call.store.revision();
        let mut upto = self.call.store.hub.upto.subscribe();
        if !timeout(CALL_TIMEOUT, upto.wait_for(|upto| *upto > 0))
            .await
            .is_ok_and(|fed| fed.is_ok())
        {
            return Err(timed_out());
        }
        // A timeout is harmless: if the event feed lags because its replica is cut off, the events
        // are only delayed.
        let _ = timeout(CATCH_UP_TIMEOUT, upto.wait_for(|upto| *upto >= seen)).await.map(drop);
        Ok(seen.max(*upto.borrow()))
    }

    /// Creates a watcher. The inner error is the reason for rejecting it.
    fn create(
        &mut self,
        asked: WatchCreateRequest,
        current: Revision,
    ) -> Result<Result<(), String>, Status> {
        // Copy the bounds, because they would otherwise keep the request's buffer alive.
        let key = if asked.key.is_empty() {
            Bytes::from_static(&[0])
        } else {
            Bytes::copy_from_slice(&asked.key)
        };
        let range = convert::keys(key, Bytes::copy_from_slice(&asked.range_end));
        let read = self.call.read_of(&range);

        while asked.watch_id == 0 && self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }

        let id = if asked.watch_id == 0 { self.next_id } else { asked.watch_id };
        let refusal = match denial(self.call.check_new_watcher(&read))? {
            _ if asked.start_revision < 0 => COMPACTED.to_owned(),
            _ if range.is_empty() => "mvcc: watcher range is empty".to_owned(),
            Some(denial) => denial,
            None if self.watchers.contains_key(&id) => {
                "mvcc: duplicate watch ID provided on the WatchStream".to_owned()
            }
            None => String::new(),
        };
        if !refusal.is_empty() {
            return Ok(Err(refusal));
        }

        let Some(flagged_above) = self.call.store.hub.add((self.number, id), &range) else {
            return Ok(Err(format!(
                "kontiki: the node has {WATCHES_MAX} watchers, which is the limit; watch on \
                 another node"
            )));
        };

        self.next_id += i64::from(asked.watch_id == 0);
        let current = current.max(flagged_above);
        let start = if asked.start_revision == 0 { current + 1 } else { asked.start_revision };
        self.due.extend((start <= flagged_above).then_some((id, start)));

        let asked = WatchCreateRequest { key: Bytes::new(), range_end: Bytes::new(), ..asked };
        self.watchers.insert(
            id,
            Watcher {
                range,
                read,
                asked,
                start,
                has_caught_up: start > flagged_above,
                had_events: false,
            },
        );
        self.send(
            current,
            WatchResponse { watch_id: id, created: true, ..WatchResponse::default() },
        );
        Ok(Ok(()))
    }

    fn cancel(&mut self, id: i64, revision: Revision, response: WatchResponse) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.call.store.hub.remove((self.number, id), &watcher.range);
            self.due.remove(&id);
            self.send(revision, WatchResponse { watch_id: id, canceled: true, ..response });
        }
    }

    /// Builds the next responses for a watcher with pending events.
    async fn serve(&mut self, id: i64, from: Revision) -> Result<(), Status> {
        self.served = id;
        self.due.remove(&id);
        let Some(watcher) = self.watchers.get(&id) else { return Ok(()) };

        let store = &self.call.store;
        let upto = self.upto;
        let buffered = if watcher.has_caught_up {
            store.hub.buffered(from, upto, RESPONSE_REVISIONS_MAX)
        } else {
            None
        };
        let found = match buffered {
            Some(buffered) => {
                Ok((buffered.last().map_or(upto, |last| revision_of(last)), buffered))
            }
            None if from < store.compacted() => Err(store.compacted()),
            None => {
                let range = watcher.range.clone();
                let with_previous = watcher.asked.prev_kv;
                Box::pin(history(
                    &self.call,
                    History { range, from, upto, with_previous, is_live: false },
                ))
                .await?
            }
        };

        match (denial(self.call.check_read(&self.watchers[&id].read))?, found) {
            (Some(cancel_reason), _) => {
                self.cancel(id, upto, WatchResponse { cancel_reason, ..WatchResponse::default() })
            }
            (None, Err(compact_revision)) => {
                self.cancel(id, 0, WatchResponse { compact_revision, ..WatchResponse::default() })
            }
            (None, Ok((reached, revisions))) => {
                let reached = self.deliver(id, &revisions).unwrap_or(reached);
                self.due.extend((reached < upto).then_some((id, reached + 1)));
                self.watchers
                    .entry(id)
                    .and_modify(|watcher| watcher.has_caught_up |= reached >= upto);
            }
        }

        Ok(())
    }

    /// Builds a watcher's responses from the events of whole revisions. If it stops early at the
    /// size limit, returns the last revision included.
    fn deliver(&mut self, id: i64, revisions: &[Items]) -> Option<Revision> {
        let watcher = self.watchers.get_mut(&id)?;
        let is_apart = watcher.has_caught_up && revisions.len() <= APART_REVISIONS_MAX;
        let mut fields = Vec::new();
        let mut bytes = 0;
        let mut last = 0;
        for (at, items) in revisions.iter().enumerate() {
            for field in items
                .iter()
                .filter(|item| watcher.wants(item))
                .map(|item| item.encoded(watcher.asked.prev_kv))
            {
                bytes += field.len();
                last = revision_of(items);
                fields.push(field);
            }

            let is_full = bytes >= UPDATE_BYTES_MAX;
            if !fields.is_empty() && (is_apart || is_full || at + 1 == revisions.len()) {
                let header = self.call.header(if watcher.has_caught_up { last } else { self.upto });
                let head = WatchResponse { header, watch_id: id, ..WatchResponse::default() };
                responses(
                    head,
                    &std::mem::take(&mut fields),
                    watcher.asked.fragment,
                    &mut self.ready,
                );
                watcher.had_events = true;
            }

            if is_full {
                return Some(revision_of(items));
            }
        }

        None
    }
}

/// Returns the cancel reason if a permission check has refused the caller.
fn denial(checked: Result<(), Status>) -> Result<Option<String>, Status> {
    match checked {
        Ok(()) => Ok(None),
        Err(unsure) if unsure.code() == Code::Unavailable => Err(unsure),
        Err(denied) => {
            Ok(Some(format!("rpc error: code = {:?} desc = {}", denied.code(), denied.message())))
        }
    }
}

/// Reads one page of past events from the stored history, and the revision up to which that page is
/// complete. If the events have been compacted, the inner error is the compact revision.
async fn history(
    call: &Call,
    asked: History,
) -> Result<Result<(Revision, Vec<Items>), Revision>, Status> {
    let store = &call.store;
    let from = asked.from;
    let has_all = Freshness::AtLeast(asked.upto);
    match store.ask(&store.client, pinned::Call::Query(Query::History(asked), has_all), None).await
    {
        Ok(Answer { body: Ok(Body::Events(events, reached)), .. }) => {
            Ok(Ok((reached, by_revision(events))))
        }
        // Always report a compact revision above `from`. If an import started at the compact
        // revision, even that revision's events are unavailable.
        Ok(Answer { body: Err(Refusal::Compacted), compacted, .. }) => {
            Ok(Err(compacted.max(from + 1)))
        }
        _ => Err(timed_out()),
    }
}

/// Queues the encoded events as one response, whose other fields come from `head`. With
/// `may_fragment`, a response that is too large is split into fragments.
fn responses(
    mut head: WatchResponse,
    mut fields: &[&Bytes],
    may_fragment: bool,
    ready: &mut VecDeque<Bytes>,
) {
    while !fields.is_empty() {
        let mut count = 0;
        let mut bytes = 0;
        while let Some(next) = fields
            .get(count)
            .filter(|next| !may_fragment || count == 0 || bytes + next.len() <= FRAGMENT_BYTES_MAX)
        {
            count += 1;
            bytes += next.len();
        }
        head.fragment = count < fields.len();
        let mut response = BytesMut::with_capacity(head.encoded_len() + bytes);
        head.encode_raw(&mut response);
        fields[..count].iter().for_each(|field| response.extend_from_slice(field));
        ready.push_back(response.freeze());
        fields = &fields[count..];
    }
}
