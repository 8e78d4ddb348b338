//! Keeps split keys out of the way of appends.
//!
//! ```text
//!   prefix │ appended keys │ keys of future appends │ slot │
//!                           └───── no split here ─────────┘
//! ```
//!
//! An append is routed by its slot, and is rejected if its key would belong to another partition.
//! Any prefix can be appended to, so most binary keys lie in some such span. Only the spans that a
//! key itself reveals are protected.

use kontiki_types::key::{self, NAMESPACE_PREFIX_BYTES};
use kontiki_types::lease::{append_prefix, append_slot, appended_key};
use kontiki_types::{Bytes, Reject, Version};

/// How the prefixes end to which locks and queues append: a marker, and the bytes after it, which
/// name a queue's shard.
const RECIPES: [(&[u8], usize); 2] = [(key::LOCK_MARKER.as_bytes(), 0), (b"/.queue/jobs/", 3)];
/// How far the version of an existing key may be ahead of this node's clock.
const CLOCK_OFFSET_MS_MAX: u64 = 5000;

/// Refuses a split key that a user has chosen, if appends would fail after the split.
pub(super) fn check(at: &[u8], now_ms: u64) -> Result<(), Reject> {
    let Some(prefix) = broken_prefix(at, now_ms) else { return Ok(()) };
    let prefix = key::display_user(prefix);
    Err(Reject::invalid(format!(
        "a split at `{}` would make appends to `{prefix}` fail; split at that prefix, or at a key \
         that was already appended",
        key::display_user(at)
    )))
}

/// Moves a split key that the cluster has chosen behind the slot, if appends would fail after the
/// split.
pub(super) fn avoid(at: Bytes, now_ms: u64) -> Bytes {
    broken_prefix(&at, now_ms).map(|prefix| key::successor(&append_slot(prefix))).unwrap_or(at)
}

fn broken_prefix(at: &[u8], now_ms: u64) -> Option<&[u8]> {
    let of_slot = Some(append_prefix(at))
        .filter(|prefix| prefix.len() > NAMESPACE_PREFIX_BYTES && append_slot(prefix) == at);
    let of_recipes = RECIPES.into_iter().filter_map(|(marker, more)| {
        let start = at.windows(marker.len()).position(|window| window == marker)?;
        at.get(..start + marker.len() + more)
    });

    let soon = Version::from_ms(now_ms + CLOCK_OFFSET_MS_MAX);
    of_slot
        .into_iter()
        .chain(of_recipes)
        .find(|prefix| appended_key(prefix, soon, 0) < at && at <= append_slot(prefix))
}
