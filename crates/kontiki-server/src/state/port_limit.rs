//! Tracks whether a port has reached its limit of connections.

use std::time::Duration;

use kontiki_types::NodeId;
use kontiki_types::problem::{Problem, Severity, code};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A port is listed if no connection has ended for this long at its limit. Clients have given up
/// connecting by then.
const LISTED_AFTER: Duration = Duration::from_secs(2);

pub(crate) struct PortLimit {
    addr: String,
    pub(crate) connections_max: usize,
    reached_at: Mutex<Option<Instant>>,
}

impl PortLimit {
    pub(crate) fn new(addr: String, connections_max: usize) -> Self {
        Self { addr, connections_max, reached_at: Mutex::default() }
    }

    pub(crate) fn set_reached(&self, is_reached: bool) {
        *self.reached_at.lock() = is_reached.then(Instant::now);
    }

    pub(crate) fn problem(&self, node: NodeId) -> Option<Problem> {
        self.reached_at.lock().filter(|since| since.elapsed() >= LISTED_AFTER)?;

        let summary = format!(
            "{node} accepts no connections at {}, because its limit of {} is reached",
            self.addr, self.connections_max
        );
        let remedy = "close unused connections, or raise the limit of open files (ulimit -n, \
                      LimitNOFILE) and restart the node";
        Some(Problem::new(code::PORT_UNAVAILABLE, Severity::Critical, summary, remedy).on(node))
    }
}
