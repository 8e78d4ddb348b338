//! The calls that are measured.

use clap::ValueEnum;

/// The number of plain keys, and the size of their values.
pub(super) const KEYS: u64 = 50_000;
pub(super) const VALUE_BYTES: usize = 150;

/// The calls that add rows come after those whose speed depends on the size of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Call {
    Get,
    Unique,
    Ten,
    Count,
    CountIndex,
    Update,
    Upgrade,
    Delete,
    Insert,
    PutNew,
    InsertMany,
    PutKey,
    PutTtl,
    UpdateKey,
    UpdateBusy,
    Lock,
    Push,
    Run,
}

impl Call {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Get => "row by key",
            Self::Unique => "row by a unique index",
            Self::Ten => "ten rows by an index",
            Self::Count => "count a table",
            Self::CountIndex => "count through an index",
            Self::Update => "change one field of a row",
            Self::Upgrade => "upgrade every row",
            Self::Delete => "delete through an index",
            Self::Insert => "insert with two indexes",
            Self::PutNew => "put of a new row with two indexes",
            Self::InsertMany => "insert many rows with two indexes",
            Self::PutKey => "put of a key",
            Self::PutTtl => "put of a key with a TTL",
            Self::UpdateKey => "read, change and write a key",
            Self::UpdateBusy => "the same on one busy key",
            Self::Lock => "take and release a free lock",
            Self::Push => "push a job",
            Self::Run => "run an empty job of a backlog",
        }
    }

    /// Returns whether one call processes as many rows as were loaded.
    pub(super) fn is_whole_table(self) -> bool {
        matches!(
            self,
            Self::Count | Self::CountIndex | Self::Upgrade | Self::Delete | Self::InsertMany
        )
    }

    /// Returns the rate to reach, as a multiple of PostgreSQL's.
    pub(super) fn target(self) -> Option<f64> {
        match self {
            Self::Unique => Some(2.0),
            Self::Insert | Self::PutNew => Some(1.5),
            Self::Ten | Self::Update => Some(1.2),
            _ => None,
        }
    }
}
