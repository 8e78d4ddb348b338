//! Reads backups: a single one, or a chain of a full backup and its increments.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::Error;

use super::manifest::{Base, Manifest};
use super::part::{Entry, PartReader, size_of_entries};
use super::{PARTS, snapshot};
use crate::blocking::blocking;
use crate::error::{Detail, bad_file};
use crate::pace::Pace;
use crate::report::Copied;
use crate::store::{Location, local, scheme};

/// The maximum number of incremental backups in a chain. None of them can be deleted while the
/// chain is needed.
pub(crate) const LINKS_MAX: usize = 1000;
/// The size of the byte ranges in which a remote backup is read, unless many backups are read at
/// once.
pub(super) const RANGE_BYTES: u64 = 4 * 1024 * 1024;

/// One complete backup.
#[derive(Debug)]
pub(crate) struct Stored {
    /// The backup's directory, or its file.
    pub dir: Location,
    /// The backup's manifest.
    pub manifest: Manifest,
    /// The checksum of the manifest, which identifies the backup.
    pub manifest_crc32: u32,
    /// Whether the backup is a snapshot in one file.
    pub is_one_file: bool,
}

impl Stored {
    /// Opens the backup in a directory. Its parts are checked when they are read.
    pub(crate) fn open(dir: &Location) -> Result<Arc<Self>, Error> {
        let (manifest, manifest_crc32) = Manifest::load(dir)?;
        Ok(Arc::new(Self { dir: dir.clone(), manifest, manifest_crc32, is_one_file: false }))
    }

    /// Describes this backup as the base of a new backup in the directory `to`, which must exist.
    pub(crate) fn as_base_of(&self, to: &Location) -> Result<Base, Error> {
        // Resolve symbolic links, because a link such as `latest` may later point to another
        // backup.
        let own = self.dir.resolved()?;
        let to = to.resolved()?;
        // A relative path lets sibling backups find each other even after their parent folder has
        // moved.
        let beside = own.shares_store(&to)
            && own.path.parent().is_some()
            && own.path.parent() == to.path.parent();
        let directory = match own.path.file_name() {
            Some(name) if beside => Path::new("..").join(name),
            _ => own.local().map_or_else(|| PathBuf::from(own.to_string()), Path::to_path_buf),
        };
        Ok(Base { version: self.manifest.version, manifest_crc32: self.manifest_crc32, directory })
    }

    /// Reads every byte and checks it.
    pub(crate) async fn verify(self: &Arc<Self>, pace: Pace) -> Result<(), Error> {
        let mut last = Bytes::new();
        // Verify one part at a time, so that little work keeps running if the caller is cancelled.
        for at in 0..self.manifest.parts.len() {
            let backup = Arc::clone(self);
            let verifying = blocking(move || {
                let mut entries = Entries {
                    number: at,
                    end: at + 1,
                    last,
                    ..backup.entries_after(0, RANGE_BYTES)
                };
                let mut read = Copied::default();
                for entry in &mut entries {
                    read += size_of_entries(&[entry?]);
                }
                Ok((entries.last, read))
            });
            let (last_key, read) = verifying.await?;
            last = last_key;
            pace.after_verifying(read).await;
        }
        Ok(())
    }

    /// Iterates in key order over the entries that follow the first `parts` parts. The iterator
    /// ends after an error.
    pub(super) fn entries_after(&self, parts: usize, range_bytes: u64) -> Entries<'_> {
        let end = self.manifest.parts.len();
        Entries {
            backup: self,
            range_bytes,
            number: parts,
            end,
            part: None,
            last: Bytes::new(),
            failed: false,
        }
    }
}

/// Returns the location at which the base of the incremental backup in `dir` is expected, or `None`
/// if the base is in another bucket.
///
/// Older Kontiki versions could record a symbolic link, which may now point to another backup. In
/// that case, the siblings of the link's target are searched too.
pub(super) fn recorded_place(dir: &Location, base: &Base) -> Option<Location> {
    if scheme(&base.directory).is_some() {
        let key = base
            .directory
            .to_str()?
            .strip_prefix(dir.store.root())
            .filter(|_| dir.local().is_none())?;
        return Some(dir.at(key.into()));
    }
    if dir.local().is_none() {
        return Some(match base.sibling() {
            Some(name) => dir.at(dir.path.with_file_name(name)),
            None => Location::directory(&base.directory),
        });
    }
    let recorded = dir.join(&base.directory);
    // Canonicalize the path. Otherwise it would grow with each backup of a chain, until it is too
    // long to open.
    let Ok(place) = recorded.resolved() else { return Some(recorded) };
    let Some(neighbours) = local::beside_target(&recorded.path, &place.path) else {
        return Some(place);
    };
    let is_base = |other: &Location| {
        Manifest::load(other).is_ok_and(|(_, crc32)| crc32 == base.manifest_crc32)
    };
    let found = std::iter::once(place.clone())
        .chain(neighbours.into_iter().map(Location::directory))
        .find(is_base);
    Some(found.unwrap_or(place))
}

