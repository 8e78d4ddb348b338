//! Reads the records that must be equal on all replicas that have applied the same entries, to
//! compare or to save them.
//!
//! These are all the records that a Raft snapshot contains, except the versions that a compaction
//! may have dropped. Of a key's versions at or below the GC horizon, only the newest counts, and
//! only if it is a put.

use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::Bytes;
use kontiki_types::check::{Digest, ROUND_PPM};
use kontiki_types::{Descriptor, Fault, encoding, key};

use super::export::{Export, ranges};
use crate::engine::Engine;
use crate::mvcc::{self, Kind};
use crate::schema::{self, Key};

/// The share of a round (one pass of replica checks over a whole partition) that the progress
/// estimate assigns to the data records, in parts per million. The rest is a margin for the other
/// records and for interruptions.
const DATA_PPM: u32 = ROUND_PPM / 10 * 9;

impl Export {
    /// Returns a hash of the whole replica, including its log position. It is stable only within
    /// one build. For tests.
    pub fn content_hash(&self) -> Result<u64, Fault> {
        let mut hash = DefaultHasher::new();
        self.header().encode().hash(&mut hash);
        self.walk(&[], &[], usize::MAX, |key, record| (key, record).hash(&mut hash))?;
        Ok(hash.finish())
    }

    /// Returns the digest of the records between two [positions](kontiki_types::check). The page
    /// ends early once `bytes_max` bytes have been read. The first page also covers the descriptor,
    /// the clock and the GC horizon.
    pub fn digest(&self, from: &[u8], to: &[u8], bytes_max: usize) -> Result<Digest, Fault> {
        self.digest_with_progress(from, to, bytes_max, |_| {})
    }

    /// Like [`Export::digest`], but calls `progress` after each record, with the number of bytes
    /// that the digest covers so far.
    pub fn digest_with_progress(
        &self,
        from: &[u8],
        to: &[u8],
        bytes_max: usize,
        mut progress: impl FnMut(u64),
    ) -> Result<Digest, Fault> {
        let mut checksum = crc32fast::Hasher::new();
        let mut digest = Digest::default();
        if from.is_empty() {
            let header = self.header();
            checksum.update(&encoding::encode(&(&header.descriptor, header.clock, header.horizon)));
        }

        let to = self.walk(from, to, bytes_max, |key, record| {
            checksum.update(&((key.len() as u64) << 32 | record.len() as u64).to_le_bytes());
            checksum.update(key);
            checksum.update(record);
            digest.records += 1;
            digest.bytes += (key.len() + record.len()) as u64;
            progress(digest.bytes);
        })?;
        digest.to = to;
        digest.checksum = checksum.finalize();
        Ok(digest)
    }

    /// Returns the records that `digest` covers for the same arguments as text, one line each, so
    /// that `diff` can compare two replicas. If a fault occurs, its message is the last line of the
    /// text.
    pub fn page_as_text(&self, from: &[u8], to: &[u8], bytes_max: usize) -> String {
        let header = self.header();
        let mut text = format!(
            "clock {}, horizon {}, {:?}\n",
            header.clock, header.horizon, header.descriptor
        );
        let walked = self.walk(from, to, bytes_max, |key, record| {
            let _ = match Key::decode(key) {
                Ok(Key::Data { key, version }) => {
                    let (namespace, user) = key::split_internal(&key).unwrap_or_default();
                    writeln!(
                        text,
                        "{namespace}\t{}\t{version}\t{}",
                        user.escape_ascii(),
                        record.escape_ascii()
                    )
                }
                _ => {
                    writeln!(text, "metadata\t{}\t\t{}", key.escape_ascii(), record.escape_ascii())
                }
            };
        });
        if let Err(fault) = walked {
            let _ = writeln!(text, "{fault}");
        }
        text
    }

