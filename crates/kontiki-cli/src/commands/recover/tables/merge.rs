//! Merges tables as RocksDB does: of a key's records, the one with the highest sequence number
//! counts.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;

use super::table::{RangeTombstone, Record, Records, Table};

/// A record's place in the merge: its key, its sequence number, and the index of its table.
type Rank = (Vec<u8>, Reverse<u64>, Reverse<usize>);

/// The keys and values of several tables, in key order.
pub struct Merge<'a> {
    /// The remaining records of each table.
    cursors: Vec<Records<'a>>,
    /// The next record of each cursor that is not in `due`.
    heads: BTreeMap<Rank, Option<Vec<u8>>>,
    /// The cursors that must be advanced.
    due: Vec<usize>,
    previous: Vec<u8>,
    /// The range tombstones that start after the previous key, the nearest last.
    ahead: Vec<&'a RangeTombstone>,
    /// The range tombstones that contain the previous key.
    open: Vec<&'a RangeTombstone>,
}

impl<'a> Merge<'a> {
    /// Starts a merge of tables that are ordered by their numbers.
    pub fn new(tables: &'a [Table]) -> Self {
        let cursors = tables.iter().map(Table::records).collect();
        let mut ahead: Vec<&RangeTombstone> =
            tables.iter().flat_map(|table| &table.tombstones).collect();
        ahead.sort_by(|one, other| other.keys.start.cmp(&one.keys.start));
        Self {
            cursors,
            heads: BTreeMap::new(),
            due: (0..tables.len()).collect(),
            previous: Vec::new(),
            ahead,
            open: Vec::new(),
        }
    }

    /// Returns the next key that has a value, with that value.
    pub fn next_live(&mut self) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        loop {
            while let Some(index) = self.due.pop() {
                if let Some(Record { key, sequence, value }) =
                    self.cursors[index].next().transpose()?
                {
                    self.heads.insert((key, Reverse(sequence), Reverse(index)), value);
                }
            }

            let Some(((key, Reverse(sequence), Reverse(index)), value)) = self.heads.pop_first()
            else {
                return Ok(None);
            };
            self.due.push(index);
            if key == self.previous {
                continue;
            }

            self.previous.clone_from(&key);
            if let Some(value) = value.filter(|_| !self.is_deleted(&key, sequence)) {
                return Ok(Some((key, value)));
            }
        }
    }

    /// Returns whether a range tombstone deletes a record. Keys must be given in ascending order.
    fn is_deleted(&mut self, key: &[u8], sequence: u64) -> bool {
        while let Some(tombstone) =
            self.ahead.pop_if(|tombstone| tombstone.keys.start.as_slice() <= key)
        {
            self.open.push(tombstone);
        }
        self.open.retain(|tombstone| key < tombstone.keys.end.as_slice());
        self.open.iter().any(|tombstone| tombstone.sequence > sequence)
    }
}
