//! Keeps the writes of a busy table out of the partition of its schema record.
//!
//! A *witness* is an old row in the partition of the written row. A write that is conditional on
//! the version of a witness needs no condition on the record:
//!
//! ```text
//!   writer    lists the witness ──> reads the record ──> writes, if the witness is unchanged ...
//!   upgrade   changes the record ──> rewrites every listed witness ──> reads the first row
//! ```
//!
//! **Invariant:** a witness stays listed for as long as its row has the listed version. A writer
//! has therefore either read the record of an upgrade, or its witness changes before that upgrade
//! reads any row. Deleting the table changes all witnesses too. No clock is part of this argument.
//! Leases expire only so that writers also notice the other changes of the record.

use std::time::Duration;

use bytes::Bytes;
use kontiki_client::toolkit::TransactionExt as _;
use kontiki_client::{ScanOptions, Transaction, WriteBatch};
use kontiki_types::{Error, ErrorKind, KeyRange, PartitionId, Row, Version, key};
use tokio::time::Instant;

use super::hints::check_not_guessing;
use super::layout::RawTable;
use super::source::Source;
use super::witness_leases::{Lease, Witness};

/// For how long a witness stands for the record. It outlasts two periods, so that a busy handle
/// renews it in time.
const LEASE: Duration = Duration::from_secs(1);
/// The oldest of this many rows becomes the witness, because it is the least likely to change.
const CANDIDATES: u64 = 16;
/// The key of a witness is part of another key, and of every write.
const KEY_BYTES_MAX: usize = 2048;
/// Kontiki 0.1.13 stores this in place of an upgrade's position while there is none.
const GUARD: &str = "witnesses";

/// Returns whether the content of `NAME/.upgrade` is the position of an upgrade.
pub(super) fn is_position(row: &Row) -> bool {
    row.value != GUARD
}

impl RawTable {
    /// Returns the witness that stands for a version of the record in a write of this row, if there
    /// is one. It never waits.
    pub(super) fn find_witness(&self, row_key: &Bytes, record: Version) -> Option<Witness> {
        let map = self.client.map();
        let home = map.lookup(&self.internal(row_key))?;
        if home.range.contains(&self.internal(&self.schema_key)) {
            return None;
        }

        let now = Instant::now();
        let mut hints = self.hints.lock();
        let partition = hints.partitions.entry(home.id).or_default();
        let is_due = partition.count_write(now);

        // This write is about to change its own witness.
        partition.give_up_if(|witness| witness.key == row_key);
        let lease = partition.lease.as_ref();
        let known = lease.map(|lease| lease.witness.clone());
        let is_valid = lease.is_some_and(|lease| lease.record == record && now < lease.until);
        partition.served += u64::from(is_valid);
        drop(hints);

        if is_due {
            tokio::spawn(self.clone().renew_lease(home.id, home.range.clone(), known.clone()));
        }
        known.filter(|_| is_valid)
    }

    /// Makes a transaction conditional on a witness, and returns whether that is unchanged. The row
    /// at `other` is read in the same round trip, if possible.
    pub(super) async fn confirm_witness(
        &self,
        tx: &mut Transaction,
        witness: &Witness,
        other: Option<Bytes>,
    ) -> Result<bool, Error> {
        // The value is left out, because a write that guesses reads no row but its own.
        let Witness { key, version, is_small } = witness;
        tx.assume(key, Some(Row { key: key.clone(), value: Bytes::new(), version: *version }));

        let is_known = tx.row_before_writes(key).is_some();
        let found = if *is_small || is_known {
            let keys: Vec<_> = other.into_iter().chain([key.clone()]).collect();
            tx.batch_get(keys).await?.pop().flatten()
        } else {
            tx.scan(ScanOptions::range(key, key::successor(key)).keys_only()).await?.pop()
        };

        let is_unchanged = found.is_some_and(|row| row.version == *version);
        if !is_unchanged {
            self.forget_witness(witness);
        }
        Ok(is_unchanged)
    }

    /// Gives up a witness whose row has changed.
    pub(super) fn forget_witness(&self, witness: &Witness) {
        for partition in self.hints.lock().partitions.values_mut() {
            partition.give_up_if(|own| own.key == witness.key && own.version == witness.version);
        }
    }

    /// Ends the leases of all handles. A handle that shuts out writers calls this after it has
    /// changed the record.
    pub(super) async fn revoke_witnesses(&self) -> Result<(), Error> {
        // A transaction would depend on a row that has changed already, which may be a busy one.
        for witness in self.listed_witnesses(&mut self.latest()).await? {
            if let Some(row) = self.unchanged(&witness).await? {
                let rewrite = WriteBatch::new().if_version(&row.key, row.version);
                match self.client.write(rewrite.put_keeping_ttl(row.key, row.value)).await {
                    Err(error) if error.kind() != ErrorKind::ConditionFailed => return Err(error),
                    _ => {}
                }
            }
            self.client.delete(self.listed_at(&witness)).await?;
        }
        Ok(())
    }

