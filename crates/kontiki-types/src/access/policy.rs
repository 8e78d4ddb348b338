//! Authorizes calls against the access rules, as if authentication were on. The node chooses
//! whether to enforce the decision.
//!
//! **Invariant:** the matches over reads, operations and conditions have no catch-all arm, so a new
//! kind does not compile until it states which right it requires.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::caller::{Caller, Fingerprint, ROOT};
use super::change::AccessChange;
use super::grant::{Ranges, Right};
use super::logins::Logins;
use super::need::Need;
use super::protected::Protected;
use super::report::relative_time;
use super::rules::{AuthorityId, Rules, User, UserKey, authorities_of, set_authorities};
use crate::encoding::{self, DecodeError};
use crate::namespace::Namespaces;
use crate::{
    Condition, Denial, Denied, KeyRange, NamespaceId, NodeId, Op, PartitionId, Read, StoreId,
    Version, Write, key,
};

/// The inputs to an authorization decision other than the rules. Each method is called only if its
/// result matters.
pub trait Facts {
    /// The wall clock, in ms since the Unix epoch.
    fn now_ms(&self) -> u64;
    /// Returns the node that owned this data directory, if that node is no longer a member.
    fn former_member(&self, store: StoreId) -> Option<NodeId>;
    /// Returns whether this public key is also the authorizing node's own. Nodes that share a
    /// certificate cannot be told apart.
    fn is_own(&self, key: Fingerprint) -> bool;
    /// Returns whether the authorizing node trusts this authority.
    fn trusts(&self, authority: AuthorityId) -> bool;
}

/// One version of the rules and namespaces, indexed for fast authorization.
#[derive(Debug)]
pub struct Policy {
    rules: Rules,
    namespaces: Namespaces,
    /// The namespaces that have taken over another namespace's name, each with the version at which
    /// it did so, in ascending order.
    namings: Vec<(Version, NamespaceId)>,
    logins: Logins,
    protected: Protected,
    /// The cluster's users, and the etcd accounts that belong to no such user, sorted by name.
    users: Vec<Rights>,
    /// Maps each public key's fingerprint to its owner's index in `users`, and to the key.
    keys: BTreeMap<Fingerprint, (usize, UserKey)>,
}

#[derive(Debug)]
struct Rights {
    name: String,
    read: Ranges,
    write: Ranges,
    admin: Ranges,
    is_admin: bool,
    observes: bool,
}

/// An authenticated caller.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'p>(Kind<'p>);

#[derive(Clone, Copy, Debug)]
enum Kind<'p> {
    Unlimited,
    Root,
    Node,
    Removed(NodeId),
    User(&'p Rights),
}

impl Policy {
    /// Builds the policy of a cluster whose only namespace is `default`.
    pub fn new(rules: Rules) -> Self {
        Self::with_logins(rules, Namespaces::default(), Logins::default())
    }

    /// Builds a policy, and adds the permissions of etcd's roles to the grants of their users.
    /// Grants in permanently removed namespaces are dropped here, because no single write could
    /// remove them from all users.
    pub fn with_logins(mut rules: Rules, namespaces: Namespaces, logins: Logins) -> Self {
        for user in rules.users.values_mut() {
            user.grants.retain(|grant| !grant.namespace().is_some_and(|id| namespaces.is_gone(id)));
        }
        let names: BTreeSet<&String> = rules.users.keys().chain(logins.accounts.keys()).collect();
        let users =
            names.iter().map(|name| Rights::of(name, rules.users.get(*name), &logins)).collect();
        let numbered =
            names.iter().enumerate().filter_map(|(at, name)| Some((at, rules.users.get(*name)?)));
        let keys = numbered
            .flat_map(|(at, user)| user.keys.iter().map(move |key| (key.fingerprint, (at, *key))));
        let keys = keys.collect();
        let protected = Protected::of(&logins, &namespaces);
        let mut namings: Vec<_> = namespaces
            .all()
            .map(|one| (one.named_at, one.id))
            .filter(|(at, _)| *at > Version::ZERO)
            .collect();
        namings.sort_unstable();
        Self { keys, users, rules, namespaces, namings, logins, protected }
    }

