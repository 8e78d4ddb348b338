//! Chooses the backup to restore: first the history, then the backup in it.
//!
//! **Invariant:** where the location leaves in doubt which data is meant, the choice fails and says
//! how to name it.

use std::path::Path;

use kontiki_types::{Error, Version};

use super::dates::{LATEST, Moment};
use super::history::{History, Member, histories};
use super::{Found, around, chain_of};
use crate::blocking::blocking;
use crate::error::{bad_file, usage};
use crate::format::chain::Chain;
use crate::format::merge;
use crate::report::{Reporter, show_time};
use crate::store::Location;

/// The rows of a larger chain are not counted for a message, because that reads the chain.
const COUNTED_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// What selects one of the backups in a location.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub name: Option<String>,
    /// The time, in ms since the Unix epoch.
    pub at_ms: Option<u64>,
    /// The id of a history or of a cluster.
    pub history: Option<String>,
}

/// Returns the wanted backup. The candidates are the backups below `location`, or its chain if it
/// is a backup.
pub(crate) async fn choose(
    location: &Location,
    bases: &[Location],
    wanted: &Wanted,
    reporter: &Reporter,
) -> Result<Location, Error> {
    let found = around(location, bases).await?;
    let location = location.clone();
    let bases = bases.to_vec();
    let wanted = wanted.clone();
    let choosing = blocking(move || {
        let mut choice = Choice {
            location,
            bases,
            moment: Moment::new(wanted.at_ms.unwrap_or(LATEST)),
            notes: Vec::new(),
        };
        Ok((choice.among(&found, &wanted)?, choice.notes))
    });
    let (chosen, notes) = choosing.await?;
    notes.into_iter().for_each(|note| reporter.note(note));
    Ok(chosen)
}

struct Choice {
    location: Location,
    bases: Vec<Location>,
    moment: Moment,
    notes: Vec<String>,
}

/// What a history would restore.
struct Offer {
    /// The exact number of rows, if they were counted.
    rows: Option<u64>,
    line: String,
}

impl Choice {
    fn among(&mut self, found: &[Found], wanted: &Wanted) -> Result<Location, Error> {
        let location = self.location.clone();
        let mut all = histories(found);
        if let Some(id) = &wanted.history {
            let is_meant = |one: &History<'_>| {
                [one.name(), one.cluster.to_string()].contains(&id.trim().to_lowercase())
            };
            if !all.iter().any(is_meant) {
                let known: String = all.iter().map(|history| self.offer(history).line).collect();
                return Err(usage(format!(
                    "{location} holds no backups of the history `{id}`{known}"
                )));
            }
            all.retain(is_meant);
        }

        if let Some(name) = &wanted.name {
            let is_named = |one: &&Found| one.has_files && is_called(&one.dir, name);
            let is_allowed = |one: &&Found| {
                wanted.history.is_none()
                    || all
                        .iter()
                        .flat_map(|history| &history.members)
                        .any(|own| own.found.dir == one.dir)
            };
            let Some(one) = found.iter().filter(is_named).find(is_allowed) else {
                return Err(usage(format!(
                    "{location} holds no backup named `{name}`; give --at a name from \
                     `kontiki backup list`, a time such as 2026-01-05T02:30:00Z or \"1 hour ago\", \
                     or latest"
                )));
            };
            self.notes.push(format!("the backup with that name is {}", one.dir));
            return Ok(one.dir.clone());
        }

        all.iter_mut().for_each(|history| {
            history.members.retain(|member| member.manifest.version > Version::ZERO)
        });
        let history = self.history(&all)?;
        let chosen = self.backup(found, history)?;
        self.check_others(found, &chosen, wanted.history.is_some())?;

        let [at, now, time] =
            [self.moment.at_ms, self.moment.now_ms, chosen.time_ms].map(show_time);
        if self.moment.is_future() {
            self.notes.push(format!(
                "{at} is in the future, because it is now {now}; check the date and the time zone"
            ));
        }

