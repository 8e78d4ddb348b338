//! How does this node call other nodes, and how long does it wait for them? Raft messages use
//! `transport` instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use kontiki_client::rpc::request::TypedRequest;
use kontiki_client::rpc::{EndpointExt as _, Remote};
use kontiki_client::{Client, ClientOptions, Dial};
use kontiki_types::CallError;

use crate::base::remote::{QUESTION_TIME_MAX, remote};
use crate::state::{OwnIdentity, Replicas};

/// The node's means of calling other nodes.
pub(crate) struct Network {
    pub dial: Arc<dyn Dial>,
    /// Opens connections without TLS, to test whether a port accepts them.
    pub bare_dial: Arc<dyn Dial>,
    /// The client for internal requests, while the node runs. It has its own connections, so that
    /// forwarded calls that wait for a lock cannot delay the transaction step that releases the
    /// lock.
    client: ArcSwapOption<Client>,
    /// Whether a message that another member addressed to this node has arrived since its start.
    is_reached: AtomicBool,
    own: Arc<OwnIdentity>,
    replicas: Arc<Replicas>,
}

impl Network {
    pub(crate) fn new(
        dial: Arc<dyn Dial>,
        bare_dial: Arc<dyn Dial>,
        own: Arc<OwnIdentity>,
        replicas: Arc<Replicas>,
    ) -> Self {
        Self {
            dial,
            bare_dial,
            client: ArcSwapOption::empty(),
            is_reached: AtomicBool::new(false),
            own,
            replicas,
        }
    }

    /// Records that another member has opened a connection to this node, and sent a message that is
    /// meant for it.
    pub(crate) fn note_reached(&self) {
        if !self.is_reached() {
            self.is_reached.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_reached(&self) -> bool {
        self.is_reached.load(Ordering::Relaxed)
    }

    /// Sets the client for internal requests. It holds the node's state, so a stopped node must set
    /// `None`.
    pub(crate) fn set_client(&self, client: Option<Client>) {
        self.client.store(client.map(Arc::new));
    }

    /// Returns the client with which this node sends internal requests, such as transaction steps,
    /// to other nodes, with the given timeout.
    pub(crate) fn client(&self, within: Duration) -> Result<Client, CallError> {
        let client = self.client.load().as_ref().map(|client| client.with_timeout(within));
        client.ok_or_else(|| CallError::unavailable(format!("{} has stopped", self.own.node())))
    }

    /// Returns a client for polling individual nodes once. A call times out after `silence`, unless
    /// its response is still arriving.
    pub(crate) fn poller(&self, silence: Duration) -> Result<Client, CallError> {
        Ok(self.client(QUESTION_TIME_MAX)?.rpc().with_attempts_of(self.allow(silence, 3)))
    }

    /// Returns a handle to the member of this cluster at an address.
    pub(crate) fn member_at(&self, addr: &str) -> Result<Remote, CallError> {
        remote(&self.dial, addr, Some(self.own.identity().cluster), &ClientOptions::default())
    }

    /// Sends one request to the member of this cluster at an address.
    pub(crate) async fn ask<R: TypedRequest>(
        &self,
        addr: &str,
        request: R,
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        self.member_at(addr)?.send(request, timeout).await
    }

    /// Returns the timeout for a step that may take `base` without a network, and needs this many
    /// round trips between nodes. A request on a new connection needs three.
    pub(crate) fn allow(&self, base: Duration, round_trips: u32) -> Duration {
        base + self.round_trip() * round_trips
    }

    /// The round trip to the farthest peer that responds.
    pub(crate) fn round_trip(&self) -> Duration {
        self.replicas.groups().map_or(Duration::ZERO, |groups| groups.round_trip())
    }
}
