//! The ids of clusters that are created from a list of members.
//!
//! ```text
//!   derived   a hash of the name and the list (UUID version 5)   every member can compute it, and starts with it
//!   unique    its first 6 bytes, then random bits (version 8)    chosen by the first voter when it creates the cluster
//! ```
//!
//! A cluster that is wiped and recreated with the same options thus gets a different id, and a
//! member can still tell from an id alone whether that cluster was created with the same member
//! list as its own. A cluster that was created by version 0.1.0 may have kept its derived id.

use kontiki_types::{ClusterId, NodeId, StoreId};
use uuid::Uuid;

/// The UUID namespace of derived ids.
const CLUSTER_NAMES: Uuid = Uuid::from_u128(0x6b6f_6e74_696b_692d_636c_7573_7465_7273);
/// The number of leading bytes that a unique id shares with the derived id: those before the UUID's
/// version field.
const SHARED_BYTES: usize = 6;
const DERIVED_VERSION: usize = 5;

/// Derives an id from a cluster's name and founding members, so all nodes with the same options
/// compute the same id. A new cluster replaces it with a unique id.
pub(crate) fn cluster_id(name: &str, members: &[(NodeId, String)]) -> ClusterId {
    let mut text = format!("{}:{name}", name.len());
    let mut members = members.to_vec();
    members.sort();
    for (id, address) in members {
        text.push_str(&format!(";{}={address}", id.0));
    }
    ClusterId(Uuid::new_v5(&CLUSTER_NAMES, text.as_bytes()).into_bytes())
}

/// Returns the unique id of a new cluster. The first voter's store id supplies the random bits.
pub(crate) fn unique(derived: ClusterId, store: StoreId) -> ClusterId {
    let mut bytes = store.0;
    bytes[..SHARED_BYTES].copy_from_slice(&derived.0[..SHARED_BYTES]);
    ClusterId(uuid::Builder::from_custom_bytes(bytes).into_uuid().into_bytes())
}

/// Whether a cluster id is derived from the cluster's name and member list, rather than unique.
pub(crate) fn is_derived(id: ClusterId) -> bool {
    Uuid::from_bytes(id.0).get_version_num() == DERIVED_VERSION
}

/// Whether a cluster began as one node, as every restored one does. Only such a cluster has a
/// random UUID as its id.
pub(crate) fn began_alone(cluster: ClusterId) -> bool {
    Uuid::from_bytes(cluster.0).get_version() == Some(uuid::Version::Random)
}

/// Whether two clusters were created with the same name and members.
pub(crate) fn have_same_list(one: ClusterId, other: ClusterId) -> bool {
    one.0[..SHARED_BYTES] == other.0[..SHARED_BYTES]
}

/// Whether two ids may name the same cluster: they are equal, or one is the derived id that the
/// other has replaced.
pub(crate) fn may_be_same(one: ClusterId, other: ClusterId) -> bool {
    one == other || (have_same_list(one, other) && is_derived(one) != is_derived(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unique_id_matches_its_own_list_and_no_other_cluster() {
        let members = [(NodeId(1), "a:1".to_owned()), (NodeId(2), "b:1".to_owned())];
        let derived = cluster_id("kontiki", &members);
        let [first, second] = [1, 2].map(|byte| unique(derived, StoreId([byte; 16])));
        assert!(is_derived(derived) && !is_derived(first));
        assert!(
            may_be_same(derived, first)
                && may_be_same(second, derived)
                && may_be_same(first, first)
        );
        assert!(!may_be_same(first, second), "the same list, created twice");
        assert!(!may_be_same(cluster_id("other", &members), first));
        assert_eq!(
            unique(ClusterId([0xaa; 16]), StoreId([0x11; 16])).to_string(),
            "aaaaaaaa-aaaa-8111-9111-111111111111"
        );
    }
}
