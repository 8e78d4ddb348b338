//! The limits to whose rejection a client reacts.
//!
//! A `Reject::TooLarge` identifies its limit by name. Sessions store that name, and nodes of other
//! releases send and read it, so **the names must not change.** Only this file knows them.

use crate::error::Reject;

/// What separates the name of a limit from a remark about the rejected write.
pub(super) const REMARK: &str = " (";

/// A limit that a client must tell from the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// `WRITE_RAISED_OPS_MAX`.
    Operations,
    /// `WRITE_RAISED_CONDITIONS_MAX`.
    Conditions,
    /// `DELETE_RANGES_MAX`.
    RangeDeletes,
    /// `CONDITION_RAISED_RANGES_MAX`.
    ConditionRanges,
    /// `CONDITION_KEYS_MAX`.
    ConditionKeys,
    /// `CONDITION_RANGE_KEYS_MAX`.
    DeletedConditionKeys,
    /// `CONDITION_BYTES_MAX`.
    ConditionBytes,
    /// `DELETE_RANGE_KEYS_MAX`.
    DeletedKeys,
    /// The size of a response on a multiplexed stream. The call has been served, and a unary call
    /// can fetch its response.
    StreamAnswer,
}

impl Limit {
    const ALL: [Self; 9] = [
        Self::Operations,
        Self::Conditions,
        Self::RangeDeletes,
        Self::ConditionRanges,
        Self::ConditionKeys,
        Self::DeletedConditionKeys,
        Self::ConditionBytes,
        Self::DeletedKeys,
        Self::StreamAnswer,
    ];

    /// Returns the name by which a rejection identifies the limit.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Operations => "operations of one write",
            Self::Conditions => "conditions of one write",
            Self::RangeDeletes => "range deletes of one write",
            Self::ConditionRanges => "ranges that one write depends on in one partition",
            Self::ConditionKeys => {
                "keys counted so far in the ranges that one write depends on in one partition"
            }
            Self::DeletedConditionKeys => {
                "keys counted so far in a range that one write depends on and deletes"
            }
            Self::ConditionBytes => {
                "bytes counted so far in the values that the conditions of one write cover in one \
                 partition"
            }
            Self::DeletedKeys => {
                "keys counted so far in a range that one write deletes in one partition"
            }
            Self::StreamAnswer => "bytes of the answer",
        }
    }

    /// Returns whether a smaller transaction would stay within the limit.
    pub fn grows_with_transaction(self) -> bool {
        !matches!(self, Self::DeletedKeys | Self::StreamAnswer)
    }

    /// Returns the limit that a rejected request has exceeded, if it is one of these.
    pub fn of(reject: &Reject) -> Option<Self> {
        let Reject::TooLarge { what, .. } = reject else { return None };
        let name = what.split(REMARK).next()?;
        Limit::ALL.into_iter().find(|limit| limit.name() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding;
    use crate::limits::{at_most, at_most_under};

    #[test]
    fn a_stored_rejection_keeps_its_limit() {
        for limit in Limit::ALL {
            let keys = [&b"a (b)/c"[..]].into_iter();
            for checked in [at_most(limit.name(), 2, 1), at_most_under(limit.name(), 2, 1, keys)] {
                let stored = encoding::encode(&checked.unwrap_err());
                assert_eq!(Limit::of(&encoding::decode::<Reject>(&stored).unwrap()), Some(limit));
            }
        }
    }

    #[test]
    fn a_key_in_a_remark_is_not_taken_for_a_limit() {
        let keys = [&b"....operations of one write/"[..]].into_iter();
        assert_eq!(Limit::of(&at_most_under("rows", 2, 1, keys).unwrap_err()), None);
    }

    #[test]
    fn released_clients_recognise_the_names() {
        for limit in Limit::ALL.into_iter().filter(|limit| limit.grows_with_transaction()) {
            assert!(limit.name().contains("one write"), "{limit:?}");
        }
        assert_eq!(Limit::StreamAnswer.name(), "bytes of the answer");
        assert_eq!(
            Limit::DeletedKeys.name(),
            "keys counted so far in a range that one write deletes in one partition"
        );
    }
}
