//! The member list for etcd clients: the nodes in the partition map, plus members that were added
//! but have not started.

use std::sync::atomic::Ordering::Relaxed;

use kontiki_client::Client;
use kontiki_types::pinned::{Body, Change, Member, Query};
use kontiki_types::{KeyRange, NodeId, NodeInfo};
use tokio::time::timeout;
use tonic::Status;

use super::{CATCH_UP_TIMEOUT, Store, mixed};
use crate::error::mixed_up;
use crate::pb::etcdserverpb as pb;

/// One member.
#[derive(Clone, Debug)]
pub(crate) struct Listed {
    /// Its stored record, or the default record if it has none yet.
    pub(crate) record: Member,
    /// Its node, or `None` if it has not started.
    pub(crate) node: Option<NodeInfo>,
}

/// Extracts `host:port` from an HTTP or HTTPS URL that has no other parts.
pub(crate) fn host_and_port(url: &str) -> Option<&str> {
    let addr = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"))?;
    let authority = addr.parse::<http::uri::Authority>().ok()?;
    (authority.port_u16().is_some() && !authority.host().is_empty()).then_some(addr)
}

impl Store {
    /// Derives the etcd member id of a node that has no stored member record.
    fn id_of(&self, node: NodeId) -> u64 {
        mixed(self.cluster_id.wrapping_add(node.0))
    }

    /// Reads the member records from the leader, or from the nearest replica if the leader does not
    /// respond quickly.
    async fn records(&self, client: &Client) -> Result<Vec<Member>, Status> {
        let answer = match timeout(CATCH_UP_TIMEOUT, self.query(client, Query::Members)).await {
            Ok(answer) => answer,
            Err(_) => self.query_near(client, Query::Members).await,
        };
        if let (_, Body::Members(records)) = answer? { Ok(records) } else { Err(mixed_up()) }
    }

    /// Returns all members, ordered by id.
    pub(crate) async fn members(&self, client: &Client) -> Result<Vec<Listed>, Status> {
        Ok(self.listed(self.records(client).await?))
    }

    fn listed(&self, mut records: Vec<Member>) -> Vec<Listed> {
        let map = self.host.map();
        let mut all = Vec::new();
        for node in map.nodes.iter().filter(|node| node.state.is_member()) {
            let is_awaited = |record: &Member| {
                record.node.is_none()
                    && record.peer_urls.iter().any(|url| host_and_port(url) == Some(&node.addr))
            };
            let at = records
                .iter()
                .position(|record| record.node == Some(node.id))
                .or_else(|| records.iter().position(is_awaited));
            let record = at.map_or_else(
                || Member { id: self.id_of(node.id), ..Member::default() },
                |at| records.remove(at),
            );
            all.push(Listed { record, node: Some(node.clone()) });
        }
        all.extend(
            records
                .into_iter()
                .filter(|record| record.node.is_none())
                .map(|record| Listed { record, node: None }),
        );
        all.sort_by_key(|listed| listed.record.id);
        all
    }

    /// Returns whether a node has no voting replica of the namespace. Such a node is shown to
    /// clients as a learner, because clients use the number of voting members to compute how many
    /// failures the cluster survives.
    pub(crate) fn lacks_vote(&self, node: NodeId) -> bool {
        let map = self.host.map();
        let keys = KeyRange::namespace(self.client.namespace_id());
        map.lookup(&keys.start).is_some_and(|partition| {
            partition.replica_on(node).is_none_or(|replica| !replica.votes())
        })
    }

    /// Converts a member to the form that etcd clients see. The only node of a cluster is named
    /// `default`, like an etcd without a configured name.
    pub(crate) fn member(&self, Listed { record, node }: Listed) -> pb::Member {
        let scheme = if self.host.tuning().has_peer_tls { "https" } else { "http" };
        let is_learner =
            record.is_learner || node.as_ref().is_some_and(|node| self.lacks_vote(node.id));
        // The stored URLs of this node may be those of the directory that it was copied from.
        let is_own = node.as_ref().is_some_and(|node| node.id == self.host.identity().1);
        let client_ur_ls = if is_own && !record.client_urls.is_empty() {
            self.client_urls()
        } else {
            record.client_urls
        };
        let (name, peer_ur_ls) = match node {
            Some(node) => {
                let name = if self.host.map().nodes.len() == 1 {
                    "default".to_owned()
                } else {
                    node.id.to_string()
                };
                (name, vec![format!("{scheme}://{}", node.addr)])
            }
            None => (String::new(), record.peer_urls),
        };
        pb::Member { id: record.id, name, peer_ur_ls, client_ur_ls, is_learner }
    }

    fn client_urls(&self) -> Vec<String> {
        [&self.settings.url].into_iter().chain(&self.host.tuning().more_urls).cloned().collect()
    }

    /// Stores the client URL of this node's front end, and removes the records of nodes that have
    /// left.
    pub(super) async fn announce(&self) -> Result<(), Status> {
        let (_, Body::Members(records)) = self.query(&self.client, Query::Members).await? else {
            return Err(mixed_up());
        };
        let map = self.host.map();
        let (_, own) = self.host.identity();
        let has_left = |record: &&Member| {
            record.node.and_then(|node| map.node(node)).is_some_and(|node| !node.state.is_member())
        };
        for record in records.iter().filter(has_left) {
            self.change(Change::RemoveMember(record.id)).await?;
        }
        let listed = self
            .listed(records)
            .into_iter()
            .find(|listed| listed.node.as_ref().is_some_and(|node| node.id == own));
        let known = listed
            .ok_or_else(|| Status::unavailable("the map does not name this node yet"))?
            .record;
        self.member_id.store(known.id, Relaxed);
        let record = Member { node: Some(own), client_urls: self.client_urls(), ..known.clone() };
        if record != known {
            self.change(Change::SetMember(record)).await?;
        }
        Ok(())
    }
}
