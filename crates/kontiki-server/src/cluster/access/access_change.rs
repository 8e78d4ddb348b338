//! Changes access rules and namespaces. Runs on the leader of the system partition. Each change is
//! one conditional write, which fails if the rules have changed since the change was authorized.

mod logins;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use kontiki_raft::Group;
use kontiki_storage::system;
use kontiki_storage::system::access::{
    head_is, put_former_pinned_names, put_head, read_former_pinned_names, set_namespace, set_user,
};
use kontiki_tls::{authority_id, sha256};
use kontiki_types::access::{
    AccessChange, Fingerprint, Grant, Mode, Need, Policy, Rules, RulesHead,
};
use kontiki_types::logins::Logins;
use kontiki_types::namespace::{Namespace, NamespaceChange, Namespaces};
use kontiki_types::{
    Bytes, CallError, ClusterLevel, Condition, Level, NamespaceId, NodeId, Op, PartitionMap,
    Reject, encoding,
};
use serde::Serialize;

pub(crate) use self::logins::change_logins;
use self::logins::note_pinned;
use crate::cluster::access::{clocks, succession};
use crate::cluster::members::{changes, replication};
use crate::cluster::system::audit;
use crate::cluster::system::survey::Statuses;
use crate::cluster::system::system_write::{newest, write, write_if};
use crate::state::map::holds_pinned;
use crate::state::origin::Origin;
use crate::state::this_node::ThisNode;
use crate::state::{Access, Disk};

/// The number of recent changes that are remembered to detect retries. It is more than the number
/// of changes expected between a caller's first attempt and its retry.
const RECENT_MAX: usize = 256;
/// The maximum number of users whose keys get their authority in one write.
const BOUND_AT_ONCE: usize = 64;

/// Applies a change, unless an identical one was applied after rules version `after`. Returns the
/// version of the rules that contains the change.
pub(crate) async fn change(
    this: &ThisNode,
    origin: &Origin,
    change: &AccessChange,
    after: u64,
) -> Result<u64, CallError> {
    change.check()?;
    let _one_at_a_time = this.access.begin_change().await;
    let system = newest(this).await?;
    let policy = Arc::clone(&this.access.policy());
    this.authorizer.authorize(origin, "Access/Change", Need::Change(change))?;

    let table = policy.namespaces();
    let hash = hash_of(change);
    if let Some(version) = made(&policy.rules().head, hash, after)? {
        return Ok(version);
    }

    if let Some(id) =
        change.grants().iter().filter_map(Grant::namespace).find(|id| table.get(*id).is_none())
    {
        return Err(Reject::invalid(format!(
            "there is no namespace {id}; `kontiki namespace list` lists the namespaces"
        ))
        .into());
    }

    if this.access.is_always_closed
        && matches!(change, AccessChange::SetMode { mode: Mode::Open | Mode::Rehearsing, .. })
    {
        let remedy =
            "first restart each node with KONTIKI_INSECURE=1, or with `NodeBuilder::insecure`";
        return Err(Reject::invalid(format!(
            "the cluster stays closed, because {} has credentials; {remedy}",
            this.node
        ))
        .into());
    }

    let mut conditions = Vec::new();
    if let AccessChange::SetMode { mode: Mode::Closed, force } = change {
        let map = this.system.read(&system).await?.map;
        check_closing(this, origin, &map, *force).await?;
        conditions.push(Condition::Absent { key: system::node_key(map.next_node()) });
    }

    let rules = change.apply(policy.rules().clone(), this.wall_ms())?;
    let ops = change.user().map(|name| set_user(name, rules.users.get(name))).into_iter().collect();
    let mut logins = policy.logins().clone();
    if let AccessChange::RemoveUser { user } = change {
        logins.remove_account(user);
    }
    let next = Next {
        rules,
        table: table.clone(),
        logins,
        conditions,
        ops,
        hash,
        text: change.described(table),
    };
    next.write(this, origin, &system, &policy).await
}

/// Like [`change`], for a namespace.
pub(crate) async fn change_namespace(
    this: &ThisNode,
    origin: &Origin,
    change: &NamespaceChange,
    after: u64,
) -> Result<u64, CallError> {
    change_namespace_if(this, origin, change, after, |_| true).await
}

