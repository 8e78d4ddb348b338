//! Measures unavailability for each partition and fault: the longest time without a successful
//! call, and how soon after the fault a call succeeded.
//!
//! ```text
//!   fault              |======= window =======|
//!   successes  x  x  x |      x               |        x ── called after the window's end
//!                      |<gap >|<───── longest gap ────>|
//!                                             |<recovery>
//! ```
//!
//! **Invariant:** if a partition never recovers, its gap extends to the end of the history and
//! `recovery_us` is `None`.

use std::collections::BTreeMap;
use std::fmt;

use crate::history::Operation;

/// The time span of a fault. An instantaneous fault, such as a kill, begins and ends at the same
/// time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window {
    /// The fault's name.
    pub name: String,
    /// When it began.
    pub from_us: u64,
    /// When it ended.
    pub to_us: u64,
}

/// The availability of one partition during one fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The partition, if known.
    pub group: Option<u64>,
    /// The fault's name.
    pub window: String,
    /// The number of successful calls from the fault's start until recovery.
    pub successes: u64,
    /// The longest time without a successful call, from the fault's start until recovery.
    pub longest_gap_us: u64,
    /// When that gap began.
    pub gap_from_us: u64,
    /// The time from the fault's start to the first success of a call that began since then, if
    /// there was one.
    pub first_success_us: Option<u64>,
    /// The time from the fault's end to the first success of a call that began since then, if there
    /// was one.
    pub recovery_us: Option<u64>,
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |us: u64| format!("{}.{} ms", us / 1000, us % 1000 / 100);
        let group =
            self.group.map_or_else(|| "all".to_owned(), |group| format!("partition {group}"));
        let after = self.recovery_us.map_or_else(
            || "never recovered".to_owned(),
            |us| format!("recovered after {}", ms(us)),
        );
        write!(f, "{}, {group}: longest gap {}, {after}", self.window, ms(self.longest_gap_us))
    }
}

/// Returns the availability of each partition during each fault. Counts only the operations for
/// which `of` returns true, such as writes. `end_us` is the end of the history.
pub fn report(
    operations: &[Operation],
    windows: &[Window],
    end_us: u64,
    of: impl Fn(&Operation) -> bool,
) -> Vec<Row> {
    // The start and end times of successful calls. A partition with only unsuccessful calls still
    // gets a row.
    let mut groups: BTreeMap<Option<u64>, Vec<(u64, u64)>> = BTreeMap::new();
    for operation in operations.iter().filter(|operation| of(operation)) {
        let successes = groups.entry(operation.group).or_default();
        if let (Some(end), true) = (operation.end_us, operation.is_ok()) {
            successes.push((operation.start_us, end));
        }
    }
    groups.values_mut().for_each(|successes| successes.sort_unstable_by_key(|(_, end)| *end));
    let rows = groups.iter().flat_map(|(group, successes)| {
        windows.iter().map(|window| row(*group, successes, window, end_us))
    });
    rows.collect()
}

fn row(group: Option<u64>, successes: &[(u64, u64)], window: &Window, end_us: u64) -> Row {
    let first_since =
        |since: u64| successes.iter().find(|(start, _)| *start >= since).map(|(_, end)| *end);
    let recovered = first_since(window.to_us);
    let until = recovered.unwrap_or(end_us).max(window.to_us);
    let inside = |at: &u64| (window.from_us..=until).contains(at);
    let mut times: Vec<u64> = successes.iter().map(|(_, end)| *end).filter(inside).collect();
    let count = times.len() as u64;
    times.insert(0, window.from_us);
    times.push(until);
    // Of equally long gaps, take the first.
    let longest = times
        .windows(2)
        .map(|pair| (pair[1] - pair[0], pair[0]))
        .max_by_key(|(gap, from)| (*gap, u64::MAX - from));
    let (longest_gap_us, gap_from_us) = longest.unwrap_or((0, window.from_us));
    Row {
        group,
        window: window.name.clone(),
        successes: count,
        longest_gap_us,
        gap_from_us,
        first_success_us: first_since(window.from_us).map(|at| at - window.from_us),
        recovery_us: recovered.map(|at| at - window.to_us),
    }
}
