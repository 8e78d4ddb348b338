//! Creates pinned namespaces (etcd-compatible, in a single partition) and drops their compacted
//! history. Creation runs on the leader of the system partition, and history is dropped by the
//! leader of the namespace's partition.
//!
//! ```text
//!   reserve the name ── split its keys off, as a pinned partition ── open it to callers
//! ```
//!
//! **Invariant:** no caller writes to a namespace before it is pinned, because its revision counter
//! must not start below the versions of existing rows. An interrupted step leaves the namespace
//! reserved, and the next call resumes from there.
//!
//! Only the new partition (child) that a split creates can be pinned. If other splits have already
//! separated the reserved key range, the reservation is released, and the next call reserves the
//! name with a new namespace id.

use kontiki_raft::Group;
use kontiki_types::access::Need;
use kontiki_types::namespace::NamespaceChange;
use kontiki_types::pinned::{Body, Change, PinnedStep};
use kontiki_types::{CallError, KeyRange, Reject};

use crate::cluster::access::access_change::{
    change_namespace, former_pinned_names, release_reservation,
};
use crate::cluster::reshape::Repartitioner;
use crate::cluster::system::system_write::newest;
use crate::state::map::holds_pinned;
use crate::state::origin::Origin;
use crate::state::this_node::ThisNode;

/// Creates a pinned namespace unless it exists. Returns the version of the rules that contains it.
/// With `only_once`, creation is refused if a pinned namespace had the name before.
pub(crate) async fn pin(
    this: &ThisNode,
    origin: &Origin,
    name: &str,
    only_once: bool,
) -> Result<u64, CallError> {
    this.authorizer.authorize(origin, "Namespaces/Change", Need::Admin)?;

    let _one_at_a_time = this.repartitioning.begin_pinning().await;
    let system = newest(this).await?;
    let change =
        async |change| change_namespace(this, origin, &change, this.access.version()).await;
    let known = || this.access.policy().namespaces().named(name).cloned();
    if known().is_none() {
        if only_once
            && former_pinned_names(&this.disk, &system).await?.iter().any(|former| former == name)
        {
            return Err(NamespaceChange::freed_name(name).into());
        }
        change(NamespaceChange::Pin { name: name.to_owned() }).await?;
    }

    let namespace = known()
        .ok_or_else(|| CallError::unavailable("the namespace has changed meanwhile; ask again"))?;
    let keys = KeyRange::namespace(namespace.id);
    if namespace.is_reserved() {
        if Repartitioner::new(this, &system)?.pin(&keys).await? {
            return change(NamespaceChange::Open { name: name.to_owned() }).await;
        }
        release_reservation(this, origin, &namespace).await?;
        return Err(CallError::unavailable("another split happened first; ask again"));
    }

    if namespace.gone_at_ms.is_some() {
        let why = format!(
            "the namespace {name} is deleted; undelete it, or free the name: kontiki namespace \
             delete {name} --now"
        );
        return Err(Reject::invalid(why).into());
    }

    if !holds_pinned(&this.system.read(&system).await?.map, namespace.id) {
        let why = format!(
            "the namespace {name} exists and is not pinned; rename it, or choose another name \
             (--etcd-namespace)"
        );
        return Err(Reject::invalid(why).into());
    }
    Ok(this.access.version())
}

/// Drops all compacted history, one log entry at a time. If leadership is lost meanwhile, the next
/// compaction drops the rest.
pub(crate) async fn trim(group: &Group) -> Result<(), CallError> {
    while group.change_pinned(PinnedStep { request: None, change: Change::Trim }).await?.body
        == Ok(Body::Trimmed(false))
    {}
    Ok(())
}