/// Deletes a namespace that was reserved to become a pinned (etcd-compatible) namespace, unless its
/// name has been given to another namespace meanwhile.
pub(crate) async fn release_reservation(
    this: &ThisNode,
    origin: &Origin,
    reserved: &Namespace,
) -> Result<u64, CallError> {
    let delete = NamespaceChange::Delete { name: reserved.name.clone(), now: true };
    let is_unchanged = |table: &Namespaces| table.named(&reserved.name) == Some(reserved);
    change_namespace_if(this, origin, &delete, this.access.version(), is_unchanged).await
}

/// Makes the change only if `is_expected` returns true for the namespace table that it would be
/// applied to.
async fn change_namespace_if(
    this: &ThisNode,
    origin: &Origin,
    change: &NamespaceChange,
    after: u64,
    is_expected: impl FnOnce(&Namespaces) -> bool,
) -> Result<u64, CallError> {
    change.check()?;
    let is_replacement = matches!(change, NamespaceChange::Replace { .. });

    let _one_at_a_time = this.access.begin_change().await;
    let system = newest(this).await?;
    let policy = Arc::clone(&this.access.policy());
    this.authorizer.authorize(origin, "Namespaces/Change", Need::Admin)?;
    let mut table = policy.namespaces().clone();

    // The tag in the hashed value keeps its encoding distinct from that of an `AccessChange`.
    let hash = hash_of(&("namespace", change));
    if let Some(version) = made(&policy.rules().head, hash, after)? {
        return Ok(version);
    }

    if !is_expected(&table) {
        return Err(CallError::unavailable("the namespace has changed meanwhile; ask again"));
    }

    let begins_grace_period =
        is_replacement || matches!(change, NamespaceChange::Delete { now: false, .. });
    let now_ms =
        if begins_grace_period { clocks::period_start_ms(this).await } else { this.wall_ms() };
    let id = change.apply(&mut table, now_ms)?;
    let mut ops = Vec::new();
    let is_pinned = table.get(id).is_some_and(Namespace::is_reserved)
        || holds_pinned(&this.system.read(&system).await?.map, id);
    if change.limits_total_bytes() && !is_pinned {
        let why = "only a pinned (etcd-compatible) namespace has a quota of total bytes; limit \
                   this one with --bytes";
        return Err(Reject::invalid(format!("cannot {change}: {why}")).into());
    }
    if is_pinned && let NamespaceChange::Rename { name, to, .. } = change {
        succession::check_pinned_rename(this, &system, id, (name, to)).await?;
    }
    ops.extend(
        succession::note(this, &system, (policy.namespaces(), &mut table), id, !is_pinned).await?,
    );

    ops.extend(set_namespace(&table, id));
    let replaced =
        policy.namespaces().named(change.name()).filter(|_| is_replacement).map(|old| old.id);
    let factors = this.system.read(&system).await?.replication;
    ops.extend(replication::follow(&factors, id, table.get(id).is_none(), replaced));

    let rules = policy.rules().clone();
    let mut logins = policy.logins().clone();
    if logins.is_used() {
        note_pinned(&mut logins, &table, None);
    }

    let mut next =
        Next { rules, table, logins, conditions: Vec::new(), ops, hash, text: change.to_string() };
    if let Some(before) = policy.namespaces().named(change.name()) {
        let map = this.system.read(&system).await?.map;
        let is_pinned = |id| holds_pinned(&map, id);
        if is_replacement {
            if is_pinned(before.id) != is_pinned(id) {
                let why = format!(
                    "cannot {change}: only one of them is pinned; delete {} first, or choose \
                     another",
                    before.name
                );
                return Err(Reject::invalid(why).into());
            }
            next.pass_on(before.id, id);
        } else if is_pinned(before.id) && !before.is_reserved() {
            next.note_freed_names(&this.disk, &system, before).await?;
        }
    }
    next.write(this, origin, &system, &policy).await
}

