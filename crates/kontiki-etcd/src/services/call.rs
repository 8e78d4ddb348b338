//! The checks that precede every call: the caller is authenticated, the node is serving the namespace, and there is a leader if
//! the caller requires one.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kontiki_client::Client;
use kontiki_proto::wire::{ITEM_BYTES, Schema};
use kontiki_types::access::Need;
use kontiki_types::pinned::{self, Body, Change, Freshness, PinnedStep, Query, Refusal, Revision};
use kontiki_types::txn::ReadRange;
use kontiki_types::{KeyRange, PartitionId, Version};
use prost::Message;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::metrics::Calls;
use super::{Messages, identity};
use crate::error::{failed, no_leader, refused, stopped, too_many_requests};
use crate::host::{Caller, Host, Meter, Settings};
use crate::pb::FILE_DESCRIPTOR_SET;
use crate::pb::etcdserverpb::ResponseHeader;
use crate::store::{CALL_TIMEOUT, SCAN_TIMEOUT, Store};

/// A stream that requires a leader ends after this long without one. It equals three of etcd's election timeouts.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);
/// A request up to this size is decoded without first counting the elements of its repeated fields, because it cannot have many.
const SMALL_REQUEST_BYTES_MAX: usize = 4096;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| Schema::new(FILE_DESCRIPTOR_SET));

fn unreadable(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("grpc: error unmarshalling request: {error}"))
}

/// The error of a call that began before etcd's authentication was enabled.
fn auth_enabled() -> Status {
    Status::unavailable("kontiki: authentication has been enabled meanwhile; call again")
}

/// Whether a node serves its namespace.
#[derive(Clone)]
pub(crate) enum Opened {
    /// The namespace may be served shortly. Contains the reason for the delay.
    NotYet(String),
    /// An operator must resolve this problem first.
    Refused(String),
    Yes(Arc<Store>),
}

/// The state of the front end that persists when its namespace is replaced.
pub(crate) struct Current {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) settings: Settings,
    pub(crate) stopping: CancellationToken,
    pub(crate) opened: watch::Sender<Opened>,
    pub(crate) calls: Calls,
}

impl Current {
    pub(crate) fn new(host: Arc<dyn Host>, settings: Settings, stopping: CancellationToken) -> Self {
        let opened = watch::Sender::new(Opened::NotYet("the node is starting".to_owned()));
        Self { host, settings, stopping, opened, calls: Calls::default() }
    }

    /// Returns the store of the namespace. If the node is still starting, waits for the namespace to open.
    pub(crate) async fn store(&self) -> Result<Arc<Store>, Status> {
        if matches!(*self.opened.borrow(), Opened::NotYet(_)) {
            let mut opened = self.opened.subscribe();
            let decided = opened.wait_for(|opened| !matches!(opened, Opened::NotYet(_)));
            // Whether or not the wait times out, the state afterwards determines the result.
            let _ = Box::pin(self.stopping.run_until_cancelled(timeout(CALL_TIMEOUT, decided))).await.map(drop);
        }
        match &*self.opened.borrow() {
            _ if self.stopping.is_cancelled() => Err(stopped()),
            Opened::Yes(store) => Ok(store.clone()),
            Opened::NotYet(why) | Opened::Refused(why) => Err(Status::unavailable(format!("kontiki: etcd is not served: {why}"))),
        }
    }

    /// Admits a call. `needs_leader` means that the call has the `hasleader` metadata.
    pub(crate) async fn begin(
        &self,
        caller: Arc<dyn Caller>,
        method: &'static str,
        needs_leader: bool,
        headers: &http::HeaderMap,
    ) -> Result<Call, Status> {
        let has_auth = self.host.has_auth();
        let is_public = identity::is_public(method, has_auth);
        let identified =
            if is_public { Ok(caller.clone()) } else { identity::identify(caller.clone(), method, has_auth, headers) };
        let (caller, refusal) = match identified {
            Ok(identified) => (identified, None),
            // As in etcd, a watch stream with an invalid token opens, and its watchers are then cancelled. Some clients log in
            // again only after such a cancellation.
            Err(invalid) if invalid.code() == tonic::Code::Unauthenticated && has_auth && method.ends_with("/Watch") => {
                (caller, Some(invalid))
            }
            Err(refused) => return Err(refused),
        };
        let store = self.store().await?;
        if needs_leader && store.leader.borrow().is_none() {
            return Err(no_leader());
        }
        let client = if is_public { store.client.clone() } else { caller.client(&store.client) };
        Ok(Call { client, store, caller, refusal, has_auth, needs_leader, meter: None, timeout: None })
    }
}

/// The context of one call. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Call {
    pub(super) store: Arc<Store>,
    /// A client with the caller's permissions.
    pub(super) client: Client,
    pub(super) caller: Arc<dyn Caller>,
    /// For a watch stream with an invalid token, the error with which its watchers are cancelled.
    refusal: Option<Status>,
    /// Whether etcd's authentication was enabled when the call began.
    pub(super) has_auth: bool,
    needs_leader: bool,
    meter: Option<Arc<dyn Meter>>,
    /// The timeout that the caller specified.
    timeout: Option<Duration>,
}

