//! Keeps this node's copy of the access rules up to date, and stores it on disk.
//!
//! ```text
//!   own replica of the system partition has changed ──────────────────────────┐
//!   a ping, or a forwarded call, names a newer version ── Peer.Rules, from all ┴─> adopt ──> the file ACCESS
//! ```
//!
//! Rules versions are piggybacked on the pings that go to all members twice a second, so a cluster
//! without rules sends no extra messages.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_proto::v1;
use kontiki_types::access::{Mode, Policy, Rules};
use kontiki_types::{NodeId, PartitionId};
use tokio::time::{Instant, sleep};

use crate::base::env::DataDir;
use crate::cluster::access::exposure::{self, Exposure};
use crate::directory;
use crate::state::Access;
use crate::state::this_node::ThisNode;
use crate::transport::Peers;

/// The timeout for fetching the rules from one member.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum pause between fetches.
const FETCH_PAUSE: Duration = Duration::from_millis(20);
/// The pause before retrying a failed write of the file ACCESS.
const WRITE_RETRY_AFTER: Duration = Duration::from_secs(1);
/// The interval between checks of the node's certificate.
const POLL_EVERY: Duration = Duration::from_secs(5);

/// Processes the response to a ping that was sent at `since`.
pub(crate) fn hear(access: &Access, answer: &v1::PingResponse, since: Instant) {
    if answer.rules_version == Rules::UNWRITTEN && access.version() == Rules::ASSUMED {
        access.adopt(Policy::new(Rules::empty(Rules::UNWRITTEN, Mode::Open)));
    }
    if answer.rules_version > access.version() {
        access.note_behind();
    } else if let Some(at) =
        answer.rules_age_ms.and_then(|age_ms| since.checked_sub(Duration::from_millis(age_ms)))
    {
        access.confirm(at);
    }
}

/// Runs until the node stops.
pub(crate) async fn run(
    this: ThisNode,
    peers: Arc<Peers>,
    dir: Arc<dyn DataDir>,
    exposure: Exposure,
) {
    let access = &this.access;
    let report = exposure::report(access, &this.problems, this.node, exposure);
    tokio::join!(
        follow(&this),
        fetch(&this, &peers),
        keep(&this, &dir),
        report,
        warn(access, this.node)
    );
}

/// Reloads the rules when the system partition changes. `reconcile` does so too, but may be blocked
/// on a disk.
async fn follow(this: &ThisNode) {
    let mut changes = this.system.changes();
    while changes.changed().await.is_ok() {
        if let Some(system) = this
            .replicas
            .get(PartitionId::SYSTEM)
            .filter(|_| !this.access.is_unused() || this.access.tenants().is_used())
        {
            // An unreadable replica is reported elsewhere, and pings still trigger a fetch of the
            // rules.
            let _ = this.system.read(&system).await;
        }
    }
}

/// Fetches the rules from the other members when this node is behind. An unresponsive member delays
/// nothing, because the request to it runs concurrently with later fetches.
async fn fetch(this: &ThisNode, peers: &Peers) {
    let mut asked = Vec::new();
    let mut answers = FuturesUnordered::new();
    let mut reasons = std::pin::pin!(futures::stream::repeat(()).then(|()| async {
        sleep(FETCH_PAUSE).await;
        this.access.until_behind().await;
    }));
    loop {
        tokio::select! {
            _ = reasons.next() => {
                for node in this.map.current().nodes.iter().filter(|node| node.state.is_member()) {
                    if node.id != this.node && !asked.contains(&node.id) {
                        asked.push(node.id);
                        answers.push(fetch_from(this, peers, node.id));
                    }
                }
            }
            Some(node) = answers.next() => asked.retain(|other| *other != node),
        }
    }
}

async fn fetch_from(this: &ThisNode, peers: &Peers, node: NodeId) -> NodeId {
    match peers.rules(this.own.identity(), node, this.access.version(), FETCH_TIMEOUT).await {
        Ok(bytes) if bytes.is_empty() => {}
        // Decode inline, not on the blocking pool, because a revocation must not wait for a disk.
        Ok(bytes) => match Policy::decode(&bytes) {
            Ok(policy) => this.access.adopt(policy),
            Err(error) => {
                tracing::warn!(%node, %error, "the access rules of a member cannot be read")
            }
        },
        Err(error) => {
            tracing::debug!(%node, %error, "a member could not be asked for its access rules")
        }
    }
    node
}

async fn keep(this: &ThisNode, dir: &Arc<dyn DataDir>) {
    let access = &this.access;
    let mut has_failed = false;
    loop {
        access.until_unstored().await;
        if this.standing.is_lost() {
            return;
        }

        let policy = Arc::clone(&access.policy());
        let dir = dir.clone();
        let version = policy.rules().head.version;
        let is_always_closed = access.is_always_closed;
        let store = move || directory::rules::keep(dir.as_ref(), &policy, is_always_closed);
        let Ok(kept) = this.disk.blocking(store).await else {
            return;
        };
        match &kept {
            Ok(()) => access.note_stored(version),
            Err(error) if !has_failed => {
                tracing::warn!(
                    %error,
                    "the new access rules are in force, but could not be stored for a restart; \
                     retrying"
                )
            }
            Err(_) => {}
        }
        has_failed = kept.is_err();
        if has_failed {
            sleep(WRITE_RETRY_AFTER).await;
        }
    }
}

/// Logs each new warning from the TLS layer. The text of a certificate expiry warning changes
/// daily, and hourly shortly before the expiry.
async fn warn(access: &Access, node: NodeId) {
    let mut logged = None;
    while access.has_tls() {
        let warning = access.own().warning;
        if let Some(warning) = warning.as_ref().filter(|_| warning != logged) {
            tracing::warn!(%node, "{warning}");
        }
        logged = warning;
        sleep(POLL_EVERY).await;
    }
}
