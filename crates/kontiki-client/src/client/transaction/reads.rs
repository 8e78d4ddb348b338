//! The gets and scans of one run. Each adds to the read set, and shows the run's own writes.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_types::read::{ReadData, Scan};
use kontiki_types::txn::ReadRange;
use kontiki_types::{
    Error, ErrorKind, KeyRange, PartitionId, Read, ReadLevel, Reject, Row, Token, Version, counter,
    limits,
};

use super::toolkit::TransactionExt as _;
use super::{Mode, Transaction};
use crate::client::keys::internal;
use crate::client::scan::{ScanOptions, covered};
use crate::router::{Call, Recency};

/// The maximum number of rows in one page of a transaction's scan. One range condition can cover
/// such a page at the commit, and a node's admission control allows many pages of this size
/// concurrently.
const PAGE_ROWS_MAX: usize = 1024;

impl Transaction {
    /// Reads a key. Returns `None` if the key does not exist.
    pub async fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Row>, Error> {
        let key = internal(self.client.namespace, key.as_ref())?;
        Ok(self.get_internal(vec![key]).await?.pop().flatten())
    }

    /// Reads several keys, and returns their rows in the order of `keys`. Their partitions are
    /// queried concurrently.
    #[doc(alias = "get_many")]
    pub fn batch_get<K: AsRef<[u8]>>(
        &mut self,
        keys: impl IntoIterator<Item = K>,
    ) -> BoxFuture<'_, Result<Vec<Option<Row>>, Error>> {
        let keys = self.client.internal_keys(keys);
        Box::pin(async move { self.get_internal(keys?).await })
    }

    async fn get_internal(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Row>>, Error> {
        let read = Arc::clone(&self.outside).ignore(self.read_keys(keys).boxed()).await;
        self.end_read(read)
    }

    /// Counts one of the closure's reads, and prepares its error.
    pub(super) fn end_read<T>(&mut self, read: Result<T, Error>) -> Result<T, Error> {
        match &read {
            Ok(_) => self.retries.reads += 1,
            Err(error) if error.is_transient() => self.outage = Some(error.clone()),
            Err(_) => {}
        }
        read.map_err(|error| self.explain_timeout(error))
    }

    async fn read_keys(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Row>>, Error> {
        limits::at_most("keys of one batch get", keys.len(), limits::BATCH_GET_KEYS_MAX)?;

        if !keys.is_empty() {
            self.begin_read().await;
        }
        if self.snapshot.is_some() {
            self.check_snapshot(keys.iter().map(|key| KeyRange::of_key(key)).collect()).await;
        }

        let mut unknown = Vec::with_capacity(keys.len());
        for key in &keys {
            if self.keys.contains_key(key) {
                continue;
            }
            if let Some(scanned) = self.scans.get(key) {
                self.keys.insert(key.clone(), scanned);
            } else if !self.writes.hides(key) {
                unknown.push(key.clone());
            }
        }
        if !unknown.is_empty() {
            self.read_stored(unknown).await?;
        }
        self.validate_fresh().await?;

        let mut rows = Vec::with_capacity(keys.len());
        for key in &keys {
            let stored = self.keys.get(key).and_then(|(row, _)| row.clone());
            rows.push(self.writes.row(key, stored, false).map_err(refused_add)?);
        }
        Ok(rows)
    }

    /// Reads the stored rows of keys, and adds them to the read set.
    async fn read_stored(&mut self, mut keys: Vec<Bytes>) -> Result<(), Error> {
        let count = keys.len();
        if self.expects_turn(&keys) {
            let repeated = self.reads_to_repeat(&keys);
            keys.extend(repeated);
        }

        self.turns.begin_batch(keys.len());
        let found = self.client.get_each(&keys, &self.level(), self.read_call()).await;
        let mut found = found.map_err(|error| self.read_failed(error))?;
        self.compare_repeated(&keys[count..], found.split_off(count));

        self.note_version(found.iter().map(|found| found.clock).fold(Version::MAX, Version::min));
        self.keys.reserve(count);
        for (key, found) in keys.into_iter().zip(found) {
            let read = || ReadRange { range: KeyRange::of_key(&key), since: found.clock };
            let newest_row = found.row.as_ref().map_or(Version::ZERO, |row| row.version);
            self.note_read(found.partition, read, newest_row, found.newest_write());
            self.keys.insert(key, (found.row, found.clock));
        }
        Ok(())
    }

    /// Reads the rows of a range. The read level must be `Linearizable`, and the page size is
    /// ignored.
    ///
    /// A concurrent write anywhere in the range, up to where the limit stopped the scan, is a
    /// conflict, and so is an insert. A later `get` in that range adds no condition to the commit,
    /// and usually needs no round trip.
    pub async fn scan(&mut self, options: ScanOptions) -> Result<Vec<Row>, Error> {
        let read = Arc::clone(&self.outside).ignore(self.read_range(options).boxed()).await;
        self.end_read(read)
    }

    async fn read_range(&mut self, options: ScanOptions) -> Result<Vec<Row>, Error> {
        let ScanOptions { reverse, keys_only, limit, .. } = options;
        if options.level != ReadLevel::Linearizable {
            return Err(Reject::invalid(
                "a scan in a transaction reads the newest state; leave its level out",
            )
            .into());
        }

        let mut left = options.range_in(self.client.namespace);
        limits::check_range(&left)?;

        let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        let mut rows = Vec::new();
        while rows.len() < limit && !left.is_empty() {
            let deleted = self.writes.deleted_in(&left);
            let rows_max = (limit - rows.len()).saturating_add(deleted).min(PAGE_ROWS_MAX) as u32;
            let scan = Scan {
                range: left.clone(),
                reverse,
                keys_only,
                rows_max,
                bytes_max: limits::SCAN_PAGE_BYTES_MAX,
            };
            let (page, read) = self.page(&scan).await?;
            rows.extend(page);
            match reverse {
                _ if read == left => break,
                true => left.end = read.start,
                false => left.start = read.end,
            }
        }

        self.validate_fresh().await?;
        rows.truncate(limit);
        Ok(rows)
    }

    pub(super) async fn probe(&mut self, options: ScanOptions) -> Result<bool, Error> {
        let mut left = options.range_in(self.client.namespace);
        limits::check_range(&left)?;

        while !left.is_empty() {
            let bytes_max = limits::SCAN_PAGE_BYTES_MAX;
            let scan = Scan {
                range: left.clone(),
                reverse: false,
                keys_only: true,
                rows_max: 1,
                bytes_max,
            };
            let (stored, read, _) = self.stored_page(&scan).await?;
            if !stored.is_empty()
                || !self.writes.rows(&read.range, stored, true).map_err(refused_add)?.is_empty()
            {
                return Ok(self.read_range(options.keys_only().limit(1)).await?.is_empty());
            }
            if read.range == left {
                break;
            }
            left.start = read.range.end;
        }
        Ok(true)
    }

    /// Takes the snapshot at the first read, if one is due. If the closure has called the client
    /// since the previous read, it may know of newer writes than a confirmed replica, a scanned
    /// page or the snapshot shows.
    async fn begin_read(&mut self) {
        let has_called_client = self.outside.take_call();
        if !self.has_read {
            if self.retries.barriers.is_due() {
                let client = self.client.with_timeout(self.call.left() / 4);
                self.snapshot = self.retries.barriers.snapshot(client).boxed().await;
            }
            if self.snapshot.is_some() {
                self.mode = Mode::Snapshot;
            }
            self.has_read = true;
        } else if has_called_client {
            self.confirmed.forget_below(Version::MAX);
            self.scans.forget_rows();
            self.has_called_client = true;
        }
    }

    /// Goes back to the latest state if the snapshot would hide a write to these ranges. It may
    /// hide only writes to the keys of its barrier, and only until the closure calls the client.
    async fn check_snapshot(&mut self, ranges: Vec<KeyRange>) {
        let Some(snapshot) = &self.snapshot else { return };
        let doubtful =
            ranges.into_iter().filter(|range| self.has_called_client || !snapshot.covers(range));
        let doubtful: Vec<_> =
            doubtful.map(|range| ReadRange { range, since: snapshot.version }).collect();

        // Reading the latest state is always correct, so a failed validation counts as a change.
        if !self.in_time().validate(doubtful, Recency::Linearizable).boxed().await.unwrap_or(false)
        {
            self.snapshot = None;
        }
    }

    fn level(&self) -> ReadLevel {
        match &self.snapshot {
            Some(snapshot) => ReadLevel::Snapshot(snapshot.version),
            None if self.is_guessing() => ReadLevel::AtLeast(Token::default()),
            None => ReadLevel::Linearizable,
        }
    }

    /// Records a conflict if a read has failed because the run's version is no longer retained.
    fn read_failed(&mut self, error: Error) -> Error {
        if error.kind() != ErrorKind::Version {
            return error;
        }
        self.conflict = Some(Vec::new());
        Error::new(
            ErrorKind::Conflict,
            "the transaction's snapshot can no longer be read; it runs again",
        )
    }

    /// Starts the call of the next read.
    pub(super) fn read_call(&self) -> Call {
        let call = self.call.part().with_attempts_of(self.client.attempt_max);
        let age_ms_max = self.client.age_ms_max.filter(|_| self.mode == Mode::Stale);
        let turns = self.snapshot.is_none().then(|| Arc::clone(&self.turns));
        call.in_run(Arc::clone(&self.confirmed), turns).allowing(age_ms_max)
    }

    /// Reads the stored rows of one page, and returns them with the range that the page covers, and
    /// its partition.
    async fn stored_page(
        &mut self,
        scan: &Scan,
    ) -> Result<(Vec<Row>, ReadRange, PartitionId), Error> {
        self.begin_read().await;
        self.turns.begin_batch(1);
        let level = self.level();
        let read = |range| Read::Scan(Scan { range, ..*scan });
        let router = self.client.router();
        let page = router.page(&scan.range, scan.reverse, read, &level, self.read_call()).await;
        let (served, subrange) =
            page.map_err(|failure| self.read_failed(self.client.failed(failure.into_call())))?;
        let since = served.seen(&level);
        let ReadData::Page { rows, resume } = served.reply.data else {
            return Err(Error::new(
                ErrorKind::Internal,
                "the node answered with something other than a page",
            ));
        };

        // Only the page shows where its limit has stopped it.
        let range = covered(subrange, resume, scan.reverse);
        self.check_snapshot(vec![range.clone()]).await;
        if self.level() != level {
            return Box::pin(self.stored_page(scan)).await;
        }

        self.client.observe(served.partition, since);
        self.note_version(since);
        Ok((rows, ReadRange { range, since }, served.partition))
    }

    /// Reads one page, adds it to the read set, and overlays the transaction's own writes. Also
    /// returns the range that the page covers.
    async fn page(&mut self, scan: &Scan) -> Result<(Vec<Row>, KeyRange), Error> {
        let (rows, read, partition) = self.stored_page(scan).await?;
        self.scans.add(&read, &rows, !scan.keys_only);
        let newest_row = rows.iter().map(|row| row.version).max().unwrap_or_default();
        self.note_read(partition, || read.clone(), newest_row, read.since);

        let rows = self.writes.rows(&read.range, rows, scan.keys_only);
        if rows.is_err() {
            // A buffered counter increment may have failed only because an earlier read is
            // outdated, so check for a conflict first.
            self.validate_fresh().await?;
        }

        let mut rows = rows.map_err(refused_add)?;
        if scan.reverse {
            rows.reverse();
        }
        Ok((rows, read.range))
    }
}

/// Converts the rejection of a buffered counter increment to the error that the commit would
/// return.
fn refused_add(reject: Reject) -> Error {
    counter::refused(&reject).map_or_else(|| reject.into(), Error::from)
}