        let limit =
            if self.moment.at_ms == LATEST { String::new() } else { format!(" at or before {at}") };
        self.notes.push(format!("the newest backup{limit} is {}, from {time}", chosen.found.dir));
        Ok(chosen.found.dir.clone())
    }

    /// Fails if another folder casts doubt on the chosen backup.
    fn check_others(
        &mut self,
        found: &[Found],
        chosen: &Member<'_>,
        has_history: bool,
    ) -> Result<(), Error> {
        let name = name_of(chosen);
        let at_ms = self.moment.at_ms;
        let of_cluster = format!("Z-full-{:08x}-", crc32fast::hash(&chosen.manifest.cluster.0));
        for (at, other) in found.iter().enumerate().filter(|(at, _)| *at != chosen.at) {
            let dir = &other.dir;
            let why = other.problem.as_deref().unwrap_or_default();
            if other.differs
                && chain_of(found, at)
                    .take_while(|link| !found[*link].is_proven)
                    .any(|link| link == chosen.at)
            {
                return Err(bad_file(format!(
                    "{} may be wrong, because {dir} builds on it and differed from the cluster; \
                     choose a backup of another chain, or give --at {name} to restore it anyway",
                    chosen.found.dir
                )));
            }

            if other.has_manifest && other.backup.is_none() {
                // The name of a scheduled backup shows its cluster.
                let is_rival = !has_history
                    && other.name.contains("Z-full-")
                    && !other.name.contains(&of_cluster);
                if is_rival || (chosen.found.completed_ms..=at_ms).contains(&other.completed_ms) {
                    let what =
                        if is_rival { "is a backup of another cluster" } else { "may be newer" };
                    return Err(bad_file(format!(
                        "{dir} {what}, and cannot be read ({why}); to pass over it, give --at \
                         {name}"
                    )));
                }
                self.notes.push(format!("{dir} is skipped: {why}"));
            }
        }

        Ok(())
    }

    fn fits(&self, member: &Member<'_>) -> bool {
        member.found.problem.is_none() && member.time_ms <= self.moment.at_ms
    }

    /// Returns the only history that can be meant.
    fn history<'a>(&mut self, all: &'a [History<'a>]) -> Result<&'a History<'a>, Error> {
        // Damaged and misdated backups count here, because their history may still be the one that
        // is meant.
        let may_fit = |member: &Member<'_>| {
            member.time_ms <= self.moment.at_ms || self.moment.is_ahead(member)
        };
        let begun: Vec<_> =
            all.iter().filter(|history| history.members.iter().any(may_fit)).collect();
        let Some((last, others)) = begun.split_last() else { return Err(self.none_in(all)) };
        if others.is_empty() {
            return Ok(last);
        }
        let offers: Vec<_> = begun.iter().map(|history| self.offer(history)).collect();
        let lines: String = offers.iter().map(|offer| offer.line.as_str()).collect();
        let held = format!(
            "{} holds {} histories, because a cluster was created again, restored or reverted",
            self.location,
            begun.len()
        );
        // Nobody means the empty store that a revert has repaired.
        if others
            .iter()
            .zip(&offers)
            .all(|(other, offer)| succeeds(last, other) && offer.rows == Some(0))
        {
            self.notes.push(format!(
                "{held}; the last is chosen, because the same cluster was empty before it:{lines}"
            ));
            return Ok(last);
        }
        Err(usage(format!("{held}; add the option of the one that you mean:{lines}")))
    }

    /// Returns the newest backup of a history that is not dated after the requested time. It passes
    /// over only those that are known to differ from the cluster.
    fn backup<'a>(&mut self, found: &[Found], history: &History<'a>) -> Result<Member<'a>, Error> {
        let members = &history.members;
        let location = &self.location;
        let at = members
            .iter()
            .rposition(|member| self.fits(member))
            .ok_or_else(|| self.none_in(std::slice::from_ref(history)))?;
        let chosen = members[at];

        // Compare the namespace's id rather than its name, because a namespace may be renamed
        // between the backups of a chain.
        let subject = |member: &Member<'_>| member.manifest.only().map(|only| only.id);
        if let Some(other) =
            members.iter().find(|other| self.fits(other) && subject(other) != subject(&chosen))
        {
            return Err(usage(format!(
                "{location} holds backups of different namespaces, such as {} and {}; name the \
                 newest backup of the chain that you want instead",
                other.found.dir, chosen.found.dir
            )));
        }

        if let Some(other) = self.moment.contradiction(&members[..at], &chosen) {
            let before =
                members[..at].iter().rfind(|one| self.fits(one) && one.time_ms > chosen.time_ms);
            let before = before.or_else(|| {
                members
                    .iter()
                    .take_while(|one| one.time_ms <= self.moment.at_ms && one.at != chosen.at)
                    .last()
            });
            return Err(usage(format!(
                "a clock was wrong: {}, dated {}, follows {}, dated {}; name the backup that you \
                 mean, such as --at {} or --at {}; `kontiki backup list` shows their order",
                chosen.found.dir,
                show_time(chosen.time_ms),
                other.found.dir,
                show_time(other.time_ms),
                name_of(before.unwrap_or(&other)),
                name_of(&chosen)
            )));
        }

        if self.moment.is_backdated(&chosen) {
            return Err(usage(format!(
                "a clock was wrong: {} is dated {}, but may hold writes up to {}; give an earlier \
                 time, or --at {} to restore it",
                chosen.found.dir,
                show_time(chosen.time_ms),
                show_time(chosen.manifest.version.ms()),
                name_of(&chosen)
            )));
        }

        let later = &members[at + 1..];
        for newer in later.iter().filter(|member| member.time_ms <= self.moment.at_ms) {
            let dir = &newer.found.dir;
            let why = newer.found.problem.as_deref().unwrap_or_default();
            if !chain_of(found, newer.at).any(|link| found[link].differs) {
                let name = name_of(&chosen);
                return Err(bad_file(format!(
                    "{dir} is newer, and cannot be read ({why}); to pass over it, give --at {name}"
                )));
            }
            self.notes.push(format!("{dir} is skipped: {why}"));
        }

        if let Some(next) = later.first().filter(|next| self.moment.is_ahead(next)) {
            self.notes.push(format!(
                "a wrong clock has dated the next backup; to restore that one, give --at {}",
                name_of(next)
            ));
        }
        Ok(chosen)
    }

    /// Returns the error for histories without a backup that fits.
    fn none_in(&self, all: &[History<'_>]) -> Error {
        let whole = all
            .iter()
            .flat_map(|history| &history.members)
            .filter(|member| member.found.problem.is_none());
        let times = whole.map(|member| member.time_ms);
        let location = &self.location;
        let Some((oldest, newest)) = times.clone().min().zip(times.max()) else {
            return bad_file(format!(
                "{location} holds no whole backup that has a time; `kontiki backup list` shows \
                 what it holds"
            ));
        };
        let [at, oldest, newest] = [self.moment.at_ms, oldest, newest].map(show_time);
        usage(format!(
            "{location} holds no backup from {at} or earlier; its backups range from {oldest} to \
             {newest}, so give a time from {oldest} on"
        ))
    }

    fn offer(&self, history: &History<'_>) -> Offer {
        let newest = history.members.iter().rfind(|member| self.fits(member));
        let chain = newest.and_then(|member| Chain::open(&member.found.dir, &self.bases).ok());
        let rows = chain.as_ref().and_then(count_rows);
        let holds = match (rows, chain) {
            (Some(1), _) => "1 row".to_owned(),
            (Some(rows), _) => format!("{rows} rows"),
            (None, Some(chain)) => {
                format!("{} rows in the last full backup", chain.links()[0].manifest.totals().0)
            }
            (None, None) => "no whole backup of that time".to_owned(),
        };
        let ends = [history.members.first(), history.members.last()];
        let [from, to] = ends.map(|member| show_time(member.map_or(0, |member| member.time_ms)));
        let name = history.members.last().map_or_default(|member| member.manifest.cluster_name());
        Offer {
            rows,
            line: format!(
                "\n  --history {}  {from} to {to}, cluster {name} ({}): {holds}",
                history.name(),
                history.cluster
            ),
        }
    }
}

