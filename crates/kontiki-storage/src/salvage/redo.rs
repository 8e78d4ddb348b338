//! Brings the data up to date with the log when the replicas' own records are lost. The entries
//! cannot be applied then, because it is unknown which of them have been, and the sessions and
//! locks are gone.
//!
//! Only the last write to each key matters. If it was unconditional, it is repeated. Otherwise the
//! key is reported, unless its record shows that the write took effect.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki_types::{Command, Fault, KeyRange, NamespaceId, PartitionId, SessionId, Version, key};

use super::adoption::{BATCH_BYTES, Namespaces};
use super::{summary, union};
use crate::engine::{Batch, Engine};
use crate::machine::{Access, Outcome};
use crate::mvcc::{self, Flags, Forward, Kind};
use crate::schema::{self, Key};

/// The last write to a key.
struct Last {
    group: PartitionId,
    stamp_ms: u64,
    outcome: Outcome,
    is_conditional: bool,
    /// Whether no earlier write to the key may be missing from the engine.
    is_only: bool,
}

/// Collects the writes that the engine may lack.
#[derive(Default)]
pub struct Redo {
    last: BTreeMap<Bytes, Last>,
    /// The ranges of range deletes, each of which may have stopped early.
    deleted: Vec<KeyRange>,
    affected: Vec<KeyRange>,
    requests: BTreeSet<(SessionId, u64)>,
}

impl Redo {
    /// Takes a command that is known to be applied, so that a retry of its requests is recognised.
    pub fn note_applied(&mut self, command: &Command<&[u8]>) {
        let requests = Access::of_command(command, NamespaceId::SYSTEM)
            .into_iter()
            .filter_map(|access| access.request);
        self.requests.extend(requests.map(|request| (request.session, request.sequence)));
    }

    /// Takes the next command of a group. The steps of etcd's API may belong to any of the
    /// namespaces `pinned`.
    pub fn note(&mut self, group: PartitionId, command: &Command<&[u8]>, pinned: &[NamespaceId]) {
        let Some(stamp_ms) = command.stamp_ms() else { return };

        // No user key is in the system namespace, so such a key marks a pinned step.
        let mut accesses = Access::of_command(command, NamespaceId::SYSTEM);
        if accesses
            .iter()
            .flat_map(|access| &access.writes)
            .any(|(keys, _)| key::namespace_of(&keys.start) == NamespaceId::SYSTEM)
        {
            accesses = pinned
                .iter()
                .flat_map(|namespace| Access::of_command(command, *namespace))
                .collect();
            if pinned.is_empty() {
                self.affected.push(KeyRange::new(
                    KeyRange::namespace(NamespaceId::DEFAULT).end,
                    Bytes::new(),
                ));
            }
        }

        for access in accesses {
            // A retry takes effect only if the earlier attempt did not.
            let is_retry = access
                .request
                .is_some_and(|request| !self.requests.insert((request.session, request.sequence)));
            for (keys, outcome) in access.writes {
                let is_conditional = access.is_conditional || is_retry;
                self.note_write(
                    keys,
                    Last { group, stamp_ms, outcome, is_conditional, is_only: true },
                );
            }
        }
    }

    fn note_write(&mut self, keys: KeyRange, write: Last) {
        if keys.is_one_key() {
            return self.note_key(keys.start, write);
        }
        if write.outcome != Outcome::Deleted {
            return self.affected.push(keys);
        }

        let inside = self
            .last
            .range(keys.start.clone()..)
            .map(|(key, _)| key.clone())
            .take_while(|key| keys.contains(key));
        for key in inside.collect::<Vec<_>>() {
            self.note_key(key, Last { outcome: Outcome::Deleted, is_conditional: true, ..write });
        }
        self.deleted.push(keys);
    }

    fn note_key(&mut self, key: Bytes, write: Last) {
        match self.last.get_mut(&key) {
            // A split or a merge has moved the key, and the groups are not read in the order of
            // time.
            Some(known) if known.group != write.group && known.stamp_ms > write.stamp_ms => {
                known.is_only = false
            }
            Some(known) => *known = Last { is_only: false, ..write },
            None => {
                self.last.insert(key, write);
            }
        }
    }

    /// Writes what can be repeated, above all versions in `namespaces`, and returns the keys that
    /// remain in doubt.
    pub fn finish(
        mut self,
        engine: &dyn Engine,
        namespaces: &mut Namespaces,
    ) -> Result<Vec<KeyRange>, Fault> {
        for range in union(std::mem::take(&mut self.deleted)) {
            let mut keys = Forward::open(engine, &range, Version::MAX)?;
            while let Some((key, _, kind)) = keys.next_record()? {
                if kind == Kind::Put && !self.last.contains_key(&key) {
                    self.affected.push(KeyRange::of_key(&key));
                }
            }
        }

        let version = namespaces.advance_clock();
        let mut batch = Batch::new();
        for (key, last) in &self.last {
            let (stored, outcome, flags) = newest(engine, key)?;
            let is_same = outcome == last.outcome;
            let is_settled = match last.is_conditional {
                true => is_same && (last.is_only || stored.ms() >= last.stamp_ms),
                false => is_same && !matches!(flags, Flags::Ends(_)),
            };
            if is_settled {
                continue;
            }

            // A record that is newer than the write shows that a lock has kept the write out.
            if last.is_conditional || stored.ms() > last.stamp_ms {
                self.affected.push(KeyRange::of_key(key));
                continue;
            }

            let value =
                if let Outcome::Value(value) = &last.outcome { Some(&value[..]) } else { None };
            batch.put_with(
                |out| Key::Data { key, version }.encode_into(out),
                |out| mvcc::record_into(value, Flags::None, out),
            );
            if batch.size_bytes() >= BATCH_BYTES {
                engine.write(&std::mem::take(&mut batch))?;
            }
        }
        engine.write(&batch)?;
        Ok(summary(self.affected))
    }
}

/// Returns the version, the value and the flags of a key's newest record. A key without records
/// counts as deleted at version 0.
fn newest(engine: &dyn Engine, key: &[u8]) -> Result<(Version, Outcome, Flags), Fault> {
    let found = engine.newest(&Key::Data { key, version: Version::MAX }.encode())?;
    let version = found
        .as_ref()
        .and_then(|(stored, _)| schema::split_data(stored))
        .map_or(Version::ZERO, |(_, version)| version);
    let (value, flags) = mvcc::value_and_flags(found)?;
    Ok((version, value.map_or(Outcome::Deleted, Outcome::Value), flags))
}
