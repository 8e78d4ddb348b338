//! The names and quotas of namespaces, and their list, which is distributed with the access rules.

//   create ──> in use ── delete ──> deleted: callers are refused ── 24 h ──> gone: no record; leaders delete its keys
//                 ^──── undelete ─────┘
//
// Invariant: an id is never reused, so no caller can reach the keys or grants of a namespace
// that is gone (permanently removed).

mod change;
mod held;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::change::NamespaceChange;
pub use self::held::Remembered;
use crate::limits::{NAMESPACE_NAME_BYTES_MAX, NAMESPACE_WEIGHT_MAX};
use crate::{KeyRange, NamespaceId, Reject, Version, key};

/// The name of [`NamespaceId::DEFAULT`].
pub const DEFAULT_NAME: &str = "default";
/// The name of the namespace in which backup schedules hold their elections.
pub const BACKUP_ELECTIONS: &str = "kontiki.backup-schedule";
/// The start of the temporary name under which a restore fills a namespace.
pub const DRAFT_PREFIX: &str = "restoring-";
/// The id of the first namespace that is created.
const FIRST: NamespaceId = NamespaceId(2);
/// The `gone_at_ms` of an etcd-compatible namespace whose partition has not been created yet. Such
/// a namespace counts as deleted, but is never removed.
const RESERVED: u64 = u64::MAX;

/// Checks that `name` is a valid namespace name.
pub fn check_name(name: &str) -> Result<(), Reject> {
    crate::limits::check_name("namespace", name, NAMESPACE_NAME_BYTES_MAX)
}

/// The limits on a namespace's use of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Quotas {
    /// The limit on the total size of keys and values, in bytes, counting only the newest version
    /// of each key. Once the namespace reaches this size, puts are rejected.
    pub bytes: u64,
    /// Reads per second in the whole cluster. A read counts once for each 4 KiB that it returns.
    pub reads: u64,
    /// Writes per second in the whole cluster. A write counts once for each KiB.
    pub writes: u64,
    /// The namespace's share of a busy node, relative to the weights of other namespaces.
    pub weight: u32,
    /// For a pinned (etcd-compatible) namespace, the limit on the total size of its keys and values
    /// together with their uncompacted history, in bytes. Once the namespace reaches this size,
    /// puts are rejected until the history is compacted. The field is stored after the namespace's
    /// other fields.
    #[serde(skip, default = "unlimited")]
    #[doc(alias = "quota_backend_bytes")]
    pub total_bytes: u64,
}

fn unlimited() -> u64 {
    Quotas::UNLIMITED
}

impl Quotas {
    /// The value of `bytes`, `total_bytes`, `reads` or `writes` that sets no limit.
    pub const UNLIMITED: u64 = u64::MAX;

    /// Returns whether `bytes`, `reads` or `writes` is limited.
    pub fn has_limit(&self) -> bool {
        self.bytes.min(self.reads).min(self.writes) < Self::UNLIMITED
    }
}

/// No limits, and a weight of 1.
impl Default for Quotas {
    fn default() -> Self {
        Self {
            bytes: Self::UNLIMITED,
            reads: Self::UNLIMITED,
            writes: Self::UNLIMITED,
            weight: 1,
            total_bytes: Self::UNLIMITED,
        }
    }
}

/// New values for some quotas. The other quotas are unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
#[must_use]
pub struct QuotaChange {
    /// See [`Quotas::bytes`].
    pub bytes: Option<u64>,
    /// See [`Quotas::reads`].
    pub reads: Option<u64>,
    /// See [`Quotas::writes`].
    pub writes: Option<u64>,
    /// See [`Quotas::weight`].
    pub weight: Option<u32>,
    /// See [`Quotas::total_bytes`].
    // A retry is recognized by the hash of the encoded change, so a change without this field must
    // encode as it does on a node that runs an older release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total_bytes: Option<u64>,
}

impl QuotaChange {
    /// Sets [`Quotas::bytes`].
    pub fn bytes(self, bytes: u64) -> Self {
        Self { bytes: Some(bytes), ..self }
    }

    /// Sets [`Quotas::reads`].
    pub fn reads(self, reads: u64) -> Self {
        Self { reads: Some(reads), ..self }
    }

    /// Sets [`Quotas::writes`].
    pub fn writes(self, writes: u64) -> Self {
        Self { writes: Some(writes), ..self }
    }

    /// Sets [`Quotas::weight`].
    pub fn weight(self, weight: u32) -> Self {
        Self { weight: Some(weight), ..self }
    }

    /// Sets [`Quotas::total_bytes`].
    pub fn total_bytes(self, total_bytes: u64) -> Self {
        Self { total_bytes: Some(total_bytes), ..self }
    }