/// Whether the same cluster began the history `later` after `earlier` had ended, by both the
/// sequence numbers and the dates.
fn succeeds(later: &History<'_>, earlier: &History<'_>) -> bool {
    let began_ms = later.members.first().map_or(0, |member| member.time_ms);
    later.cluster == earlier.cluster
        && later
            .sequences
            .as_ref()
            .zip(earlier.sequences.as_ref())
            .is_some_and(|(later, earlier)| later.start() > earlier.end())
        && earlier.members.iter().all(|member| member.time_ms < began_ms)
}

/// Returns the number of rows that a chain restores, unless the chain is too large or cannot be
/// read.
fn count_rows(chain: &Chain) -> Option<u64> {
    if let [full] = chain.links() {
        return Some(full.manifest.totals().0);
    }
    if chain.links().iter().map(|link| link.manifest.totals().2).sum::<u64>() > COUNTED_BYTES_MAX {
        return None;
    }
    let rows =
        merge::rows(chain, chain.newest().manifest.namespace_ids(), None, &|| true, |_| {}).ok()?;
    rows.map(|row| row.ok().map(|_| 1_u64)).sum()
}

/// Whether `name` is the last part of a location, or another path to it.
fn is_called(dir: &Location, name: &str) -> bool {
    let is_same = || {
        Location::directory(name)
            .resolved()
            .is_ok_and(|named| dir.resolved().is_ok_and(|dir| dir == named))
    };
    dir.path.file_name() == Path::new(name).file_name()
        && (Path::new(&dir.to_string()).ends_with(name) || is_same())
}

/// Returns the value of `--at` that selects a backup. The slash keeps a name such as `latest` from
/// being read as a time.
fn name_of(member: &Member<'_>) -> String {
    format!("{}/", member.found.dir.path.file_name().unwrap_or_default().to_string_lossy())
}