    /// Like [`RawTable::revoke_witnesses`], for a transaction that changes the record. After an
    /// error, its writes are unchanged.
    pub(super) async fn revoke_witnesses_in(&self, tx: &mut Transaction) -> Result<(), Error> {
        check_not_guessing(tx)?;
        let mut changes = WriteBatch::new();
        for witness in self.listed_witnesses(&mut Source::Transaction(tx)).await? {
            let row = tx.get(witness.key.clone()).await?;
            if let Some(row) = row.filter(|row| row.version == witness.version) {
                changes = changes.put_keeping_ttl(row.key, row.value);
            }
            changes = changes.delete(self.listed_at(&witness));
        }
        tx.also(changes);
        Ok(())
    }

    async fn renew_lease(self, id: PartitionId, range: KeyRange, known: Option<Witness>) {
        // Without a lease, writes are conditional on the record, and report the errors that concern
        // them.
        let lease = self.lease(&range, known).await.unwrap_or_else(|error| {
            tracing::debug!(%error, partition = %id, "a table has no witness");
            None
        });

        let map = self.client.map();
        let partitions = &mut self.hints.lock().partitions;
        partitions.entry(id).or_default().lease = lease;
        partitions.retain(|id, _| map.partitions.iter().any(|partition| partition.id == *id));
    }

    async fn lease(
        &self,
        range: &KeyRange,
        known: Option<Witness>,
    ) -> Result<Option<Lease>, Error> {
        let mut witness = known.filter(|witness| range.contains(&self.internal(&witness.key)));
        if witness.is_none() {
            witness = self.choose_witness(range).await?;
        }
        let Some(witness) = witness else { return Ok(None) };

        let until = Instant::now() + LEASE;
        let keys = [self.listed_at(&witness), self.schema_key.clone(), self.position_key.clone()];
        let rows = self.client.get_many(&keys).await?;
        let [Some(_), record, position] = &rows[..] else { return Ok(None) };

        let record = record.as_ref().map_or(Version::ZERO, |record| record.version);
        let is_upgrading = position.as_ref().is_some_and(is_position);
        Ok((!is_upgrading).then_some(Lease { witness, record, until }))
    }

    /// Returns a listed witness in a partition's range. It lists a new one if necessary, and
    /// removes those that have changed.
    async fn choose_witness(&self, range: &KeyRange) -> Result<Option<Witness>, Error> {
        let mut chosen = None;
        let mut changes = WriteBatch::new();
        for witness in self.listed_witnesses(&mut self.latest()).await? {
            if !range.contains(&self.internal(&witness.key)) {
                continue;
            }
            match self.unchanged(&witness).await? {
                Some(row) => chosen = Some(Witness::of(row)),
                None => changes = changes.delete(self.listed_at(&witness)),
            }
        }

        if chosen.is_none() {
            chosen = self.oldest_row(range).await?;
            if let Some(witness) = &chosen {
                changes = changes.put(self.listed_at(witness), "");
            }
        }
        if !changes.is_empty() {
            self.client.write(changes).await?;
        }
        Ok(chosen)
    }

    async fn oldest_row(&self, range: &KeyRange) -> Result<Option<Witness>, Error> {
        let (start, end) = self.rows.range();
        let range = range.intersect(&KeyRange::new(self.internal(&start), self.internal(&end)));
        let [start, end] =
            [range.start, range.end].map(|bound| bound.slice(key::NAMESPACE_PREFIX_BYTES..));

        let candidates = ScanOptions::range(start, end).keys_only().limit(CANDIDATES);
        let mut rows = self.client.scan(candidates).fetch().await?;
        rows.retain(|row| row.key.len() <= KEY_BYTES_MAX);
        let oldest = rows.into_iter().min_by_key(|row| row.version);
        let Some(oldest) = oldest else { return Ok(None) };
        Ok(self.client.get(oldest.key).await?.map(Witness::of))
    }

    async fn listed_witnesses(&self, source: &mut Source<'_>) -> Result<Vec<Witness>, Error> {
        let entries = source.scan(ScanOptions::under(&self.witness_list).keys_only()).await?;
        let parse = |entry: &Row| {
            let (version, pointer): (u64, Bytes) =
                self.witness_list.decode_suffix(&entry.key).ok()?;
            Some(Witness {
                key: self.row_key(&pointer),
                version: Version(version),
                is_small: false,
            })
        };
        Ok(entries.iter().filter_map(parse).collect())
    }

    async fn unchanged(&self, witness: &Witness) -> Result<Option<Row>, Error> {
        Ok(self.client.get(&witness.key).await?.filter(|row| row.version == witness.version))
    }

    fn listed_at(&self, witness: &Witness) -> Bytes {
        self.witness_list.with((witness.version.0, self.pointer(&witness.key))).into()
    }
}
