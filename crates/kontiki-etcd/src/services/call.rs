//! The checks that precede every call: the caller is authenticated, the node is serving the
//! namespace, and there is a leader if the caller requires one.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kontiki_client::Client;
use kontiki_proto::wire::{ITEM_BYTES, Schema};
use kontiki_types::access::Need;
use kontiki_types::pinned::{self, Body, Change, Freshness, Query, Refusal, Revision};
use kontiki_types::txn::ReadRange;
use kontiki_types::{KeyRange, PartitionId, Version};
use prost::Message;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::Messages;
use super::counts::Calls;
use super::identity::{Identity, Requires, Rules};
use crate::error::{failed, no_leader, refused, stopped, too_many_requests};
use crate::host::{Caller, Host, Meter, Settings};
use crate::pb::FILE_DESCRIPTOR_SET;
use crate::pb::etcdserverpb::ResponseHeader;
use crate::store::{CALL_TIMEOUT, SCAN_TIMEOUT, Store, proposal};

/// A stream that requires a leader ends after this long without one. It equals three of etcd's
/// election timeouts.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);
/// A request up to this size is decoded without first counting the elements of its repeated fields,
/// because it cannot have many.
const SMALL_REQUEST_BYTES_MAX: usize = 4096;
/// A larger request is decoded only for a caller that has permissions on keys.
const UNCHECKED_BYTES_MAX: usize = 64 * 1024;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| Schema::new(FILE_DESCRIPTOR_SET));

fn unreadable(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("grpc: error unmarshalling request: {error}"))
}

/// The error of a call that began before etcd's authentication was enabled or disabled.
fn auth_switched() -> Status {
    Status::unavailable(
        "kontiki: authentication has been enabled or disabled meanwhile; call again",
    )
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
    rules: Rules,
}

impl Current {
    pub(crate) fn new(
        host: Arc<dyn Host>,
        settings: Settings,
        stopping: CancellationToken,
    ) -> Self {
        let opened = watch::Sender::new(Opened::NotYet("the node is starting".to_owned()));
        let rules = if host.tuning().follows_etcd {
            Rules::of_etcd(&settings.version)
        } else {
            Rules::Cluster
        };
        Self { host, settings, stopping, opened, calls: Calls::default(), rules }
    }

    /// Returns the store of the namespace. If the node is still starting, waits for the namespace
    /// to open.
    pub(crate) async fn store(&self) -> Result<Arc<Store>, Status> {
        if matches!(*self.opened.borrow(), Opened::NotYet(_)) {
            let mut opened = self.opened.subscribe();
            let decided = opened.wait_for(|opened| !matches!(opened, Opened::NotYet(_)));
            // Whether or not the wait times out, the state afterwards determines the result.
            let _ = Box::pin(self.stopping.run_until_cancelled(timeout(CALL_TIMEOUT, decided)))
                .await
                .map(drop);
        }
        match &*self.opened.borrow() {
            _ if self.stopping.is_cancelled() => Err(stopped()),
            Opened::Yes(store) => Ok(store.clone()),
            Opened::NotYet(why) | Opened::Refused(why) => {
                Err(Status::unavailable(format!("kontiki: etcd is not served: {why}")))
            }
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
        // A node that is starting may not have the access rules yet, so the caller is identified
        // afterwards.
        let store = self.store().await?;
        let identity =
            Identity::new(caller.clone(), method, headers, self.host.has_auth(), self.rules);
        let (caller, refusal) = match identity.check() {
            Ok(identified) => (identified, None),
            // As in etcd, a watch stream opens without valid credentials, and its watchers are then
            // cancelled. Some clients log in again only after such a cancellation.
            Err(refused) if identity.has_auth && identity.is_watch() => (caller, Some(refused)),
            Err(refused) => return Err(refused),
        };

        if needs_leader && store.leader.borrow().is_none() {
            return Err(no_leader());
        }

        let client = match identity.requires {
            Requires::Nothing | Requires::Identity => store.client.clone(),
            Requires::User | Requires::Admin => caller.client(&store.client),
        };
        Ok(Call {
            client,
            store,
            caller,
            refusal,
            identity,
            needs_leader,
            meter: None,
            timeout: stated_timeout(headers),
        })
    }
}

/// The context of one call. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Call {
    pub(super) store: Arc<Store>,
    /// A client with the caller's permissions, or the node's own if the method requires no user.
    pub(super) client: Client,
    pub(super) caller: Arc<dyn Caller>,
    /// For a watch stream without valid credentials, the error with which its watchers are
    /// cancelled.
    refusal: Option<Status>,
    pub(super) identity: Identity,
    needs_leader: bool,
    meter: Option<Arc<dyn Meter>>,
    /// The timeout that the caller specified.
    pub(super) timeout: Option<Duration>,
}

/// Parses the timeout from the headers of a gRPC or gateway request.
fn stated_timeout(headers: &http::HeaderMap) -> Option<Duration> {
    kontiki_types::grpc_timeout::parse(headers.get("grpc-timeout")?.to_str().ok()?)
}

impl Call {
    /// Sets the `Meter` that charges the decoded request and the response to the node's memory
    /// budget.
    pub(crate) fn metered(self, meter: Option<Arc<dyn Meter>>) -> Self {
        Self { meter, ..self }
    }

    /// Checks the caller's permission in the current access rules.
    pub(super) fn judge(&self, need: Need<'_>) -> Result<(), Status> {
        self.caller.judge(self.identity.method, need).map_err(failed)
    }

    /// Returns the internal keys of the namespace.
    pub(super) fn all_keys(&self) -> KeyRange {
        KeyRange::namespace(self.client.namespace_id())
    }

