//! The schedule's comparison of a new backup with the cluster. It runs beside the following
//! backups, and leaves its verdict as a file in the backup's folder, where later leaders and
//! restores see it.

use std::sync::Arc;

use kontiki_client::Client;
use kontiki_types::{Error, ErrorKind};

use super::policy::Policy;
use super::shelf::Shelf;
use crate::blocking::blocking;
use crate::catalog::{DIFFERS, PROVEN};
use crate::error::ErrorExt as _;
use crate::format::chain::Chain;
use crate::pace::Pace;
use crate::proof::{Depth, compare};
use crate::report::millis;
use crate::store::Location;

/// Whether the backup that was just taken is to be proven. The last backup of a chain is preferred,
/// because its proof covers every file of the chain, while that of a new full backup covers little.
pub(super) fn is_due(shelf: &Shelf, policy: &Policy) -> bool {
    let last = shelf.newest_with(|found| found.is_proven || found.differs);
    let Some((_, proven_ms)) = last.filter(|(found, _)| !found.differs) else { return true };
    let next_ms = shelf.now_ms.saturating_add(millis(policy.every));
    let ends_chain = shelf
        .fulls()
        .next()
        .is_some_and(|(_, full_ms)| next_ms.abs_diff(full_ms) >= millis(policy.full_every()));
    let is_early = ends_chain && policy.full_every() >= policy.prove_every;
    shelf.now_ms.abs_diff(proven_ms) >= millis(policy.prove_every) / if is_early { 2 } else { 1 }
}

/// Proves the backup in `dir`, and returns whether a full backup must follow at once. That is not
/// so if a full backup itself differs, because a lasting fault would then fill the location.
pub(super) async fn prove(client: Client, dir: Location, pace: Pace) -> Result<bool, Error> {
    let opened = dir.clone();
    let chain = Arc::new(blocking(move || Chain::open(&opened, &[])).await?);
    let (verdict, text) = match compare(&client, &chain, Depth::Values, pace, dir.local()).await {
        Ok(tally) if tally.first.is_none() && tally.equal == 0 && tally.skipped > 0 => {
            return Err(Error::new(
                ErrorKind::Version,
                "the cluster has deleted or compacted all of its rows meanwhile",
            ));
        }
        Ok(tally) if tally.first.is_none() => {
            (PROVEN, format!("rows equal: {}, skipped: {}", tally.equal, tally.skipped))
        }
        Ok(tally) => (DIFFERS, tally.to_string()),
        Err(error) if error.is_bad_file() => (DIFFERS, error.to_string()),
        Err(error) => return Err(error),
    };
    if verdict == PROVEN {
        tracing::info!("proven: {dir} equals the cluster at its version ({text})");
    } else {
        tracing::error!("the scheduled backup {dir} differs from the cluster ({text})");
    }
    blocking(move || dir.join(verdict).create_new((text + "\n").as_bytes())).await?;
    Ok(verdict == DIFFERS && chain.links().len() > 1)
}