/// Parses the timeout from the headers of a gRPC or gateway request.
pub(crate) fn stated_timeout(headers: &http::HeaderMap) -> Option<Duration> {
    kontiki_types::grpc_timeout::parse(headers.get("grpc-timeout")?.to_str().ok()?)
}

impl Call {
    /// Sets the timeout that the caller specified.
    pub(crate) fn with_timeout(self, timeout: Option<Duration>) -> Self {
        Self { timeout, ..self }
    }

    /// Sets the `Meter` that charges the decoded request and the response to the node's memory budget.
    pub(crate) fn metered(self, meter: Option<Arc<dyn Meter>>) -> Self {
        Self { meter, ..self }
    }

    /// Decodes a request of `method`. For a large request, the elements of its repeated fields are first counted and charged to
    /// the memory budget.
    pub(super) fn decode<M: Message + Default>(&self, method: &str, request: Bytes) -> Result<M, Status> {
        // A call is admitted when its headers arrive. Without this check, an unauthenticated caller could open a call while
        // authentication is disabled, and send the request after it has been enabled.
        if !self.has_auth && self.store.host.has_auth() {
            return Err(auth_enabled());
        }
        if request.len() > SMALL_REQUEST_BYTES_MAX
            && let Some(lists) = SCHEMA.lists(method)
        {
            let items = lists.count(&request).map_err(unreadable)?;
            if items > self.store.host.tuning().items_max() {
                return Err(refused(if method.ends_with("/Txn") { Refusal::TooManyOps } else { Refusal::RequestTooLarge }));
            }
            if let Some(meter) = &self.meter {
                meter.charge(request.len() + items * ITEM_BYTES).map_err(failed)?;
            }
        }
        M::decode(request).map_err(unreadable)
    }

    /// Waits until the node's memory budget has room for the response to a multi-key range read.
    pub(super) async fn reserve_list(&self, is_serializable: bool) -> Result<(), Status> {
        // Without a leader, linearizable range reads hold their memory reservations until they time out. Serializable reads must
        // still be served, so they skip the reservation while there is no leader.
        let is_exempt = is_serializable && self.store.leader.borrow().is_none();
        let Some(meter) = self.meter.as_ref().filter(|_| !is_exempt) else { return Ok(()) };
        timeout(SCAN_TIMEOUT, meter.reserve_list()).await.map_err(|_| too_many_requests())
    }

    pub(super) async fn change(&self, change: Change) -> Result<(Revision, Body), Status> {
        self.store.call_within(&self.client, pinned::Call::Change(PinnedStep { request: None, change }), self.timeout).await
    }

    pub(super) async fn query(&self, query: Query, is_serializable: bool) -> Result<(Revision, Body), Status> {
        if is_serializable {
            Box::pin(self.store.query_near(&self.client, query)).await
        } else {
            self.store.call_within(&self.client, pinned::Call::Query(query, Freshness::Linearizable), self.timeout).await
        }
    }

    pub(super) fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        self.store.header(revision)
    }

    /// Converts a range of user keys to the argument of [`Call::check_read`].
    pub(super) fn read_of(&self, range: &KeyRange) -> kontiki_types::Read {
        let range = KeyRange::in_namespace(self.client.namespace_id(), &range.start, &range.end);
        ReadRange { range, since: Version::ZERO }.first_change()
    }

    /// Checks a watcher's read permission. The partition cannot check it, because the node reads the events once on behalf of all
    /// its watchers.
    pub(super) fn check_read(&self, read: &kontiki_types::Read) -> Result<(), Status> {
        self.refusal.clone().map_or(Ok(()), Err)?;
        self.caller.judge("etcdserverpb.Watch/Watch", Need::Read(PartitionId::default(), read)).map_err(failed)
    }

    /// Wraps a response stream so that it ends when the node stops, when etcd's authentication gets enabled, or when the caller
    /// requires a leader and there is none. The stream ends with an error that makes clients reconnect.
    pub(super) fn until_cut_off(&self, answers: Messages) -> Messages {
        let (store, needs_leader, has_auth) = (self.store.clone(), self.needs_leader, self.has_auth);
        let cut_off = Box::pin(async move {
            let mut leader = store.leader.subscribe();
            let leaderless = async {
                loop {
                    // The sender lives as long as the store.
                    let _ = leader.wait_for(|leader| needs_leader && leader.is_none()).await.map(drop);
                    if timeout(LEADERLESS_MAX, leader.wait_for(Option::is_some)).await.is_err() {
                        return no_leader();
                    }
                }
            };
            let ending = async {
                tokio::select! {
                    biased;
                    () = store.host.until_auth(), if !has_auth => auth_enabled(),
                    status = leaderless => status,
                }
            };
            store.ended.run_until_cancelled(ending).await.unwrap_or_else(stopped)
        });
        let mut until = answers.take_until(cut_off);
        let ended =
            stream::poll_fn(move |cx| until.poll_next_unpin(cx).map(|next| next.or_else(|| until.take_result().map(Err))));
        ended.boxed()
    }
}
