//! Computes the verdict on a run from the history checkers and from counts of lost writes,
//! duplicate writes and stale reads.

pub mod counts;
pub mod hangs;

use std::fmt;

use kontiki_checker::history::{Operation, Transaction};
use kontiki_checker::linear::{self, Budget};
use kontiki_checker::{age, causal, cut, explain, serial, session, timeline};
use serde::Serialize;

use counts::Counts;

use crate::scenarios::Testimony;
use crate::starvation::Lateness;
use crate::workload::{Kind, STALE_MS_MAX};

/// The maximum number of violations that are explained in full. Further ones get one line each.
const EXPLAINED_MAX: usize = 3;
/// The maximum number of findings listed per check. Further ones are only counted.
const LISTED_MAX: usize = 20;
/// The finding of a check that had nothing to examine.
const NOT_EXERCISED: &str = "no call exercised this check; give the run more time or more callers";

/// The result of a check or of a whole run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// No violation was found.
    Pass,
    /// No violation was found, but not everything could be checked.
    Undecided,
    /// A violation was found.
    Fail,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pass => "pass",
            Self::Undecided => "undecided",
            Self::Fail => "FAIL",
        })
    }
}

/// A problem that a check found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// A one-sentence description.
    pub what: String,
    /// A text timeline of the calls that show the problem, or empty if there are none.
    pub lanes: String,
    /// The caption of the timeline in `lanes`. It says, for example, how many of the calls are
    /// shown.
    pub caption: String,
    /// The calls that show the problem.
    #[serde(skip)]
    pub operations: Vec<Operation>,
}

impl Finding {
    /// Creates a finding without calls. Any text after the first line is treated as a node's log
    /// output.
    pub fn plain(what: impl Into<String>) -> Self {
        let what: String = what.into();
        let (what, said) =
            what.split_once('\n').map_or((what.as_str(), ""), |(what, said)| (what, said.trim()));
        let caption = if said.is_empty() { "" } else { "The last lines of the log of that node:" };
        Self {
            what: what.to_owned(),
            lanes: said.to_owned(),
            caption: caption.to_owned(),
            operations: Vec::new(),
        }
    }
}

/// The result of one checker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Check {
    /// The guarantee that was checked.
    pub promise: String,
    /// Whether the guarantee held.
    pub verdict: Verdict,
    /// A summary of what was examined.
    pub judged: String,
    /// The problems found.
    pub findings: Vec<Finding>,
    /// The number of further findings that are not listed.
    pub more: usize,
}

impl Check {
    /// Creates a check result, which is a failure if there are findings.
    pub fn of(promise: &str, judged: String, mut findings: Vec<Finding>) -> Self {
        let more = findings.len().saturating_sub(LISTED_MAX);
        findings.truncate(LISTED_MAX);
        let verdict = if findings.is_empty() { Verdict::Pass } else { Verdict::Fail };
        Self { promise: promise.to_owned(), verdict, judged, findings, more }
    }

    /// Withdraws a pass if the run could not have shown a violation.
    fn undecided_if(self, is_vacuous: bool, why: &str) -> Self {
        if is_vacuous && self.verdict == Verdict::Pass {
            return Self {
                verdict: Verdict::Undecided,
                findings: vec![Finding::plain(why)],
                ..self
            };
        }
        self
    }

    /// Withdraws the failure of a check with deadlines if the run was starved. The findings stay.
    pub fn unless_starved(self, lateness: Option<Lateness>) -> Self {
        if lateness.is_some_and(|lateness| lateness.is_starved()) {
            return Self { verdict: self.verdict.min(Verdict::Undecided), ..self };
        }
        self
    }
}

/// The results of all checks of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Judgement {
    /// The result of each checker.
    pub checks: Vec<Check>,
    /// The counts of calls and anomalies.
    pub counts: Counts,
}

impl Judgement {
    /// Returns the worst verdict of all checks.
    pub fn verdict(&self) -> Verdict {
        self.checks.iter().map(|check| check.verdict).max().unwrap_or(Verdict::Undecided)
    }
}

