//! One node's view of the pinned (etcd-compatible) namespace. Every reply from the partition passes
//! through here, so that the node can keep a response from showing an older revision than an
//! earlier response did.

mod feed;
mod figures;
pub(crate) mod hub;
mod members;
mod upkeep;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use kontiki_client::Client;
use kontiki_types::pinned::{self, Answer, Body, Change, Freshness, PinnedStep, Query, Revision};
use kontiki_types::{CallError, NodeId};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::figures::Figures;
use self::hub::Hub;
pub(crate) use self::members::{Listed, host_and_port};
use crate::error::{failed, refused, timed_out};
use crate::host::{Host, Settings};
use crate::pb::etcdserverpb::ResponseHeader;

/// The timeout of a call, as in etcd with its default timers.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(7);
/// The timeout of a call that scans a range.
pub(crate) const SCAN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a replica to reach the highest revision that this node has seen.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The namespace that this node is serving, with the highest revision and Raft term that the node
/// has seen.
pub(crate) struct Store {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) settings: Settings,
    /// The node's embedded client for the namespace, which has all permissions.
    pub(crate) client: Client,
    pub(crate) hub: Hub,
    pub(crate) figures: Figures,
    /// The leader, as last reported by the nearest replica.
    pub(crate) leader: watch::Sender<Option<NodeId>>,
    /// Cancelled when the node stops or the namespace is deleted.
    pub(crate) ended: CancellationToken,
    /// Limits the number of concurrent `Snapshot` calls. Each call holds a page of keys, which the
    /// memory budget does not count.
    pub(crate) snapshots: Arc<tokio::sync::Semaphore>,
    cluster_id: u64,
    member_id: AtomicU64,
    revision: AtomicI64,
    compacted: AtomicI64,
    term: AtomicU64,
    id_counter: AtomicU64,
}

/// Hashes a number with SplitMix64 to a positive number with 16 hexadecimal digits.
fn mixed(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (number ^ (number >> 31)) >> 1 | 1 << 60
}

impl Store {
    pub(crate) fn new(
        host: Arc<dyn Host>,
        settings: Settings,
        client: Client,
        ended: CancellationToken,
    ) -> Self {
        let (cluster, node) = host.identity();
        let of_cluster = cluster.0.iter().fold(0, |sum, byte| mixed(sum + u64::from(*byte)));
        let cluster_id = mixed(of_cluster + u64::from(client.namespace_id().0));
        Self {
            id_counter: AtomicU64::new(mixed(settings.seed ^ mixed(node.0))),
            host,
            settings,
            client,
            hub: Hub::default(),
            figures: Figures::default(),
            leader: watch::Sender::new(None),
            ended,
            snapshots: Arc::new(tokio::sync::Semaphore::new(2)),
            cluster_id,
            member_id: AtomicU64::new(mixed(cluster_id.wrapping_add(node.0))),
            revision: AtomicI64::new(0),
            compacted: AtomicI64::new(0),
            term: AtomicU64::new(0),
        }
    }

    /// Generates an id for a lease or a member.
    pub(crate) fn generate_id(&self) -> u64 {
        mixed(self.id_counter.fetch_add(1, Relaxed))
    }

    /// Returns the highest revision that this node has seen in a reply from the partition.
    pub(crate) fn revision(&self) -> Revision {
        self.revision.load(Relaxed)
    }

    /// Returns the highest compact revision that this node has seen in a reply from the partition.
    pub(crate) fn compacted(&self) -> Revision {
        self.compacted.load(Relaxed)
    }

