//! The table of users, with a unique index by mail and an index by age.
//!
//! The loaded rows leave gaps between their ids, so that new rows can be appended in every
//! partition.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki::{Client, Error, Key, WriteBatch};
use kontiki_recipes::{Index, Table, UniqueIndex};

use super::Outcome;

pub(super) const AGES: u64 = 1000;
/// The id of a loaded row is its number, shifted by this many bits.
pub(super) const GAP_BITS: u32 = 32;
/// Each row takes three operations of a write.
const BATCH_ROWS: u64 = 2000;
const BATCHES_AT_ONCE: usize = 3;

const BY_AGE: &str = "users/.index/age/";
const BY_MAIL: &str = "users/.index/mail/";

/// Mail, age, logins and a note.
pub(super) type User = (String, u64, u64, String);

pub(super) fn mail(id: u64) -> String {
    format!("{:x}@example.com", id.rotate_left(GAP_BITS).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

pub(super) fn user(id: u64) -> User {
    (mail(id), ((id >> GAP_BITS) + id % (1 << GAP_BITS)) % AGES, 0, "x".repeat(100))
}

#[derive(Clone)]
pub(super) struct Users {
    pub(super) table: Table<u64, User>,
    pub(super) by_mail: UniqueIndex<String, u64, User>,
    pub(super) by_age: Index<u64, u64, User>,
}

impl Users {
    pub(super) fn open(client: &Client, version: u32) -> Result<Self, Error> {
        let table = Table::<u64, User>::new(client, "users")?.version(version);
        let by_mail = table.unique_index("mail", |user| user.0.clone())?;
        let by_age = table.index("age", |user| user.1)?;
        Ok(Self { table, by_mail, by_age })
    }

    /// Returns the keys at which to split the table.
    pub(super) fn boundaries(&self, rows: u64, partitions: u64) -> Vec<Key> {
        let mut boundaries = Vec::new();
        if partitions >= 4 {
            boundaries.extend([Key::new(BY_MAIL), self.table.stored_key(&0)]);
        }

        let of_rows = partitions - boundaries.len() as u64;
        boundaries.extend(
            (1..of_rows).map(|part| self.table.stored_key(&((part * rows / of_rows) << GAP_BITS))),
        );
        boundaries
    }

    /// Fills the empty table. It writes the documented keys directly, which is several times
    /// quicker than a put for each row.
    pub(super) async fn load(&self, client: &Client, rows: u64) -> Outcome<()> {
        // The first put creates the record, in which the indexes of an empty table are finished.
        self.table.put(&0, &user(0)).await?;

        let writes = (1..rows).step_by(BATCH_ROWS as usize).map(|first| async move {
            let batch = self.batch(first, rows.min(first + BATCH_ROWS))?;
            client.write(batch).await?;
            Outcome::Ok(())
        });
        stream::iter(writes).buffer_unordered(BATCHES_AT_ONCE).try_collect().await
    }

    fn batch(&self, first: u64, end: u64) -> Outcome<WriteBatch> {
        let mut batch = WriteBatch::new();
        for id in (first..end).map(|number| number << GAP_BITS) {
            let user = user(id);
            batch = batch
                .put(Key::new(BY_AGE).with((user.1, id)), Key::tuple(id))
                .put(Key::new(BY_MAIL).with(user.0.as_str()), Key::tuple(id))
                .put(self.table.stored_key(&id), serde_json::to_vec(&user)?);
        }
        Ok(batch)
    }
}