/// The observations of a run other than the history.
#[derive(Clone, Debug, Default)]
pub struct Noticed {
    /// Responses that are wrong regardless of the rest of the history.
    pub wrongs: Vec<String>,
    /// The list-append transactions.
    pub transactions: Vec<Transaction>,
    /// The reports of the checks whose input is not in the history (see `scenarios`).
    pub testimonies: Vec<Testimony>,
    /// Recovery failures, such as nodes that did not come back or keys that could not be read.
    pub troubles: Vec<String>,
    /// Processes that exited unexpectedly or panicked.
    pub ended: Vec<String>,
    /// The workloads that were selected.
    pub workloads: Vec<Kind>,
    /// Whether faults were selected, but none was injected.
    pub lacks_faults: bool,
    /// When the first fault of a wall clock began.
    pub clock_fault_us: Option<u64>,
    /// How long the clients had to wait for a processor, if that was measured.
    pub lateness: Option<Lateness>,
}

/// Runs the checks on a history. A check that had nothing to examine is undecided, or is left out
/// if its workload was not selected.
pub fn judge(history: &[Operation], noticed: &Noticed) -> Judgement {
    let counts = Counts::of(history);
    let plain = |texts: &[String]| texts.iter().map(Finding::plain).collect::<Vec<_>>();
    let of_workload = |kind, is_vacuous: bool, check: Check| {
        let is_relevant =
            !is_vacuous || check.verdict == Verdict::Fail || noticed.workloads.contains(&kind);
        is_relevant.then(|| check.undecided_if(is_vacuous, NOT_EXERCISED))
    };
    let mut checks = vec![linearizable(history).undecided_if(counts.ok == 0, NOT_EXERCISED)];

    let cuts = cut::check(history);
    let judged = format!("{} scans, {} rows", cuts.snapshots, cuts.rows);
    let mixed = cuts.violations.iter().map(|text| shortened(text)).collect();
    let check = Check::of("A scan over several partitions shows one version", judged, mixed);
    checks.extend(of_workload(Kind::Scan, cuts.rows == 0, check));

    let sessions = session::check(history);
    let judged = format!("{} answers to sessions", sessions.checked);
    let check = Check::of(
        "A session reads its writes, and never goes back",
        judged,
        contradictions(&sessions.violations),
    );
    checks.extend(of_workload(Kind::Session, sessions.checked == 0, check));

    let ages = age::check(history, STALE_MS_MAX * 1000);
    let judged = format!("{} answers that may be {STALE_MS_MAX} ms old", ages.checked);
    let check =
        Check::of("No read is older than it may be", judged, contradictions(&ages.violations));
    checks.extend(of_workload(Kind::Session, ages.checked == 0, check));

    let judged = format!(
        "{} acknowledged writes, {} objects read at the end",
        counts.acknowledged_writes, counts.read_at_the_end
    );
    let check =
        Check::of("What was acknowledged is there, once", judged, counts.findings(&noticed.wrongs));
    checks.push(check.undecided_if(
        counts.acknowledged_writes == 0,
        "no write was acknowledged: this run shows nothing",
    ));

    let check = Check::of(
        "Everything serves again when the faults are over",
        "the nodes, every key".to_owned(),
        plain(&noticed.troubles),
    );
    checks.push(
        check
            .undecided_if(noticed.lacks_faults, "no fault was injected; give the run more time")
            .unless_starved(noticed.lateness),
    );
    checks.push(Check::of(
        "No process ends by itself",
        "exits and panics in the logs".to_owned(),
        plain(&noticed.ended),
    ));

    let serial = serial::check(&noticed.transactions);
    let judged = format!("{} transactions on lists", noticed.transactions.len());
    let anomaly = serial.as_ref().err().map(|anomaly| Finding {
        caption: "Each comes before the next.".to_owned(),
        ..Finding::plain(anomaly)
    });
    let check =
        Check::of("Transactions are strictly serializable", judged, anomaly.into_iter().collect());
    checks.extend(of_workload(Kind::Txn, serial == Ok(0), check));

    let order = causal::check(history, noticed.clock_fault_us.unwrap_or(u64::MAX));
    let judged = format!("{} writes before any fault of a clock", order.checked);
    let promise = "A write follows all that its caller has seen";
    let check = Check::of(promise, judged, contradictions(&order.violations));
    checks.extend((order.checked > 0).then_some(check));

    for Testimony { promise, judged, is_vacuous, wrongs } in &noticed.testimonies {
        checks.push(
            Check::of(promise, judged.clone(), plain(wrongs))
                .undecided_if(*is_vacuous, NOT_EXERCISED),
        );
    }
    checks.extend(noticed.lateness.map(kept_up));
    Judgement { checks, counts }
}