    /// Encodes the policy in the format that nodes send and store. The rules come first. The
    /// namespace table follows unless it is still in its initial state, and then the versions at
    /// which namespaces took over a name, the quotas `total_bytes`, etcd's accounts and roles, and
    /// the authorities of the users' keys. Empty parts at the end are left out.
    pub fn encode(&self) -> Vec<u8> {
        let totals = self.namespaces.total_quotas();
        if let Some(authorities) =
            authorities_of(self.rules.users.values().flat_map(|user| &user.keys))
        {
            return encoding::encode(&(
                &self.rules,
                &self.namespaces,
                &self.namings,
                totals,
                &self.logins,
                authorities,
            ));
        }
        if self.logins.is_used() {
            return encoding::encode(&(
                &self.rules,
                &self.namespaces,
                &self.namings,
                totals,
                &self.logins,
            ));
        }
        if !totals.is_empty() {
            return encoding::encode(&(&self.rules, &self.namespaces, &self.namings, totals));
        }
        if !self.namings.is_empty() {
            return encoding::encode(&(&self.rules, &self.namespaces, &self.namings));
        }
        if self.namespaces.is_used() {
            encoding::encode(&(&self.rules, &self.namespaces))
        } else {
            encoding::encode(&self.rules)
        }
    }

    /// Decodes the output of [`Policy::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        encoding::decode_parts(bytes, |parts| {
            let mut rules: Rules = parts.required()?;
            let mut namespaces: Namespaces = parts.or_default()?;
            for (version, id) in parts.or_default::<Vec<_>>()? {
                namespaces.set_named_at(id, version);
            }
            for (id, quota) in parts.or_default::<Vec<_>>()? {
                namespaces.set_total_quota(id, quota);
            }

            let logins = parts.or_default()?;
            let keys = rules.users.values_mut().flat_map(|user| &mut user.keys);
            set_authorities(keys, parts.or_default()?);
            Ok(Self::with_logins(rules, namespaces, logins))
        })
    }

    /// etcd's accounts and roles.
    pub fn logins(&self) -> &Logins {
        &self.logins
    }

    /// Returns whether etcd's authentication requires the rules to be enforced on a call, even if
    /// the cluster does not otherwise require authentication.
    pub fn protects(&self, need: Need<'_>) -> bool {
        self.protected.covers(need)
    }

    /// Returns the namespaces that took over another namespace's name at a version above `clock`,
    /// each with that version, newest first.
    pub fn named_after(&self, clock: Version) -> impl Iterator<Item = (Version, NamespaceId)> {
        self.namings.iter().rev().copied().take_while(move |(version, _)| *version > clock)
    }

    /// The namespaces.
    pub fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// The rules.
    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Authenticates a caller by finding the matching user or node.
    pub fn identify(&self, caller: &Caller, facts: &impl Facts) -> Result<Subject<'_>, Denied> {
        let found = match caller {
            Caller::Anonymous => {
                Err("this cluster takes no caller without a key: give the client the cluster's \
                     secret, a certificate or a token (kontiki user add NAME)"
                    .to_owned())
            }
            Caller::Key(key) => match self.keys.get(key) {
                Some((_, UserKey { expires_ms: Some(end), .. })) if *end <= facts.now_ms() => {
                    Err(format!(
                        "the key {key} expired {}: get a new token (kontiki user add NAME)",
                        relative_time(*end, facts.now_ms())
                    ))
                }
                Some((_, UserKey { authority: Some(authority), .. }))
                    if !facts.trusts(*authority) =>
                {
                    Err(format!(
                        "the key {key} was issued under a secret that is no longer in use: get a \
                         new token (kontiki user add NAME)"
                    ))
                }
                Some((at, _)) => Ok(Kind::User(&self.users[*at])),
                None => Err(format!(
                    "no user of this cluster has the key {key}: get a new token (kontiki user add \
                     NAME)"
                )),
            },
            Caller::Certified(names) => {
                names.iter().find_map(|name| self.named(name)).ok_or_else(|| {
                    let name = key::display(names.first().map_or("", String::as_str).as_bytes());
                    format!(
                        "the certificate names `{name}`, which is not a user or node of this \
                         cluster: add the user (kontiki user add NAME --no-token), or give the \
                         nodes --node-names that cover it"
                    )
                })
            }
            Caller::ActingAs(name) => self.named(name).ok_or_else(|| {
                format!("there is no user `{}` to act as", key::display(name.as_bytes()))
            }),
            Caller::Node { store: Some(store), .. } => {
                Ok(facts.former_member(*store).map_or(Kind::Node, Kind::Removed))
            }
            Caller::Node { store: None, key } => Ok(self
                .rules
                .head
                .revoked
                .get(key)
                .copied()
                .filter(|_| !facts.is_own(*key))
                .map_or(Kind::Node, Kind::Removed)),
        };
        found.map(Subject).map_err(|why| Denial::Unauthenticated.because(why))
    }

    fn named(&self, name: &str) -> Option<Kind<'_>> {
        if name == ROOT {
            return Some(Kind::Root);
        }
        self.users
            .binary_search_by(|user| user.name.as_str().cmp(name))
            .ok()
            .map(|at| Kind::User(&self.users[at]))
    }

    /// Checks that a message that claims to be from `node` and `store` arrived over a connection
    /// from that node.
    pub fn check_sender(
        &self,
        caller: &Caller,
        node: NodeId,
        store: StoreId,
        facts: &impl Facts,
    ) -> Result<(), Denied> {
        self.identify(caller, facts)?.check(Need::Node)?;
        let bound = &self.rules.head.node_keys;
        let is_another = match caller {
            Caller::Node { store: Some(certified), .. } => *certified != store,
            // Accept a public key that belongs to no member. It comes from a renewed certificate,
            // which the cluster is about to register.
            Caller::Node { store: None, key } => {
                bound.get(&node).is_some_and(|own| !own.contains(key))
                    && bound.values().any(|keys| keys.contains(key))
                    && !facts.is_own(*key)
            }
            _ => true,
        };
        if is_another {
            let why = format!(
                "a message from {node} came with the certificate of another node: give each node \
                 its own"
            );
            return Err(Denial::PermissionDenied.because(why));
        }
        Ok(())
    }
}

