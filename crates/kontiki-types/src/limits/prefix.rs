//! Names the table or prefix to which a write owes most of its size.

use super::at_most;
use super::exceeded::REMARK;
use crate::error::Reject;
use crate::key;

/// Like [`at_most`], but the error also names the prefix that has the largest share of some
/// internal keys. It looks at `keys` only if the limit is exceeded.
#[inline]
pub fn at_most_under<'k>(
    what: &str,
    actual: usize,
    limit: usize,
    keys: impl Iterator<Item = &'k [u8]>,
) -> Result<(), Reject> {
    if actual <= limit {
        return Ok(());
    }

    let prefix = largest_share(
        keys.map(|key| key::split_internal(key).map_or(key, |(_, user)| user)).collect(),
    );
    at_most(
        &format!("{what}{REMARK}the largest share under `{}`)", key::display(prefix)),
        actual,
        limit,
    )
}

/// Groups the keys by their first path segment, and returns what the keys of the largest group have
/// in common.
#[cold]
fn largest_share(mut keys: Vec<&[u8]>) -> &[u8] {
    keys.sort_unstable_by_key(|key| (first_segment(key), *key));
    let groups = keys.chunk_by(|a, b| first_segment(a) == first_segment(b));
    let largest = groups.max_by_key(|group| group.len()).unwrap_or_default();
    let (Some(&first), Some(&last)) = (largest.first(), largest.last()) else { return &[] };

    let common = &first[..first.iter().zip(last).take_while(|(a, b)| a == b).count()];
    common.iter().rposition(|byte| *byte == b'/').map_or(common, |slash| &common[..=slash])
}

/// Returns a key up to its first slash, or else its first byte.
fn first_segment(key: &[u8]) -> &[u8] {
    let len = key.iter().position(|byte| *byte == b'/').map_or(1, |slash| slash + 1);
    &key[..len.min(key.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_group_is_named() {
        let cases: [(&[&str], &str); 5] = [
            (&["users/.rows/1", "mail/.rows/12", "mail/.rows/13"], "mail/.rows/"),
            (&["mail/.rows/1", "a", "mail/.index/to/1"], "mail/"),
            (&["key1", "key2", "other"], "key"),
            (&[""], ""),
            (&[], ""),
        ];
        for (keys, prefix) in cases {
            assert_eq!(
                largest_share(keys.iter().map(|key| key.as_bytes()).collect()),
                prefix.as_bytes()
            );
        }
    }
}
