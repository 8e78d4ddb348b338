//! Checks that writes resume while the disk of one node hangs, or its port is closed.

use kontiki_checker::history::Operation;

use super::{Check, Finding};
use crate::nemesis::{Calls, Fault, Whom, Window};
use crate::report::gaps;

/// Writes must resume within this time after a disk begins to hang.
const RESUME_WITHIN_US: u64 = 3_000_000;
/// Writes must resume within this time after a port is closed.
const RESUME_BESIDE_CLOSED_PORT_WITHIN_US: u64 = 12_000_000;

/// Checks each hang of a single node's disk that overlaps no other fault. Returns `None` if there
/// was no such hang.
pub fn check(history: &[Operation], windows: &[Window], end_us: u64) -> Option<Check> {
    let of = |whom| {
        [Calls::Syncs, Calls::Writes, Calls::Reads]
            .map(|calls| Fault::DiskHang(whom, calls).to_string())
    };
    let names = [of(Whom::Leader), of(Whom::One)].concat();
    let promise = "Writes resume within 3 s while the disk of one node hangs";
    check_gaps((history, windows, end_us), &names, RESUME_WITHIN_US, promise)
}

/// Like [`check`], for the closed port of a single node.
pub fn check_closed_ports(history: &[Operation], windows: &[Window], end_us: u64) -> Option<Check> {
    let names = [Whom::Leader, Whom::One].map(|whom| Fault::ClosedPort(whom).to_string());
    let promise = "Writes resume within 12 s while the port of one node is closed";
    check_gaps((history, windows, end_us), &names, RESUME_BESIDE_CLOSED_PORT_WITHIN_US, promise)
}

fn check_gaps(
    (history, windows, end_us): (&[Operation], &[Window], u64),
    names: &[String],
    gap_us_max: u64,
    promise: &'static str,
) -> Option<Check> {
    let overlapping = |window: &Window| {
        windows.iter().filter(|it| it.from_us <= window.to_us && window.from_us <= it.to_us).count()
    };
    let is_judged = |window: &Window| {
        names.contains(&window.name) && overlapping(window) == 1 && window.to_us <= end_us
    };
    let judged: Vec<_> = windows
        .iter()
        .zip(gaps(history, windows, end_us))
        .filter(|(window, _)| is_judged(window))
        .collect();
    let late = judged.iter().filter(|(_, gap)| gap.longest_us > gap_us_max).map(|(window, gap)| {
        Finding::plain(format!(
            "{} ({}): a partition took no write for {} ms",
            window.name,
            window.detail,
            gap.longest_us / 1000
        ))
    });
    (!judged.is_empty()).then(|| {
        Check::of(promise, format!("{} times without another fault", judged.len()), late.collect())
    })
}

#[cfg(test)]
mod tests {
    use kontiki_checker::history::{Call, Outcome, Reply};

    use super::*;
    use crate::judge::Verdict;

    fn verdict(fault: Fault, without_writes_s: u64) -> Option<Verdict> {
        let put = |second: u64| Operation {
            outcome: Outcome::Ok { reply: Reply::Done, version: None },
            start_us: second * 1_000_000,
            end_us: Some(second * 1_000_000 + 1),
            ..Operation::invoked(1, "key", Call::Put { value: second.to_string() })
        };
        let history: Vec<_> = (0..=2).chain(2 + without_writes_s..12).map(put).collect();
        let window = Window {
            name: fault.to_string(),
            from_us: 2_000_000,
            to_us: 9_000_000,
            ..Window::default()
        };
        check(&history, &[window], 12_000_000).map(|check| check.verdict)
    }

    #[test]
    fn a_long_gap_fails_unless_all_disks_hang() {
        assert_eq!(verdict(Fault::DiskHang(Whom::Leader, Calls::Syncs), 2), Some(Verdict::Pass));
        assert_eq!(verdict(Fault::DiskHang(Whom::Leader, Calls::Syncs), 4), Some(Verdict::Fail));
        assert_eq!(verdict(Fault::DiskHang(Whom::All, Calls::Syncs), 7), None);
    }
}