    pub(crate) fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        let member_id = self.member_id.load(Relaxed);
        let raft_term = self.term.load(Relaxed);
        Some(ResponseHeader { cluster_id: self.cluster_id, member_id, revision, raft_term })
    }

    /// Makes a call with the permissions of `client`. The timeout is `within`, or the default for
    /// that kind of call.
    pub(crate) async fn ask(
        &self,
        client: &Client,
        call: pinned::Call,
        within: Option<Duration>,
    ) -> Result<Answer, CallError> {
        let within = within.unwrap_or_else(|| default_timeout(&call));
        let proposed = self.figures.propose(&call);
        let result = client.with_timeout(within).rpc().pinned(call).await;
        if let Some(mut is_decided) = proposed {
            *is_decided =
                matches!(result, Ok(_) | Err(CallError::Denied(_) | CallError::Reject(_)));
        }
        let answer = result?;
        self.revision.fetch_max(answer.revision, Relaxed);
        self.compacted.fetch_max(answer.compacted, Relaxed);
        self.term.fetch_max(answer.term, Relaxed);
        Ok(answer)
    }

    /// Like [`Store::ask`], but with etcd's errors. Also returns the revision of the reply.
    pub(crate) async fn call(
        &self,
        client: &Client,
        call: pinned::Call,
    ) -> Result<(Revision, Body), Status> {
        body_of(self.ask(client, call, None).await)
    }

    /// Like [`Store::call`], but for a caller that may have specified a timeout. A timeout above
    /// the default is honoured while there is a leader, so that large requests can cross slow
    /// links. Without a leader the default applies, because the caller should try another node.
    pub(crate) async fn call_within(
        &self,
        client: &Client,
        call: pinned::Call,
        stated: Option<Duration>,
    ) -> Result<(Revision, Body), Status> {
        let usual = default_timeout(&call);
        let longer = stated.filter(|stated| *stated > usual);
        let leaderless = async {
            sleep(usual).await;
            let mut leader = self.leader.subscribe();
            let _ = leader.wait_for(Option::is_none).await.map(drop);
        };
        tokio::select! {
            biased;
            answer = self.ask(client, call, longer) => body_of(answer),
            () = leaderless, if longer.is_some() => Err(timed_out()),
        }
    }

    /// Makes a change with the node's own permissions.
    async fn change(&self, change: Change) -> Result<(Revision, Body), Status> {
        self.call(&self.client, proposal(change)).await
    }

    /// Fails during an import, which adds keys without advancing the revision. Only the reply to a
    /// write reveals an import, so this function proposes a write that is always rejected.
    pub(crate) async fn check_not_importing(&self) -> Result<(), Status> {
        match self.ask(&self.client, proposal(Change::Compact(-1)), Some(CALL_TIMEOUT)).await {
            Ok(Answer { body: Err(pinned::Refusal::Importing), .. }) => Err(Status::unavailable(
                "kontiki: an import is under way or was interrupted, so keys may be missing",
            )),
            // Ignore other failures, because a cluster that accepts no writes may still be
            // readable.
            _ => Ok(()),
        }
    }

    /// Asks the nearest replica for its status, and records the status for metrics and health
    /// checks. Returns the leader.
    pub(crate) async fn poll_status(&self) -> Result<Option<NodeId>, CallError> {
        let call = pinned::Call::Query(Query::Status, Freshness::AtLeast(0));
        let Answer { term, body, .. } =
            self.ask(&self.client, call, Some(CATCH_UP_TIMEOUT)).await?;
        let Ok(Body::Status(status)) = body else { return Ok(None) };
        self.figures.note(&status, term);
        Ok(status.leader)
    }

    /// Runs a linearizable query on the leader.
    pub(crate) async fn query(
        &self,
        client: &Client,
        query: Query,
    ) -> Result<(Revision, Body), Status> {
        self.call(client, pinned::Call::Query(query, Freshness::Linearizable)).await
    }

    /// Runs a query on the nearest replica. Unless that replica is cut off from the leader, the
    /// result is at least as new as any response that this node has sent.
    pub(crate) async fn query_near(
        &self,
        client: &Client,
        query: Query,
    ) -> Result<(Revision, Body), Status> {
        let has_all = pinned::Call::Query(Query::Members, Freshness::AtLeast(self.revision()));
        if self.leader.borrow().is_some() {
            // Wait for the replica to reach the highest revision that this node has seen. On a
            // timeout, query it anyway.
            let _ = self.ask(&self.client, has_all, Some(CATCH_UP_TIMEOUT)).await;
        }
        self.call(client, pinned::Call::Query(query, Freshness::AtLeast(0))).await
    }
}

/// Returns the call that makes a change.
pub(crate) fn proposal(change: Change) -> pinned::Call {
    pinned::Call::Change(PinnedStep { request: None, change })
}

fn default_timeout(call: &pinned::Call) -> Duration {
    if call.is_small() { CALL_TIMEOUT } else { SCAN_TIMEOUT }
}

fn body_of(answer: Result<Answer, CallError>) -> Result<(Revision, Body), Status> {
    let Answer { revision, body, .. } = answer.map_err(failed)?;
    Ok((revision, body.map_err(refused)?))
}
