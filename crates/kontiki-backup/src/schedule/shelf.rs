//! The backups that a schedule has in its location, and which of them the next backup builds on.
//!
//! **Invariant:** only folders that this cluster's schedule has named in its present history count
//! as its own. Other backups are kept, so an empty, reverted or wrongly restored cluster cannot
//! displace them.

use std::time::Duration;

use kontiki_types::ClusterId;

use super::name;
use crate::catalog::history::histories;
use crate::catalog::{Found, chain_of};
use crate::format::chain::LINKS_MAX;
use crate::report::millis;
use crate::store::Location;
use crate::summary::Summary;

/// One listing of a schedule's location. An index refers to the same folder in `found` and `own`,
/// which are sorted by name.
pub(crate) struct Shelf {
    pub(super) found: Vec<Found>,
    /// The start time of each of the schedule's own backups, and `None` for other folders.
    pub(super) own: Vec<Option<u64>>,
    /// The indexes of the own backups that have a manifest, in the order in which they were taken.
    order: Vec<usize>,
    pub(super) has_other_histories: bool,
    /// Whether another history in the location belongs to the same cluster.
    is_reverted: bool,
    /// The cluster's clock at the time of the listing.
    pub now_ms: u64,
}

impl Shelf {
    pub(crate) fn new(found: Vec<Found>, cluster: ClusterId, history: u32, now_ms: u64) -> Self {
        let all = histories(&found);
        // The backups of older releases record no history, and are continued unless the cluster has
        // another.
        let is_alone = all.iter().filter(|one| one.cluster == cluster).count() == 1;
        let (present, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| {
            one.cluster == cluster && (one.id == history || (is_alone && one.sequences.is_none()))
        });
        let has_other_histories = !others.is_empty();
        let is_reverted = others.iter().any(|other| other.cluster == cluster);
        let mut own: Vec<_> =
            found.iter().map(|one| name::started_ms(&one.name, cluster)).collect();
        others.iter().flat_map(|other| &other.members).for_each(|member| own[member.at] = None);
        let mut order: Vec<usize> =
            present.iter().flat_map(|one| &one.members).map(|member| member.at).collect();
        order.retain(|at| own[*at].is_some());
        // Only its name places a backup whose manifest is unreadable, and the name does not give
        // the history.
        for (at, _) in
            found.iter().enumerate().filter(|(_, one)| one.has_manifest && one.backup.is_none())
        {
            own[at] = own[at].filter(|_| !is_reverted);
            if own[at].is_some() {
                order.insert(
                    order.iter().rposition(|other| *other < at).map_or(0, |before| before + 1),
                    at,
                );
            }
        }
        Self { found, own, order, has_other_histories, is_reverted, now_ms }
    }

    /// Iterates over the schedule's own complete backups with their start times, newest first.
    pub(super) fn newest_first(&self) -> impl DoubleEndedIterator<Item = (usize, u64)> {
        self.order.iter().rev().filter_map(|at| Some((*at, self.own[*at]?)))
    }

    /// Returns the newest of those backups that meets a condition, and its start time.
    pub(super) fn newest_with(&self, is_wanted: impl Fn(&Found) -> bool) -> Option<(&Found, u64)> {
        self.newest_first()
            .map(|(at, started_ms)| (&self.found[at], started_ms))
            .find(|(found, _)| is_wanted(found))
    }

    /// Returns the oldest backup in the chain of `at`, considering only the backups in this
    /// location.
    pub(super) fn root(&self, at: usize) -> usize {
        chain_of(&self.found, at).last().unwrap_or(at)
    }

    fn is_full(&self, at: usize) -> bool {
        self.found[at].backup.as_ref().is_some_and(|backup| backup.manifest.base.is_none())
    }

    /// Whether the schedule may rely on a backup. The backup and the earlier ones in its chain must
    /// be whole, and unchanged since they were verified. Each must also have its `WRITER` file,
    /// because a backup without that file may be in the process of being removed.
    pub(super) fn is_sound(&self, at: usize) -> bool {
        let is_intact = |link: usize| {
            let Found { problem, has_writer, is_modified, .. } = &self.found[link];
            self.own[link].is_some() && problem.is_none() && *has_writer && !*is_modified
        };
        chain_of(&self.found, at).all(is_intact) && self.is_full(self.root(at))
    }

    /// Iterates over the sound full backups, newest first.
    pub(super) fn fulls(&self) -> impl Iterator<Item = (usize, u64)> {
        self.newest_first().filter(move |(at, _)| self.is_full(*at) && self.is_sound(*at))
    }

    /// Returns the schedule's newest whole backup, and its start time.
    pub(super) fn newest(&self) -> Option<(Summary, u64)> {
        let (found, started_ms) = self.newest_with(|found| found.problem.is_none())?;
        let backup = found.backup.as_ref()?;
        Some((Summary::of(&backup.dir, &backup.manifest), started_ms))
    }

    /// Returns the base for the next backup, or the reason why the next backup must be a full one.
    pub(crate) fn base(
        &self,
        every: Duration,
        full_every: Duration,
        retention: Duration,
    ) -> Result<Location, &'static str> {
        let (at, _) = self.newest_first().next().ok_or(if self.is_reverted {
            "the cluster was reverted to a state from before its newest backup"
        } else {
            "there is no backup of this cluster yet"
        })?;
        let backup = self.found[at].backup.as_ref().filter(|_| self.is_sound(at));
        let backup = backup.ok_or(
            "the newest backup, or an earlier one of its chain, is damaged or was changed",
        )?;
        let full = self.fulls().next().filter(|(full, _)| *full == self.root(at));
        let (_, full_ms) = full.ok_or("the newest backup is not in the newest chain")?;
        let links = chain_of(&self.found, at).count();
        // Also estimate the chain's age from its length, which works even if the clock has gone
        // back.
        let age_ms =
            self.now_ms.saturating_sub(full_ms).max(millis(every).saturating_mul(links as u64));
        if age_ms >= millis(full_every) {
            Err("a full backup is due")
        } else if links > LINKS_MAX {
            Err("the chain has reached its maximum length")
        } else if self.now_ms.saturating_sub(backup.manifest.time_ms()) >= millis(retention) {
            Err("the newest backup is older than the retention")
        } else {
            Ok(backup.dir.clone())
        }
    }
}
