//! Finds the zones and hosts whose failure alone would cost a partition its quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{NodeInfo, PartitionMap};
use crate::id::{NodeId, PartitionId};

impl NodeInfo {
    /// Returns the node's failure domains, the smallest first. The zone `HOST@ZONE` gives two:
    /// itself, and `ZONE`.
    pub fn failure_domains(&self) -> impl Iterator<Item = &str> {
        let outer = self.zone.rsplit_once('@').map_or("", |(_, outer)| outer);
        [self.zone.as_str(), outer].into_iter().filter(|name| !name.is_empty())
    }
}

impl PartitionMap {
    /// Returns each zone or host that holds a majority of the voters of some partitions, with those
    /// partitions in key order. The keys of the result are labels for messages, such as `zone eu-1`
    /// or `host 10.0.0.1`.
    ///
    /// A zone or host that contains all members is omitted, because such a cluster is not meant to
    /// survive its failure. Partitions with a single voter are omitted too. Hosts are told apart by
    /// the members' addresses, and all loopback addresses count as one host.
    pub fn zone_risks(&self) -> BTreeMap<String, Vec<PartitionId>> {
        let members = || self.nodes.iter().filter(|node| node.state.is_member());
        let mut domains = BTreeMap::<String, BTreeSet<NodeId>>::new();
        for node in members() {
            for (kind, name) in
                node.failure_domains().map(|name| ("zone", name)).chain([("host", host(node))])
            {
                if !name.is_empty() {
                    domains.entry(format!("{kind} {name}")).or_default().insert(node.id);
                }
            }
        }
        let count = members().count();
        domains.retain(|_, nodes| (2..count).contains(&nodes.len()));

        let mut risks = BTreeMap::<String, Vec<PartitionId>>::new();
        for (domain, nodes) in domains {
            for descriptor in &self.partitions {
                let inside =
                    descriptor.voters().filter(|replica| nodes.contains(&replica.node)).count();
                if inside > 1 && inside * 2 > descriptor.voters().count() {
                    risks.entry(domain.clone()).or_default().push(descriptor.id);
                }
            }
        }
        risks
    }

    /// Returns a label for the zone, or else the host, that holds all replicas of a replicated
    /// cluster, if there is one. This is the case that [`PartitionMap::zone_risks`] omits. Nodes on
    /// loopback that have different zones count as different hosts.
    pub fn sole_domain(&self) -> Option<String> {
        let members = || self.nodes.iter().filter(|node| node.state.is_member());
        let is_replicated = self.partitions.iter().any(|one| one.voters().count() > 1);
        let first = members().next().filter(|_| is_replicated)?;
        let has_all =
            |zone: &&str| members().all(|node| node.failure_domains().any(|own| own == *zone));
        if let Some(zone) = first.failure_domains().find(has_all) {
            return Some(format!("zone {zone}"));
        }
        let is_one_zone = members().all(|node| node.zone == first.zone);
        let is_one_host = members().all(|node| host(node) == host(first))
            && (is_one_zone || host(first) != "localhost");
        is_one_host.then(|| format!("host {}", host(first)))
    }
}