/// Returns the former names of pinned (etcd-compatible) namespaces.
pub(crate) async fn former_pinned_names(
    disk: &Disk,
    system: &Group,
) -> Result<Vec<String>, CallError> {
    let reader = system.reader().clone();
    Ok(disk.blocking(move || read_former_pinned_names(&reader)).await??)
}

fn hash_of(change: &impl Serialize) -> u64 {
    sha256(&encoding::encode(change)).first_chunk().map_or(0, |first| u64::from_le_bytes(*first))
}

/// Returns the rules version that a change with this hash created, if such a change was applied
/// after version `after`.
fn made(head: &RulesHead, hash: u64, after: u64) -> Result<Option<u64>, Reject> {
    let found = head.recent.iter().find(|(version, made)| *version > after && *made == hash);
    if found.is_none() && head.recent.len() == RECENT_MAX && after < head.recent[0].0 - 1 {
        return Err(Reject::invalid(format!(
            "more than {RECENT_MAX} other changes were made meanwhile; check the current state, \
             and try again"
        )));
    }
    Ok(found.map(|(version, _)| *version))
}

/// The rules and namespaces after a change, and the conditions and operations that store the
/// change.
struct Next {
    rules: Rules,
    table: Namespaces,
    logins: Logins,
    conditions: Vec<Condition<Bytes>>,
    ops: Vec<Op<Bytes>>,
    hash: u64,
    /// The description of the change in the audit log.
    text: String,
}

impl Next {
    /// Completes the replacement of namespace `old` by `new`: stores the old namespace's record,
    /// and moves the users' grants on it to the new one.
    fn pass_on(&mut self, old: NamespaceId, new: NamespaceId) {
        let [record, _next_id] = set_namespace(&self.table, old);
        self.ops.push(record);
        let is_moved = |grant: &Grant| grant.namespace() == Some(old);
        for (name, user) in
            self.rules.users.iter_mut().filter(|(_, user)| user.grants.iter().any(is_moved))
        {
            for grant in user.grants.iter_mut().filter(|grant| is_moved(grant)) {
                *grant = grant.clone().within(new);
            }
            user.grants.sort();
            user.grants.dedup();
            self.ops.push(set_user(name, Some(user)));
        }
    }

    /// Records the names that a pinned namespace loses in this change, for
    /// [`NamespaceChange::PinOnce`]. `before` is the namespace before the change.
    async fn note_freed_names(
        &mut self,
        disk: &Disk,
        system: &Group,
        before: &Namespace,
    ) -> Result<(), CallError> {
        let all = before.aliases.iter().chain([&before.name]);
        let freed: Vec<String> =
            all.filter(|name| self.table.named(name).is_none()).cloned().collect();
        if !freed.is_empty() {
            let mut names = former_pinned_names(disk, system).await?;
            names.retain(|name| !freed.contains(name));
            names.extend(freed);
            self.ops.push(put_former_pinned_names(&names));
        }
        Ok(())
    }

    /// Writes the change as the rules version that follows `before`, and returns the new version.
    async fn write(
        mut self,
        this: &ThisNode,
        origin: &Origin,
        system: &Group,
        before: &Policy,
    ) -> Result<u64, CallError> {
        if self.logins != *before.logins() {
            self.ops.extend(system::access::change_logins(before.logins(), &self.logins));
        }
        let before = &before.rules().head;
        let RulesHead { version, recent, .. } = &mut self.rules.head;
        *version += 1;
        recent.push((*version, self.hash));
        recent.drain(..recent.len().saturating_sub(RECENT_MAX));
        self.conditions.push(head_is(before));
        self.ops.push(put_head(&self.rules.head));
        audit::write(
            this,
            system,
            (&this.authorizer.caller_name(origin), &self.text),
            self.conditions,
            self.ops,
        )
        .await?;
        this.access.adopt(Policy::with_logins(self.rules, self.table, self.logins));
        Ok(before.version + 1)
    }
}

