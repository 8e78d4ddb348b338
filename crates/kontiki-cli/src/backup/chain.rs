//! Reads backups: a single one, or a chain of a full backup and its increments.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kontiki::{NamespaceId, Version, key};

use super::part::PartReader;
use super::{Base, Entry, Manifest, PARTS};
use crate::expiry::SavedRow;
use crate::failure::Failure;

/// The maximum number of backups in a chain. A restore keeps a file open for each of them, and none can be deleted while the
/// chain is needed.
const LINKS_MAX: usize = 1000;

/// One complete backup.
#[derive(Debug)]
pub struct Backup {
    /// The backup's directory.
    pub dir: PathBuf,
    /// The backup's manifest.
    pub manifest: Manifest,
    /// The checksum of the manifest, which identifies the backup.
    pub manifest_crc32: u32,
}

impl Backup {
    /// Opens the backup in a directory. Its parts are checked when they are read.
    pub fn open(dir: &Path) -> Result<Self, Failure> {
        let (manifest, manifest_crc32) = Manifest::load(dir)?;
        Ok(Self { dir: dir.to_path_buf(), manifest, manifest_crc32 })
    }

    /// Describes this backup as the base of a new backup in the directory `to`, which must exist.
    pub fn as_base_of(&self, to: &Path) -> Result<Base, Failure> {
        // Resolve symbolic links, because a link such as `latest` may later point to another backup.
        let (own, to) = (resolved(&self.dir)?, resolved(to)?);
        // A relative path lets sibling backups find each other even after their parent folder has moved.
        let beside = own.parent().is_some() && own.parent() == to.parent();
        let directory = match own.file_name() {
            Some(name) if beside => Path::new("..").join(name),
            _ => own,
        };
        Ok(Base { version: self.manifest.version, manifest_crc32: self.manifest_crc32, directory })
    }

    /// Reads every byte and checks it.
    pub fn verify(&self) -> Result<(), Failure> {
        self.entries().try_for_each(|entry| entry.map(drop))
    }

    /// Iterates over all entries in key order. The iterator ends after an error.
    pub fn entries(&self) -> Entries<'_> {
        Entries { backup: self, number: 0, part: None, last: Bytes::new(), failed: false }
    }
}

/// Returns the canonical path, without symbolic links and `..`.
pub fn resolved(path: &Path) -> Result<PathBuf, Failure> {
    std::fs::canonicalize(path).map_err(|error| Failure::file(format!("looking for {}", path.display()), &error))
}

/// Returns the directory in which the base of the incremental backup in `dir` is expected. Older Kontiki versions could record a
/// symbolic link, which may now point to another backup. In that case, the siblings of the link's target are searched too.
fn recorded_place(dir: &Path, base: &Base) -> PathBuf {
    let recorded = dir.join(&base.directory);
    // Canonicalize the path. Otherwise it would grow with each backup of a chain, until it is too long to open.
    let Ok(place) = resolved(&recorded) else { return recorded };
    if !recorded.is_symlink() {
        return place;
    }
    let neighbours = place.parent().and_then(|folder| std::fs::read_dir(folder).ok()).into_iter().flatten().flatten();
    let is_base = |other: &PathBuf| Manifest::load(other).is_ok_and(|(_, crc32)| crc32 == base.manifest_crc32);
    std::iter::once(place.clone()).chain(neighbours.map(|entry| entry.path())).find(is_base).unwrap_or(place)
}

/// The entries of one backup.
pub struct Entries<'a> {
    backup: &'a Backup,
    /// The number of the part being read, starting at 1.
    number: u32,
    part: Option<PartReader>,
    last: Bytes,
    failed: bool,
}

impl Entries<'_> {
    fn step(&mut self) -> Result<Option<Entry>, Failure> {
        let manifest = &self.backup.manifest;
        loop {
            if let Some(change) = self.part.as_mut().and_then(Iterator::next) {
                let change = change?;
                if change.key <= self.last {
                    let dir = self.backup.dir.display();
                    return Err(Failure::bad_file(format!("{dir} is damaged: part {} is not in key order", self.number)));
                }
                self.last = change.key.clone();
                return Ok(Some(change));
            }
            let Some(part) = manifest.parts.get(self.number as usize) else { return Ok(None) };
            self.number += 1;
            let folder = self.backup.dir.join(PARTS);
            self.part = Some(PartReader::open(&folder, part, manifest.header(self.number))?);
        }
    }
}

impl Iterator for Entries<'_> {
    type Item = Result<Entry, Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let step = self.step();
        self.failed = step.is_err();
        step.transpose()
    }
}

/// A full backup and its increments, oldest first.
#[derive(Debug)]
pub struct Chain {
    links: Vec<Backup>,
}

impl Chain {
    /// Opens the backup in `dir` and all earlier backups in its chain. Each base is looked up first in `bases`, then at its
    /// recorded location.
    pub fn open(dir: &Path, bases: &[PathBuf]) -> Result<Self, Failure> {
        Self::open_advising(dir, bases, "; say where it is with --base DIR")
    }

