//! When a namespace takes over the name of another namespace (the former owner), the version
//! `Namespace::named_at` keeps the versions of the two apart.
//!
//! ```text
//!   a name changes its owner ── named_at, above the former owner's clocks ──> the namespace table ──> every node
//!       a leader raises the clock of the successor's partition to named_at before it answers a call
//!       a request by name is refused if its version or session is older
//! ```
//!
//! A leader raises its clock only once it has the new namespace table, which also makes it refuse
//! calls to the former owner. So the two namespaces have no version in common, even if they share a
//! partition.

use std::time::Duration;

use kontiki_raft::Group;
use kontiki_storage::system::access::{
    put_former_names, read_former_names, read_former_pinned_names,
};
use kontiki_types::namespace::{DRAFT_PREFIX, Namespaces};
use kontiki_types::{Bytes, CallError, ClockKind, KeyRange, NamespaceId, Op, Reject, Version};
use tokio::time::timeout;

use crate::state::this_node::ThisNode;

/// How far `named_at` is set ahead of this node's wall clock. The namespace that had the name
/// before accepts writes until its leaders have the new namespace table, and their wall clocks may
/// be ahead of this one.
const WALL_MARGIN_MS: u64 = 2000;
/// How far `named_at` is set ahead of the partition clocks of the namespace that had the name
/// before. A partition clock that is ahead of the wall clock advances only by its logical counter,
/// and one millisecond holds 65,536 versions. The margin is small because it accumulates if a name
/// is reassigned often.
const CLOCK_MARGIN_MS: u64 = 10;
/// The timeout for reading the partition clocks of the namespace that had the name before. Its
/// partitions may have no leader, which must not prevent the namespace from being replaced.
const CLOCKS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a call waits for the clock of its partition to be raised.
const RAISE_TIMEOUT: Duration = Duration::from_millis(400);

/// Completes a change to namespace `id` that has turned the namespace table `before` into `after`.
/// Sets the namespace's `named_at` if it has taken over another namespace's name and `has_versions`
/// is true (it is false for a pinned namespace). Returns the operation that records the names that
/// are no longer in use, if any.
pub(crate) async fn note(
    this: &ThisNode,
    system: &Group,
    (before, after): (&Namespaces, &mut Namespaces),
    id: NamespaceId,
    has_versions: bool,
) -> Result<Option<Op<Bytes>>, CallError> {
    let reader = system.reader().clone();
    let stored = this.disk.blocking(move || read_former_names(&reader)).await??;
    let last_owner = |name: &String| match before.named(name) {
        Some(owner) => Some(owner.id),
        None => stored.iter().find(|(freed, _)| freed == name).map(|(_, owner)| *owner),
    };
    let former = names(after, id).iter().filter_map(last_owner).find(|owner| *owner != id);
    if let Some(former) = former.filter(|_| has_versions) {
        let version = version_above(this, former).await;
        after.set_named_at(id, after.get(id).map_or(version, |own| own.named_at.max(version)));
    }
    let mut freed = stored.clone();
    freed.extend(names(before, id).into_iter().map(|name| (name, id)));
    freed.retain(|(name, _)| after.named(name).is_none());
    Ok((freed != stored).then(|| put_former_names(&freed)))
}

/// Refuses to give the pinned namespace `id` the name that another pinned one has had. Its revision
/// cannot be raised, so the etcd clients of that name could miss writes. A restore's draft is
/// exempt, because it starts above all earlier revisions.
pub(crate) async fn check_pinned_rename(
    this: &ThisNode,
    system: &Group,
    id: NamespaceId,
    (name, to): (&str, &str),
) -> Result<(), CallError> {
    let reader = system.reader().clone();
    let read = move || {
        read_former_names(&reader).and_then(|all| Ok((all, read_former_pinned_names(&reader)?)))
    };
    let (freed, pinned) = this.disk.blocking(read).await??;
    let was_of_another = freed.iter().any(|(former, owner)| former == to && *owner != id);
    if !was_of_another || pinned.iter().all(|former| former != to) || name.starts_with(DRAFT_PREFIX)
    {
        return Ok(());
    }

    let why = format!(
        "another pinned namespace was called {to}, so its etcd clients could see revisions go \
         backwards; copy the keys with `kontiki -n {name} backup --to DIR` and `kontiki restore \
         --from DIR --into {to}`, or choose another name"
    );
    Err(Reject::invalid(why).into())
}

fn names(table: &Namespaces, id: NamespaceId) -> Vec<String> {
    table
        .get(id)
        .into_iter()
        .flat_map(|one| one.aliases.iter().chain([&one.name]))
        .cloned()
        .collect()
}

/// Returns a version above every version that a namespace has issued, or will issue before all
/// nodes know of the change.
async fn version_above(this: &ThisNode, former: NamespaceId) -> Version {
    let newest = match this.network.client(this.network.allow(CLOCKS_TIMEOUT, 5)) {
        Ok(client) => {
            client.rpc().in_namespace(former).snapshot_version().await.unwrap_or_default()
        }
        Err(_) => Version::ZERO,
    };
    Version::from_ms((this.wall_ms() + WALL_MARGIN_MS).max(newest.ms() + CLOCK_MARGIN_MS))
}

/// Returns the version to which this replica must raise its clock, if it is the leader and its
/// clock is too low.
#[inline]
pub(crate) fn due(this: &ThisNode, group: &Group) -> Option<Version> {
    lacking(this, group).filter(|_| group.is_leader())
}

/// Returns the version that this replica's clock must reach before it serves a linearizable read,
/// or `None` if the clock is high enough.
#[inline]
pub(crate) fn lacking(this: &ThisNode, group: &Group) -> Option<Version> {
    if !this.access.tenants().is_used() {
        return None;
    }
    let policy = this.access.policy();
    let is_here = |id| {
        let own = group.descriptor();
        own.clock == ClockKind::Hybrid && own.range.overlaps(&KeyRange::namespace(id))
    };
    let (version, _) = policy.named_after(group.reader().clock()).find(|(_, id)| is_here(*id))?;
    Some(version)
}

/// Raises a partition's clock. A failure is ignored, because the partition may still be readable
/// and the next call tries again.
pub(crate) async fn raise(group: &Group, to: Version) {
    group.note_reached(to);
    let _ = timeout(RAISE_TIMEOUT, group.advance_clock(to)).await;
}

/// Periodically raises the clocks of idle partitions to `named_at`, because their followers serve
/// stale reads. Never returns.
pub(crate) async fn run(this: &ThisNode, every: Duration) {
    loop {
        this.dormancy.pause(every).await;
        for group in this.replicas.all() {
            if let Some(version) = due(this, &group) {
                raise(&group, version).await;
            }
        }
    }
}
