//! Adapts this node and its callers to the interfaces of the etcd front end.

mod passwords;

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use kontiki_client::Client;
use kontiki_etcd::{Caller, Host, Meter, Tuning};
use kontiki_tls::{is_same_secret, login};
use kontiki_types::access::{self, Need, Policy, Proof};
use kontiki_types::namespace::Quotas;
use kontiki_types::{Bytes, CallError, ClusterId, Descriptor, Error, KeyRange, NamespaceId, NodeId, PartitionMap};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use self::passwords::{HashQueue, Tokens, signed_for};
use super::metered::{Download, Upload, WhenFull};
use super::names_caller;
use crate::base::etcd::{EtcdOptions, WriteSnapshot};
use crate::state::buffers::{Account, Hold, Pool};
use crate::state::metrics::Form;
use crate::state::origin::{Link, Origin};
use crate::state::this_node::ThisNode;

/// The memory that a list request reserves before it reads. Its actual size is not known until then.
const LIST_BYTES: usize = 4 * 1024 * 1024;

/// This node, as the front end's `Host`.
pub(crate) struct EtcdHost(pub ThisNode, pub Tuning, pub Option<WriteSnapshot>);

impl Host for EtcdHost {
    fn tuning(&self) -> &Tuning {
        &self.1
    }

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

    fn has_auth(&self) -> bool {
        self.0.access().has_logins()
    }

    fn until_auth(&self) -> BoxFuture<'static, ()> {
        let access = self.0.access().clone();
        Box::pin(async move {
            // The wait cannot fail, because the channel's sender lives as long as `access`.
            let _ = access.adopted.subscribe().wait_for(|_| access.has_logins()).await.map(drop);
        })
    }

    fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.0.access().policy())
    }

    fn token_for(&self, policy: &Policy, user: &str) -> String {
        let logins = policy.logins();
        login::sign(logins.token_key(), user, logins.accounts.get(user).map_or(0, |account| account.stamp), self.0.wall_ms())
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
        let quota = self.0.access().policy().namespaces().named(namespace).map(|found| found.quotas.total_bytes);
        let fsyncs = self.0.groups().map(|groups| groups.fsync_histogram());
        self.0.metrics().etcd().text(fsyncs, quota.filter(|bytes| *bytes != Quotas::UNLIMITED))
    }

    fn snapshot(&self, client: Client, namespace: &str) -> Option<BoxStream<'static, Result<Bytes, Error>>> {
        self.2.map(|write| write(client, namespace.to_owned()))
    }
}

/// The state that the connections of the etcd port share in order to identify their callers.
pub(crate) struct EtcdLogins {
    hashes: HashQueue,
    tokens: Tokens,
    any_password: bool,
    any_certificate: bool,
}

impl EtcdLogins {
    pub(crate) fn new(options: &EtcdOptions) -> Self {
        let EtcdOptions { token_ttl, any_password, any_certificate, .. } = *options;
        Self { hashes: HashQueue::new(), tokens: Tokens::new(token_ttl), any_password, any_certificate }
    }
}

/// The token that a connection has presented last, so that further calls with it need no signature check.
struct Verified {
    token: String,
    rules_version: u64,
    until: Instant,
    caller: Arc<dyn Caller>,
}

/// The caller on one connection, or the user of a token that was sent on it.
pub(crate) struct EtcdCaller {
    this: ThisNode,
    /// The identity whose permissions apply.
    origin: Origin,
    connection: Origin,
    logins: Arc<EtcdLogins>,
    verified: Mutex<Option<Verified>>,
    /// The cached client that makes calls on behalf of this caller, and the version of the access rules when it was created.
    named: Mutex<Option<(u64, Client)>>,
    /// Whether metrics are served without authentication.
    is_http_open: bool,
    /// Only a connection's oldest list request competes for memory, so that memory is shared fairly among connections.
    lists: Arc<tokio::sync::Mutex<()>>,
}

impl EtcdCaller {
    pub(crate) fn new(this: ThisNode, origin: Origin, is_http_open: bool, logins: Arc<EtcdLogins>) -> Self {
        let (connection, verified, named) = (origin.clone(), Mutex::default(), Mutex::default());
        Self { this, origin, connection, logins, verified, named, is_http_open, lists: Arc::default() }
    }