impl<'p> Subject<'p> {
    /// The subject without restrictions: a caller inside a node's own process, or any caller if
    /// authentication is off.
    pub const UNLIMITED: Self = Self(Kind::Unlimited);

    /// Returns the name used in the audit log and in metrics. Nodes get names that are not valid
    /// user names.
    pub fn name(self) -> &'p str {
        match self.0 {
            Kind::Unlimited | Kind::Root => ROOT,
            Kind::Node => "(node)",
            Kind::Removed(_) => "(removed node)",
            Kind::User(user) => &user.name,
        }
    }

    /// Returns whether the subject has all rights regardless of grants, and so may call on behalf
    /// of others.
    pub fn is_trusted(self) -> bool {
        matches!(self.0, Kind::Unlimited | Kind::Root | Kind::Node)
    }

    /// Checks that the subject has the permission that a call requires.
    pub fn check(self, need: Need<'_>) -> Result<(), Denied> {
        let allowed = match (self.0, need) {
            (Kind::Removed(_), Need::Map) => Ok(()),
            (Kind::Removed(node), _) => {
                return Err(Denial::Unauthenticated.because(format!(
                    "this certificate belongs to {node}, which was removed: a new node needs an \
                     empty directory and a new key"
                )));
            }
            (Kind::Root, Need::Node) => Err(ONLY_NODES.to_owned()),
            (Kind::Unlimited | Kind::Root | Kind::Node, _) => Ok(()),
            (Kind::User(user), need) => user.check(need),
        };
        allowed.map_err(|what| {
            Denial::PermissionDenied.because(format!("{} may not {what}", self.name()))
        })
    }
}

const ONLY_NODES: &str =
    "make the calls of a node: its certificate is not that of a node (see --node-names)";

impl Rights {
    fn of(name: &str, user: Option<&User>, logins: &Logins) -> Self {
        let mut grants = user.map(|user| user.grants.clone()).unwrap_or_default();
        grants.extend(logins.is_admin(name).then(|| Right::Admin.everywhere()));
        let of_roles = |for_reads: bool| -> Vec<KeyRange> {
            let giving = logins
                .permissions(name)
                .filter(|one| if for_reads { one.reads } else { one.writes });
            giving.flat_map(|one| logins.pinned().iter().map(move |id| one.range(*id))).collect()
        };
        let is_admin = grants.contains(&Right::Admin.everywhere());
        Self {
            name: name.to_owned(),
            read: Ranges::of(&grants, Right::Read, of_roles(true)),
            write: Ranges::of(&grants, Right::Write, of_roles(false)),
            admin: Ranges::of(&grants, Right::Admin, Vec::new()),
            observes: is_admin || grants.contains(&Right::Observe.everywhere()),
            is_admin,
        }
    }

