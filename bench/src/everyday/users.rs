//! The table of users, with a unique index by mail and an index by age.
//!
//! The loaded rows leave gaps between their ids, so that new rows can be appended in every
//! partition.

use kontiki::{Client, Error, Key};
use kontiki_recipes::{Index, Table, UniqueIndex};

pub(super) const AGES: u64 = 1000;
/// The id of a loaded row is its number, shifted by this many bits.
pub(super) const GAP_BITS: u32 = 32;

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
}
