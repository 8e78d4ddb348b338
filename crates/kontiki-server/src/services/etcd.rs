//! Adapts this node and its callers to the interfaces of the etcd front end.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use kontiki_client::Client;
use kontiki_etcd::{Caller, Host, Meter};
use kontiki_types::access::{self, Need};
use kontiki_types::namespace::Quotas;
use kontiki_types::{Bytes, CallError, ClusterId, Descriptor, Error, KeyRange, NamespaceId, NodeId, PartitionMap};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

use super::metered::{Download, Upload, WhenFull};
use super::names_caller;
use crate::base::etcd::WriteSnapshot;
use crate::state::buffers::{Account, Hold, Pool};
use crate::state::metrics::Form;
use crate::state::origin::Origin;
use crate::state::this_node::ThisNode;

/// The memory that a list request reserves before it reads. Its actual size is not known until then.
const LIST_BYTES: usize = 4 * 1024 * 1024;

/// This node, as the front end's `Host`.
pub(crate) struct EtcdHost(pub ThisNode, pub Option<WriteSnapshot>);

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

    fn is_ready(&self) -> bool {
        self.0.not_ready().is_none()
    }

    fn disk_hangs(&self) -> bool {
        self.0.disk_hang().is_some()
    }

    fn is_corrupt(&self) -> bool {
        self.0.is_corrupt()
    }

    fn metrics(&self, namespace: &str) -> String {
        let quota = self.0.access().policy().namespaces().named(namespace).map(|found| found.quotas.bytes);
        let fsyncs = self.0.groups().map(|groups| groups.fsync_histogram());
        self.0.metrics().etcd().text(fsyncs, quota.filter(|bytes| *bytes != Quotas::UNLIMITED))
    }

    fn snapshot(&self, client: Client, namespace: &str) -> Option<BoxStream<'static, Result<Bytes, Error>>> {
        self.1.map(|write| write(client, namespace.to_owned()))
    }
}

/// The caller on one connection.
pub(crate) struct EtcdCaller {
    this: ThisNode,
    origin: Origin,
    /// Whether metrics are served without authentication.
    is_http_open: bool,
    /// Only a connection's oldest list request competes for memory, so that memory is shared fairly among connections.
    lists: Arc<tokio::sync::Mutex<()>>,
}

impl EtcdCaller {
    pub(crate) fn new(this: ThisNode, origin: Origin, is_http_open: bool) -> Self {
        Self { this, origin, is_http_open, lists: Arc::default() }
    }

    fn meter_of(&self, is_stream: bool) -> Option<Arc<dyn Meter>> {
        let (buffers, account) = (self.this.buffers()?, self.origin.account());
        let upload = Upload::new(if is_stream { &buffers.control } else { &buffers.requests }.clone(), account);
        let (responses, lists) = (buffers.responses.clone(), self.lists.clone());
        Some(Arc::new(CallMeter { upload, is_stream, responses, account, lists, reserved: Mutex::default() }))
    }
}

impl Caller for EtcdCaller {
    fn client(&self, own: &Client) -> Client {
        if names_caller(&self.this, &self.origin) { own.on_behalf(self.this.forwarded(&self.origin)) } else { own.clone() }
    }

    fn judge(&self, method: &'static str, need: Need<'_>) -> Result<(), CallError> {
        self.this.authorize(&self.origin, method, need)?;
        if let Some(link) = &self.origin.link {
            link.admitted.get_or_init(|| ());
        }
        Ok(())
    }

    fn has_certificate(&self) -> bool {
        self.origin.link.as_ref().is_some_and(|link| !matches!(link.proof.caller, access::Caller::Anonymous))
    }

    fn meter(&self) -> Option<Arc<dyn Meter>> {
        self.meter_of(false)
    }

    fn stream_meter(&self) -> Option<Arc<dyn Meter>> {
        self.meter_of(true)
    }

    fn metrics(&self) -> Result<String, CallError> {
        if !self.is_http_open {
            self.judge("/metrics", Need::Observe)?;
        }
        Ok(self.this.metrics_text(Form::Text))
    }
}

/// Accounts for the memory of one call.
struct CallMeter {
    upload: Arc<Upload>,
    is_stream: bool,
    responses: Arc<Pool>,
    account: Account,
    lists: Arc<tokio::sync::Mutex<()>>,
    reserved: Mutex<Option<Hold>>,
}

impl Meter for CallMeter {
    fn request(&self, body: Body, is_grpc: bool, status: fn(CallError) -> Status) -> Body {
        if self.is_stream { self.upload.count_stream(body, is_grpc, status) } else { self.upload.count(body, is_grpc, status) }
    }

    fn charge(&self, bytes: usize) -> Result<(), CallError> {
        if self.is_stream { self.upload.charge_stream(bytes) } else { self.upload.charge(bytes) }
    }

    fn reserve_list(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _turn = self.lists.lock().await;
            let hold = self.responses.reserve(self.account, LIST_BYTES).await;
            *self.reserved.lock() = Some(hold);
        })
    }

    fn response(&self, body: Body) -> Body {
        Download::count(body, self.responses.clone(), self.account, WhenFull::Send(self.reserved.lock().take()))
    }
}
