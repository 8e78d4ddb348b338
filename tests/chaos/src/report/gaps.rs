//! Measures write outages. For each fault, it finds the longest time without an acknowledged write
//! in the worst-affected partition, and the time from the fault's end to the next acknowledged
//! write.

use std::collections::BTreeMap;

use kontiki_checker::availability::{self, Window as Span};
use kontiki_checker::history::Operation;

use crate::nemesis::Window;

/// The write outage that one fault caused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The longest time without an acknowledged write in any one partition, from the fault's start
    /// until recovery.
    pub longest_us: u64,
    /// The time from the fault's end until every partition had acknowledged a write that began
    /// after the fault. `None` if some partition never did.
    pub recovery_us: Option<u64>,
    /// The longest time without an acknowledged write in any one partition, from the fault's end to
    /// the start of the next fault of the same class (node or environment).
    pub after_us: u64,
}

/// The outages of all faults with the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The fault's name.
    pub name: String,
    /// The number of occurrences.
    pub count: usize,
    /// The median and maximum of `Gap::longest_us` over these faults.
    pub gap_us: (u64, u64),
    /// The median and maximum recovery time, where `None` means no recovery.
    pub recovery_us: (Option<u64>, Option<u64>),
    /// The median and maximum of `Gap::after_us` over these faults.
    pub after_us: (u64, u64),
}

/// Returns the write outage of each fault in `windows`, in the same order. The last fault of a run
/// needs no special case, because clients keep running for a while after all faults are healed.
pub fn gaps(history: &[Operation], windows: &[Window], end_us: u64) -> Vec<Gap> {
    // Name each span after its index in `windows`, so that the result rows can be matched to their
    // faults.
    let spans: Vec<Span> = windows
        .iter()
        .enumerate()
        .map(|(at, window)| Span {
            name: at.to_string(),
            from_us: window.from_us,
            to_us: window.to_us,
        })
        .collect();
    let mut gaps = vec![Gap { longest_us: 0, recovery_us: Some(0), after_us: 0 }; windows.len()];
    for row in availability::report(history, &spans, end_us, |operation| operation.call.changes()) {
        let Some(gap) = row.window.parse::<usize>().ok().and_then(|at| gaps.get_mut(at)) else {
            continue;
        };
        gap.longest_us = gap.longest_us.max(row.longest_gap_us);
        gap.recovery_us = gap.recovery_us.zip(row.recovery_us).map(|(one, other)| one.max(other));
    }
    let written = written(history);
    for (at, window) in windows.iter().enumerate() {
        let next = windows[at + 1..]
            .iter()
            .find(|other| other.is_around == window.is_around && other.from_us >= window.to_us);
        let until_us = next.map_or(end_us, |next| next.from_us).max(window.to_us);
        gaps[at].after_us = written
            .values()
            .map(|times| longest_within(times, window.to_us, until_us))
            .max()
            .unwrap_or(0);
    }
    gaps
}

/// Returns the sorted acknowledgement times of the writes in each partition, in microseconds.
fn written(history: &[Operation]) -> BTreeMap<Option<u64>, Vec<u64>> {
    let mut written: BTreeMap<Option<u64>, Vec<u64>> = BTreeMap::new();
    for operation in
        history.iter().filter(|operation| operation.is_ok() && operation.call.changes())
    {
        written.entry(operation.group).or_default().extend(operation.end_us);
    }
    written.values_mut().for_each(|times| times.sort_unstable());
    written
}

fn longest_within(times: &[u64], from_us: u64, until_us: u64) -> u64 {
    let first = times.partition_point(|at| *at < from_us);
    let inside = times[first..].iter().copied().take_while(|at| *at < until_us);
    let (longest, last) =
        inside.fold((0, from_us), |(longest, last), at| (longest.max(at - last), at));
    longest.max(until_us - last)
}

/// Returns the longest time without an acknowledged write in any one partition, with that partition
/// and the faults active at the time. Returns `None` if there were no writes.
pub fn worst(
    history: &[Operation],
    windows: &[Window],
    end_us: u64,
) -> Option<(u64, Option<u64>, String)> {
    let gaps = written(history).into_iter().filter_map(|(group, mut times)| {
        times.retain(|at| *at <= end_us);
        times.push(end_us);
        let (longest, from) = times.windows(2).map(|pair| (pair[1] - pair[0], pair[0])).max()?;
        Some((longest, from, group))
    });
    let (longest, from, group) = gaps.max()?;
    let during =
        windows.iter().filter(|window| window.from_us < from + longest && window.to_us > from);
    let names: Vec<&str> = during.map(|window| window.name.as_str()).collect();
    Some((
        longest,
        group,
        if names.is_empty() { "no fault".to_owned() } else { names.join(" and ") },
    ))
}

/// Summarizes the write outages by fault name.
pub fn summaries(windows: &[Window], gaps: &[Gap]) -> Vec<Summary> {
    let mut by_name: BTreeMap<&str, Vec<&Gap>> = BTreeMap::new();
    for (window, gap) in windows.iter().zip(gaps) {
        by_name.entry(&window.name).or_default().push(gap);
    }

    let summary = |(name, gaps): (&str, Vec<&Gap>)| {
        let mut longest: Vec<u64> = gaps.iter().map(|gap| gap.longest_us).collect();
        let mut after: Vec<u64> = gaps.iter().map(|gap| gap.after_us).collect();

        // A fault without recovery sorts last.
        let mut recoveries: Vec<u64> =
            gaps.iter().map(|gap| gap.recovery_us.unwrap_or(u64::MAX)).collect();
        longest.sort_unstable();
        after.sort_unstable();
        recoveries.sort_unstable();

        let known = |us: u64| (us != u64::MAX).then_some(us);
        let middle = (gaps.len() - 1) / 2;
        let last = gaps.len() - 1;
        Summary {
            name: name.to_owned(),
            count: gaps.len(),
            gap_us: (longest[middle], longest[last]),
            recovery_us: (known(recoveries[middle]), known(recoveries[last])),
            after_us: (after[middle], after[last]),
        }
    };
    by_name.into_iter().map(summary).collect()
}

#[cfg(test)]
mod tests {
    use kontiki_checker::timeline;

    use super::*;

    fn window(name: &str, from_us: u64, to_us: u64) -> Window {
        Window { name: name.into(), detail: String::new(), from_us, to_us, is_around: false }
    }

    #[test]
    fn the_worst_partition_counts_and_never_is_worse_than_late() {
        // Each character column of the timeline text is 10 us.
        let history =
            timeline::parse("p1 [put x 1 %2]                    [put x 2 %2]\np2 [put y 1 %3]")
                .expect("lanes");
        let windows = [window("kill", 200, 210), window("kill", 10, 20)];
        let found = gaps(&history, &windows, 1000);
        assert_eq!(found[0].recovery_us, None, "partition 3 has no write any more");
        assert_eq!(found[0].longest_us, 800);
        let all = summaries(&windows, &found);
        assert_eq!((all.len(), all[0].count, all[0].recovery_us.1), (1, 2, None));
        assert_eq!(worst(&history, &windows, 1000), Some((860, Some(3), "kill".to_owned())));
        let alone = summaries(&windows[1..], &found[1..]);
        assert_eq!(
            gaps(&history, &windows[1..], 1000)[0].after_us,
            860,
            "of partition 3, up to the end"
        );
        assert!(alone[0].recovery_us.1.is_some() && alone[0].gap_us.0 == alone[0].gap_us.1);
    }
}
