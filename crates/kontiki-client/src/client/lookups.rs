//! Reads for the indexes of tables, where one read decides the keys of the next. Together they ask
//! a quorum only once.
//!
//! ```text
//!   in one partition   linearizable scan ──> get without a quorum, of rows that are no newer than the scan
//!   otherwise          scan and get without a quorum ──> validation of both, in all their partitions at once
//! ```

use bytes::Bytes;
use kontiki_types::read::{ReadData, Scan};
use kontiki_types::txn::ReadRange;
use kontiki_types::{Error, KeyRange, ReadLevel, Reject, Row, Token, key, limits};

use super::Client;
use super::keys::{internal, user_row};
use super::reads::newest_write;
use super::scan::ScanOptions;
use crate::router::{Call, Taking, Turns};

/// Returns the keys to get for the rows of a scan, or `None` to give up.
type KeysFor<'a> = &'a (dyn Fn(&[Row]) -> Option<Vec<Bytes>> + Sync);

impl Client {
    /// Reads a key from the embedded node's replica, or else from the presumed leader, without
    /// asking a quorum. The result may be arbitrarily stale, so the caller must check it, for
    /// example with a condition.
    #[doc(hidden)]
    pub async fn get_unconfirmed(&self, key: &[u8]) -> Result<Option<Row>, Error> {
        self.get_near(key, self.near_call()).await
    }

    /// Like [`Client::get_unconfirmed`], before a conditional write. If transactions take turns on
    /// the key, a leader lets this read wait too, and [`Client::is_busy`] then tells the caller to
    /// use a transaction.
    #[doc(hidden)]
    pub async fn get_for_update(&self, key: &[u8]) -> Result<Option<Row>, Error> {
        let call = self.near_call();
        let turns = Turns::new(self.router().contender(call.left()), 0, Taking::AtLeaders);
        self.get_near(key, call.taking(Some(turns))).await
    }

    async fn get_near(&self, key: &[u8], call: Call) -> Result<Option<Row>, Error> {
        let key = internal(self.namespace, key)?;
        let level = ReadLevel::AtLeast(Token::default());
        let served = self.router().get(std::slice::from_ref(&key), &level, call).await;
        match served.map_err(|failure| self.failed(failure.into_call()))?.reply.data {
            ReadData::Values(mut rows) => Ok(rows.pop().flatten().map(user_row)),
            _ => Ok(None),
        }
    }

    /// Reads two keys in one round trip. Each read is linearizable, but they may see only part of
    /// an atomic write.
    #[doc(hidden)]
    pub async fn get_pair(
        &self,
        first: &[u8],
        second: &[u8],
    ) -> Result<(Option<Row>, Option<Row>), Error> {
        let keys = [internal(self.namespace, first)?, internal(self.namespace, second)?];
        let mut rows = self
            .get_each(&keys, &ReadLevel::Linearizable, || self.call())
            .await?
            .0
            .value
            .into_iter();
        Ok((rows.next().flatten(), rows.next().flatten()))
    }

    /// Scans a range that is not empty, up to its limit, and gets the keys that `keys_for` derives
    /// from its rows. Both results are from one linearizable state. The keys should lie between the
    /// start of the range and `last_key`.
    ///
    /// Returns `None` if the scan needs more than one page, if the rows are too large for one get,
    /// or if a write has interfered. The caller then reads a snapshot instead.
    #[doc(hidden)]
    pub async fn scan_and_get(
        &self,
        options: ScanOptions,
        last_key: &[u8],
        keys_for: KeysFor<'_>,
    ) -> Result<Option<(Vec<Row>, Vec<Option<Row>>)>, Error> {
        let range = options.range_in(self.namespace);
        limits::check_range(&range)?;
        let hull = KeyRange::new(
            range.start.clone(),
            key::successor(&internal(self.namespace, last_key)?),
        );
        let is_together = self.router().is_in_one_partition(&hull);

        let rows_max = options.limit.unwrap_or(u64::MAX).min(limits::SCAN_ROWS_MAX.into()) as u32;
        let ScanOptions { reverse, keys_only, .. } = options;
        let scan =
            Scan { range, reverse, keys_only, rows_max, bytes_max: limits::SCAN_PAGE_BYTES_MAX };
        let level = if is_together {
            ReadLevel::Linearizable
        } else {
            ReadLevel::AtLeast(Token::default())
        };
        let page = self.router().page(&scan, &level, self.near_call()).await;
        let (served, subrange) = page.map_err(|failure| self.failed(failure.into_call()))?;

        let since = served.reply.clock;
        let ReadData::Page { rows, resume } = served.reply.data else { return Ok(None) };
        let scanned = match rows.last().filter(|_| Some(rows.len() as u64) == options.limit) {
            Some(last) if reverse => KeyRange::new(last.key.clone(), subrange.end),
            Some(last) => KeyRange::new(subrange.start, key::successor(&last.key)),
            None if resume.is_none() && subrange == scan.range => subrange,
            None => return Ok(None),
        };
        self.observe(served.partition, since);

        let rows: Vec<_> = rows.into_iter().map(user_row).collect();
        let Some(keys) = keys_for(&rows) else { return Ok(None) };
        let keys =
            keys.iter().map(|key| internal(self.namespace, key)).collect::<Result<Vec<_>, _>>()?;

        // A snapshot at the scan's version would not do, because a write intent may be acknowledged
        // at a higher one.
        let level = ReadLevel::AtLeast(self.token_of(served.partition, since));
        let (found, clocks) = match self.get_each(&keys, &level, || self.near_call()).await {
            Err(error) if matches!(error.reject(), Some(Reject::TooLarge { .. })) => {
                return Ok(None);
            }
            found => found?,
        };

        let is_confirmed =
            is_together && found.token.seen.keys().all(|partition| *partition == served.partition);
        if is_confirmed && newest_write(&found.value, &clocks) <= since {
            return Ok(Some((rows, found.value)));
        }

        // If all reads are still valid, they all held when this validation began.
        let mut reads = vec![ReadRange { range: scanned, since }];
        reads.extend(
            keys.iter()
                .zip(clocks)
                .map(|(key, since)| ReadRange { range: KeyRange::of_key(key), since }),
        );
        Ok(self.validate(reads).await?.then_some((rows, found.value)))
    }

    fn near_call(&self) -> Call {
        self.call().skipping_lagging()
    }
}
