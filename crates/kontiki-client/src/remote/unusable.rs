//! The endpoint for an address that cannot be dialled.

use std::sync::Arc;
use std::time::Duration;

use kontiki_types::command::Route;
use kontiki_types::txn::{Branch, ReadRange, TurnRequest, Txn};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    CallError, ClusterId, PartitionId, Read, ReadLevel, ReadReply, Version, WriteReply, pinned,
};

use crate::dial::activity::Activity;
use crate::endpoint::delivery::Delivery;
use crate::endpoint::request::{Request, Response};
use crate::endpoint::{Answer, Answers, Contact, EmbeddedNode, Endpoint, Variant};

/// An invalid address. Every call fails with the reason.
pub(crate) struct Unusable(pub(crate) CallError);

impl Unusable {
    fn fail<T: Send + 'static>(&self) -> Answer<T> {
        Box::pin(std::future::ready(Err(self.0.clone())))
    }
}

impl Endpoint for Unusable {
    fn commit(
        &self,
        _: Route,
        _: Txn,
        _: Vec<PartitionId>,
        _: Duration,
    ) -> Answer<(Branch, WriteReply)> {
        self.fail()
    }

    fn read(&self, _: Route, _: ReadLevel, _: Read, _: Duration) -> Answer<ReadReply> {
        self.fail()
    }

    fn read_in_turn(
        &self,
        _: Route,
        _: ReadLevel,
        _: Read,
        _: TurnRequest,
        _: Duration,
    ) -> Answer<(ReadReply, Vec<u32>)> {
        self.fail()
    }

    fn validate(
        &self,
        _: Route,
        _: Vec<ReadRange>,
        _: Option<Version>,
        _: Duration,
    ) -> Answer<Option<Version>> {
        self.fail()
    }

    fn watch(&self, _: Route, _: Subscription, _: Duration) -> Answer<Answers<Delivery>> {
        self.fail()
    }

    fn pinned(&self, _: Route, _: pinned::Call, _: Duration) -> Answer<pinned::Answer> {
        self.fail()
    }

    fn handle(&self, _: Request, _: Duration) -> Answer<Response> {
        self.fail()
    }

    fn variant(&self, variant: Variant<'_>) -> Option<Arc<dyn Endpoint>> {
        matches!(variant, Variant::OnBehalf(_)).then(|| Arc::new(Self(self.0.clone())) as _)
    }

    fn cluster(&self) -> Option<ClusterId> {
        None
    }

    fn contact(&self) -> Contact {
        Contact::Answers
    }

    fn is_reachable(&self) -> bool {
        false
    }

    fn activity(&self) -> Option<&Activity> {
        None
    }

    fn embedded(&self) -> Option<&dyn EmbeddedNode> {
        None
    }
}
