//! Multiplexes all watches on one node over a single gRPC stream. The stream opens with the first
//! watch, and closes when the last watch ends.
//!
//! ```text
//!   watch ── create, credit, cancel ──> WatchStream ──> node
//!         <── its own queue, bounded by its flow-control credit ── one task reads all responses, and never waits for a watch
//! ```

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use kontiki_proto::v1::watch_client::WatchClient;
use kontiki_proto::v1::watch_request::Request as Asked;
use kontiki_proto::{convert, error, v1};
use kontiki_types::command::Route;
use kontiki_types::limits::{MESSAGE_BYTES_MAX, UPDATE_BYTES_MAX};
use kontiki_types::watch::{Mark, Subscription};
use kontiki_types::{CallError, PartitionMap};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tonic::Status;

use super::{Remote, with_addr};
use crate::endpoint::delivery::Delivery;
use crate::endpoint::{Answer, Answers};

/// The flow-control credit: how many bytes a node may send to a watch that is not being read.
const CREDIT: u64 = UPDATE_BYTES_MAX as u64;
/// How often this process sends its current time to the node. The node uses that time to stamp each
/// response with its send time on this process's clock.
const STAMP_EVERY: Duration = Duration::from_secs(1);

/// A batch of events with the flow-control credit that it consumes, or the gRPC status that ended
/// the watch.
type Received = Result<(Delivery, u64), Status>;

/// The gRPC stream that all watches on one node share.
pub(super) struct WatchStream {
    /// This channel needs no bound: a watch sends only one create request, one cancel request, and
    /// one message for each quarter of its flow-control credit that it consumes.
    requests: mpsc::UnboundedSender<(u64, Option<Asked>)>,
    /// The queue of responses for each watch, by watch id. `None` once the stream has ended.
    queues: Mutex<Option<BTreeMap<u64, mpsc::UnboundedSender<Received>>>>,
    next_id: AtomicU64,
    /// The instant that timestamps are relative to.
    began: Instant,
}

impl WatchStream {
    fn send(&self, id: u64, request: Option<Asked>) {
        // The error can be ignored, because the watch learns from its queue that the stream has
        // ended.
        let _ = self.requests.send((id, request));
    }

    fn dispatch(&self, response: v1::WatchResponse) -> Result<(), Status> {
        let received = match response.failure {
            Some(failure) => Err(error::from_failure(failure)),
            None => {
                let resume_token = Mark::from_bytes(&response.mark)
                    .map_err(|error| Status::unavailable(error.to_string()))?;
                let events = Arc::new(response.events.into_iter().map(Into::into).collect());
                let made_at = Instant::now();
                // The response may have been delayed in transit, so count its age from `stamp_ms`:
                // the node's estimate of the send time on this process's clock.
                let sent_at = self
                    .began
                    .checked_add(Duration::from_millis(response.stamp_ms))
                    .map(|at| at.min(made_at));
                let complete_at = response
                    .age_ms
                    .and_then(|age_ms| sent_at?.checked_sub(Duration::from_millis(age_ms)));
                Ok((
                    Delivery { events, reached: resume_token.into_parts().1, complete_at, made_at },
                    response.cost,
                ))
            }
        };
        if let Some(queues) = &*self.queues.lock() {
            response
                .ids
                .iter()
                .filter_map(|id| queues.get(id))
                .for_each(|queue| drop(queue.send(received.clone())));
        }
        Ok(())
    }
}

/// The reading side of a stream. Dropping it ends the stream's watches, even when the drop is
/// caused by a runtime shutdown.
struct Reader {
    shared: Weak<WatchStream>,
    why: Status,
}

impl Reader {
    async fn run(
        mut self,
        opening: impl Future<Output = Result<tonic::Streaming<v1::WatchResponse>, Status>>,
    ) {
        let responses = stream::once(opening).flat_map(|opened| match opened {
            Ok(responses) => responses.left_stream(),
            Err(status) => stream::iter([Err(status)]).right_stream(),
        });
        let mut responses = std::pin::pin!(responses);
        let mut ticks = interval(STAMP_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let response = tokio::select! {
                biased;
                _ = ticks.tick() => None,
                response = responses.next() => {
                    Some(response.unwrap_or_else(|| Err(self.why.clone())))
                }
            };
            let Some(shared) = self.shared.upgrade() else { return };
            match response.map(|response| shared.dispatch(response?)) {
                None => shared.send(0, None),
                Some(Ok(())) => {}
                Some(Err(status)) => return self.why = status,
            }
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let queues = self.shared.upgrade().and_then(|shared| shared.queues.lock().take());
        queues
            .iter()
            .flat_map(BTreeMap::values)
            .for_each(|queue| drop(queue.send(Err(self.why.clone()))));
    }
}

/// One watch on a stream. Dropping it cancels the watch.
struct WatchHandle {
    shared: Arc<WatchStream>,
    id: u64,
    queue: mpsc::UnboundedReceiver<Received>,
    /// The flow-control credit that the watch has consumed but not yet granted back to the node.
    owed: u64,
}

impl WatchHandle {
    fn on(shared: Arc<WatchStream>, create: v1::CreateWatch) -> Self {
        let id = shared.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, queue) = mpsc::unbounded_channel();
        if let Some(queues) = &mut *shared.queues.lock() {
            queues.insert(id, sender);
        }
        shared.send(id, Some(Asked::Create(create)));
        Self { shared, id, queue, owed: 0 }
    }