    /// Returns the quotas after this change.
    pub fn applied_to(self, old: Quotas) -> Result<Quotas, Reject> {
        if self.reads == Some(0) || self.writes == Some(0) {
            return Err(Reject::invalid(
                "a rate of 0 would make callers wait forever; give 1 or more, or revoke the right",
            ));
        }
        if let Some(weight) =
            self.weight.filter(|weight| !(1..=NAMESPACE_WEIGHT_MAX).contains(weight))
        {
            return Err(Reject::invalid(format!(
                "the weight is {weight}; give 1 to {NAMESPACE_WEIGHT_MAX}"
            )));
        }
        Ok(Quotas {
            bytes: self.bytes.unwrap_or(old.bytes),
            reads: self.reads.unwrap_or(old.reads),
            writes: self.writes.unwrap_or(old.writes),
            weight: self.weight.unwrap_or(old.weight),
            total_bytes: self.total_bytes.unwrap_or(old.total_bytes),
        })
    }
}

/// Creates a change that sets all quotas.
impl From<Quotas> for QuotaChange {
    fn from(Quotas { bytes, reads, writes, weight, total_bytes }: Quotas) -> Self {
        Self::default()
            .bytes(bytes)
            .reads(reads)
            .writes(writes)
            .weight(weight)
            .total_bytes(total_bytes)
    }
}

impl fmt::Display for QuotaChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = [
            ("bytes", self.bytes),
            ("reads", self.reads),
            ("writes", self.writes),
            ("weight", self.weight.map(u64::from)),
        ];
        let shown = all.into_iter().chain([("total bytes", self.total_bytes)]).filter_map(
            |(name, value)| match value? {
                Quotas::UNLIMITED => Some(format!("{name} unlimited")),
                value => Some(format!("{name} {value}")),
            },
        );
        f.write_str(&shown.collect::<Vec<_>>().join(", "))
    }
}

/// The record of one namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Namespace {
    /// Its id, which is the prefix of its internal keys.
    pub id: NamespaceId,
    /// Its name.
    pub name: String,
    /// Former names that still resolve to this namespace.
    pub aliases: Vec<String>,
    /// Its quotas.
    pub quotas: Quotas,
    /// If the namespace is deleted, the time at which its keys are removed, in ms since the Unix
    /// epoch.
    pub gone_at_ms: Option<u64>,
    /// The version at which this namespace took over a name from another namespace, or zero if it
    /// never did.
    ///
    /// This version is higher than all versions of the name's previous owner, and no higher than
    /// any version that callers get from this namespace afterwards. Callers that select the
    /// namespace by name may not use an older version or session. The field is stored after the
    /// other fields.
    #[serde(skip)]
    pub named_at: Version,
}

impl Namespace {
    /// Creates the record of a namespace that is not deleted and has no quotas.
    pub fn new(id: NamespaceId, name: impl Into<String>) -> Self {
        Self {
            id,
            name: name.into(),
            aliases: Vec::new(),
            quotas: Quotas::default(),
            gone_at_ms: None,
            named_at: Version::ZERO,
        }
    }

    /// Returns whether this is an etcd-compatible namespace whose partition has not been created
    /// yet.
    pub fn is_reserved(&self) -> bool {
        self.gone_at_ms == Some(RESERVED)
    }

    /// Returns whether `name` is the namespace's name or one of its aliases.
    pub fn is_called(&self, name: &str) -> bool {
        self.name == name || self.aliases.iter().any(|alias| alias == name)
    }
}

/// A namespace's resource usage, on one node or summed over all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// The estimated size, counted as for [`Quotas::bytes`].
    pub bytes: u64,
    /// The reads requested in the last second, counted as for [`Quotas::reads`].
    pub reads: u64,
    /// The writes requested in the last second, counted as for `Quotas::writes`.
    pub writes: u64,
    /// The CPU time in us per second, as estimated by the cost model for partition load.
    pub load_us: u64,
    /// The size counted as for [`Quotas::total_bytes`]. It is measured only if the namespace has
    /// that quota, and is 0 otherwise.
    pub total_bytes: u64,
    /// Whether `bytes` may be off by more than 20 %, because a leader has not measured or verified
    /// its part, or did not answer.
    pub is_size_unverified: bool,
    /// The part of `reads` that the quota has refused.
    pub refused_reads: u64,
    /// The part of `writes` that the quota has refused.
    pub refused_writes: u64,
}

impl std::ops::AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.reads = self.reads.saturating_add(other.reads);
        self.writes = self.writes.saturating_add(other.writes);
        self.load_us = self.load_us.saturating_add(other.load_us);
        self.total_bytes = self.total_bytes.saturating_add(other.total_bytes);
        self.is_size_unverified = self.is_size_unverified || other.is_size_unverified;
        self.refused_reads = self.refused_reads.saturating_add(other.refused_reads);
        self.refused_writes = self.refused_writes.saturating_add(other.refused_writes);
    }
}

