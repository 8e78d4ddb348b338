//! The endpoint through which the host calls a node that has its own threads.
//!
//! A call that is polled by the host also spawns its tasks and opens its connections there. If it
//! coordinated a transaction, for example, a busy host would hold that transaction's locks. So
//! calls move to the node's threads, except for those that no other caller waits for and that a
//! change of threads would slow down: reads, watches and plain puts.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::dial::Activity;
use kontiki_client::rpc::request::{Request, Response};
use kontiki_client::rpc::{Answer, Answers, Contact, Delivery, EmbeddedNode, Endpoint, Variant};
use kontiki_types::command::Route;
use kontiki_types::txn::{Branch, ReadRange, TurnRequest, Txn};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    CallError, ClusterId, Op, PartitionId, Read, ReadLevel, ReadReply, Version, WriteReply, pinned,
};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

/// Wraps the endpoint of a node that runs on `runtime`.
pub(super) struct Handoff {
    pub(super) local: Arc<dyn Endpoint>,
    pub(super) runtime: Handle,
}

impl Handoff {
    /// Runs a call on the node's threads. `late` builds the error for a call whose runtime shuts
    /// down.
    fn moved<T: Send + 'static>(
        &self,
        late: fn(String) -> CallError,
        call: Answer<T>,
    ) -> Answer<T> {
        if self.local.contact() == Contact::Over {
            // A stopped node refuses the call at once, so the caller knows that it was not applied.
            return call;
        }
        let runtime = self.runtime.clone();
        Box::pin(async move {
            let task = AbortOnDropHandle::new(
                runtime.spawn(kontiki_observe::inherit(call).in_current_span()),
            );
            task.await.unwrap_or_else(|_| Err(late("the node was stopped meanwhile".into())))
        })
    }
}

impl Endpoint for Handoff {
    fn commit(
        &self,
        route: Route,
        txn: Txn,
        others: Vec<PartitionId>,
        timeout: Duration,
    ) -> Answer<(Branch, WriteReply)> {
        let is_one_key = matches!(txn.write.ops[..], [Op::Put { .. } | Op::Delete { .. }]);
        let is_plain = is_one_key && txn.write.conditions.is_empty() && txn.otherwise.is_none();
        let call = self.local.commit(route, txn, others, timeout);
        if is_plain { call } else { self.moved(CallError::ambiguous, call) }
    }

    fn read(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        timeout: Duration,
    ) -> Answer<ReadReply> {
        self.local.read(route, level, read, timeout)
    }

    fn read_in_turn(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        turn: TurnRequest,
        timeout: Duration,
    ) -> Answer<(ReadReply, Vec<u32>)> {
        self.local.read_in_turn(route, level, read, turn, timeout)
    }

    fn validate(
        &self,
        route: Route,
        reads: Vec<ReadRange>,
        at_least: Option<Version>,
        timeout: Duration,
    ) -> Answer<Option<Version>> {
        self.local.validate(route, reads, at_least, timeout)
    }

    fn watch(
        &self,
        route: Route,
        asked: Subscription,
        timeout: Duration,
    ) -> Answer<Answers<Delivery>> {
        self.local.watch(route, asked, timeout)
    }

    fn pinned(
        &self,
        route: Route,
        call: pinned::Call,
        timeout: Duration,
    ) -> Answer<pinned::Answer> {
        self.moved(CallError::ambiguous, self.local.pinned(route, call, timeout))
    }

    fn handle(&self, request: Request, timeout: Duration) -> Answer<Response> {
        self.moved(request.terms().lost(), self.local.handle(request, timeout))
    }

    fn variant(&self, variant: Variant<'_>) -> Option<Arc<dyn Endpoint>> {
        let local = self.local.variant(variant)?;
        Some(match variant {
            // A follower only reads, and also reads a pinned namespace in the caller's task.
            Variant::Follower => local,
            _ => Arc::new(Self { local, runtime: self.runtime.clone() }),
        })
    }

    fn cluster(&self) -> Option<ClusterId> {
        self.local.cluster()
    }

    fn contact(&self) -> Contact {
        self.local.contact()
    }

    fn is_reachable(&self) -> bool {
        self.local.is_reachable()
    }

    fn activity(&self) -> Option<&Activity> {
        self.local.activity()
    }

    fn embedded(&self) -> Option<&dyn EmbeddedNode> {
        self.local.embedded()
    }
}