    async fn next(&mut self) -> Result<Delivery, Status> {
        let (delivery, cost) = self.queue.recv().await.ok_or_else(ended)??;
        self.owed = self.owed.saturating_add(cost);
        if self.owed >= CREDIT / 4 {
            self.shared.send(self.id, Some(Asked::Credit(std::mem::take(&mut self.owed))));
        }
        Ok(delivery)
    }
}

impl Drop for WatchHandle {
    fn drop(&mut self) {
        self.shared.queues.lock().as_mut().map(|queues| queues.remove(&self.id));
        self.shared.send(self.id, Some(Asked::Cancel(v1::CancelWatch {})));
    }
}

fn ended() -> Status {
    Status::unavailable("the stream of watches has ended")
}

impl Remote {
    fn watch_client(&self) -> WatchClient<tonic::transport::Channel> {
        WatchClient::new(self.node.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns the open watch stream to the node, or opens a new one.
    fn watch_stream(&self) -> Arc<WatchStream> {
        let mut known = self.node.watches.lock();
        if let Some(shared) = known.upgrade().filter(|shared| shared.queues.lock().is_some()) {
            return shared;
        }
        let (requests, mut waiting) = mpsc::unbounded_channel();
        let began = Instant::now();
        let shared = Arc::new(WatchStream {
            requests,
            queues: Mutex::new(Some(BTreeMap::new())),
            next_id: AtomicU64::new(1),
            began,
        });
        *known = Arc::downgrade(&shared);
        let stamped = move |(id, request)| v1::WatchRequest {
            id,
            request,
            stamp_ms: began.elapsed().as_millis() as u64,
        };
        let request = self.addressed(stream::poll_fn(move |context| {
            waiting.poll_recv(context).map(|next| next.map(stamped))
        }));
        let mut node = self.watch_client();
        let opening = async move { node.stream(request).await.map(tonic::Response::into_inner) };
        self.node.home.runtime.spawn(Reader { shared: known.clone(), why: ended() }.run(opening));
        shared
    }

    pub(super) fn open_watch(
        &self,
        route: Route,
        asked: Subscription,
        timeout: Duration,
    ) -> Answer<Answers<Delivery>> {
        let this = self.clone();
        Box::pin(async move {
            let cluster = this
                .known
                .get()
                .ok_or_else(|| CallError::unavailable("no node has reported its cluster id yet"))?;
            let create = v1::CreateWatch {
                credit: CREDIT,
                caller: this.on_behalf.clone(),
                ..convert::watch::create(route, asked, cluster)?
            };
            let opening = async {
                let mut watched = WatchHandle::on(this.watch_stream(), create);
                watched.next().await.map(|first| (first, watched))
            };
            let (first, watched) = this.call(timeout, false, opening).await?;
            let addr = this.node.addr.clone();
            let rest = stream::unfold(watched, |mut watched| async {
                Some((watched.next().await, watched))
            });
            let rest = rest.map(move |next| {
                next.map_err(|status| with_addr(&addr, error::from_status(&status, false)))
            });
            Ok(stream::iter([Ok(first)]).chain(rest).boxed())
        })
    }

    pub(super) fn open_maps(&self, timeout: Duration) -> Answer<Answers<PartitionMap>> {
        let this = self.clone();
        Box::pin(async move {
            let mut node = this.watch_client();
            let request = this.addressed(v1::PartitionsRequest {});
            let maps = this.call(timeout, false, node.partitions(request)).await?.into_inner();
            Ok(maps
                .map(|map| {
                    convert::partition_map(
                        map.map_err(|status| error::from_status(&status, false))?,
                    )
                })
                .boxed())
        })
    }
}
