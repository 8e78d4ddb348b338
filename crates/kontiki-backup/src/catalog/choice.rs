//! Chooses the backup that restores a point in time.

use kontiki_types::{Error, Version};

use super::{Catalog, Found};
use crate::error::{bad_file, usage};
use crate::format::manifest::Manifest;
use crate::report::{Reporter, show_time};
use crate::store::Location;

/// The time that selects the newest backup.
pub(crate) const LATEST: u64 = u64::MAX;

/// Returns the newest whole (restorable) backup whose time is at or before `at_ms`. The candidates are the backups below
/// `location`, or its chain if it is a backup.
pub(crate) async fn choose(location: &Location, bases: &[Location], at_ms: u64, reporter: &Reporter) -> Result<Location, Error> {
    let found = Catalog::default().around(location, bases).await?;
    among(&found, location, at_ms, reporter)
}

fn among(found: &[Found], location: &Location, at_ms: u64, reporter: &Reporter) -> Result<Location, Error> {
    let mut dated: Vec<(&Found, &Manifest)> =
        found.iter().filter_map(|one| Some((one, &one.backup.as_ref()?.manifest))).collect();
    dated.retain(|(_, manifest)| manifest.version > Version::ZERO);
    dated.sort_by_key(|(_, manifest)| manifest.version);
    let (mut whole, broken): (Vec<_>, Vec<_>) = dated.into_iter().partition(|(one, _)| one.problem.is_none());
    let (Some(&(_, oldest)), Some(&(_, newest))) = (whole.first(), whole.last()) else {
        return Err(bad_file(format!(
            "{location} holds no whole backup that has a time; `kontiki backup list` shows what it holds"
        )));
    };
    whole.retain(|(_, manifest)| manifest.version.ms() <= at_ms);
    let Some(&(chosen, manifest)) = whole.last() else {
        let [at, oldest, newest] = [at_ms, oldest.version.ms(), newest.version.ms()].map(show_time);
        return Err(usage(format!(
            "{location} holds no backup from {at} or earlier; its backups range from {oldest} to {newest}, so give a time from \
             {oldest} on"
        )));
    };
    // Compare the namespace's id rather than its name, because a namespace may be renamed between the backups of a chain.
    let subject = |manifest: &Manifest| (manifest.cluster_name().to_owned(), manifest.only().map(|only| only.id));
    if let Some((other, _)) = whole.iter().find(|(_, other)| subject(other) != subject(manifest)) {
        return Err(usage(format!(
            "{location} holds backups of different clusters or namespaces, such as {} and {}; name the newest backup of the chain \
             that you want instead",
            other.dir, chosen.dir
        )));
    }
    let is_closer = |other: &Manifest| other.version > manifest.version && other.version.ms() <= at_ms;
    let closer = broken.iter().filter(|(_, other)| is_closer(other)).map(|(one, _)| *one);
    for skipped in closer.chain(found.iter().filter(|one| one.has_manifest && one.backup.is_none())) {
        reporter.note(format!("{} is skipped: {}", skipped.dir, skipped.problem.as_deref().unwrap_or_default()));
    }
    if whole.iter().any(|(_, other)| other.cluster != manifest.cluster) {
        reporter.note(format!(
            "{location} also holds older backups of another cluster than {}; `kontiki backup list` shows them",
            manifest.cluster
        ));
    }
    let limit = if at_ms == LATEST { String::new() } else { format!(" at or before {}", show_time(at_ms)) };
    reporter.note(format!("the newest backup{limit} is {}, from {}", chosen.dir, show_time(manifest.version.ms())));
    Ok(chosen.dir.clone())
}
