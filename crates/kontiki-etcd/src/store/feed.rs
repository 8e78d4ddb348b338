//! The event feed. While this node has watchers, it reads the events of all keys from the nearest
//! replica into the `Hub`, which distributes them.

use std::time::Duration;

use kontiki_types::pinned::{Answer, Body, Call, Freshness, History, Query, Refusal, Revision};
use kontiki_types::{CallError, KeyRange};
use tokio::time::sleep;

use super::Store;

/// The delay after a failed call.
const RETRY_AFTER: Duration = Duration::from_millis(100);

impl Store {
    /// Runs the feed. It never returns.
    pub(super) async fn feed(&self) {
        loop {
            while self.hub.pause_if_idle() {
                self.hub.wanted.notified().await;
            }
            if let Err(error) = self.feed_once().await {
                tracing::debug!(%error, "etcd watchers receive no events at present");
                sleep(RETRY_AFTER).await;
            }
        }
    }

    async fn feed_once(&self) -> Result<(), CallError> {
        let upto = *self.hub.upto.borrow();
        let history = History {
            range: KeyRange::all(),
            from: upto + 1,
            upto: Revision::MAX,
            with_previous: true,
            is_live: true,
        };
        let query = if upto == 0 { Query::Members } else { Query::History(history) };
        let Answer { revision, body, .. } =
            self.ask(&self.client, Call::Query(query, Freshness::AtLeast(0)), None).await?;
        match body {
            Ok(Body::Events(events, reached)) if reached > upto => self.hub.push(events, reached),
            // Skip ahead if the feed is starting, or if the events are compacted or too large for
            // one reply. Each watcher then reads only its own range from the stored history.
            Ok(Body::Members(_)) | Err(Refusal::Compacted | Refusal::AnswerTooLarge)
                if revision > upto =>
            {
                self.hub.skip_to(revision)
            }
            _ => {}
        }
        Ok(())
    }
}
