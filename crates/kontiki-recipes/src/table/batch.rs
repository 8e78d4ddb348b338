//! Reads and changes several rows in one transaction.
//!
//! **Invariant:** the commit is conditional on every row that it changes, through the row's version
//! or through a range.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kontiki_client::toolkit::TransactionExt as _;
use kontiki_client::{ScanOptions, Transaction, WriteBatch};
use kontiki_types::lease::{Lifetime, Ttl};
use kontiki_types::{Error, Row, Version, key, limits};

use super::apply::Applied;
use super::change::{Change, NewRow, Write, weight};
use super::expiry::Expiry;
use super::hints::check_not_guessing;
use super::layout::RawTable;
use super::record::Admitted;

/// Fewer rows would gain less from a condition on their range than the scan may waste.
const RANGE_ROWS_MIN: usize = 64;
/// The number of TTLs that are read concurrently.
const TTL_READS_MAX: usize = 64;
/// A batch fails as soon as it holds this weight, which is far more than a commit can.
const WEIGHT_MAX: usize = 8 * limits::REQUEST_BYTES_MAX;

pub(super) struct Batch<'a> {
    table: &'a RawTable,
    admitted: Arc<Admitted>,
    /// The rows that exist after the changes so far.
    rows: BTreeMap<Bytes, Row>,
    /// The range and the version of the scan, if one has read the rows.
    scanned: Option<(Range<Bytes>, Version)>,
    changes: Vec<Change>,
    read_weight: usize,
    new_weight: usize,
}

impl<'a> Batch<'a> {
    /// Admits the write, and reads the rows at `keys`, of which there is at least one. A run that
    /// guesses takes them to be absent.
    ///
    /// If they `may_be_adjacent`, it first tries one scan. That saves every replica a lookup for
    /// each row.
    pub(super) async fn read(
        table: &'a RawTable,
        tx: &mut Transaction,
        keys: Vec<Bytes>,
        may_be_adjacent: bool,
    ) -> Result<Self, Error> {
        let admitted = table.admit(tx, &keys[0], false).await?;

        let mut scanned = None;
        let mut rows = Vec::new();
        if may_be_adjacent && keys.len() >= RANGE_ROWS_MIN && keys.is_sorted() {
            let range = keys[0].clone()..key::successor(&keys[keys.len() - 1]);
            let rows_max = (2 * keys.len()).min(limits::CONDITION_RANGE_KEYS_MAX);
            let options = ScanOptions::range(&range.start, &range.end).limit(rows_max as u64);
            let options = options.page(rows_max as u32, limits::SCAN_PAGE_BYTES_MAX);
            let page = table.client.scan_pages(options).try_next().await?;
            if let Some(page) = page.filter(|page| page.resume.is_none()) {
                scanned = Some((range, page.version));
                rows = page.rows;
            }
        }
        if scanned.is_none() && !keys.iter().all(|key| tx.assume(key, None)) {
            check_not_guessing(tx)?;
            rows.extend(tx.batch_get(keys).await?.into_iter().flatten());
        }

        Ok(Self {
            table,
            admitted,
            read_weight: rows.iter().map(|row| weight(&row.key, &row.value)).sum(),
            rows: rows.into_iter().map(|row| (row.key.clone(), row)).collect(),
            scanned,
            changes: Vec::new(),
            new_weight: 0,
        })
    }

    /// Returns a row as the changes so far have left it.
    pub(super) fn row(&self, key: &Bytes) -> Option<&Row> {
        self.rows.get(key)
    }

    /// Returns what is left of the TTLs of those rows that expire. That of a row with a lease is
    /// `Expiry::Unchanged`.
    pub(super) async fn expiries(&self, keys: &[Bytes]) -> Result<BTreeMap<Bytes, Expiry>, Error> {
        let client = &self.table.client;
        let mut expiries = BTreeMap::new();
        if let Some((range, version)) = self.scanned.as_ref().filter(|_| !keys.is_empty()) {
            for row in client.lifetimes(&range.start, &range.end, *version).await? {
                let expiry = match row.remaining(0) {
                    Lifetime::Timed { ttl_ms } => Expiry::After(Duration::from_millis(ttl_ms)),
                    Lifetime::Leased(_) => Expiry::Unchanged,
                };
                expiries.insert(row.key, expiry);
            }
            return Ok(expiries);
        }

        for keys in keys.chunks(TTL_READS_MAX) {
            let reads: Vec<_> = keys.iter().map(|key| client.ttl(key)).collect();
            for (key, ttl) in keys.iter().zip(try_join_all(reads).await?) {
                match ttl {
                    Some(Ttl::Remaining(left)) => expiries.insert(key.clone(), Expiry::after(left)),
                    Some(Ttl::Leased(_)) => expiries.insert(key.clone(), Expiry::Unchanged),
                    _ => None,
                };
            }
        }
        Ok(expiries)
    }

    /// Puts a row, or deletes it if `new` is `None`.
    pub(super) fn set(
        &mut self,
        key: &Bytes,
        new: Option<NewRow>,
        expiry: Expiry,
    ) -> Result<(), Error> {
        self.push(self.table.change(key, self.row(key), new, expiry)?)
    }

    pub(super) fn push(&mut self, change: Change) -> Result<(), Error> {
        match &change.write {
            Write::Put(value, _) => {
                self.new_weight += value.len();
                let key = change.key.clone();
                let row = Row { key: key.clone(), value: value.clone(), version: Version::ZERO };
                self.rows.insert(key, row);
            }
            Write::Delete => drop(self.rows.remove(&change.key)),
            Write::Nothing => {}
        }
        self.new_weight += change.edits.iter().map(|(_, it)| weight(&it.key, &[])).sum::<usize>();
        self.changes.push(change);
        Ok(limits::at_most("the size of a table's batch in bytes", self.new_weight, WEIGHT_MAX)?)
    }

    /// Adds the changes to the transaction.
    pub(super) async fn apply(self, tx: &mut Transaction) -> Result<Applied, Error> {
        let applied = self.table.apply(tx, &self.admitted, self.changes).await?;
        if let Some((range, version)) = self.scanned.filter(|_| applied.weight > 0) {
            tx.also(WriteBatch::new().if_unchanged(range.start, range.end, version));
        }
        Ok(Applied { weight: applied.weight.max(self.read_weight), ..applied })
    }
}
