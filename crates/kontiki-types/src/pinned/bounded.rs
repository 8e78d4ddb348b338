//! Decodes the lists of a request with a limit on their length.
//!
//! An operation occupies as little as two bytes in a message but over a hundred in memory, so a
//! request that is within the size limit of messages could otherwise fill gigabytes before it is
//! checked.
//!
//! **Invariant:** these limits are above those that a leader checks before it proposes a change, so
//! every log entry decodes.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

use crate::limits::{PINNED_CHANGE_BYTES_MAX, PINNED_RAISED_OPS_MAX};

/// Room is reserved in advance for at most this many elements, because the announced length may be
/// false.
const RESERVED_MAX: usize = 1024;

/// A list that may hold `items_max` items. `items_of` returns the number of items that one element
/// counts as.
pub(super) struct List<T> {
    pub(super) items_max: usize,
    pub(super) items_of: fn(&T) -> usize,
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {} items", self.items_max)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
        let mut list = Vec::with_capacity(elements.size_hint().unwrap_or(0).min(RESERVED_MAX));
        let mut items = 0;
        while let Some(element) = elements.next_element()? {
            items += (self.items_of)(&element);
            if items > self.items_max {
                return Err(Error::custom(format_args!(
                    "a list has more than {} items; send smaller requests",
                    self.items_max
                )));
            }
            list.push(element);
        }
        Ok(list)
    }
}

/// Decodes the comparisons or a branch of a transaction. The limit leaves a margin, so that a list
/// that is only a little too long still decodes, and is then refused by the usual check of the
/// limits.
pub(super) fn operations<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    from.deserialize_seq(List { items_max: 2 * PINNED_RAISED_OPS_MAX, items_of: |_| 1 })
}

/// Decodes a list that may take as much memory as the largest change.
pub(super) fn elements<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    from.deserialize_seq(List {
        items_max: PINNED_CHANGE_BYTES_MAX / size_of::<T>(),
        items_of: |_| 1,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::encoding::{decode, encode};
    use crate::pinned::{Block, Change, Import, Member, Op, Pair, Txn};

    fn decodes(change: &Change) -> bool {
        match decode::<Change>(&encode(change)) {
            Ok(decoded) => decoded == *change,
            Err(error) => {
                assert!(error.to_string().contains("a list has more than"), "{error}");
                false
            }
        }
    }

    fn txn(blocks: usize, ops: usize) -> Change {
        Change::Txn(Txn {
            blocks: vec![Block { failure: vec![Op::Block(0); ops], ..Block::default() }; blocks],
        })
    }

    #[test]
    fn a_transaction_of_too_many_tiny_items_does_not_decode() {
        assert!(decodes(&txn(6, PINNED_RAISED_OPS_MAX)));
        for (blocks, ops) in
            [(1, 2 * PINNED_RAISED_OPS_MAX + 1), (14, PINNED_RAISED_OPS_MAX), (1 << 20, 0)]
        {
            assert!(!decodes(&txn(blocks, ops)), "{blocks} blocks of {ops} operations");
        }
    }

    #[test]
    fn a_step_of_an_import_decodes_exactly_if_a_leader_accepts_its_length() {
        for more in [0, 1] {
            let changes = vec![
                Pair::deleted(Bytes::new(), 1);
                PINNED_CHANGE_BYTES_MAX / size_of::<Pair>() + more
            ];
            let leases = vec![(1, 1); PINNED_CHANGE_BYTES_MAX / size_of::<(i64, u64)>() + more];
            for change in [Import::Follow { changes }, Import::Leases(leases)].map(Change::Import) {
                assert_eq!((decodes(&change), change.check_size().is_ok()), (more == 0, more == 0));
            }
        }
    }

    #[test]
    fn a_member_with_millions_of_urls_does_not_decode() {
        assert!(!decodes(&Change::SetMember(Member {
            client_urls: vec![String::new(); 1 << 21],
            ..Member::default()
        })));
    }
}
