//! Administrative changes to namespaces, and the limits on them.

use std::fmt;

use serde::Serialize;

use super::{Namespace, Namespaces, QuotaChange, Quotas, RESERVED, check_name};
use crate::limits::{NAMESPACE_ALIASES_MAX, NAMESPACE_KEPT_MS, NAMESPACES_MAX};
use crate::{NamespaceId, Reject};

/// One change to one namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub enum NamespaceChange {
    /// Creates an empty namespace.
    Create {
        /// Its name.
        name: String,
        /// Its quotas.
        quotas: QuotaChange,
    },
    /// Renames a namespace. Clients that have already resolved the name keep working.
    Rename {
        /// The namespace.
        name: String,
        /// The new name.
        to: String,
        /// Whether the former names stay valid as aliases.
        keep: bool,
    },
    /// Changes a namespace's quotas.
    SetQuotas {
        /// The namespace.
        name: String,
        /// The new values.
        quotas: QuotaChange,
    },
    /// Deletes a namespace. Calls to it are rejected, and its keys are removed after a day.
    Delete {
        /// The namespace.
        name: String,
        /// Whether to remove the keys and free the name immediately.
        now: bool,
    },
    /// Undoes a deletion.
    Undelete {
        /// The namespace.
        name: String,
    },
    /// Permanently removes a deleted namespace once it has been retained for a day. The leader of
    /// the system partition makes this change.
    Expire {
        /// The namespace.
        name: String,
    },
    /// Creates a pinned (etcd-compatible) namespace unless it exists. In the namespace table, this
    /// only reserves the name. Calls are rejected until the namespace has its own partition.
    Pin {
        /// Its name.
        name: String,
    },
    /// Makes a namespace that `Pin` has reserved available to callers. The leader of the system
    /// partition makes this change.
    Open {
        /// The namespace.
        name: String,
    },
    /// Atomically replaces a namespace with another, which takes over its names, quotas and grants.
    /// The replaced namespace is deleted under the name `replaced-ID`, and its keys are removed
    /// after a day.
    Replace {
        /// The namespace that is replaced.
        name: String,
        /// The namespace that takes its place. It loses its own names.
        with: String,
    },
    /// Like [`NamespaceChange::Pin`], but rejected if a pinned namespace had the name before. The
    /// etcd front end makes this change, so that it never serves an empty store in place of a store
    /// that was renamed or deleted.
    PinOnce {
        /// Its name.
        name: String,
    },
}

impl NamespaceChange {
    /// Returns the name of the namespace that the change applies to.
    pub fn name(&self) -> &str {
        match self {
            Self::Create { name, .. }
            | Self::Rename { name, .. }
            | Self::SetQuotas { name, .. }
            | Self::Delete { name, .. }
            | Self::Undelete { name }
            | Self::Expire { name }
            | Self::Pin { name }
            | Self::Open { name }
            | Self::Replace { name, .. }
            | Self::PinOnce { name } => name,
        }
    }

    /// Returns whether the change sets a limit in [`Quotas::total_bytes`], which needs a pinned
    /// namespace.
    pub fn limits_total_bytes(&self) -> bool {
        let (Self::Create { quotas, .. } | Self::SetQuotas { quotas, .. }) = self else {
            return false;
        };
        quotas.total_bytes.is_some_and(|quota| quota != Quotas::UNLIMITED)
    }

    /// Runs the checks that do not depend on the namespace table.
    pub fn check(&self) -> Result<(), Reject> {
        check_name(self.name())?;
        match self {
            Self::Rename { to: other, .. } | Self::Replace { with: other, .. } => check_name(other),
            Self::SetQuotas { quotas, .. } if *quotas == QuotaChange::default() => Err(
                Reject::invalid("the change sets no quota; give bytes, reads, writes or a weight"),
            ),
            Self::Create { quotas, .. } | Self::SetQuotas { quotas, .. } => {
                quotas.applied_to(Quotas::default()).map(drop)
            }
            Self::Delete { .. }
            | Self::Undelete { .. }
            | Self::Expire { .. }
            | Self::Pin { .. }
            | Self::Open { .. }
            | Self::PinOnce { .. } => Ok(()),
        }
    }

    /// Applies the change and returns the id of the namespace that was created, changed or removed.
    /// For a replacement, this is the id of the namespace that takes over. On error, the table is
    /// unchanged.
    pub fn apply(&self, table: &mut Namespaces, now_ms: u64) -> Result<NamespaceId, Reject> {
        self.check()?;
        let mut record = match self {
            Self::Create { name, .. } | Self::Pin { name } | Self::PinOnce { name } => {
                created(table, name)?
            }
            _ => self.find(table)?.clone(),
        };

        let id = record.id;
        let name = self.name();
        match self {
            Self::Create { quotas, .. } | Self::SetQuotas { quotas, .. } => {
                record.quotas = quotas.applied_to(record.quotas)?
            }
            Self::Rename { to, keep, .. } => rename(table, &mut record, to, *keep)?,
            Self::Delete { now: false, .. } => {
                record.gone_at_ms = record.gone_at_ms.or(Some(now_ms + NAMESPACE_KEPT_MS))
            }
            Self::Undelete { .. } if record.is_reserved() => {
                return Err(Reject::invalid(format!(
                    "the namespace {name} is being pinned; start a node with --etcd, which \
                     completes that"
                )));
            }
            Self::Undelete { .. } => record.gone_at_ms = None,
            Self::Pin { .. } | Self::PinOnce { .. } => record.gone_at_ms = Some(RESERVED),
            Self::Replace { with, .. } => return replace(table, record, with, now_ms),
            Self::Open { .. } => {
                record.gone_at_ms = record.gone_at_ms.filter(|at_ms| *at_ms != RESERVED)
            }
            Self::Expire { .. } if record.gone_at_ms.is_none_or(|at_ms| at_ms > now_ms) => {
                return Err(Reject::invalid(format!(
                    "the namespace {name} is not due for removal; delete it"
                )));
            }
            Self::Delete { now: true, .. } | Self::Expire { .. } => {
                table.records.remove(&id);
                return Ok(id);
            }
        }

        table.next = table.next.max(NamespaceId(id.0 + 1));
        table.records.insert(id, record);
        Ok(id)
    }