fn kept_up(lateness: Lateness) -> Check {
    let judged = format!(
        "clients were delayed for {} % of the time, at most {} ms at once, and reached {} % of \
         their rate",
        lateness.percent(),
        lateness.longest_us / 1000,
        lateness.peak_rate_percent
    );
    let why = "the machine starved this run; stop other work, or lower --rate";
    Check::of("The machine keeps up with the run", judged, Vec::new())
        .undecided_if(lateness.is_starved(), why)
}

/// Converts violations to findings that show the contradicting calls.
fn contradictions(violations: &[session::Violation]) -> Vec<Finding> {
    let shown = |violation: &session::Violation| Finding {
        what: violation.what.clone(),
        lanes: timeline::render(&violation.calls),
        caption: match violation.calls.len() {
            1 => "The call that nothing explains.".to_owned(),
            _ => "The two calls that contradict each other.".to_owned(),
        },
        operations: violation.calls.clone(),
    };
    violations.iter().map(shown).collect()
}

/// Converts a scan violation to a finding, moving the scan's rows out of the one-line description.
fn shortened(violation: &str) -> Finding {
    let parts =
        violation.split_once(" in `").and_then(|(key, rest)| Some((key, rest.split_once("` (")?)));
    let Some((key, (scan, why))) = parts else { return Finding::plain(violation) };
    let version = scan.rsplit_once(" @").map_or("an unknown version", |(_, version)| version);
    let rows: Vec<&str> = scan.split(' ').collect();
    Finding {
        what: format!("{key} in a scan at version {version} ({why}"),
        lanes: rows.join("\n"),
        caption: "The scan, as it was answered: key=value@version of each row.".to_owned(),
        operations: Vec::new(),
    }
}

