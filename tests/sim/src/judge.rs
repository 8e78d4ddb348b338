//! Runs all checkers on a history.

use kontiki_checker::expiry::Ends;
use kontiki_checker::history::{Call, ListOp, Operation, Transaction};
use kontiki_checker::linear::{self, Budget, Verdict};
use kontiki_checker::{age, causal, cut, explain, serial, session, watch};
use kontiki_scenarios::Observations;

use crate::workload::STALE_MS_MAX;
use crate::workload::ledger::Ledger;

/// The number of violations that are explained in full. Further ones are only counted.
const EXPLAINED_MAX: usize = 2;

/// Writes must resume within this time after a disk starts to hang.
const RESUME_WITHIN_US: u64 = 3_000_000;

/// The results of the checkers.
#[derive(Clone, Debug, Default)]
pub struct Judgement {
    /// The violations found, if any.
    pub violations: Vec<String>,
    /// A summary of what was checked.
    pub judged: Vec<String>,
}

/// Checks that each object is linearizable, each snapshot is consistent, the session guarantees
/// hold, no read is staler than allowed, and transactions are strictly serializable.
pub fn judge(history: &[Operation], transactions: &[Transaction]) -> Judgement {
    let mut judgement = Judgement::default();
    let budget = Budget::default();
    let report = linear::check(history, budget);
    judgement.judged.push(report.to_string().lines().next().unwrap_or_default().to_owned());

    match report.verdict() {
        Verdict::Linearizable => {}
        Verdict::Undecided => {
            let undecided = report
                .undecided
                .iter()
                .map(|undecided| format!("undecided: {}: {}", undecided.key, undecided.why));
            judgement.violations.extend(undecided);
        }
        Verdict::Violated => {
            for violation in report.violations.iter().take(EXPLAINED_MAX) {
                let explained = explain::explain(history, violation, budget);
                judgement
                    .violations
                    .push(format!("not linearizable: {}\n{explained}", violation.key));
            }
            let more = report.violations.len().saturating_sub(EXPLAINED_MAX);
            if more > 0 {
                judgement.violations.push(format!("not linearizable: {more} objects more"));
            }
        }
    }

    match serial::check(transactions) {
        Ok(committed) => judgement
            .judged
            .push(format!("{committed} of {} transactions on lists committed", transactions.len())),
        Err(anomaly) => judgement.violations.push(anomaly),
    }

    let cuts = cut::check(history);
    judgement.judged.push(format!("{} scans at one version, {} rows", cuts.snapshots, cuts.rows));
    judgement.violations.extend(cuts.violations);

    let sessions = session::check(history);
    judgement.judged.push(format!("{} answers to sessions", sessions.checked));
    judgement.violations.extend(sessions.violations.iter().map(ToString::to_string));

    let ages = age::check(history, STALE_MS_MAX * 1000);
    judgement.judged.push(format!("{} answers that may be old", ages.checked));
    judgement.violations.extend(ages.violations.iter().map(ToString::to_string));
    judgement
}

impl Judgement {
    /// Checks that versions follow cause and effect until `until_us`.
    pub fn add_causal_order(&mut self, history: &[Operation], until_us: u64) {
        let order = causal::check(history, until_us);
        self.judged.push(format!("{} writes in causal order", order.checked));
        self.violations
            .extend(order.violations.iter().take(EXPLAINED_MAX).map(ToString::to_string));
    }

    /// Checks that each run of a transaction's closure saw one state.
    pub fn add_views(&mut self, transactions: &[Transaction], views: &[Vec<ListOp>]) {
        match serial::check_views(transactions, views) {
            Ok(()) => self.judged.push(format!("{} views of closures", views.len())),
            Err(anomaly) => self.violations.push(anomaly),
        }
    }

    /// Checks a run whose only faults were disks hanging one at a time. Every put must succeed
    /// within `RESUME_WITHIN_US`.
    pub fn add_resumption(&mut self, history: &[Operation]) {
        let puts = || history.iter().filter(|operation| matches!(operation.call, Call::Put { .. }));
        let took_us = |put: &Operation| {
            put.end_us.filter(|_| put.is_ok()).map_or(u64::MAX, |end| end - put.start_us)
        };
        match puts().max_by_key(|put| took_us(put)) {
            Some(put) if took_us(put) > RESUME_WITHIN_US => self.violations.push(format!(
                "writes did not resume within 3 s beside a hanging disk: `{put}` was called at {} \
                 ms",
                put.start_us / 1000
            )),
            Some(put) => self.judged.push(format!(
                "the slowest of {} puts took {} ms",
                puts().count(),
                took_us(put) / 1000
            )),
            None => {}
        }
    }

    /// Checks the observations of the optional workloads (see `Extra`).
    pub fn add_extras(&mut self, seen: &Observations, ledger: &Ledger) {
        let verdicts = [
            (
                watch::check(&seen.watches, &seen.written),
                format!("events told to {} watches", seen.watches.len()),
            ),
            (
                seen.ends.check(),
                format!("keys of {} leases and timed puts seen to end", seen.ends.lives.len()),
            ),
            (seen.turns.check_lock(&seen.ends.upsets), "holders of the lock".to_owned()),
            (seen.turns.check_queue(), "jobs of the queue".to_owned()),
            (
                check_tenants(seen, ledger),
                format!(
                    "expired keys, holders and jobs in {} further namespaces",
                    ledger.tenants.len()
                ),
            ),
            (seen.etcd.check(), "events told to watchers of etcd".to_owned()),
            (Ok(ledger.backups), "backups compared with a scan".to_owned()),
            (
                Ok(ledger.retries_answered),
                "retries in shared sessions got their first answer".to_owned(),
            ),
            (Ok(ledger.retries_expired), "retries in evicted sessions were refused".to_owned()),
        ];
        for (verdict, what) in verdicts {
            match verdict {
                Ok(0) => {}
                Ok(count) => self.judged.push(format!("{count} {what}")),
                Err(why) => self.violations.push(why),
            }
        }
    }
}

/// Checks the leases, locks and queues in the namespaces other than `default`, and returns the
/// number of observations checked.
fn check_tenants(seen: &Observations, ledger: &Ledger) -> Result<usize, String> {
    let upsets = &seen.ends.upsets;
    let counts = ledger.tenants.iter().map(|(ends, turns)| {
        let ends = Ends { upsets: upsets.clone(), ..ends.clone() };
        Ok(ends.check()? + turns.check_lock(upsets)? + turns.check_queue()?)
    });
    counts.sum::<Result<usize, String>>().map_err(|why| format!("in a namespace: {why}"))
}
