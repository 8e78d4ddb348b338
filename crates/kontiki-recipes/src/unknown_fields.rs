//! Replaces a stored JSON value without losing what the program's type does not know, or refuses
//! to.
//!
//! Three texts take part: the *stored* value, the *known* value that results from decoding and
//! encoding it, and the *new* value.
//!
//! ```text
//!   stored - known = unknown --- none ---> new
//!                       |
//!                       +--> copy it into new --> verify with the type --> merged, or a refusal with the path
//! ```
//!
//! **Invariant:** the result decodes to the same value as the new text, and unknown content stays
//! with the value that had it. Each step is a fixed number of passes over each level of the texts.

mod merge;
mod tally;
mod text;
mod without;

use std::borrow::Cow;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::merge::Merge;
use self::tally::{Nulls, Tally};
use self::without::without;
use crate::panics;

/// A value that a type either rejects or writes again, unless it ignores its place.
const SENTINEL: &[u8] = br#""\u0001?""#;
/// Each probe decodes the whole text. The values after this many count as ignored.
const PROBES_MAX: usize = 256;
/// A hash table of two elements keeps its order in every second recoding.
const RECODINGS_MAX: usize = 32;

/// An instance of [`recode`].
pub(crate) type Recode = fn(&[u8]) -> Result<Vec<u8>, usize>;

/// Decodes a text as `T`, and encodes it again. The error is the column at which that has failed.
pub(crate) fn recode<T: Serialize + DeserializeOwned>(json: &[u8]) -> Result<Vec<u8>, usize> {
    let recoded = panics::catch(|| serde_json::to_vec(&serde_json::from_slice::<T>(json)?));
    recoded.map_err(|_| 0_usize)?.map_err(|error| error.column())
}

/// Returns `new` with the unknown content of `stored`, or `None` if `new` can be stored as it is.
/// The error is the path of the content that would be lost.
pub(crate) fn keep(stored: &[u8], new: &[u8], recode: Recode) -> Result<Option<Vec<u8>>, String> {
    keep_except(stored, new, recode, &[])
}

/// Like [`keep`], but drops the unknown content at some paths.
pub(crate) fn keep_except(
    stored: &[u8],
    new: &[u8],
    recode: Recode,
    paths: &[String],
) -> Result<Option<Vec<u8>>, String> {
    let Ok(known) = recode(stored) else {
        return newer_content(stored, new, recode).map_or(Ok(None), Err);
    };
    let Some(stored) = except(stored, paths) else { return Ok(None) };

    // A null nearly always means the same as an absent field, so it is kept where possible, but is
    // no reason to refuse.
    merge(&stored, &known, new, recode, Nulls::Counted)
        .or_else(|_| merge(&stored, &known, new, recode, Nulls::Ignored))
}

/// Returns a text without the fields at some paths, or `None` if one of them is the whole text.
fn except<'a>(json: &'a [u8], paths: &[String]) -> Option<Cow<'a, [u8]>> {
    if paths.is_empty() {
        return Some(Cow::Borrowed(json));
    }
    let paths: Vec<_> = paths.iter().map(|path| path.strip_prefix('.').unwrap_or(path)).collect();
    (!paths.contains(&"")).then(|| without(json, &paths).into())
}

/// Returns the path at which an undecodable value may be the work of a newer program, such as an
/// unknown variant. Text that is no JSON is damage, and may be overwritten. So may a value of
/// another kind than the new one, unless it has fields.
fn newer_content(stored: &[u8], new: &[u8], recode: Recode) -> Option<String> {
    serde_json::from_slice::<serde::de::IgnoredAny>(stored).ok()?;
    let opening = |json: &[u8]| Some(text::kind(json)).filter(|kind| b"{[\"".contains(kind));
    if opening(stored) != opening(new) {
        return Tally::of(stored, new, Nulls::Ignored).missing_field();
    }

    let line: Vec<u8> =
        stored.iter().map(|byte| if *byte == b'\n' { b' ' } else { *byte }).collect();
    Some(text::path_at(&line, recode(&line).err()?))
}

/// Returns the path of some content of a stored value that its type decodes, but does not know.
pub(crate) fn find(stored: &[u8], recode: Recode) -> Option<String> {
    unknown(stored, &recode(stored).ok()?, recode, Nulls::Ignored)
}

