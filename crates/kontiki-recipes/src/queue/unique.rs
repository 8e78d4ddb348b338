//! Jobs that are not queued twice.
//!
//! A unique job is an ordinary one, with an entry in an index by order key and body. The write that
//! starts or cancels the job deletes the entry.
//!
//! **Invariant:** an entry only says where to look, and the job's own row decides. One that was
//! left behind, for example by a worker of 0.1.13, therefore suppresses no push.

use bytes::Bytes;
use futures::FutureExt as _;
use kontiki_client::toolkit::TransactionExt as _;
use kontiki_client::{ScanOptions, Transaction, WriteBatch};
use kontiki_types::{Error, Reject};

use super::Queue;
use super::stored::{Position, Stored, appended, number_of, shard_of, unique_value};

/// Pushing unique jobs.
impl Queue {
    /// Like [`Queue::push`], unless a unique job with the same order key and body is waiting for
    /// its first attempt. Returns the number of the new job, or `None` if it has pushed none.
    ///
    /// Either way, such a job starts after this call was made. A job that has already started does
    /// not count, because it may have missed what the caller has changed. The new one runs after
    /// it.
    ///
    /// This is a transaction. It is safe to repeat after any error.
    #[doc(alias = "deduplicate", alias = "debounce")]
    pub async fn push_unique(
        &self,
        order_key: impl AsRef<[u8]>,
        body: impl AsRef<[u8]>,
    ) -> Result<Option<u128>, Error> {
        let order_key = Bytes::copy_from_slice(order_key.as_ref());
        let body = Bytes::copy_from_slice(body.as_ref());
        let queue = self.clone();
        let shard = shard_of(&order_key);
        let push = self.client.transact_with(async move |tx| {
            queue.push_unless_waiting(tx, &order_key, &body).boxed().await
        });
        let (is_pushed, version) = push.await?;
        Ok(version.filter(|_| is_pushed).map(|version| number_of(shard, false, version, 0)))
    }

    /// Like [`Queue::push_unique`], as part of a transaction. Returns whether it has pushed the
    /// job. Either way, such a job starts after the commit.
    pub async fn push_unique_in(
        &self,
        tx: &mut Transaction,
        order_key: impl AsRef<[u8]>,
        body: impl AsRef<[u8]>,
    ) -> Result<bool, Error> {
        self.push_unless_waiting(tx, order_key.as_ref(), body.as_ref()).boxed().await
    }

    async fn push_unless_waiting(
        &self,
        tx: &mut Transaction,
        order_key: &[u8],
        body: &[u8],
    ) -> Result<bool, Error> {
        let own = self.client.namespace_id();
        let other = tx.namespace_id();
        if own != other {
            return Err(Reject::invalid(format!(
                "the queue is in {own}, but the transaction is in {other}; use the same client \
                 for both"
            ))
            .into());
        }

        let keys = self.keys()?;
        let inbox = self.inbox(None, order_key)?;
        let value = unique_value(order_key, body)?;
        let entries = keys.by_body(order_key, body);
        let push = WriteBatch::new().append(&inbox, value).append(&entries, "");
        if tx.has_appends(push.clone()) {
            return Ok(false);
        }

        let mut is_waiting = false;
        for entry in tx.scan(ScanOptions::prefix(entries.clone()).keys_only()).await? {
            let Some((version, index)) = appended(&entry.key[entries.len()..]) else { continue };
            let index = index.wrapping_sub(1);
            let position = Position::pushed(number_of(shard_of(order_key), false, version, index));
            let rows =
                [WriteBatch::appended(&inbox, version, index), keys.deferred(order_key, position)];
            match tx.batch_get(rows).await?.into_iter().flatten().next() {
                None => tx.delete(entry.key),
                // Other bodies can have the same checksum.
                Some(row) if Stored::read(&keys, &row)?.job.body != body => {}
                Some(row) => {
                    // This makes even a transaction on stale reads check the job at its leader.
                    tx.also(WriteBatch::new().if_version(row.key, row.version));
                    is_waiting = true;
                }
            }
        }
        if !is_waiting {
            tx.also(push);
        }
        Ok(!is_waiting)
    }
}
