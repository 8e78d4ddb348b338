//! How this node calls other nodes, how long it waits for them, and whether they reach it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_client::{Client, ClientOptions, Remote};
use kontiki_types::CallError;

use super::Parts;
use crate::base::remote::{QUESTION_TIME_MAX, remote};

impl Parts {
    /// Returns a handle to the member of this cluster at an address.
    pub(crate) fn member_at(&self, addr: &str) -> Result<Remote, CallError> {
        remote(self.dial(), addr, Some(self.own.identity().cluster), &ClientOptions::default())
    }

    /// Records that another member has opened a connection to this node, and sent a message that is meant for it.
    pub(crate) fn note_reached(&self) {
        if !self.is_reached() {
            self.is_reached.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether [`Self::note_reached`] was called.
    pub(crate) fn is_reached(&self) -> bool {
        self.is_reached.load(Ordering::Relaxed)
    }

    /// Returns the timeout for a step that may take `base` without a network, and needs this many round trips between nodes. A
    /// request on a new connection needs three.
    pub(crate) fn allow(&self, base: Duration, round_trips: u32) -> Duration {
        base + self.round_trip() * round_trips
    }

    /// The round trip to the farthest peer that responds.
    pub(crate) fn round_trip(&self) -> Duration {
        self.replicas.groups().map_or(Duration::ZERO, |groups| groups.round_trip())
    }

    /// Returns a client for polling individual nodes once. A call times out after `silence`, unless its response is still
    /// arriving.
    pub(crate) fn poller(&self, silence: Duration) -> Result<Client, CallError> {
        Ok(self.client(QUESTION_TIME_MAX)?.with_attempts_of(self.allow(silence, 3)))
    }
}