fn linearizable(history: &[Operation]) -> Check {
    let budget = Budget::default();
    let report = linear::check(history, budget);
    let mut findings: Vec<Finding> = Vec::new();

    // Report the objects with the fewest calls first, because their explanations are short.
    let mut violations: Vec<_> = report.violations.iter().collect();
    violations.sort_by_cached_key(|violation| {
        history.iter().filter(|operation| operation.key == violation.key).count()
    });
    for violation in violations {
        if findings.len() >= EXPLAINED_MAX {
            findings.push(Finding::plain(format!("`{}`: {}", violation.key, violation.why)));
            continue;
        }

        let explained = explain::explain(history, violation, budget);
        let calls = explained.operations.len();
        let of = explained.of;
        let smallest = if explained.smallest {
            "none of them can be left out"
        } else {
            "perhaps fewer would do"
        };
        findings.push(Finding {
            what: format!("`{}` is not linearizable: {}", violation.key, explained.why),
            lanes: timeline::render(&explained.operations),
            caption: format!(
                "{calls} of the {of} calls on `{}` show it; {smallest}.",
                violation.key
            ),
            operations: explained.operations,
        });
    }

    findings.sort_by_key(|finding| {
        if finding.operations.is_empty() { usize::MAX } else { finding.operations.len() }
    });
    let judged = format!(
        "{} objects, {} calls, {} configurations",
        report.objects, report.calls, report.configurations
    );
    let mut check = Check::of("Every object is linearizable", judged, findings);
    if !report.undecided.is_empty() && check.verdict == Verdict::Pass {
        check.verdict = Verdict::Undecided;
        check.findings = report
            .undecided
            .iter()
            .map(|left| Finding::plain(format!("`{}`: {}", left.key, left.why)))
            .collect();
    }
    check
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judged(text: &str) -> Judgement {
        judge(&timeline::parse(text).expect("lanes"), &Noticed::default())
    }

    #[test]
    fn a_mixed_scan_is_told_in_one_line_and_shown_apart() {
        let mixed = judged(
            "p1 [put a/1 x @5]                                           [put a/2 y @9]\n\
             p2                   [snapshot a/ a/1=x@5 a/2=y@9 @7]",
        );
        let finding = &mixed.checks[1].findings[0];
        assert!(
            finding
                .what
                .starts_with("`a/2` in a scan at version 7 (process 2): version 9 is above"),
            "{}",
            finding.what
        );
        assert!(finding.lanes.contains("\na/2=y@9\n"), "{}", finding.lanes);
        assert_eq!(shortened("something else").what, "something else");
    }

    #[test]
    fn what_a_node_said_is_told_apart_from_what_is_wrong() {
        let finding = Finding::plain("node 2 is not ready\n\nWARN no map");
        assert_eq!(
            (finding.what.as_str(), finding.lanes.as_str()),
            ("node 2 is not ready", "WARN no map")
        );
        assert!(Finding::plain("one line").caption.is_empty());
    }

    #[test]
    fn a_good_history_passes_and_each_kind_of_wrong_is_found() {
        let good = judged("p1 [put x 1 @5]\np2                 [get x 1 @5]");
        assert_eq!(good.verdict(), Verdict::Pass);
        let stale = judged(
            "p1 [put x 1 @5] [put x 2 @6]\n\
             p2                                 [get x 1 @5]",
        );
        assert_eq!(stale.verdict(), Verdict::Fail);
        let finding = &stale.checks[0].findings[0];
        assert!(finding.lanes.contains("get x 1"), "{}", finding.lanes);
        assert_eq!(stale.counts.stale_reads, 1);
        assert_eq!(judged("p1 [put x 1 @9] [put y 1 @8]").verdict(), Verdict::Fail);
        let backwards = judged("p1 [put x 1 @5 #1] [put x 2 @6 #1] [get~ x 1 @5 #1]");
        let finding = &backwards.checks[1].findings[0];
        assert!(finding.what.starts_with("read your writes"), "{}", finding.what);
        assert_eq!(
            finding.operations.len(),
            2,
            "the write, and the read that does not see it: {}",
            finding.lanes
        );

        for (promise, noticed) in [
            (
                "What was acknowledged",
                Noticed { wrongs: vec!["twice".into()], ..Noticed::default() },
            ),
            ("Everything serves", Noticed { troubles: vec!["gone".into()], ..Noticed::default() }),
            ("No process ends", Noticed { ended: vec!["panicked".into()], ..Noticed::default() }),
            ("once", testifying(vec!["a gap".into()])),
        ] {
            let failed: Vec<_> = judge(&[], &noticed)
                .checks
                .into_iter()
                .filter(|check| check.verdict == Verdict::Fail)
                .collect();
            assert!(
                matches!(&failed[..], [only] if only.promise.starts_with(promise)),
                "{failed:?}"
            );
        }
    }

    fn testifying(wrongs: Vec<String>) -> Noticed {
        let testimony =
            Testimony { promise: "once".into(), judged: String::new(), is_vacuous: true, wrongs };
        Noticed { testimonies: vec![testimony], ..Noticed::default() }
    }

    fn verdict_on_a_good_history(noticed: &Noticed) -> Verdict {
        judge(&timeline::parse("p1 [put x 1 @5] [get x 1 @5]").expect("lanes"), noticed).verdict()
    }

    #[test]
    fn a_check_that_was_never_exercised_is_undecided() {
        assert_eq!(judge(&[], &Noticed::default()).verdict(), Verdict::Undecided);

        let selecting = |kind| Noticed { workloads: vec![kind], ..Noticed::default() };
        let without_faults = Noticed { lacks_faults: true, ..Noticed::default() };
        assert_eq!(verdict_on_a_good_history(&selecting(Kind::Register)), Verdict::Pass);
        for noticed in [
            selecting(Kind::Scan),
            selecting(Kind::Session),
            selecting(Kind::Txn),
            testifying(Vec::new()),
            without_faults,
        ] {
            assert_eq!(verdict_on_a_good_history(&noticed), Verdict::Undecided, "{noticed:?}");
        }
    }

    #[test]
    fn starvation_excuses_a_missed_deadline_but_no_wrong_answer() {
        let delayed = |total_us, longest_us, peak_rate_percent| Noticed {
            lateness: Some(Lateness {
                measured_us: 60_000_000,
                total_us,
                longest_us,
                peak_rate_percent,
            }),
            ..Noticed::default()
        };
        assert_eq!(verdict_on_a_good_history(&delayed(12_000_000, 200_000, 90)), Verdict::Pass);

        for starved in [
            delayed(3_000_000, 3_000_000, 90),
            delayed(30_000_000, 200_000, 90),
            delayed(12_000_000, 200_000, 30),
        ] {
            assert_eq!(verdict_on_a_good_history(&starved), Verdict::Undecided);
            assert_eq!(
                verdict_on_a_good_history(&Noticed {
                    troubles: vec!["late".into()],
                    ..starved.clone()
                }),
                Verdict::Undecided
            );
            assert_eq!(
                verdict_on_a_good_history(&Noticed { wrongs: vec!["twice".into()], ..starved }),
                Verdict::Fail
            );
        }
    }
}
