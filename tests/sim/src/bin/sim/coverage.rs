//! What the seeds of a sweep have reached: the counts of named situations, and a few seeds that
//! together reach them all.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use kontiki_sim::plan::Plan;
use kontiki_sim::situations::HEADING;

/// Returns the name and the class of each situation.
fn listed() -> impl Iterator<Item = (&'static str, &'static str)> {
    include_str!("../../../situations.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| {
            let mut words = line.split_whitespace();
            words.next().zip(words.next())
        })
}

/// Returns the situations that a list of names and classes stands for.
pub(crate) fn parse(text: &str) -> Result<BTreeSet<&'static str>, String> {
    let mut names = BTreeSet::new();
    for word in text.split(',').filter(|word| *word != "none") {
        let meant: Vec<_> = listed()
            .filter(|(name, class)| word == *name || word == *class)
            .map(|(name, _)| name)
            .collect();
        if meant.is_empty() {
            return Err(format!(
                "--reach {word}: give names or classes from tests/sim/situations.txt, or none"
            ));
        }
        names.extend(meant);
    }
    Ok(names)
}

/// A run that has passed.
struct Passed {
    seed: u64,
    simulated_ms: u64,
    /// Its situations, kinds of fault and extras.
    features: BTreeSet<String>,
}

/// The situations of all runs that have passed so far.
#[derive(Default)]
pub(crate) struct Coverage {
    totals: BTreeMap<String, u64>,
    runs: Vec<Passed>,
}

impl Coverage {
    /// Adds a run, given the text of its report.
    pub(crate) fn add(&mut self, plan: &Plan, simulated_ms: u64, report: &str) {
        let mut features: BTreeSet<_> =
            plan.kinds.iter().map(|kind| format!("fault {kind}")).collect();
        features.extend(plan.extras.iter().map(|extra| format!("extra {}", extra.name())));
        features.insert(format!("replica checks {}", plan.check_period_ms.is_some()));
        features.insert(format!("spread leaders {}", plan.spreads_leaders));

        let counts = report.lines().find_map(|line| line.strip_prefix(HEADING)).unwrap_or_default();
        for (name, count) in counts.split_whitespace().filter_map(|word| word.split_once('=')) {
            *self.totals.entry(name.to_owned()).or_default() += count.parse().unwrap_or(0);
            features.insert(name.to_owned());
        }
        self.runs.push(Passed { seed: plan.seed, simulated_ms, features });
    }

    pub(crate) fn has_reached(&self, name: &str) -> bool {
        self.totals.contains_key(name)
    }

    pub(crate) fn print(&self) {
        println!("{:<40}{:<10}{:>6}{:>10}", "situation", "class", "seeds", "times");
        for (name, class) in listed() {
            let seeds = self.runs.iter().filter(|run| run.features.contains(name)).count();
            println!("{name:<40}{class:<10}{seeds:>6}{:>10}", self.totals.get(name).unwrap_or(&0));
        }
        let seeds: Vec<_> = self.covering_seeds().iter().map(u64::to_string).collect();
        println!("covering seeds: {}", seeds.join(","));
    }

    /// Approximates the smallest set cover greedily, and prefers short runs.
    fn covering_seeds(&self) -> BTreeSet<u64> {
        let mut covered = BTreeSet::new();
        let mut seeds = BTreeSet::new();
        loop {
            let gain = |run: &Passed| run.features.difference(&covered).count();
            let useful = self.runs.iter().filter(|run| gain(run) > 0);
            let Some(best) =
                useful.min_by_key(|run| (Reverse(gain(run)), run.simulated_ms, run.seed))
            else {
                return seeds;
            };
            covered.extend(best.features.iter().cloned());
            seeds.insert(best.seed);
        }
    }
}