/// Like [`find`], but only for content that has no effect on the decoded value, and that lies
/// outside of some paths. The type may read other content, and merely write it differently.
pub(crate) fn find_ignored(stored: &[u8], recode: Recode, paths: &[String]) -> Option<String> {
    let known = recode(stored).ok()?;
    let rest = except(stored, paths)?;
    let path = unknown(&rest, &known, recode, Nulls::Ignored)?;

    let suspects = Tally::of(&rest, &known, Nulls::Ignored).surplus_in(stored);
    let unordered = text::unordered(&known);
    let is_ignored = |value: &[u8]| {
        let start = value.as_ptr().addr() - stored.as_ptr().addr();
        let probe = [&stored[..start], SENTINEL, &stored[start + value.len()..]].concat();
        recode(&probe).is_ok_and(|read| text::unordered(&read) == unordered)
    };
    let ignored = suspects.iter().take(PROBES_MAX).find(|(value, _)| is_ignored(value));
    ignored.map(|(_, path)| path.clone()).or((suspects.len() > PROBES_MAX).then_some(path))
}

/// Returns the path of some content that a type has `written`, but has lost when it has read and
/// written that `again`. That happens if an untagged enum reads back as another variant.
pub(crate) fn find_unread(written: &[u8], again: &[u8], recode: Recode) -> Option<String> {
    // A hash map changes only its order, which is not worth a closer look for every put.
    if written == again || may_be_reordered(written, again) {
        return None;
    }
    find_ignored(written, recode, &[])
}

/// Returns whether two texts seem to have the same bytes, in any order. It parses neither.
fn may_be_reordered(one: &[u8], other: &[u8]) -> bool {
    let sum = |json: &[u8]| json.iter().map(|byte| u64::from(*byte).pow(2)).sum::<u64>();
    one.len() == other.len() && sum(one) == sum(other)
}

/// What a hash table may have reordered.
#[derive(Clone, Copy)]
pub(crate) enum Order {
    OfFields,
    OfFieldsAndLists,
}

/// Returns whether two encoded values are equal. JSON texts may differ in some order, if the type
/// does not keep its order either.
pub(crate) fn is_same(stored: &[u8], new: &[u8], recode: Option<Recode>, order: Order) -> bool {
    let Some(recode) = recode.filter(|_| stored != new && may_be_reordered(stored, new)) else {
        return stored == new;
    };
    let canonical = match order {
        Order::OfFields => text::ordered,
        Order::OfFieldsAndLists => text::unordered,
    };
    let is_reordered = |_| recode(new).is_ok_and(|again| again != new && again.len() == new.len());
    canonical(stored) == canonical(new) && (0..RECODINGS_MAX).any(is_reordered)
}

fn unknown(stored: &[u8], known: &[u8], recode: Recode, nulls: Nulls) -> Option<String> {
    if stored == known {
        return None;
    }
    let lost = Tally::of(stored, known, nulls);
    let path = lost.surplus()?;

    // A field that the type writes but never reads, as with `skip_deserializing`, is the program's
    // own.
    let mut probe = Vec::new();
    lost.poison(known, &mut probe);
    recode(&probe).is_err().then_some(path)
}

fn merge(
    stored: &[u8],
    known: &[u8],
    new: &[u8],
    recode: Recode,
    nulls: Nulls,
) -> Result<Option<Vec<u8>>, String> {
    let Some(path) = unknown(stored, known, recode, nulls) else { return Ok(None) };
    let merged = Merge::run(stored, known, new, nulls, false)?;

    // A program may remove a value with its unknown content. If it also adds one, it may have moved
    // that value.
    if let Some(dropped) =
        merged.dropped.filter(|_| Tally::of(new, known, Nulls::Counted).has_more_values())
    {
        return Err(dropped);
    }

    if !merged.doubts.is_empty() {
        let probe = Merge::run(stored, known, new, nulls, true)?;
        if let Err(column) = recode(&probe.text) {
            let doubt = probe.doubts.into_iter().rfind(|(offset, _)| *offset <= column);
            return Err(doubt.map_or(path, |(_, path)| path));
        }
    }

    match (recode(&merged.text), recode(new)) {
        (Ok(read), Ok(given))
            if read == given || text::unordered(&read) == text::unordered(&given) =>
        {
            Ok(Some(merged.text))
        }
        _ => Err(merged.shortened.unwrap_or(path)),
    }
}

#[cfg(test)]
mod releases;
#[cfg(test)]
mod tests;
