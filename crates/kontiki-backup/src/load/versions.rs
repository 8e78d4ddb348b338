//! Keeps versions, revisions and fencing tokens increasing across a restore.
//!
//! A backup cannot record the numbers that its cluster issued after the backup, or that an earlier
//! restore of the same backup issued. The wall clock covers both cases: ordinary versions are
//! timestamps already, and a pinned (etcd-compatible) namespace restarts at a revision derived from
//! the clock.

use bytes::Bytes;
use kontiki_client::Client;
use kontiki_types::namespace::Selection;
use kontiki_types::pinned::Revision;
use kontiki_types::{Error, Version};

/// A restored pinned (etcd-compatible) namespace starts at a revision equal to the Unix time in ms
/// multiplied by this factor. No namespace gains that many revisions per millisecond, and the
/// result stays below 2^53, so JavaScript clients can represent it.
const REVISIONS_PER_MS: i64 = 1000;
/// A wall clock that shows less than this Unix time (September 2001) is assumed to be unset.
const PLAUSIBLE_MS_MIN: i64 = 1_000_000_000_000;
/// If the wall clock is unusable, a restored namespace starts this many revisions above the
/// revision at which it was copied.
const REVISIONS_SKIPPED: i64 = 1_000_000_000;

/// Returns the first revision for a restored pinned (etcd-compatible) namespace, based on the
/// cluster's wall clock. Watches that resume from an earlier revision fail with etcd's "compacted"
/// error.
pub(crate) async fn first_revision(client: &Client, copied: Revision) -> Result<Revision, Error> {
    let now_ms = client.list_namespaces(Selection::All).await?.now_ms;
    Ok(revision_after(copied, now_ms.try_into().unwrap_or(0)))
}

fn revision_after(copied: Revision, now_ms: i64) -> Revision {
    let floor = now_ms.saturating_mul(REVISIONS_PER_MS);
    // Prefer `floor` even if `copied + REVISIONS_SKIPPED` is higher. The revision could otherwise
    // run ahead of the clock, and the next restore could start below it.
    if now_ms >= PLAUSIBLE_MS_MIN && floor > copied {
        floor
    } else {
        copied.saturating_add(REVISIONS_SKIPPED)
    }
}

/// Ensures that every later write in the client's namespace gets a version above `floor`. The
/// namespace must not be pinned (etcd-compatible).
pub(crate) async fn raise_clocks(client: &Client, floor: Version) -> Result<(), Error> {
    let mut next = Some(Bytes::new());
    while let Some(at) = next {
        client.rpc().advance_clock(at.clone(), floor).await?;
        next = super::partition_end(client, &at);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_restore_starts_above_the_one_before_whichever_backup_it_takes() {
        let now_ms = 1_800_000_000_000;
        let first = revision_after(7, now_ms);
        let of_restored = revision_after(first + 20, now_ms + 1000);
        let of_older = revision_after(3, now_ms + 2000);
        assert!(first + 20 < of_restored && of_restored + 20 < of_older && of_older < 1 << 53);
    }

    #[test]
    fn a_clock_that_is_unset_or_behind_still_leaves_a_gap() {
        assert_eq!(revision_after(7, 5_000), 7 + REVISIONS_SKIPPED);
        assert_eq!(revision_after(1 << 60, 1_800_000_000_000), (1 << 60) + REVISIONS_SKIPPED);
    }
}