/// The entries of one backup.
pub(super) struct Entries<'a> {
    backup: &'a Stored,
    range_bytes: u64,
    /// The number of the part being read, starting at 1.
    number: usize,
    /// The number of the last part to read.
    end: usize,
    part: Option<PartReader>,
    last: Bytes,
    failed: bool,
}

impl Entries<'_> {
    fn step(&mut self) -> Result<Option<Entry>, Error> {
        let Stored { dir, manifest, is_one_file, .. } = self.backup;
        loop {
            if let Some(change) = self.part.as_mut().and_then(Iterator::next) {
                let change = change?;
                if change.key <= self.last {
                    return Err(Detail::Damaged.because(format!(
                        "{dir} is damaged: part {} is not in key order",
                        self.number
                    )));
                }
                self.last = change.key.clone();
                return Ok(Some(change));
            }
            self.part = None;
            let Some(part) = manifest.parts[..self.end].get(self.number) else { return Ok(None) };
            self.number += 1;
            let header = manifest.header(self.number as u32);
            self.part = Some(if *is_one_file {
                snapshot::open_part(dir, part, header)?
            } else {
                PartReader::open(&dir.join(PARTS), part, header, self.range_bytes)?
            });
        }
    }
}

impl Iterator for Entries<'_> {
    type Item = Result<Entry, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let step = self.step();
        self.failed = step.is_err();
        step.transpose()
    }
}

/// A full backup and its increments, oldest first. It is never empty.
#[derive(Debug)]
pub(crate) struct Chain {
    links: Vec<Arc<Stored>>,
}

impl Chain {
    /// Opens the backup in `dir` and all earlier backups in its chain. Each base is looked up first
    /// in `bases`, then at its recorded location.
    pub(crate) fn open(dir: &Location, bases: &[Location]) -> Result<Self, Error> {
        Self::open_advising(dir, bases, "; say where it is with --base DIR")
    }

    /// Opens and checks a snapshot (a backup in one file). Returns `None` unless the location is a
    /// local file.
    pub(crate) fn of_file(file: &Location) -> Result<Option<Self>, Error> {
        let Some(length) = file.local().and_then(local::file_bytes) else { return Ok(None) };
        let (manifest, manifest_crc32) = snapshot::load(file, length)?;
        Ok(Some(Self {
            links: vec![Arc::new(Stored {
                dir: file.clone(),
                manifest,
                manifest_crc32,
                is_one_file: true,
            })],
        }))
    }

    /// Opens the chain that a new incremental backup is to continue.
    pub(crate) fn to_continue(dir: &Location) -> Result<Self, Error> {
        let chain = Self::open_advising(dir, &[], "")?;
        if chain.links.len() > LINKS_MAX {
            return Err(bad_file(format!(
                "{dir} depends on {LINKS_MAX} backups, which is the limit"
            )));
        }
        Ok(chain)
    }

    /// Returns the chain that a backup will have once it is complete.
    pub(crate) fn ending_in(new: Arc<Stored>, base: Option<&Location>) -> Result<Self, Error> {
        let mut links =
            base.map(Self::to_continue).transpose()?.map_or_default(|chain| chain.links);
        links.push(new);
        Ok(Self { links })
    }

    /// Opens a chain. `advice` is appended to the error message if a base is not found.
    fn open_advising(dir: &Location, bases: &[Location], advice: &str) -> Result<Self, Error> {
        let given: Vec<Arc<Stored>> = bases.iter().map(Stored::open).collect::<Result<_, _>>()?;
        let mut links = vec![Stored::open(dir)?];
        while let Some((newest, base)) =
            links.last().and_then(|last| Some((last, last.manifest.base.as_ref()?)))
        {
            if links.len() > LINKS_MAX {
                return Err(bad_file(format!("{dir} depends on more than {LINKS_MAX} backups")));
            }

            let wanted = |why: String| {
                bad_file(format!(
                    "{} continues a backup of version {}, {why}{advice}",
                    newest.dir, base.version
                ))
            };
            let place = given
                .iter()
                .find(|given| given.manifest_crc32 == base.manifest_crc32)
                .map(|given| given.dir.clone());
            let Some(place) = place.or_else(|| recorded_place(&newest.dir, base)) else {
                return Err(wanted(format!("which was in {}", base.directory.display())));
            };
            if !Manifest::is_in(&place)? {
                return Err(wanted(format!("which is not in {place}")));
            }

            let found = Stored::open(&place)?;
            if found.manifest_crc32 != base.manifest_crc32
                || found.manifest.cluster != newest.manifest.cluster
            {
                return Err(wanted(format!("but {place} holds a different backup")));
            }
            links.push(found);
        }

        links.reverse();
        Ok(Self { links })
    }

    /// The backups, oldest first.
    pub(crate) fn links(&self) -> &[Arc<Stored>] {
        &self.links
    }

    /// Returns the newest backup, whose manifest describes the whole chain.
    pub(crate) fn newest(&self) -> &Arc<Stored> {
        self.links.last().expect("invariant: a chain is never empty")
    }
}
