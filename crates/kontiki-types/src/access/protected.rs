//! What etcd's authentication protects in a cluster that does not otherwise require authentication:
//! the keys of the pinned namespaces, and every way in which an unauthenticated caller could reach
//! them. Those ways are the calls of administrators and nodes, and the system keys.

use super::logins::Logins;
use super::need::Need;
use crate::namespace::{BACKUP_ELECTIONS, Namespaces};
use crate::{KeyRange, NamespaceId, PartitionId, Read};

/// The protected ranges of internal keys. There are none while etcd's authentication is disabled.
#[derive(Debug)]
pub(super) struct Protected(Vec<KeyRange>);

impl Protected {
    pub(super) fn of(logins: &Logins, namespaces: &Namespaces) -> Self {
        let pinned = logins.pinned().iter().copied().filter(|id| !namespaces.is_gone(*id));
        // Also protect the namespace of the backup elections. An unauthenticated caller that held
        // an election key could stop the scheduled backups of the protected keys.
        let elections = namespaces.named(BACKUP_ELECTIONS).map(|found| found.id);
        Self(
            pinned
                .chain(elections)
                .chain([NamespaceId::SYSTEM])
                .filter(|_| logins.enabled)
                .map(KeyRange::namespace)
                .collect(),
        )
    }

    fn has(&self, key: &[u8]) -> bool {
        self.0.iter().any(|own| own.contains(key))
    }

    /// Returns whether `range` overlaps the protected keys. Unlike `KeyRange::overlaps`, this also
    /// returns `true` for an empty range that starts at a protected key.
    fn touches(&self, range: &KeyRange) -> bool {
        self.0.iter().any(|own| own.contains(&range.start) || range.contains(&own.start))
    }

    pub(super) fn covers(&self, need: Need<'_>) -> bool {
        if self.0.is_empty() {
            return false;
        }
        match need {
            Need::Known | Need::Map | Need::Observe => false,
            Need::Node | Need::Admin | Need::Change(_) => true,
            Need::Partition(partition) | Need::Read(partition, Read::Clock) => {
                partition == PartitionId::SYSTEM
            }
            Need::Read(_, Read::Get { keys }) => keys.iter().any(|key| self.has(key)),
            Need::Read(_, Read::Scan(scan) | Read::Count(scan)) => self.touches(&scan.range),
            Need::Read(_, Read::Changes(changes)) => self.touches(&changes.range),
            Need::Write(write) => {
                write.ops.iter().any(|op| {
                    self.touches(&op.span())
                        || op.life().and_then(|life| life.at()).is_some_and(|at| self.has(at))
                }) || write.conditions.iter().any(|condition| self.touches(&condition.span()))
            }
            Need::WriteRange(range) => self.touches(range),
            // A pinned namespace has its own partition, so checking the start of the range
            // suffices. A partition that merely contains a namespace that is reserved for pinning
            // stays unprotected.
            Need::Within(range) | Need::WriteWithin(range) => self.has(&range.start),
        }
    }
}
