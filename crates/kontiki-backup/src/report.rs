//! Passes notes and progress to the caller's callbacks, and formats figures for messages.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use jiff::fmt::friendly::{Designator, SpanPrinter};

/// The last millisecond of the year 9999, which every platform can represent.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// How much a backup or a restore has copied so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Copied {
    /// The number of rows.
    pub rows: u64,
    /// The size of their keys and values.
    pub bytes: u64,
}

impl std::ops::AddAssign for Copied {
    fn add_assign(&mut self, other: Self) {
        self.rows += other.rows;
        self.bytes += other.bytes;
    }
}

/// The callbacks of one operation.
#[derive(Clone)]
pub(crate) struct Reporter {
    pub on_note: Arc<dyn Fn(&str) + Send + Sync>,
    pub on_progress: Arc<dyn Fn(Copied) + Send + Sync>,
}

impl Default for Reporter {
    fn default() -> Self {
        Self {
            on_note: Arc::new(|note: &str| tracing::info!("{note}")),
            on_progress: Arc::new(|_: Copied| {}),
        }
    }
}

impl fmt::Debug for Reporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reporter")
    }
}

impl Reporter {
    /// Reports something that the user should know, but that is not an error.
    pub(crate) fn note(&self, note: impl AsRef<str>) {
        contain(|| (self.on_note)(note.as_ref()));
    }

    /// Reports how many keys a restore has left out.
    pub(crate) fn note_expired(&self, keys: u64) {
        match keys {
            0 => {}
            1 => self.note("left out 1 key that has expired"),
            _ => self.note(format!("left out {keys} keys that have expired")),
        }
    }

    /// Reports the total that has been copied.
    pub(crate) fn progress(&self, copied: Copied) {
        contain(|| (self.on_progress)(copied));
    }
}

/// Runs a callback. A broken progress display must not cost a backup or a restore.
fn contain(callback: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(callback)).is_err() {
        tracing::warn!(
            "the callback for notes or progress has panicked; the backup or restore continues"
        );
    }
}

/// Formats a size for display: `512 B`, `1.5 KiB`, `64.0 MiB`.
pub fn show_bytes(bytes: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    let power = (bytes.max(1).ilog(1024) as usize).min(units.len());
    match power.checked_sub(1) {
        Some(unit) => format!("{:.1} {}", bytes as f64 / 1024_f64.powi(power as i32), units[unit]),
        None => format!("{bytes} B"),
    }
}

/// Converts a time in ms since the Unix epoch to a `SystemTime`.
pub fn time_of(ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms.min(TIME_MS_MAX))
}

/// Converts a time for printing, saturating.
pub fn timestamp(time: SystemTime) -> Timestamp {
    Timestamp::try_from(time).unwrap_or(Timestamp::MAX)
}

/// Formats a time in ms since the Unix epoch as RFC 3339, in UTC.
pub fn show_time(ms: u64) -> String {
    format!("{:.3}", timestamp(time_of(ms)))
}

/// Converts a duration to ms, saturating.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns this machine's time, in ms since the Unix epoch.
#[allow(
    clippy::disallowed_methods,
    reason = "this crate's interface to the wall clock: a restore has no cluster to ask"
)]
pub fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis)
}

/// Formats an exact span of time, as an option accepts it: `500ms`, `1m 30s`, `2d 4h`.
pub fn show_duration(time: Duration) -> String {
    let days = time.as_secs() / 86_400;
    let rest = time - Duration::from_secs(days * 86_400);
    let printer = SpanPrinter::new().designator(Designator::HumanTime);
    let shown = printer.unsigned_duration_to_string(&rest);
    match days {
        0 => shown,
        _ if rest.is_zero() => format!("{days}d"),
        _ => format!("{days}d {shown}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panicking_callback_does_not_reach_the_operation() {
        let reporter = Reporter {
            on_note: Arc::new(|_: &str| panic!("note")),
            on_progress: Arc::new(|_| panic!("progress")),
        };
        assert!(catch_unwind(AssertUnwindSafe(|| reporter.note("done"))).is_ok());
        assert!(catch_unwind(AssertUnwindSafe(|| reporter.progress(Copied::default()))).is_ok());
    }
}
