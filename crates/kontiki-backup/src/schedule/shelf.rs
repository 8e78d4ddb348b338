//! The backups that a schedule has in its location: which of them the next backup builds on, and which are removed.
//!
//! **Invariant:** only folders that this cluster's schedule has named are ever changed. The backups of a former cluster are kept,
//! so an empty or wrongly restored cluster cannot displace them with its own.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_types::{ClusterId, Error};

use super::name;
use crate::blocking::blocking;
use crate::catalog::{Found, chain_of};
use crate::format::chain::LINKS_MAX;
use crate::report::millis;
use crate::store::Location;
use crate::summary::Summary;
use crate::target::claimed::{remove_complete, remove_folders, remove_unfinished};

/// Which chains are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keep {
    /// This many of the newest chains.
    Chains(u32),
    /// The chains that are needed to restore any time within this period before now.
    For(Duration),
}

/// One listing of a schedule's location. An index refers to the same folder in `found` and `own`, and a higher index means a
/// newer backup.
pub(crate) struct Shelf {
    found: Vec<Found>,
    /// The start time of each backup that the schedule has written, and `None` for other folders.
    own: Vec<Option<u64>>,
    /// The cluster's clock at the time of the listing.
    pub now_ms: u64,
}

impl Shelf {
    pub(crate) fn new(found: Vec<Found>, cluster: ClusterId, now_ms: u64) -> Self {
        let is_of_cluster = |one: &Found| one.backup.as_ref().is_none_or(|backup| backup.manifest.cluster == cluster);
        let own = found.iter().map(|one| name::started_ms(&one.name, cluster).filter(|_| is_of_cluster(one))).collect();
        Self { found, own, now_ms }
    }

    /// Iterates over the schedule's own folders with their start times, newest first.
    fn newest_first(&self) -> impl Iterator<Item = (usize, u64)> {
        self.own.iter().enumerate().rev().filter_map(|(at, started_ms)| Some((at, (*started_ms)?)))
    }

    /// Returns the oldest backup in the chain of `at`, considering only the backups in this location.
    fn root(&self, at: usize) -> usize {
        chain_of(&self.found, at).last().unwrap_or(at)
    }

    fn is_full(&self, at: usize) -> bool {
        self.found[at].backup.as_ref().is_some_and(|backup| backup.manifest.base.is_none())
    }

    /// Whether the schedule may rely on a backup. The backup and the earlier ones in its chain must be whole, and unchanged since
    /// they were verified. Each must also have its `WRITER` file, because a backup without that file may be in the process of
    /// being removed.
    fn is_sound(&self, at: usize) -> bool {
        let is_intact = |link: usize| {
            let Found { problem, has_writer, is_modified, .. } = &self.found[link];
            self.own[link].is_some() && problem.is_none() && *has_writer && !*is_modified
        };
        chain_of(&self.found, at).all(is_intact) && self.is_full(self.root(at))
    }

    /// Iterates over the sound full backups, newest first.
    fn fulls(&self) -> impl Iterator<Item = (usize, u64)> {
        self.newest_first().filter(move |(at, _)| self.is_full(*at) && self.is_sound(*at))
    }

    /// Returns the schedule's newest whole backup, and its start time.
    pub(super) fn newest(&self) -> Option<(Summary, u64)> {
        let (at, started_ms) = self.newest_first().find(|(at, _)| self.found[*at].problem.is_none())?;
        let backup = self.found[at].backup.as_ref()?;
        Some((Summary::of(&backup.dir, &backup.manifest), started_ms))
    }

    /// Returns the time for the name of a new backup. Names increase even if the clock goes back.
    pub(crate) fn next_ms(&self) -> u64 {
        self.newest_first().next().map_or(0, |(_, started_ms)| started_ms + 1).max(self.now_ms)
    }

    /// Returns the base for the next backup, or the reason why the next backup must be a full one.
    pub(crate) fn base(&self, every: Duration, full_every: Duration, retention: Duration) -> Result<Location, &'static str> {
        let (at, _) =
            self.newest_first().find(|(at, _)| self.found[*at].has_manifest).ok_or("there is no backup of this cluster yet")?;
        let backup = self.found[at].backup.as_ref().filter(|_| self.is_sound(at));
        let backup = backup.ok_or("the newest backup, or an earlier one of its chain, is damaged or was changed")?;
        let full = self.fulls().next().filter(|(full, _)| *full == self.root(at));
        let (_, full_ms) = full.ok_or("the newest backup is not in the newest chain")?;
        let links = chain_of(&self.found, at).count();
        // Also estimate the chain's age from its length, which works even if the clock has gone back.
        let age_ms = self.now_ms.saturating_sub(full_ms).max(millis(every).saturating_mul(links as u64));
        if age_ms >= millis(full_every) {
            Err("a full backup is due")
        } else if links > LINKS_MAX {
            Err("the chain has reached its maximum length")
        } else if self.now_ms.saturating_sub(backup.manifest.version.ms()) >= millis(retention) {
            Err("the newest backup is older than the retention")
        } else {
            Ok(backup.dir.clone())
        }
    }

    /// Returns the unfinished backups that are older than a sound backup, or that have not been written to for the time `idle`.
    fn abandoned(&self, idle: Duration) -> Vec<&Found> {
        let newest = self.newest_first().map(|(at, _)| at).find(|at| self.is_sound(*at));
        let is_abandoned = |at: &usize| {
            let Found { has_manifest, modified_ms, .. } = &self.found[*at];
            !*has_manifest && (Some(*at) < newest || self.now_ms.saturating_sub(*modified_ms) >= millis(idle))
        };
        self.newest_first().map(|(at, _)| at).filter(is_abandoned).map(|at| &self.found[at]).collect()
    }

    /// Returns the backups of the chains that have expired, newest first. A chain is kept as long as a backup from outside the
    /// schedule builds on it.
    fn expired(&self, keep: Keep) -> Vec<Location> {
        let oldest_kept = match keep {
            Keep::Chains(count) => self.fulls().nth(count.saturating_sub(1) as usize),
            Keep::For(period) => self.fulls().find(|(_, started_ms)| started_ms.saturating_add(millis(period)) <= self.now_ms),
        };
        let Some((oldest_kept, _)) = oldest_kept else { return Vec::new() };
        let needed: BTreeSet<usize> =
            (0..self.found.len()).filter(|at| self.own[*at].is_none()).map(|at| self.root(at)).collect();
        let is_expired = |at: &usize| {
            let root = self.root(*at);
            self.found[*at].has_manifest && root < oldest_kept && !needed.contains(&root)
        };
        self.newest_first().map(|(at, _)| at).filter(is_expired).map(|at| self.found[at].dir.clone()).collect()
    }

    /// Removes abandoned and expired backups. It stops at the first failure, so a backup never outlives its base.
    pub(crate) async fn prune(&self, keep: Keep, idle: Duration) -> Result<(), Error> {
        for Found { dir, has_files, .. } in self.abandoned(idle) {
            let removed = dir.clone();
            if !*has_files {
                blocking(move || remove_folders(&removed)).await?;
            } else if blocking(move || remove_unfinished(&removed)).await? {
                tracing::info!("the unfinished backup {dir} is removed");
            } else {
                // Stop pruning. The backup was completed after the listing, and may build on a chain that seems to have expired.
                return Ok(());
            }
        }
        for dir in self.expired(keep) {
            let removed = dir.clone();
            blocking(move || remove_complete(&removed)).await?;
            tracing::info!("the expired backup {dir} is removed");
        }
        Ok(())
    }
}
