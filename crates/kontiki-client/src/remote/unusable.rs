//! The endpoint for an address that cannot be dialled.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::access::OnBehalf;
use kontiki_types::command::Route;
use kontiki_types::{
    CallError, KeyRange, NodeId, PartitionId, PartitionMap, Read, ReadLevel, ReadReply, SessionId,
    Version, Write, WriteReply,
};

use crate::endpoint::status::NodeStatus;
use crate::endpoint::{Answer, Endpoint};

/// An invalid address. Every call fails with the reason.
pub(crate) struct Unusable(pub(crate) CallError);

impl Unusable {
    fn fail<T: Send + 'static>(&self) -> Answer<T> {
        let error = self.0.clone();
        Box::pin(async move { Err(error) })
    }
}

impl Endpoint for Unusable {
    fn write(&self, _: Route, _: Write<Bytes>, _: Duration) -> Answer<WriteReply> {
        self.fail()
    }
    fn open_session(&self, _: Route, _: Duration) -> Answer<SessionId> {
        self.fail()
    }
    fn read(&self, _: Route, _: ReadLevel, _: Read, _: Duration) -> Answer<ReadReply> {
        self.fail()
    }
    fn advance_clock(&self, _: Route, _: Version, _: Duration) -> Answer<Version> {
        self.fail()
    }
    fn map(&self, _: Duration) -> Answer<PartitionMap> {
        self.fail()
    }
    fn status(&self, _: Duration) -> Answer<NodeStatus> {
        self.fail()
    }
    fn transfer_leader(&self, _: PartitionId, _: NodeId, _: Duration) -> Answer<()> {
        self.fail()
    }
    fn check_write(&self, _: KeyRange, _: Duration) -> Answer<()> {
        self.fail()
    }
    fn on_behalf(&self, _: &Arc<OnBehalf>) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(Self(self.0.clone())))
    }

    fn is_reachable(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::NamespaceId;

    use super::*;

    #[tokio::test]
    async fn an_invalid_address_approves_no_write() {
        let endpoint = Unusable(CallError::unavailable("the address is invalid"));
        let range = KeyRange::in_namespace(NamespaceId::DEFAULT, b"a", b"z");
        assert!(endpoint.check_write(range, Duration::from_secs(1)).await.is_err());
    }
}
