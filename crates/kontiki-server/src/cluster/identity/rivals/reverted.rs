//! Reports members that run on an older copy of their data directory without knowing it. Such a
//! node excludes itself once the system partition tells it. It is never told if a majority was
//! reverted together, or if its start was not registered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::admin::NodeStatus;
use kontiki_client::rpc::request::GetStatus;
use kontiki_raft::Members as _;
use kontiki_types::problem::{Problem, Severity, code};
use kontiki_types::{NodeId, NodeInfo};
use tokio::time::Instant;

use super::REQUEST_TIMEOUT;
use crate::cluster::peers::map_sync::older_copy;
use crate::directory::peers::{self, Remembered};
use crate::state::this_node::ThisNode;
use crate::state::{MapCopy, Problems, Replicas};

/// How often the file PEERS is rewritten while the members only count on.
const KEEP_EVERY: Duration = Duration::from_secs(30);

/// What this node knows about the other members' starts.
#[derive(Default)]
pub(super) struct Reverted {
    /// The processes that run on older copies, by their nonces. They are remembered because a
    /// copy's start count overtakes the original's in time.
    older: BTreeMap<NodeId, u64>,
    /// The members that were compared with what this node knew before its start.
    compared: BTreeSet<NodeId>,
    /// What this process last wrote to the file PEERS, and when.
    kept: Option<(Remembered, Instant)>,
}

impl Reverted {
    pub(super) async fn look(&mut self, this: &ThisNode) {
        let map = this.map.current();
        let others: Vec<_> = map
            .nodes
            .iter()
            .filter(|node| node.state.is_member() && node.id != this.node)
            .collect();
        self.older.retain(|id, _| others.iter().any(|node| node.id == *id));
        let mut asked = Vec::new();
        for node in others.iter().copied() {
            let is_unseen =
                !self.compared.contains(&node.id) && this.map.remembered(node.id).is_some();
            // This node refuses the messages of older copies, so it cannot become ready under their
            // leadership.
            if is_unseen || self.older.contains_key(&node.id) || !this.standing.is_ready() {
                asked.push(async move {
                    let status = this.network.ask(&node.addr, GetStatus, REQUEST_TIMEOUT).await;
                    Some((node, status.ok()?))
                });
            }
        }
        for (node, status) in join_all(asked).await.into_iter().flatten() {
            self.compare(&this.map, node, &status);
        }
        self.report(&this.problems, &this.replicas);
        if self.older.is_empty() && !others.is_empty() && !this.standing.is_excluded() {
            self.keep(this, &others).await;
        }
    }

    fn compare(&mut self, map_copy: &MapCopy, known: &NodeInfo, status: &NodeStatus) {
        let id = known.id;
        let nonce = status.node.incarnation.nonce;
        let mut starts = map_copy.remembered(id).into_iter().chain([known.incarnation]);
        let is_older = self.older.remove(&id) == Some(nonce)
            || (status.node.store == known.store
                && starts.any(|start| status.is_older_copy_of(start)));
        self.older.extend((is_older && status.fault.is_none()).then_some((id, nonce)));
        self.compared.insert(id);
    }

    async fn keep(&mut self, this: &ThisNode, others: &[&NodeInfo]) {
        let known = |id| {
            this.map.member(id).and_then(|member| Some((id, (member.store?, member.incarnation))))
        };
        let now: Remembered = others.iter().filter_map(|node| known(node.id)).collect();
        let nonces =
            |peers: &Remembered| peers.values().map(|(_, start)| start.nonce).collect::<Vec<_>>();
        let is_due = self.kept.as_ref().is_none_or(|(kept, at)| {
            nonces(kept) != nonces(&now) || (*kept != now && at.elapsed() >= KEEP_EVERY)
        });
        let (Some(dir), cluster) =
            (this.disk.dir().filter(|_| is_due), this.own.identity().cluster)
        else {
            return;
        };
        // After a failure, the next round tries again.
        if let Ok(Ok(kept)) =
            this.disk.blocking(move || peers::keep(dir.as_ref(), cluster, &now).map(|()| now)).await
        {
            self.kept = Some((kept, Instant::now()));
        }
    }

    fn report(&self, problems: &Problems, replicas: &Replicas) {
        let older = self.older.keys().copied().map(older_copy);
        let led = replicas.led();
        let forgetful: BTreeMap<_, _> = led
            .flat_map(|group| {
                // The leader remembers a follower for its whole term, even after the follower was
                // replaced.
                group
                    .status()
                    .reverted
                    .into_iter()
                    .filter(move |(node, _)| group.descriptor().replica_on(*node).is_some())
            })
            .collect();
        let forgetful = forgetful.into_keys().map(|node| {
            let summary =
                format!("{node} lacks log entries that it has acknowledged, so it gets no more");
            let remedy =
                "stop it, move its data directory away, and start it with an empty directory";
            Problem::new(code::NODE_DISTRUSTED, Severity::Warning, summary, remedy).on(node)
        });
        problems.note("reverted", older.chain(forgetful));
    }
}
