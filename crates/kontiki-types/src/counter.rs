//! Counters: signed 64-bit integers that are stored as decimal text and changed by an atomic add.
//! `docs/develop/transactions.md` describes them.
//!
//! Applications match exhaustively on [`OpResult`] and [`Reject`], so an add reuses their existing
//! variants. The counter's new value is returned as the `count` of an `OpResult::DeletedRange`. A
//! refused add is returned as a failed condition with a reserved index. Sessions and prepared
//! transactions therefore store both results like any other outcome. Only this file knows these two
//! encodings.

use std::error::Error as _;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::limits::check_ttl;
use crate::{Error, ErrorKind, OpResult, Reject, key};

/// The maximum length of a counter's decimal text in bytes, which is the length of `i64::MIN`.
pub const TEXT_BYTES_MAX: usize = 20;

/// The amount of an atomic add, with optional bounds and a TTL. A plain `i64` converts into it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[must_use]
pub struct Increment {
    /// The amount to add, which may be negative or zero.
    pub delta: i64,
    /// The lowest result allowed.
    pub min: Option<i64>,
    /// The highest result allowed.
    pub max: Option<i64>,
    /// The TTL that the key gets if this add creates it.
    pub ttl_ms: Option<u64>,
}

impl Increment {
    /// Adds `delta`, without bounds or a TTL.
    pub fn by(delta: i64) -> Self {
        Self { delta, min: None, max: None, ttl_ms: None }
    }

    /// Refuses the write if the result would be below `min`.
    pub fn at_least(self, min: i64) -> Self {
        Self { min: Some(min), ..self }
    }

    /// Refuses the write if the result would be above `max`.
    pub fn at_most(self, max: i64) -> Self {
        Self { max: Some(max), ..self }
    }

    /// Gives the key a TTL if this add creates it. The expiry of an existing key never changes.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self {
            ttl_ms: Some(u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)),
            ..self
        }
    }

    pub(crate) fn check(&self) -> Result<(), Reject> {
        if let Some((min, max)) = self.min.zip(self.max).filter(|(min, max)| min > max) {
            return Err(Reject::invalid(format!(
                "the minimum {min} of an add is above its maximum {max}; swap or change them"
            )));
        }
        self.ttl_ms.map_or(Ok(()), check_ttl)
    }
}

impl From<i64> for Increment {
    fn from(delta: i64) -> Self {
        Self::by(delta)
    }
}

/// Why an add was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AddRefusal {
    /// The key holds something other than a 64-bit integer in plain decimal form.
    NotANumber,
    /// The result would be within the given bounds, but would not fit into an `i64`.
    Overflow,
    /// The result would be below the minimum or above the maximum.
    OutOfBounds,
}

impl AddRefusal {
    /// Returns the name used in JSON output.
    pub fn name(self) -> &'static str {
        match self {
            Self::NotANumber => "not_a_number",
            Self::Overflow => "overflow",
            Self::OutOfBounds => "out_of_bounds",
        }
    }

    /// Returns the reserved `ConditionFailed` index that encodes this refusal. The values are part
    /// of the stored format.
    fn index(self) -> u32 {
        match self {
            Self::NotANumber => u32::MAX - 1,
            Self::Overflow => u32::MAX - 2,
            Self::OutOfBounds => u32::MAX - 3,
        }
    }
}

/// An add that has made its whole write fail. See [`Error::refused_add`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RefusedAdd {
    /// The counter's key. A key of about 3 KiB or more may be truncated to its first 2 KiB.
    pub key: Bytes,
    /// Why the add was refused.
    pub reason: AddRefusal,
}

impl fmt::Display for RefusedAdd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.reason {
            AddRefusal::NotANumber => {
                "its value is not a 64-bit integer such as 42 or -7; put one, or delete the key"
            }
            AddRefusal::Overflow => {
                "the result would not fit into a signed 64-bit integer; reset the counter, or add \
                 less"
            }
            AddRefusal::OutOfBounds => {
                "the result would be out of the given bounds; change the amount, or try again later"
            }
        };
        write!(
            f,
            "nothing was written, because the add to `{}` is refused: {why}",
            key::display(&self.key)
        )
    }
}

impl std::error::Error for RefusedAdd {}

/// The error kind is deliberately not `ConditionFailed`, because callers treat that as a conflict
/// and retry.
impl From<RefusedAdd> for Error {
    fn from(refused: RefusedAdd) -> Self {
        Self::with_source(ErrorKind::Invalid, refused.to_string(), refused)
    }
}

impl Error {
    /// Returns the key and the reason if the write failed because of an add. The error's kind is
    /// then `Invalid`.
    pub fn refused_add(&self) -> Option<&RefusedAdd> {
        self.source()?.downcast_ref()
    }
}

impl OpResult {
    /// Returns the new value of the counter for an add, the number of deleted keys for a range
    /// delete, and `None` for any other operation.
    pub fn number(&self) -> Option<i64> {
        if let Self::DeletedRange { count, .. } = self { Some(count.cast_signed()) } else { None }
    }
}

/// Returns the result of an add whose counter now has this value.
pub fn result(value: i64) -> OpResult {
    OpResult::DeletedRange { count: value.cast_unsigned(), resume: None }
}

/// Encodes a refused add as a `Reject`.
pub fn reject(key: Bytes, reason: AddRefusal) -> Reject {
    Reject::ConditionFailed { index: reason.index(), key, version: None }
}

/// Decodes the refused add that `reject` encodes, if it encodes one.
pub fn refused(reject: &Reject) -> Option<RefusedAdd> {
    let Reject::ConditionFailed { index, key, .. } = reject else { return None };
    let reasons = [AddRefusal::NotANumber, AddRefusal::Overflow, AddRefusal::OutOfBounds];
    reasons
        .into_iter()
        .find(|reason| reason.index() == *index)
        .map(|reason| RefusedAdd { key: key.clone(), reason })
}

/// Returns the new value of a counter that holds `stored`. An absent key counts as zero.
pub fn add(stored: Option<&[u8]>, increment: &Increment) -> Result<i64, AddRefusal> {
    let sum = i128::from(stored.map_or(Some(0), parse).ok_or(AddRefusal::NotANumber)?)
        + i128::from(increment.delta);
    if increment.min.is_some_and(|min| sum < i128::from(min))
        || increment.max.is_some_and(|max| sum > i128::from(max))
    {
        return Err(AddRefusal::OutOfBounds);
    }
    i64::try_from(sum).map_err(|_| AddRefusal::Overflow)
}

/// Parses a counter. Only text that an add could have written is accepted, so that all Kontiki
/// releases agree on what a number is.
fn parse(text: &[u8]) -> Option<i64> {
    if text.len() > TEXT_BYTES_MAX {
        return None;
    }
    str::from_utf8(text)
        .ok()?
        .parse::<i64>()
        .ok()
        .filter(|number| number.to_string().as_bytes() == text)
}
