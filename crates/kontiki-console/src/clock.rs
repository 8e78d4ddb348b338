//! The console's wall clock. It gives ages, and tells the past from the future. No stored data
//! depends on it.

use std::time::{SystemTime, UNIX_EPOCH};

#[allow(clippy::disallowed_methods, reason = "the console's wall clock")]
pub(crate) fn now_ms() -> u64 {
    ms_of(SystemTime::now())
}

/// Returns the ms since the Unix epoch.
pub(crate) fn ms_of(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