    /// Opens the chain that a new incremental backup is to continue.
    pub fn to_continue(dir: &Path) -> Result<Self, Failure> {
        let chain = Self::open_advising(dir, &[], "")?;
        if chain.links.len() > LINKS_MAX {
            return Err(Failure::bad_file(format!("{} depends on {LINKS_MAX} backups, which is the limit", dir.display())));
        }
        Ok(chain)
    }

    /// Opens a chain. `advice` is appended to the error message if a base is not found.
    fn open_advising(dir: &Path, bases: &[PathBuf], advice: &str) -> Result<Self, Failure> {
        let given: Vec<Backup> = bases.iter().map(|dir| Backup::open(dir)).collect::<Result<_, _>>()?;
        let mut links = vec![Backup::open(dir)?];
        while let Some((newest, base)) = links.last().and_then(|last| Some((last, last.manifest.base.as_ref()?))) {
            if links.len() > LINKS_MAX {
                return Err(Failure::bad_file(format!("{} depends on more than {LINKS_MAX} backups", dir.display())));
            }
            let place = given.iter().find(|given| given.manifest_crc32 == base.manifest_crc32);
            let place = place.map_or_else(|| recorded_place(&newest.dir, base), |given| given.dir.clone());
            let wanted = |why: String| {
                let (dir, version) = (newest.dir.display(), base.version);
                Failure::bad_file(format!("{dir} continues a backup of version {version}, {why}{advice}"))
            };
            if !Manifest::is_in(&place) {
                return Err(wanted(format!("which is not in {}", place.display())));
            }
            let found = Backup::open(&place)?;
            if found.manifest_crc32 != base.manifest_crc32 || found.manifest.cluster != newest.manifest.cluster {
                return Err(wanted(format!("but {} holds a different backup", place.display())));
            }
            links.push(found);
        }
        links.reverse();
        Ok(Self { links })
    }

    /// Reads every byte of every backup and checks it.
    pub fn verify(&self) -> Result<(), Failure> {
        self.links.iter().try_for_each(Backup::verify)
    }

    /// The backups, oldest first.
    pub fn links(&self) -> &[Backup] {
        &self.links
    }

    /// Returns the manifest of the newest backup, which describes the whole chain.
    pub fn newest(&self) -> Option<&Manifest> {
        self.links.last().map(|backup| &backup.manifest)
    }

    /// Iterates in key order over the rows of `namespaces`, as of the newest backup. Yields the newest entry of each key, unless
    /// that entry is a deletion. If a backup lacks a namespace, all older backups are ignored for that namespace, because the
    /// first later backup that includes the namespace has a full copy.
    pub fn rows(&self, mut namespaces: BTreeSet<NamespaceId>) -> Rows<'_> {
        let mut sources = Vec::new();
        for backup in self.links.iter().rev() {
            namespaces = &namespaces & &backup.manifest.namespace_ids();
            let (manifest, wanted) = (&backup.manifest, namespaces.clone());
            let entries = backup.entries().map(|entry| entry.map(|entry| Entry { key: manifest.internal(entry.key), ..entry }));
            let is_wanted = move |entry: &Entry| wanted.contains(&key::namespace_of(&entry.key));
            let entries: Source<'_> = Box::new(entries.filter(move |entry| entry.as_ref().map_or(true, &is_wanted)));
            sources.insert(0, entries.peekable());
            namespaces = &namespaces - &manifest.pinned().into_keys().collect();
        }
        Rows { sources, failed: false }
    }
}

/// An iterator over the entries of one backup, with keys in internal form (prefixed with the namespace id).
type Source<'a> = Box<dyn Iterator<Item = Result<Entry, Failure>> + 'a>;

/// The rows of a chain.
pub struct Rows<'a> {
    /// One iterator for each backup of the chain, oldest first.
    sources: Vec<std::iter::Peekable<Source<'a>>>,
    failed: bool,
}

impl Rows<'_> {
    /// Returns the newest entry of the smallest remaining key.
    fn step(&mut self) -> Option<Result<Entry, Failure>> {
        let mut smallest: Option<Bytes> = None;
        for source in &mut self.sources {
            match source.peek() {
                Some(Ok(change)) if smallest.as_ref().is_none_or(|key| change.key < *key) => smallest = Some(change.key.clone()),
                Some(Err(_)) => return source.next(),
                _ => {}
            }
        }
        let key = smallest?;
        let entries =
            self.sources.iter_mut().filter_map(|source| source.next_if(|next| next.as_ref().is_ok_and(|next| next.key == key)));
        entries.last()
    }
}

impl Iterator for Rows<'_> {
    /// A row with its namespace id, and the version at which the row was written.
    type Item = Result<((NamespaceId, SavedRow), Version), Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.failed {
            match self.step()? {
                Ok(Entry { key, value: Some(value), version, ttl_ms }) => {
                    let (namespace, key) = (key::namespace_of(&key), key.slice(key::NAMESPACE_PREFIX_BYTES..));
                    return Some(Ok(((namespace, SavedRow { key, value, ttl_ms }), version)));
                }
                Ok(_) => {}
                Err(failure) => {
                    self.failed = true;
                    return Some(Err(failure));
                }
            }
        }
        None
    }
}