/// Returns the host in a node's address.
fn host(node: &NodeInfo) -> &str {
    let host = node.addr.rsplit_once(':').map_or(node.addr.as_str(), |(host, _)| host);
    let is_loopback =
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if is_loopback { "localhost" } else { host }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::KeyRange;
    use crate::partition::{Descriptor, NodeState, Role};

    /// Builds a map from the host and zone of nodes 1, 2, ..., and the nodes that hold partitions
    /// 1, 2, ...
    fn map(nodes: &[(&str, &str)], partitions: &[&[u64]]) -> PartitionMap {
        let node = |(id, (host, zone)): (u64, &(&str, &str))| NodeInfo {
            id: NodeId(id),
            addr: format!("{host}:760{id}"),
            zone: (*zone).to_owned(),
            ..NodeInfo::default()
        };
        let partition = |(id, holders): (u8, &&[u64])| {
            let holders: Vec<_> = holders.iter().copied().map(NodeId).collect();
            Descriptor::new(PartitionId(id.into()), KeyRange::new(vec![id], vec![id + 1]), &holders)
        };
        PartitionMap::new(
            (1..).zip(partitions).map(partition).collect(),
            (1..).zip(nodes).map(node).collect(),
        )
    }

    fn risks(map: &PartitionMap) -> Vec<String> {
        let ids = |partitions: &[PartitionId]| {
            partitions.iter().map(|partition| partition.0).collect::<Vec<_>>()
        };
        map.zone_risks()
            .iter()
            .map(|(domain, partitions)| format!("{domain}: {:?}", ids(partitions)))
            .collect()
    }

    #[test]
    fn both_the_host_and_the_zone_of_a_nested_name_count() {
        let pods = [("p1", "h1@a"), ("p2", "h1@a"), ("p3", "h2@a"), ("p4", "h3@b")];
        assert_eq!(
            risks(&map(&pods, &[&[1, 2, 4], &[1, 3, 4]])),
            ["zone a: [1, 2]", "zone h1@a: [1]"]
        );
        let one_zone = map(&pods[..3], &[&[1, 2, 3]]);
        assert_eq!(risks(&one_zone), ["zone h1@a: [1]"]);
        assert_eq!(one_zone.sole_domain().as_deref(), Some("zone a"));
    }

    #[test]
    fn a_zone_or_host_with_a_majority_is_named() {
        let two_zones = [("h1", "a"), ("h2", "a"), ("h3", "b"), ("h4", "b")];
        assert_eq!(
            risks(&map(&two_zones, &[&[1, 2, 3], &[1, 3, 4], &[1, 2, 4]])),
            ["zone a: [1, 3]", "zone b: [2]"]
        );
        assert_eq!(
            risks(&map(&[("h1", "a"), ("h2", "a"), ("h3", "")], &[&[1, 2, 3]])),
            ["zone a: [1]"]
        );
        assert_eq!(
            risks(&map(&[("[fd00::1]", ""), ("[fd00::1]", ""), ("h3", "")], &[&[1, 2, 3]])),
            ["host [fd00::1]: [1]"]
        );
        let five = [("h1", "a"), ("h2", "a"), ("h3", "b"), ("h4", "b"), ("h5", "c")];
        assert_eq!(
            risks(&map(&five, &[&[1, 2, 3, 4, 5], &[1, 3, 5], &[3, 4, 5]])),
            ["zone b: [3]"]
        );
    }

    #[test]
    fn a_cluster_on_one_host_in_one_zone_or_without_zones_is_not_at_risk() {
        for nodes in [
            [("h1", ""), ("h2", ""), ("h3", "")],
            [("h1", "a"), ("h2", "a"), ("h3", "a")],
            [("h1", ""), ("h1", ""), ("h1", "")],
            [("127.0.0.1", "a"), ("127.0.0.1", "b"), ("127.0.0.2", "c")],
            [("[::1]", ""), ("localhost", ""), ("localhost", "")],
        ] {
            assert!(risks(&map(&nodes, &[&[1, 2, 3]])).is_empty(), "{nodes:?}");
        }
    }

    #[test]
    fn the_zone_or_host_of_all_replicas_is_named() {
        let sole =
            |nodes: [(&str, &str); 3], holders: &[u64]| map(&nodes, &[holders]).sole_domain();
        assert_eq!(
            sole([("h1", "a"), ("h2", "a"), ("h3", "a")], &[1, 2, 3]).as_deref(),
            Some("zone a")
        );
        assert_eq!(
            sole([("h1", "a"), ("h1", "b"), ("h1", "c")], &[1, 2, 3]).as_deref(),
            Some("host h1")
        );
        assert_eq!(sole([("127.0.0.1", ""); 3], &[1, 2, 3]).as_deref(), Some("host localhost"));
        assert_eq!(
            sole([("127.0.0.1", "a"), ("127.0.0.1", "b"), ("127.0.0.1", "c")], &[1, 2, 3]),
            None
        );
        assert_eq!(sole([("h1", ""), ("h2", ""), ("h3", "")], &[1, 2, 3]), None);
        assert_eq!(sole([("h1", ""); 3], &[1]), None, "a single replica is not meant to survive");
    }

    #[test]
    fn only_members_and_the_voters_of_replicated_partitions_count() {
        let nodes = [("h1", "a"), ("h2", "a"), ("h3", "b"), ("h4", "c")];
        assert!(risks(&map(&nodes, &[&[1]])).is_empty(), "a single replica");
        let mut growing = map(&nodes, &[&[1, 2, 3]]);
        growing.partitions[0].replicas[1].role = Role::Joining;
        assert!(risks(&growing).is_empty());
        let mut shrunk = map(&[("h1", "a"), ("h2", "a"), ("h3", "a"), ("h4", "b")], &[&[1, 2, 3]]);
        assert_eq!(risks(&shrunk), ["zone a: [1]"]);
        shrunk.nodes[3].state = NodeState::Gone;
        assert!(risks(&shrunk).is_empty(), "all members are in one zone");
    }
}
