//! Advances a partition's clock with as few log entries as possible. The watchers of a range all
//! see the same event at about the same time, and each of them then asks the idle partitions to
//! reach its version.
//!
//! A call waits only for an entry that covers its own version, so sharing does not add a round
//! trip.

use std::sync::Arc;

use kontiki_types::{CallError, Command, Reply, Version};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::replica::shared::{Shared, unexpected};

/// The calls that advance one replica's clock.
pub(super) struct ClockAdvances {
    shared: Arc<Shared>,
    /// The version of the latest proposal, and a channel that closes when its call ends.
    latest: Mutex<Option<(Version, watch::Receiver<()>)>>,
}

impl ClockAdvances {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, latest: Mutex::new(None) }
    }

    /// Returns the clock once it is at least `to`. An applied clock needs no confirmation, because
    /// it never goes back.
    pub(super) async fn advance(&self, to: Version) -> Result<Version, CallError> {
        let covering = self
            .latest
            .lock()
            .clone()
            .filter(|(proposed, _)| *proposed >= to && self.shared.reader.clock() < to);
        if let Some((_, mut ended)) = covering {
            // The channel only ever closes. The clock shows whether the proposal has succeeded.
            let _ = ended.changed().await;
        }
        let clock = self.shared.reader.clock();
        if clock >= to {
            return Ok(clock);
        }

        let (_in_flight, ended) = watch::channel(());
        *self.latest.lock() = Some((to, ended));
        match self.shared.propose(Command::AdvanceClock { to }).await? {
            Reply::Clock(clock) => Ok(clock),
            other => Err(unexpected(other)),
        }
    }
}
