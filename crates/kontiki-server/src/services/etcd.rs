//! This node and its callers, as the front end for clients of etcd sees them.

use std::sync::Arc;

use kontiki_client::Client;
use kontiki_etcd::{Caller, Host};
use kontiki_types::access::Need;
use kontiki_types::{CallError, ClusterId, Descriptor, KeyRange, NamespaceId, NodeId, PartitionMap};
use tonic::Status;

use super::names_caller;
use crate::state::metrics::Form;
use crate::state::origin::Origin;
use crate::state::this_node::ThisNode;

/// The node.
pub(crate) struct EtcdHost(pub ThisNode);

impl Host for EtcdHost {
    fn identity(&self) -> (ClusterId, NodeId) {
        (self.0.identity().cluster, self.0.node())
    }

    fn map(&self) -> Arc<PartitionMap> {
        self.0.map_copy().current()
    }

    fn pinned(&self, name: &str) -> Option<NamespaceId> {
        let id = self.0.access().policy().namespaces().named(name).filter(|found| found.gone_at_ms.is_none())?.id;
        self.map().lookup(&KeyRange::namespace(id).start).is_some_and(Descriptor::is_pinned).then_some(id)
    }

    fn count(&self, method: &'static str, result: &Result<(), Status>) {
        self.0.metrics().grpc(method, result);
    }

    fn is_live(&self) -> bool {
        self.0.not_live().is_none()
    }

    fn disk_hangs(&self) -> bool {
        self.0.disk_hang().is_some()
    }
}

/// The other end of one connection.
pub(crate) struct EtcdCaller {
    pub this: ThisNode,
    pub origin: Origin,
    /// Whether metrics need no key.
    pub is_http_open: bool,
}

impl Caller for EtcdCaller {
    fn client(&self, own: &Client) -> Client {
        if names_caller(&self.this, &self.origin) { own.on_behalf(self.this.forwarded(&self.origin)) } else { own.clone() }
    }

    fn judge(&self, method: &'static str, need: Need<'_>) -> Result<(), CallError> {
        self.this.judge(&self.origin, method, need)?;
        if let Some(link) = &self.origin.link {
            link.admitted.get_or_init(|| ());
        }
        Ok(())
    }

    fn metrics(&self) -> Result<String, CallError> {
        let this = &self.this;
        if !self.is_http_open {
            self.judge("/metrics", Need::Observe)?;
        }
        Ok(this.metrics().text(&this.now(), this.groups().as_deref(), this.wall_ms(), Form::Text))
    }
}