    /// Returns a key's prefix if `position` lies among the key's obsolete versions, because a newer
    /// version is at or below the GC horizon. Otherwise returns an empty vector. Such a position
    /// arises when a replica check resumes in a later engine snapshot, in which the horizon has
    /// advanced.
    fn settled_before(&self, position: &[u8]) -> Result<Vec<u8>, Fault> {
        let Some(prefix) = schema::data_prefix(position) else { return Ok(Vec::new()) };
        let at_horizon = [prefix, &(!self.header().horizon.0).to_be_bytes()].concat();
        if at_horizon.as_slice() >= position {
            return Ok(Vec::new());
        }
        let mut newer = self.view().cursor(&at_horizon, position)?;
        newer.seek(&at_horizon)?;
        Ok(if newer.valid() { prefix.to_vec() } else { Vec::new() })
    }

    /// Visits the records in order, and returns the position at which the next page starts.
    fn walk(
        &self,
        from: &[u8],
        to: &[u8],
        bytes_max: usize,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<Bytes, Fault> {
        let mut read_bytes = 0;
        for (start, end) in ranges(self.header()) {
            let start = from.max(&start);
            let end = if to.is_empty() { &end } else { to.min(&end) };
            if start >= end {
                continue;
            }

            let mut cursor = self.view().cursor(start, end)?;
            cursor.seek(start)?;

            // The prefix of the last key for which a version at or below the horizon has been seen.
            let mut settled = self.settled_before(start)?;
            while cursor.valid() {
                let key = cursor.key();
                let record = cursor.value();
                let old = schema::split_data(key)
                    .filter(|(_, version)| *version <= self.header().horizon);
                let is_obsolete = old.is_some_and(|(prefix, _)| prefix == settled);
                if read_bytes >= bytes_max.max(1) {
                    // Start the next page after the key's obsolete versions. Replicas drop those
                    // versions at different times, so on a replica that still has many, the next
                    // page could otherwise reach `bytes_max` and end among them.
                    let position = if is_obsolete { schema::past(&settled) } else { key.to_vec() };
                    return Ok(Bytes::copy_from_slice(end.min(&position)));
                }

                read_bytes += key.len() + record.len();
                match old {
                    None => visit(key, record),
                    Some(_) if is_obsolete => {}
                    Some((prefix, _)) => {
                        prefix.clone_into(&mut settled);
                        if mvcc::kind(key, record)? == Kind::Put {
                            visit(key, record);
                        }
                    }
                }
                cursor.next()?;
            }
        }

        Ok(Bytes::copy_from_slice(to))
    }
}

/// Returns a human-readable description of the span between two positions.
pub fn describe_span(from: &[u8], to: &[u8]) -> String {
    let describe = |position: &[u8], empty: &str| match (
        schema::data_prefix(position).and_then(schema::data_key),
        Key::decode(position),
    ) {
        _ if position.is_empty() => empty.to_owned(),
        (Some(key), _) => format!("key `{}`", key::display_internal(&key)),
        (_, Ok(Key::Timed { key } | Key::Leased { key })) => {
            format!("the expiry record of key `{}`", key::display_internal(&key))
        }
        _ => "a record of its sessions, locks or leases".to_owned(),
    };
    format!("from {} to {}", describe(from, "the start of the partition"), describe(to, "its end"))
}

/// Estimates the share of a partition that lies before a position, in parts per million. The result
/// is below [`ROUND_PPM`].
pub fn share_before(
    engine: &dyn Engine,
    descriptor: &Descriptor,
    position: &[u8],
) -> Result<u32, Fault> {
    let (from, to) = schema::data(&descriptor.range);
    if position <= from.as_slice() || from >= to {
        return Ok(0);
    }
    let before = engine.stored_bytes(&from, position.min(&to))?;
    let all = engine.stored_bytes(&from, &to)?;
    let share = u128::from(before.min(all)) * u128::from(DATA_PPM) / u128::from(all.max(1));
    Ok(u32::try_from(share).unwrap_or(DATA_PPM))
}
