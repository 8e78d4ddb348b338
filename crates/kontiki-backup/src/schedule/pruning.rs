//! Removes the backups that a schedule no longer keeps.
//!
//! **Invariant:** only a good full backup lets chains go: one for itself, and a quarter of any
//! surplus. It names the newest of them in its manifest, so the limit holds across restarts and
//! leaders. A wrong clock or setting thus never empties the location at once.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use kontiki_types::Error;

use super::name;
use super::policy::Keep;
use super::shelf::Shelf;
use crate::blocking::blocking;
use crate::catalog::{DIFFERS, Found, PROVEN};
use crate::report::millis;
use crate::target::claimed::{remove_complete, remove_folders, remove_unfinished};

/// Each full backup removes this fraction of the surplus chains, rounded up.
const SURPLUS_DIVISOR: usize = 4;

/// The backups that are removed together.
struct Chain {
    /// The checksum of the first backup's name.
    id: u32,
    /// The indexes of the backups, oldest first.
    links: Vec<usize>,
    started_ms: u64,
    /// Whether the full backup is sound, and no proof of the chain has failed.
    is_good: bool,
}

impl Shelf {
    /// Returns the schedule's chains, oldest first. An increment whose full backup is unknown goes
    /// with the chain before it.
    fn chains(&self) -> Vec<Chain> {
        let mut chains = Vec::<Chain>::new();
        let mut by_root = HashMap::new();
        for (at, started_ms) in self.newest_first().rev() {
            let found = &self.found[at];
            let root = self.root(at);
            let number = *by_root.entry(root).or_insert_with(|| {
                let name = &self.found[root].name;
                if chains.is_empty() || name::is_full(name) {
                    let id = crc32fast::hash(name.as_bytes());
                    let is_good = self.is_sound(root);
                    chains.push(Chain { id, links: Vec::new(), started_ms, is_good });
                }
                chains.len() - 1
            });
            chains[number].links.push(at);
            chains[number].is_good &= !found.differs;
        }
        chains
    }

    /// Returns the chains that have expired at `now_ms`, oldest first, supposing that `coming` more
    /// good chains begin then. A chain is kept as long as a backup from outside the schedule builds
    /// on it.
    fn expired(&self, keep: Keep, coming: u32, now_ms: u64) -> Vec<Chain> {
        let needed: BTreeSet<usize> = (0..self.found.len())
            .filter(|at| self.own[*at].is_none())
            .map(|at| self.root(at))
            .collect();
        let is_old =
            |ms: u64| keep.period.is_zero() || ms.saturating_add(millis(keep.period)) <= now_ms;
        let mut expired = Vec::new();
        let mut newer = coming;
        let mut succeeded_ms = now_ms;
        for chain in self.chains().into_iter().rev() {
            // A chain from the future is at least as old as the one after it.
            let started_ms =
                if chain.started_ms > now_ms { succeeded_ms } else { chain.started_ms };
            let is_expired = newer >= keep.chains && is_old(started_ms) && is_old(succeeded_ms);
            if chain.is_good {
                newer += 1;
                succeeded_ms = started_ms;
            }
            if is_expired && !chain.links.iter().any(|at| needed.contains(at)) {
                expired.push(chain);
            }
        }
        expired.reverse();
        expired
    }

    /// Returns how many of the oldest of these expired chains have been replaced. A good full
    /// backup replaces the chain that it names, and all expired chains before that one.
    fn replaced(&self, expired: &[Chain]) -> usize {
        let named: BTreeSet<u32> = self
            .fulls()
            .filter_map(|(at, _)| self.found[at].backup.as_ref()?.manifest.origin().replaces)
            .collect();
        expired.iter().rposition(|chain| named.contains(&chain.id)).map_or(0, |at| at + 1)
    }

    /// Returns the id of the newest chain that the next full backup replaces.
    pub(crate) fn replaceable(&self, keep: Keep) -> Option<u32> {
        // The surplus is counted at the time of the last full backup, so a clock that is briefly
        // ahead does not add to it.
        let last_ms =
            self.fulls().next().map_or(self.now_ms, |(_, started_ms)| started_ms.min(self.now_ms));
        let extra = self.surplus_at(keep, last_ms).div_ceil(SURPLUS_DIVISOR);

        let expired = self.expired(keep, 1, self.now_ms);
        expired
            .iter()
            .skip(self.replaced(&expired))
            .take(1 + extra)
            .next_back()
            .map(|chain| chain.id)
    }

    /// Returns the number of chains that have expired at `now_ms`, and that no full backup has
    /// replaced.
    pub(super) fn surplus_at(&self, keep: Keep, now_ms: u64) -> usize {
        let expired = self.expired(keep, 0, now_ms);
        expired.len() - self.replaced(&expired)
    }

    /// Returns the unfinished backups that are older than the newest sound one, or were not written
    /// to for the time `idle`.
    fn abandoned(&self, idle: Duration) -> Vec<&Found> {
        let newest = self.newest_first().map(|(at, _)| at).find(|at| self.is_sound(*at));
        let is_abandoned = |at: &usize| {
            let Found { has_manifest, modified_ms, .. } = &self.found[*at];
            !*has_manifest
                && (Some(*at) < newest || self.now_ms.saturating_sub(*modified_ms) >= millis(idle))
        };
        (0..self.found.len())
            .rev()
            .filter(|at| self.own[*at].is_some())
            .filter(is_abandoned)
            .map(|at| &self.found[at])
            .collect()
    }

    /// Removes abandoned backups, and the expired chains that were replaced. It stops at the first
    /// failure, so a backup never outlives its base.
    pub(crate) async fn prune(&self, keep: Keep, idle: Duration) -> Result<(), Error> {
        for found in self.abandoned(idle) {
            let removed = found.dir.clone();
            if !found.has_files {
                blocking(move || remove_folders(&removed)).await?;
            } else if blocking(move || remove_unfinished(&removed)).await? {
                remove_verdicts(found).await?;
                tracing::info!("the unfinished backup {} is removed", found.dir);
            } else {
                // Stop pruning. The backup was completed after the listing, and may build on a
                // chain that seems to have expired.
                return Ok(());
            }
        }

        let mut chains = self.expired(keep, 0, self.now_ms);
        chains.truncate(self.replaced(&chains));
        for chain in chains {
            for at in chain.links.into_iter().rev() {
                let removed = self.found[at].dir.clone();
                blocking(move || remove_complete(&removed)).await?;
                remove_verdicts(&self.found[at]).await?;
                tracing::info!("the expired backup {} is removed", self.found[at].dir);
            }
        }
        Ok(())
    }
}

/// Removes the result of a proof, once the backup itself is gone.
async fn remove_verdicts(found: &Found) -> Result<(), Error> {
    if !found.is_proven && !found.differs {
        return Ok(());
    }
    let dir = found.dir.clone();
    blocking(move || {
        [PROVEN, DIFFERS]
            .iter()
            .try_for_each(|name| dir.join(name).remove())
            .and_then(|()| remove_folders(&dir))
    })
    .await
}
