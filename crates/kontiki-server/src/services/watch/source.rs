//! The source of one watch's updates: this node's replica if the watch names a partition (has a
//! route), and otherwise the node's own client.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use kontiki_client::rpc::{Delivery, watch_options};
use kontiki_client::{Client, Update};
use kontiki_proto::convert::Space;
use kontiki_proto::{convert, v1};
use kontiki_types::CallError;
use kontiki_types::access::OnBehalf;
use kontiki_types::watch::{Event, Mark};
use tokio::time::Instant;
use tonic::Status;

use crate::local::Local;
use crate::services::{client_failed, failed, forwarding, space_of};
use crate::watch::HistoryQueue;

/// The timeout for starting a watch at a replica.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// A watch without a route takes one more admission slot for every this many bytes of its resume
/// token.
const SLOT_BYTES: usize = 16 * 1024;

pub(super) struct WatchUpdate {
    pub(super) events: Arc<Vec<Event>>,
    pub(super) resume_token: Mark,
    pub(super) complete_at: Option<Instant>,
    pub(super) restarts: bool,
    /// Whether the update comes from a replica. It then fits in one message, which identical
    /// watches may share.
    pub(super) is_routed: bool,
}

/// The updates of one watch.
pub(super) type Source = BoxStream<'static, Result<WatchUpdate, Status>>;

/// Creates the sources for the watches of one stream.
pub(super) struct Sources {
    pub(super) local: Local,
    client: Client,
    history_queue: HistoryQueue,
}

impl Sources {
    pub(super) fn new(local: Local, client: Client) -> Self {
        Self { local, client, history_queue: HistoryQueue::default() }
    }

    /// Opens a watch's source. If the watch cannot be created, the source yields only the error.
    pub(super) fn open(&self, create: &v1::CreateWatch) -> Source {
        self.try_open(create).unwrap_or_else(|error| stream::iter([Err(failed(error))]).boxed())
    }

    fn try_open(&self, create: &v1::CreateWatch) -> Result<Source, CallError> {
        let mut local = self.local.clone();
        if !create.caller.is_empty() {
            local = local
                .called_from(local.origin().naming(Arc::new(OnBehalf::decode(&create.caller)?)));
        }
        let create = &mut create.clone();
        let space = space_of(&local, create)?;
        let Some(route) = create.route.map(convert::route_from) else {
            return self.unrouted(&local, space, create);
        };
        let cluster = local.this().own.identity().cluster;
        let asked = convert::watch::subscription(create, cluster)?;
        let deliveries = stream::once(Box::pin(local.watch_queued(
            route,
            asked,
            self.history_queue.clone(),
            START_TIMEOUT,
        )))
        .try_flatten();
        let to_update = move |Delivery { events, reached, complete_at, .. }| WatchUpdate {
            events,
            resume_token: Mark::new(cluster, reached, None),
            complete_at,
            restarts: false,
            is_routed: true,
        };
        Ok(deliveries.map_ok(to_update).map_err(failed).boxed())
    }

    fn unrouted(
        &self,
        local: &Local,
        space: Space,
        create: &v1::CreateWatch,
    ) -> Result<Source, CallError> {
        let options = watch_options(create)?;
        let token_bytes = if let Some(v1::create_watch::From::Mark(resume_token)) = &create.from {
            resume_token.len()
        } else {
            0
        };
        let permit = local.this().feeds.admit_unrouted(1 + token_bytes / SLOT_BYTES)?;
        let to_update = move |Update { events, mark: resume_token, age, restarts, .. }| {
            let _held = &permit;
            let complete_at = age.and_then(|age| Instant::now().checked_sub(age));
            WatchUpdate {
                events: Arc::new(events),
                resume_token,
                complete_at,
                restarts,
                is_routed: false,
            }
        };
        Ok(forwarding(&self.client, local)
            .rpc()
            .in_namespace(space.id())
            .watch(options)
            .map_ok(to_update)
            .map_err(client_failed)
            .boxed())
    }
}