    /// Returns a caller on the same connection with the permissions of `origin`.
    fn acting(&self, origin: Origin) -> Arc<dyn Caller> {
        let own = Self::new(self.this.clone(), self.connection.clone(), self.is_http_open, self.logins.clone());
        Arc::new(Self { origin, lists: self.lists.clone(), ..own })
    }

    /// Returns a caller with the permissions of `user`. This node vouches for the name, as a certificate authority does for the
    /// name in a certificate.
    fn acting_for(&self, user: String) -> Arc<dyn Caller> {
        self.acting(Origin::over(Link::new(&format!("{}:0", self.host()), Proof::of(access::Caller::Certified(vec![user])))))
    }

    fn host(&self) -> &str {
        self.connection.link.as_ref().map_or("", |link| link.host.as_str())
    }

    fn meter_of(&self, is_stream: bool) -> Option<Arc<dyn Meter>> {
        let (buffers, account) = (self.this.buffers()?, self.connection.account());
        let upload = Upload::new(if is_stream { &buffers.control } else { &buffers.requests }.clone(), account);
        let (responses, lists) = (buffers.responses.clone(), self.lists.clone());
        Some(Arc::new(CallMeter { upload, is_stream, responses, account, lists, reserved: Mutex::default() }))
    }
}

impl Caller for EtcdCaller {
    fn client(&self, own: &Client) -> Client {
        if self.origin.link.is_none() || !names_caller(&self.this, &self.origin) {
            return own.clone();
        }
        let (version, mut named) = (self.this.access().version(), self.named.lock());
        if let Some((_, client)) =
            named.as_ref().filter(|(at, client)| *at == version && client.namespace_id() == own.namespace_id())
        {
            return client.clone();
        }
        named.insert((version, self.administrator(own))).1.clone()
    }

    fn administrator(&self, own: &Client) -> Client {
        own.on_behalf(self.this.forwarded(&self.origin))
    }

    fn with_token(&self, token: &str, may_be_expired: bool) -> Option<Arc<dyn Caller>> {
        let (policy, now, mut verified) = (self.this.access().policy(), Instant::now(), self.verified.lock());
        let rules_version = policy.rules().head.version;
        let is_current = |last: &&Verified| last.rules_version == rules_version && now < last.until;
        if let Some(last) = verified.as_ref().filter(is_current).filter(|last| is_same_secret(token, &last.token)) {
            return Some(last.caller.clone());
        }
        let Some(user) = self.logins.tokens.user_of(policy.logins(), token, self.this.wall_ms()) else {
            return signed_for(policy.logins(), token).filter(|_| may_be_expired).map(|(user, _)| self.acting_for(user));
        };
        let (caller, until) = (self.acting_for(user), now + self.logins.tokens.trusted_for());
        *verified = Some(Verified { token: token.to_owned(), rules_version, until, caller: caller.clone() });
        Some(caller)
    }

    fn by_certificate(&self) -> Option<Arc<dyn Caller>> {
        let Proof { caller, until_ms, .. } = &self.connection.link.as_ref().filter(|_| self.logins.any_certificate)?.proof;
        // Refuse if the access rules may be out of date, because authentication may have been enabled since.
        self.this.check_rules_age().ok()?;
        // Exclude node certificates, which have all permissions anyway.
        (until_ms.is_some() && !matches!(caller, access::Caller::Node { .. })).then(|| self.acting(Origin::EMBEDDED))
    }

    fn name(&self) -> Option<String> {
        self.this.as_if_closed(&self.origin, Need::Known).ok()
    }

    fn is_encrypted(&self) -> bool {
        self.connection.link.as_ref().is_some_and(|link| link.proof.is_encrypted)
    }

    fn may_use_any_password(&self) -> bool {
        self.logins.any_password
    }

    fn run_hashing(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(turn) = self.logins.hashes.turn(self.host()).await else { return };
            // Move the permit into the closure, because the hashing continues even if the caller disconnects.
            let hashing = move || {
                let _turn = turn;
                work();
            };
            let _ = self.this.blocking(hashing).await;
        })
    }

    fn count_failed_login(&self, user: &str) {
        self.this.count_failed_login(&self.connection, user);
    }

    fn judge(&self, method: &'static str, need: Need<'_>) -> Result<(), CallError> {
        self.this.authorize(&self.origin, method, need)?;
        if let Some(link) = &self.connection.link {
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