    /// Returns the error with which [`NamespaceChange::PinOnce`] is rejected.
    pub fn freed_name(name: &str) -> Reject {
        Reject::invalid(format!(
            "the pinned namespace {name} was renamed or deleted; undo that, restore or import into \
             it, or create an empty one: kontiki namespace create {name} --pinned"
        ))
    }

    fn find<'t>(&self, table: &'t Namespaces) -> Result<&'t Namespace, Reject> {
        let name = self.name();
        match table.named(name) {
            None => Err(Reject::invalid(format!(
                "there is no namespace {name}; `kontiki namespace list` lists the namespaces"
            ))),
            Some(found)
                if found.id == NamespaceId::DEFAULT && !matches!(self, Self::SetQuotas { .. }) =>
            {
                Err(Reject::invalid(format!(
                    "the namespace {name} is built in: only its quotas can be changed"
                )))
            }
            Some(found) => Ok(found),
        }
    }
}

fn created(table: &Namespaces, name: &str) -> Result<Namespace, Reject> {
    check_free(table, name)?;
    if table.records.len() >= NAMESPACES_MAX {
        let why = format!(
            "the cluster has {NAMESPACES_MAX} namespaces, which is the limit; delete one with --now"
        );
        return Err(Reject::invalid(why));
    }
    // The highest id is not used, because its key range would have no upper bound.
    if table.next.0 == u32::MAX {
        return Err(Reject::invalid(
            "the cluster has run out of namespace ids; restore it from a backup",
        ));
    }
    Ok(Namespace::new(table.next, name))
}

fn check_free(table: &Namespaces, name: &str) -> Result<(), Reject> {
    let why = match table.named(name) {
        None => return Ok(()),
        Some(other) if other.gone_at_ms.is_some() => {
            format!(
                "{name} is the name of a deleted namespace; undelete it, or free the name: kontiki \
                 namespace delete {name} --now"
            )
        }
        Some(other) if other.name != name => {
            format!(
                "{name} is an alias of the namespace {}; choose another name, or rename that \
                 without --keep",
                other.name
            )
        }
        Some(_) => format!("the namespace {name} exists already; choose another name"),
    };
    Err(Reject::invalid(why))
}

fn rename(table: &Namespaces, record: &mut Namespace, to: &str, keep: bool) -> Result<(), Reject> {
    if !record.is_called(to) {
        check_free(table, to)?;
    }
    let former = std::mem::replace(&mut record.name, to.to_owned());
    record.aliases.push(former);
    record.aliases.retain(|alias| keep && alias != to);
    match record.aliases.len() {
        ..=NAMESPACE_ALIASES_MAX => Ok(()),
        count => Err(Reject::invalid(format!(
            "that would make {count} former names, the limit is {NAMESPACE_ALIASES_MAX}; rename it \
             without --keep"
        ))),
    }
}

fn replace(
    table: &mut Namespaces,
    old: Namespace,
    with: &str,
    now_ms: u64,
) -> Result<NamespaceId, Reject> {
    let may_succeed = |found: &&Namespace| {
        found.gone_at_ms.is_none() && ![old.id, NamespaceId::DEFAULT].contains(&found.id)
    };
    let Some(id) = table.named(with).filter(may_succeed).map(|found| found.id) else {
        let name = &old.name;
        return Err(Reject::invalid(format!(
            "{with} cannot replace {name}; name another namespace that exists and is not built in"
        )));
    };
    if old.is_reserved() {
        return Err(Reject::invalid(format!(
            "the namespace {} is being pinned; try again when that is done",
            old.name
        )));
    }
    let name = format!("replaced-{}", old.id);
    check_free(table, &name)?;
    let gone_at_ms = old.gone_at_ms.or(Some(now_ms + NAMESPACE_KEPT_MS));
    table
        .records
        .insert(old.id, Namespace { name, aliases: Vec::new(), gone_at_ms, ..old.clone() });
    table.records.insert(id, Namespace { id, gone_at_ms: None, ..old });
    Ok(id)
}

/// Formats the change for the audit log.
impl fmt::Display for NamespaceChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { name, quotas } if *quotas == QuotaChange::default() => {
                write!(f, "create namespace {name}")
            }
            Self::Create { name, quotas } => write!(f, "create namespace {name} with {quotas}"),
            Self::Rename { name, to, keep: false } => write!(f, "rename namespace {name} to {to}"),
            Self::Rename { name, to, keep: true } => {
                write!(f, "rename namespace {name} to {to}, and keep its former names")
            }
            Self::SetQuotas { name, quotas } => {
                write!(f, "set the quotas of namespace {name}: {quotas}")
            }
            Self::Delete { name, now: false } => write!(f, "delete namespace {name}"),
            Self::Delete { name, now: true } => write!(f, "delete namespace {name} with its keys"),
            Self::Undelete { name } => write!(f, "undelete namespace {name}"),
            Self::Expire { name } => write!(f, "remove the deleted namespace {name} with its keys"),
            Self::Replace { name, with } => write!(f, "replace namespace {name} with {with}"),
            Self::Pin { name } | Self::PinOnce { name } => {
                write!(f, "create the pinned namespace {name}")
            }
            Self::Open { name } => write!(f, "open the pinned namespace {name}"),
        }
    }
}
