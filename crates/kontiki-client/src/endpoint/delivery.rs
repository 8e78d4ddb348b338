//! What a replica tells a watch at once.

use std::sync::Arc;

use kontiki_types::watch::{Event, Frontier};
use tokio::time::Instant;

/// See the module. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The writes since the last delivery. Equal watches share them.
    pub events: Arc<Vec<Event>>,
    /// How far the watch has come with them.
    pub reached: Frontier,
    /// Everything that was acknowledged before this instant was delivered; `None` until the watch has caught up.
    pub complete_at: Option<Instant>,
    /// When it came into this process.
    pub made_at: Instant,
}

impl Delivery {
    /// What its events count for in limits.
    pub fn size_bytes(&self) -> usize {
        self.events.iter().map(Event::size_bytes).sum()
    }
}
