//! Opens one surviving data directory: a plain copy if that is sound, and otherwise a directory
//! that is built from whatever is still readable.

use std::path::Path;

use kontiki::admin::offline::{Salvaged, Survivor};
use kontiki::env::Env;

use super::copy;
use super::tables::Tables;
use crate::failure::Failure;
use crate::log::note;
use crate::paths;

/// The folder of a data directory that holds the engine's files.
const ENGINE: &str = "data";
/// The folder of a data directory that holds the Raft log.
const LOG: &str = "log";

/// Opens a copy of the directory `from`, which is made at `copied`. If the directory is damaged,
/// also returns what that has cost. The directory is locked meanwhile, and is not modified.
pub fn open(from: &Path, copied: &Path) -> Result<(Survivor, Option<Salvaged>), Failure> {
    let _held = copy::lock(from)?;
    let as_source = |failure: Failure| {
        let message = failure.message.replace(&*copied.to_string_lossy(), &from.to_string_lossy());
        Failure { message, ..failure }
    };

    let damage = match open_sound(from, copied) {
        Ok(survivor) => return Ok((survivor, None)),
        Err(failure) => as_source(failure),
    };
    // The advice in the message is for a node that meets the damage.
    let cause = damage.message.split("; ").next().unwrap_or_default();
    note(&format!("{cause}; looking for what is readable in {}", from.display()));

    let (survivor, salvaged) = salvage(from, copied).map_err(|failure| {
        let advice = "cannot be read: leave it out to continue without it, if others are left";
        as_source(failure).with_advice(format!("what is left of {} {advice}", from.display()))
    })?;
    Ok((survivor, Some(salvaged)))
}

fn open_sound(from: &Path, copied: &Path) -> Result<Survivor, Failure> {
    copy::folder(from, copied)?;
    let survivor = Survivor::open(&Env::production(), copied)?;
    survivor.verify()?;
    Ok(survivor)
}

fn salvage(from: &Path, copied: &Path) -> Result<(Survivor, Salvaged), Failure> {
    // Start over, because opening the first copy may have changed it.
    let damaged = copied.join("damaged");
    paths::remove(copied)?;
    copy::files_around_errors(from, copied)?;
    // The damaged log is opened as part of a data directory, which needs its IDENTITY.
    copy::files_around_errors(copied, &damaged)?;
    copy::files_around_errors(&from.join(LOG), &damaged.join(LOG))?;

    let tables = Tables::scan(&from.join(ENGINE))?;
    let salvaged = Survivor::salvage(
        &Env::production(),
        copied,
        &damaged,
        &mut tables.records(),
        &tables.gaps,
    )?;
    paths::remove(&damaged)?;
    Ok(salvaged)
}
