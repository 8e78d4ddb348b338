//! The unit in which a replica sends events to a watch.

use std::sync::Arc;

use kontiki_types::watch::{Event, Frontier};
use tokio::time::Instant;

/// A batch of events that a replica sends to a watch, with the position after them. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The writes since the last delivery. Identical watches share this vector.
    pub events: Arc<Vec<Event>>,
    /// The position of the watch after these events.
    pub reached: Frontier,
    /// Every write acknowledged before this instant has been delivered. It is `None` until the
    /// watch has caught up.
    pub complete_at: Option<Instant>,
    /// When the delivery was received or created in this process.
    pub made_at: Instant,
}

impl Delivery {
    /// Returns the size of the events, as counted against limits.
    pub fn size_bytes(&self) -> usize {
        self.events.iter().map(Event::size_bytes).sum()
    }
}