/// The usage of each namespace that has any.
pub type Usages = BTreeMap<NamespaceId, Usage>;

/// One node's request for another node's namespace usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageQuery {
    /// Whether to report only namespaces that have a quota.
    pub only_limited: bool,
    /// The namespaces for which the node reports counted bytes instead of an estimate.
    pub fresh: Vec<NamespaceId>,
}

/// Selects the namespaces to list.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Selection {
    /// The namespace with this name, unless it is deleted.
    Named(String),
    /// All namespaces.
    All,
    /// All namespaces, with their usage.
    Measured,
}

/// The namespaces that a caller may use or observe, from the leader of the system partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NamespaceList {
    /// The version of the access rules, which also covers the namespace table.
    pub version: u64,
    /// The namespaces, sorted by id.
    pub namespaces: Vec<Namespace>,
    /// The namespaces' usage on the nodes that responded, if the caller requested usage.
    pub usages: Usages,
    /// The leader's wall clock, in ms since the Unix epoch.
    pub now_ms: u64,
}

/// All namespaces of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespaces {
    next: NamespaceId,
    /// Always contains `default`.
    records: BTreeMap<NamespaceId, Namespace>,
}

/// Only `default`, without limits.
impl Default for Namespaces {
    fn default() -> Self {
        Self::of(FIRST, [])
    }
}

impl Namespaces {
    /// Builds the table from stored records. The next namespace gets the id `next`.
    pub fn of(next: NamespaceId, stored: impl IntoIterator<Item = Namespace>) -> Self {
        let all = std::iter::once(Namespace::new(NamespaceId::DEFAULT, DEFAULT_NAME)).chain(stored);
        Self {
            next: next.max(FIRST),
            records: all.map(|namespace| (namespace.id, namespace)).collect(),
        }
    }

    /// The id of the next namespace.
    pub fn next(&self) -> NamespaceId {
        self.next
    }

    /// Whether a namespace was ever created, or `default` has quotas.
    pub fn is_used(&self) -> bool {
        self.next > FIRST || self.all().any(|namespace| namespace.quotas != Quotas::default())
    }

    /// Returns all namespaces in id order, including deleted namespaces.
    pub fn all(&self) -> impl Iterator<Item = &Namespace> {
        self.records.values()
    }

    /// Returns the namespace with this id.
    pub fn get(&self, id: NamespaceId) -> Option<&Namespace> {
        self.records.get(&id)
    }

    /// Sets [`Namespace::named_at`], if the namespace exists.
    pub fn set_named_at(&mut self, id: NamespaceId, version: Version) {
        if let Some(record) = self.records.get_mut(&id) {
            record.named_at = version;
        }
    }

    /// Returns the namespaces that have the quota [`Quotas::total_bytes`], each with that quota.
    pub(crate) fn total_quotas(&self) -> Vec<(NamespaceId, u64)> {
        self.all()
            .map(|one| (one.id, one.quotas.total_bytes))
            .filter(|(_, quota)| *quota != Quotas::UNLIMITED)
            .collect()
    }

    /// Sets [`Quotas::total_bytes`], if the namespace exists.
    pub(crate) fn set_total_quota(&mut self, id: NamespaceId, total_bytes: u64) {
        if let Some(record) = self.records.get_mut(&id) {
            record.quotas.total_bytes = total_bytes;
        }
    }

    /// Returns the namespace with this name or alias.
    pub fn named(&self, name: &str) -> Option<&Namespace> {
        self.all().find(|namespace| namespace.is_called(name))
    }

    /// Returns the namespaces that overlap a range of internal keys.
    pub fn within<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Namespace> {
        let from_first =
            self.records.range(key::namespace_of(&range.start)..).map(|(_, namespace)| namespace);
        from_first.take_while(|namespace| KeyRange::namespace(namespace.id).overlaps(range))
    }

    /// Returns whether the namespace is gone, meaning that its id was assigned and its record has
    /// been removed.
    pub fn is_gone(&self, id: NamespaceId) -> bool {
        (FIRST..self.next).contains(&id) && !self.records.contains_key(&id)
    }

    /// Returns the internal key ranges of the permanently removed namespaces, in order.
    pub fn gone(&self) -> impl Iterator<Item = KeyRange> {
        let ids = || self.records.keys().copied();
        let gaps = ids().zip(ids().skip(1).chain([self.next]));
        let gaps = gaps.map(|(before, after)| {
            KeyRange::new(KeyRange::namespace(before).end, key::internal(after, b""))
        });
        gaps.filter(|gap| !gap.is_empty())
    }
}

#[cfg(test)]
mod tests;
