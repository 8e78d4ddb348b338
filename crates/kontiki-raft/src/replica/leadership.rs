//! Tracks the leader of a group as one replica sees it, and lets callers wait during a leader
//! change.
//!
//! ```text
//!   openraft: leader or follower ──┐
//!   confirmed by a majority ───────┼── known: Some(the node that accepts writes) | None: no leader, or a change in progress
//!   transfer in progress ──────────┘
//! ```
//!
//! A replica reports itself as the leader only once a majority has replied to it in its term.
//! openraft accepts no writes before that, so a caller would just be redirected again. The replica
//! stops reporting itself as soon as it begins a leadership transfer. Callers wait here until the
//! new leader is known, which takes two round trips and is faster than trying the other nodes.
//!
//! **Invariant:** correctness never depends on this information. A majority confirms every write
//! and every linearizable read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki_types::{NodeId, PartitionId, ReplicaId};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};
use tokio::time::timeout;

use crate::adapter::raft::Raft;
use crate::base::latency::Latency;
use crate::base::worker;
use crate::replica::unplanned::Unplanned;

/// How long a call waits for a leader. This is long enough for a leadership transfer on a busy
/// machine. It is far shorter than the election after a leader fails, during which the caller may
/// try another node.
pub(crate) const SETTLE_TIMEOUT: Duration = Duration::from_millis(400);

/// Carries the new leaders of all of a node's groups.
pub(crate) type Elected = broadcast::Sender<(PartitionId, NodeId)>;

/// The leader of a group.
pub(crate) struct Leadership {
    known: watch::Receiver<Option<NodeId>>,
    /// Whether `known` names this replica. Every read asks, and the watch would take a lock.
    is_own: Arc<AtomicBool>,
    /// The term in which this replica has begun to transfer its leadership. Once a transfer has
    /// begun, openraft never lets the replica resume leading in that term.
    handed_over: watch::Sender<Option<u64>>,
    pub(super) unplanned: Arc<Mutex<Unplanned>>,
    latency: Latency,
}

impl Leadership {
    /// Tracks the leader until the replica stops, and calls `announce` with each new one. `own` is
    /// this replica's id.
    pub(crate) fn follow(
        raft: &Raft,
        own: ReplicaId,
        latency: Latency,
        announce: impl Fn(NodeId) + Send + 'static,
    ) -> Self {
        let (sender, known) = watch::channel(None);
        let (handed_over, hands_over) = watch::channel(None);
        let unplanned = Arc::<Mutex<Unplanned>>::default();
        let is_own = Arc::<AtomicBool>::default();
        // On a follower, openraft's server metrics change with every append and wake this task. It
        // runs on the Raft worker, where that wake-up is cheapest.
        worker::spawn(follow(
            raft.clone(),
            own,
            sender,
            is_own.clone(),
            hands_over,
            unplanned.clone(),
            announce,
        ));
        Self { known, is_own, handed_over, unplanned, latency }
    }

    /// Returns the leader's node, as currently known.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        *self.known.borrow()
    }

    /// Returns whether this replica is the leader, as currently known.
    pub(crate) fn is_own(&self) -> bool {
        self.is_own.load(Ordering::Acquire)
    }

    /// Returns a watch of the leader's node.
    pub(crate) fn watch(&self) -> watch::Receiver<Option<NodeId>> {
        self.known.clone()
    }

    /// Returns the leader, after waiting briefly if none is known. Use the returned value, because
    /// a second lookup may again find no leader.
    pub(crate) async fn settled(&self) -> Option<NodeId> {
        // This is the fast path, which every call takes.
        match self.leader() {
            Some(leader) => Some(leader),
            None => self.until(Option::is_some).await,
        }
    }

    /// Waits briefly until a node other than `own` is known to lead, and returns the leader.
    pub(crate) async fn led_by_another(&self, own: NodeId) -> Option<NodeId> {
        self.until(|known| known.is_some_and(|leader| leader != own)).await
    }

    async fn until(&self, holds: impl FnMut(&Option<NodeId>) -> bool) -> Option<NodeId> {
        let mut known = self.known.clone();
        match timeout(self.latency.allow(SETTLE_TIMEOUT, 2), known.wait_for(holds)).await {
            Ok(Ok(leader)) => *leader,
            // The wait timed out, or the replica has stopped.
            Ok(Err(_)) | Err(_) => self.leader(),
        }
    }

    /// Makes this replica stop reporting itself as the leader of `term`, because a leadership
    /// transfer begins.
    pub(crate) fn hands_over(&self, term: u64) {
        self.handed_over.send_replace(Some(term));
    }
}

/// Publishes each change of the leader.
async fn follow(
    raft: Raft,
    own: ReplicaId,
    sender: watch::Sender<Option<NodeId>>,
    is_own: Arc<AtomicBool>,
    mut hands_over: watch::Receiver<Option<u64>>,
    unplanned: Arc<Mutex<Unplanned>>,
    announce: impl Fn(NodeId),
) {
    let mut server = raft.server_metrics();
    let mut metrics = raft.metrics();
    drop(raft);
    loop {
        let (leader, term, leads_in) = {
            let now = server.borrow_watched();
            let node = |id: u64| now.membership_config.get_node(&id).map(|node| NodeId(node.node));
            let term = now.vote.leader_id.term;
            (
                now.current_leader.and_then(node),
                term,
                (now.current_leader == Some(own.0)).then_some(term),
            )
        };
        let confirmed = leads_in.is_none_or(|term| {
            let now = metrics.borrow_watched();
            now.current_term == term && now.last_quorum_acked.is_some()
        });
        let handed_over = leads_in.is_some() && leads_in == *hands_over.borrow_and_update();
        let serves = if confirmed && !handed_over { leader } else { None };
        if let Some(leader) = serves {
            unplanned.lock().note_leader(term, leader, leads_in.is_some());
        }
        is_own.store(leads_in.is_some() && serves.is_some(), Ordering::Release);
        let has_changed =
            sender.send_if_modified(|known| std::mem::replace(known, serves) != serves);
        if has_changed && let Some(leader) = serves {
            announce(leader);
        }

        tokio::select! {
            biased;
            // The Raft core has exited, so its last state is no longer valid.
            changed = server.changed() => if changed.is_err() {
                is_own.store(false, Ordering::Release);
                sender.send_replace(None);
                return;
            },
            // These metrics change each time the core runs, so they are watched only while needed.
            _ = metrics.changed(), if !confirmed => {}
            changed = hands_over.changed() => if changed.is_err() { return },
            () = sender.closed() => return,
        }
    }
}
