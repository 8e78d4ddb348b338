//! Changes etcd's accounts and roles, which are part of the access rules.

use std::collections::BTreeSet;
use std::sync::Arc;

use kontiki_storage::system;
use kontiki_storage::system::access::set_user;
use kontiki_types::access::Need;
use kontiki_types::logins::{LoginChange, Logins};
use kontiki_types::namespace::Namespaces;
use kontiki_types::{CallError, Condition, NamespaceId, PartitionMap, Reject, key};

use super::{Next, check_members, hash_of, made, newest};
use crate::state::origin::Origin;
use crate::state::this_node::ThisNode;

/// Like [`super::change`], for etcd's accounts and roles. A change that has no effect is not
/// written.
pub(crate) async fn change_logins(
    this: &ThisNode,
    origin: &Origin,
    change: &LoginChange,
    after: u64,
) -> Result<u64, CallError> {
    let _one_at_a_time = this.access.begin_change().await;
    let system = newest(this).await?;
    let policy = Arc::clone(&this.access.policy());
    this.authorizer.authorize(origin, "Access/ChangeLogins", Need::Admin)?;
    let before = policy.rules();

    // The tag in the hashed value keeps its encoding distinct from that of other changes.
    let hash = hash_of(&("logins", change));
    if let Some(version) = made(&before.head, hash, after)? {
        return Ok(version);
    }

    let mut logins = policy.logins().clone();
    let mut rules = before.clone();
    let token_key =
        kontiki_tls::login::new_key().map_err(|error| CallError::unavailable(error.to_string()))?;
    let is_changed = change.apply(&mut logins, &mut rules, token_key)?;
    let map = this.system.read(&system).await?.map;
    let mut conditions = Vec::new();
    if matches!(change, LoginChange::Enable | LoginChange::Protect | LoginChange::MayProtect)
        && !this.access.is_protected()
    {
        check_enabling(this, origin, &map, *change != LoginChange::Enable).await?;
        conditions.push(Condition::Absent { key: system::node_key(map.next_node()) });
    }

    if !is_changed {
        return Ok(before.head.version);
    }

    let table = policy.namespaces().clone();
    let pinned = map.partitions.iter().filter(|partition| partition.is_pinned());
    note_pinned(
        &mut logins,
        &table,
        pinned.map(|partition| key::namespace_of(&partition.range.start)),
    );

    let added = rules.users.iter().filter(|(name, _)| !before.users.contains_key(*name));
    let mut ops: Vec<_> = added.map(|(name, user)| set_user(name, Some(user))).collect();
    ops.extend(
        before
            .users
            .keys()
            .filter(|name| !rules.users.contains_key(*name))
            .map(|name| set_user(name, None)),
    );
    let next = Next { rules, table, logins, conditions, ops, hash, text: change.to_string() };
    let version = next.write(this, origin, &system, &policy).await?;

    // Read the change back to confirm that this node's access rules are current. Until then, this
    // node would answer unauthenticated callers with `Unavailable`.
    let _ = this.system.read(&system).await;
    Ok(version)
}

/// Adds `found` and the reserved namespaces to the pinned namespaces of `logins`, and drops the
/// namespaces that are missing from `table`. A namespace is thus protected as soon as it is
/// reserved, before it can hold a key.
pub(super) fn note_pinned(
    logins: &mut Logins,
    table: &Namespaces,
    found: impl IntoIterator<Item = NamespaceId>,
) {
    let mut pinned: BTreeSet<NamespaceId> = logins.pinned().iter().copied().chain(found).collect();
    pinned.extend(
        table.all().filter(|namespace| namespace.is_reserved()).map(|namespace| namespace.id),
    );
    pinned.retain(|id| table.get(*id).is_some());
    logins.set_pinned(pinned);
}

/// Checks that the members of an open (unauthenticated) cluster can authenticate each other. With
/// `keeps_caller`, also checks that the caller can authenticate.
async fn check_enabling(
    this: &ThisNode,
    origin: &Origin,
    map: &PartitionMap,
    keeps_caller: bool,
) -> Result<(), Reject> {
    let refused = |why: String| {
        Reject::invalid(format!(
            "etcd's authentication is not enabled, because it must protect the nodes' own port \
             too, and {why}"
        ))
    };
    if map.nodes.iter().filter(|node| node.state.is_member()).count() > 1 {
        check_members(this, map, false, "start it").await.map_err(refused)?;
    }
    if keeps_caller && this.authorizer.as_if_closed(origin, Need::Admin).is_err() {
        let why = "this caller would be locked out there; give the nodes a secret or certificates, \
                   and call with the secret (--secret-file), the certificate of root, or as a user \
                   with admin";
        return Err(refused(why.to_owned()));
    }
    Ok(())
}