    /// Refuses a large request before it is decoded, unless the caller has permissions that such a
    /// request could use.
    pub(crate) fn check_large(&self, bytes: usize) -> Result<(), Status> {
        if bytes <= UNCHECKED_BYTES_MAX {
            return Ok(());
        }
        self.refusal.clone().map_or(Ok(()), Err)?;
        match self.identity.method {
            _ if self.identity.requires == Requires::Nothing => {
                Err(refused(Refusal::RequestTooLarge))
            }
            "etcdserverpb.KV/Put" | "etcdserverpb.KV/DeleteRange" => {
                self.judge(Need::WriteWithin(&self.all_keys()))
            }
            method if method.contains(".Auth/") || method.contains(".Cluster/") => {
                self.judge(Need::Admin)
            }
            _ => self.judge(Need::Within(&self.all_keys())),
        }
    }

    /// Checks the caller's credentials again, and decodes a request. For a large request, the
    /// elements of its repeated fields are first counted and charged to the memory budget.
    pub(super) fn decode<M: Message + Default>(&self, request: Bytes) -> Result<M, Status> {
        // A call is admitted when its headers arrive, but its requests may follow at any later
        // time.
        let Identity { method, has_auth, .. } = self.identity;
        if has_auth != self.store.host.has_auth() {
            return Err(auth_switched());
        }
        // A watch stream refuses only the new watcher, and keeps the others.
        if has_auth && (!self.identity.is_watch() || request.len() > UNCHECKED_BYTES_MAX) {
            self.identity.check()?;
        }
        self.check_large(request.len())?;
        if request.len() > SMALL_REQUEST_BYTES_MAX
            && let Some(lists) = SCHEMA.lists(method)
        {
            let items = lists.count(&request).map_err(unreadable)?;
            if items > self.store.host.tuning().items_max() {
                return Err(refused(if method.ends_with("/Txn") {
                    Refusal::TooManyOps
                } else {
                    Refusal::RequestTooLarge
                }));
            }
            if let Some(meter) = &self.meter {
                meter.charge(request.len() + items * ITEM_BYTES).map_err(failed)?;
            }
        }
        M::decode(request).map_err(unreadable)
    }

    /// Waits until the node's memory budget has room for the response to a multi-key range read.
    pub(super) async fn reserve_list(&self, is_serializable: bool) -> Result<(), Status> {
        // Without a leader, linearizable range reads hold their memory reservations until they time
        // out. Serializable reads must still be served, so they skip the reservation while there is
        // no leader.
        let is_exempt = is_serializable && self.store.leader.borrow().is_none();
        let Some(meter) = self.meter.as_ref().filter(|_| !is_exempt) else { return Ok(()) };
        timeout(SCAN_TIMEOUT.max(self.timeout.unwrap_or_default()), meter.reserve_list())
            .await
            .map_err(|_| too_many_requests())
    }

    pub(super) async fn change(&self, change: Change) -> Result<(Revision, Body), Status> {
        self.store.call_within(&self.client, proposal(change), self.timeout).await
    }

    pub(super) async fn query(
        &self,
        query: Query,
        is_serializable: bool,
    ) -> Result<(Revision, Body), Status> {
        if is_serializable {
            Box::pin(self.store.query_near(&self.client, query)).await
        } else {
            self.store
                .call_within(
                    &self.client,
                    pinned::Call::Query(query, Freshness::Linearizable),
                    self.timeout,
                )
                .await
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

    /// Checks a watcher's read permission. The partition cannot check it, because the node reads
    /// the events once on behalf of all its watchers.
    pub(super) fn check_read(&self, read: &kontiki_types::Read) -> Result<(), Status> {
        self.refusal.clone().map_or(Ok(()), Err)?;
        self.caller
            .judge("etcdserverpb.Watch/Watch", Need::Read(PartitionId::default(), read))
            .map_err(failed)
    }

    /// Like [`Call::check_read`], for a new watcher. If the caller has asked for it, the token must
    /// still be valid. The watchers of a lock or an election belong to a request that was already
    /// checked.
    pub(super) fn check_new_watcher(&self, read: &kontiki_types::Read) -> Result<(), Status> {
        if self.identity.is_watch() {
            self.identity.check()?;
        }
        self.check_read(read)
    }

    /// Wraps a response stream so that it ends when the node stops, when etcd's authentication gets
    /// enabled, or when the caller requires a leader and there is none. The stream ends with an
    /// error that makes clients reconnect.
    pub(super) fn until_aborted(&self, answers: Messages) -> Messages {
        let store = self.store.clone();
        let needs_leader = self.needs_leader;
        let has_auth = self.identity.has_auth;
        let aborted = Box::pin(async move {
            let mut leader = store.leader.subscribe();
            let leaderless = async {
                loop {
                    // The sender lives as long as the store.
                    let _ =
                        leader.wait_for(|leader| needs_leader && leader.is_none()).await.map(drop);
                    if timeout(LEADERLESS_MAX, leader.wait_for(Option::is_some)).await.is_err() {
                        return no_leader();
                    }
                }
            };

            let ending = async {
                tokio::select! {
                    biased;
                    () = store.host.until_auth(), if !has_auth => auth_switched(),
                    status = leaderless => status,
                }
            };
            store.ended.run_until_cancelled(ending).await.unwrap_or_else(stopped)
        });

        let mut until = answers.take_until(aborted);
        let ended = stream::poll_fn(move |cx| {
            until.poll_next_unpin(cx).map(|next| next.or_else(|| until.take_result().map(Err)))
        });
        ended.boxed()
    }
}