    /// Checks that this user has the permission that a call requires. The error says what the user
    /// may not do, and why.
    fn check(&self, need: Need<'_>) -> Result<(), String> {
        let unless =
            |allowed: bool, what: &str| if allowed { Ok(()) } else { Err(what.to_owned()) };
        match need {
            Need::Known | Need::Map => Ok(()),
            Need::Node => Err(ONLY_NODES.to_owned()),
            Need::Observe => {
                unless(self.observes, "see the state of the cluster: it lacks observe")
            }
            Need::Change(
                AccessChange::Grant { grants, .. } | AccessChange::Revoke { grants, .. },
            ) if !self.is_admin => grants.iter().try_for_each(|grant| match grant.right() {
                Right::Read | Right::Write if self.admin.has_all(&grant.range()) => Ok(()),
                Right::Read | Right::Write => {
                    Err(format!("grant or revoke {grant}: it lacks admin there"))
                }
                Right::Admin | Right::Observe => self.check(Need::Admin),
            }),
            Need::Admin | Need::Change(_) => {
                unless(self.is_admin, "administer the cluster: it lacks admin on the whole store")
            }
            Need::Partition(PartitionId::SYSTEM) => Err("use the system partition".to_owned()),
            Need::Partition(_) => unless(
                !self.read.is_empty() || !self.write.is_empty(),
                "read or write: it has no grant on any key",
            ),
            Need::Read(partition, read) => match read {
                Read::Get { keys } if keys.is_empty() => self.check(Need::Partition(partition)),
                Read::Get { keys } => {
                    keys.iter().try_for_each(|key| on_key(&self.read, Right::Read, key))
                }
                Read::Scan(scan) | Read::Count(scan) => {
                    on_range(&self.read, Right::Read, &scan.range)
                }
                Read::Changes(changes) => on_range(&self.read, Right::Read, &changes.range),
                Read::Clock => self.check(Need::Partition(partition)),
            },
            Need::Write(write) => self.check_write(write),
            Need::WriteRange(range) => on_range(&self.write, Right::Write, range),
            Need::WriteWithin(range) => {
                unless(self.write.has_any(&whole_namespaces(range)), "write in that namespace")
            }
            Need::Within(range) => {
                let whole = whole_namespaces(range);
                unless(
                    self.read.has_any(&whole) || self.write.has_any(&whole),
                    "use that partition: it has no grant in its namespaces",
                )
            }
        }
    }

    fn check_write(&self, write: &Write<Bytes>) -> Result<(), String> {
        write.ops.iter().try_for_each(|op| match op {
            Op::DeleteRange { .. } | Op::Append { .. } => {
                on_range(&self.write, Right::Write, &op.span())
            }
            // This needs read access because the result reveals the value.
            Op::Add { key, .. } => on_key(&self.write, Right::Write, key)
                .and_then(|()| on_key(&self.read, Right::Read, key)),
            _ => on_key(&self.write, Right::Write, op.key()),
        })?;

        // Without this check, a caller could fill another caller's lease with keys.
        write
            .ops
            .iter()
            .filter_map(|op| op.life()?.at())
            .try_for_each(|at| on_key(&self.write, Right::Write, at))?;
        write.conditions.iter().try_for_each(|condition| match condition {
            Condition::Exists { key }
            | Condition::Absent { key }
            | Condition::VersionIs { key, .. }
            | Condition::VersionAbove { key, .. }
            | Condition::VersionBelow { key, .. } => {
                if self.write.has(key) {
                    Ok(())
                } else {
                    on_key(&self.read, Right::Read, key)
                }
            }
            // This needs read access because a failure reveals a key in the range.
            Condition::Unchanged { .. } => on_range(&self.read, Right::Read, &condition.span()),
            // This needs read access because a caller could use the condition to guess a value.
            Condition::ValueIs { key, .. } => on_key(&self.read, Right::Read, key),
        })
    }
}

/// Widens a range to cover the whole of every namespace that it overlaps.
fn whole_namespaces(range: &KeyRange) -> KeyRange {
    let end = match key::split_internal(&range.end) {
        Some((last, [_, ..])) => KeyRange::namespace(last).end,
        _ => range.end.clone(),
    };
    KeyRange::new(key::internal(key::namespace_of(&range.start), b""), end)
}

fn on_key(granted: &Ranges, right: Right, key: &[u8]) -> Result<(), String> {
    if granted.has(key) {
        Ok(())
    } else {
        Err(format!("{right} {}: it lacks {right} there", shown(key, "``")))
    }
}

fn on_range(granted: &Ranges, right: Right, range: &KeyRange) -> Result<(), String> {
    if granted.has_all(range) {
        return Ok(());
    }
    let start = shown(&range.start, "the first key");
    let end = shown(&range.end, "the last key");
    Err(format!("{right} from {start} to {end}: it lacks {right} on keys of that range"))
}

/// Formats an internal key as the caller wrote it.
fn shown(internal: &[u8], if_empty: &str) -> String {
    match key::split_internal(internal) {
        Some((_, user)) if !user.is_empty() => format!("`{}`", key::display(user)),
        _ => if_empty.to_owned(),
    }
}