/// Checks that requiring authentication locks out neither a member nor the caller.
async fn check_closing(
    this: &ThisNode,
    origin: &Origin,
    map: &PartitionMap,
    force: bool,
) -> Result<(), Reject> {
    let refused =
        |why: String| Reject::invalid(format!("the cluster is not closed, because {why}"));
    check_members(this, map, force, "start it, or close with --force").await.map_err(refused)?;
    let lockout = |_| {
        refused(
            "this caller would be locked out; call with the secret (--secret-file), the \
             certificate of root, or as a user with admin"
                .to_owned(),
        )
    };
    this.authorizer.as_if_closed(origin, Need::Admin).map(drop).map_err(lockout)
}

/// Checks that every member can prove that it is a node. `if_silent` is the advice about a member
/// that does not answer.
async fn check_members(
    this: &ThisNode,
    map: &PartitionMap,
    force: bool,
    if_silent: &str,
) -> Result<(), String> {
    let members: Vec<_> = map.nodes.iter().filter(|node| node.state.is_member()).collect();
    let statuses = join_all(members.iter().map(|node| changes::answer(this, node))).await;
    for (node, status) in members.iter().map(|node| node.id).zip(statuses) {
        match status.map(|status| (status.access.has_tls, status.access.distrusted)) {
            None if !force => return Err(format!("{node} does not answer; {if_silent}")),
            Some((false, _)) => {
                return Err(format!(
                    "{node} speaks no TLS; restart it with the secret or a certificate"
                ));
            }
            Some((true, Some(why))) => return Err(format!("{node} would be locked out; {why}")),
            None | Some((true, None)) => {}
        }
    }
    Ok(())
}

/// Revokes the certificate keys that the previous cluster had revoked. Used by a node that is being
/// restored and is the only voter.
pub(crate) async fn revoke_keys(
    this: &ThisNode,
    keys: &BTreeMap<Fingerprint, NodeId>,
) -> Result<(), CallError> {
    let system = newest(this).await?;
    let before = this.access.policy().rules().head.clone();
    let mut head = RulesHead { version: before.version + 1, ..before.clone() };
    head.revoked.extend(keys);
    write(&system, vec![head_is(&before)], vec![put_head(&head)]).await
}

/// Registers the public keys of the members' certificate files, so that removing a node can revoke
/// its key.
pub(crate) async fn register_keys(access: &Access, system: &Group, statuses: &Statuses) {
    let used = statuses.iter().filter_map(|(node, status)| {
        Some((node.id, status.as_ref().ok()?.access.certificate_key?))
    });
    let used: Vec<_> = used.collect();
    if used.is_empty() {
        return;
    }
    let before = access.policy().rules().head.clone();
    let mut head = before.clone();
    used.into_iter().for_each(|(node, key)| head.bind(node, key));

    if head != before {
        head.version += 1;
        if let Err(error) = write_if(system, vec![head_is(&before)], vec![put_head(&head)]).await {
            tracing::info!(%error, "the keys of the members could not be registered yet");
        }
    }
}

/// Binds the tokens that have no authority to that of the newest secret, so that they end with it.
/// They were issued before the cluster had a secret, or at a lower cluster level.
pub(crate) async fn bind_tokens(access: &Access, level: &ClusterLevel, system: &Group) {
    let policy = Arc::clone(&access.policy());
    let Rules { head: before, users } = policy.rules();
    let unbound =
        users.iter().filter(|(_, user)| user.keys.iter().any(|key| key.authority.is_none()));
    let unbound: Vec<_> = unbound.take(BOUND_AT_ONCE).collect();
    if unbound.is_empty() || !level.allows(Level::OLDEST) {
        return;
    }
    let Some(authority) = authority_id(&access.own().authority) else { return };
    let Some(_one_at_a_time) = access.try_begin_change() else { return };

    let mut ops = vec![put_head(&RulesHead { version: before.version + 1, ..before.clone() })];
    for (name, user) in unbound {
        let mut user = user.clone();
        user.keys.iter_mut().for_each(|key| key.authority = key.authority.or(Some(authority)));
        ops.push(set_user(name, Some(&user)));
    }
    if let Err(error) = write_if(system, vec![head_is(before)], ops).await {
        tracing::info!(%error, "the tokens could not be bound to the secret yet");
    }
}
