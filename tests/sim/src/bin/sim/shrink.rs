//! `sim shrink`: finds a smaller run that fails in the same way, with a shorter faulty phase and
//! fewer faults, clients, partitions and nodes.
//!
//! It uses the test kit's delta debugging on the faults, and shrinks the other parameters by
//! halving. Leaving a fault out changes the timing of everything after it, so the result is small,
//! but not necessarily the smallest.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kontiki_sim::plan::{Cuts, Plan};
use kontiki_testing::shrink::fewest;

use crate::args;
use crate::sweep::one;

/// The time limit for shrinking, after which the smallest run found so far is reported.
const SHRINK_WITHIN: Duration = Duration::from_secs(900);

struct Shrinking {
    seed: u64,
    /// The failure signature, taken from the start of the first failure.
    how: String,
    cuts: Cuts,
    begun: Instant,
    runs: u32,
}

/// Shrinks a failing seed. Like the other subcommands, returns `false` if the seed fails. Returns
/// `true` if it did not fail to begin with.
pub(crate) fn run(args: &args::Shrink) -> Result<bool, String> {
    let cuts = args.cut.cuts()?;
    let first = one(args.seed, &cuts.to_string());
    if first.fine {
        println!("seed {}{cuts} does not fail", args.seed);
        return Ok(true);
    }
    let mut shrinking = Shrinking {
        seed: args.seed,
        how: how(&first.output),
        cuts,
        begun: Instant::now(),
        runs: 1,
    };
    println!("seed {} fails: {}", args.seed, shrinking.how);
    shrinking.shorter(&first.output);
    shrinking.fewer_faults();
    shrinking.fewer(1, |cuts| &mut cuts.clients, |plan| plan.clients);
    shrinking.fewer(1, |cuts| &mut cuts.partitions, |plan| plan.partitions);
    shrinking.fewer(*args::NODES.start() as usize, |cuts| &mut cuts.nodes, |plan| plan.nodes);
    shrinking.fewer_faults();
    let Shrinking { seed, cuts, runs, .. } = &shrinking;
    println!("after {runs} runs:\n{}", one(*seed, &cuts.to_string()).output.trim_end());
    Ok(false)
}

/// Returns the signature by which two failures are compared, which is the first failure's message
/// up to its first colon. For a panic or a timeout it is the whole line, which names the location
/// or the unmet condition. Digits are removed, because they differ between runs.
fn how(output: &str) -> String {
    let line =
        output.lines().find_map(|line| line.strip_prefix("FAILED ")).unwrap_or("it did not end");
    let is_whole = line.starts_with("panic") || line.starts_with("not within");
    let words = if is_whole { line } else { line.split(':').next().unwrap_or_default() };
    words.chars().filter(|c| !c.is_ascii_digit()).collect::<String>().trim().to_owned()
}

impl Shrinking {
    fn plan(&self) -> Plan {
        Plan::draw(self.seed, &self.cuts)
    }

    /// Runs the seed with the plan overrides `cuts`, and adopts them if the run still fails in the
    /// same way. Returns whether they were adopted.
    fn keeps(&mut self, cuts: Cuts) -> bool {
        if self.begun.elapsed() > SHRINK_WITHIN {
            return false;
        }
        self.runs += 1;
        let ended = one(self.seed, &cuts.to_string());
        let same = !ended.fine && how(&ended.output) == self.how;
        if same {
            println!("still fails:{cuts}");
            self.cuts = cuts;
        }
        same
    }

    fn shorter(&mut self, output: &str) {
        // First drop everything after the failure. The failure time includes the second or two
        // before the clients start.
        let failed_ms =
            output.lines().find_map(|line| line.split_once(" ms simulated")?.0.parse::<u64>().ok());
        let mut ms = self.plan().safety_ms;
        if let Some(failed_ms) = failed_ms.filter(|failed| *failed < ms)
            && self.keeps(Cuts { safety_ms: Some(failed_ms), ..self.cuts.clone() })
        {
            ms = failed_ms;
        }
        while ms > 500 && self.keeps(Cuts { safety_ms: Some(ms / 2), ..self.cuts.clone() }) {
            ms /= 2;
        }
    }

    fn fewer_faults(&mut self) {
        let faults = self.plan().faults.iter().map(|(number, _)| *number).collect();
        fewest(faults, |kept| {
            self.keeps(Cuts { keep: Some(kept.iter().copied().collect()), ..self.cuts.clone() })
        });
    }

    /// Reduces the number of clients, partitions or nodes. It stops at `least`, because a rejected
    /// command line would look like a failure too.
    fn fewer(
        &mut self,
        least: usize,
        cut: fn(&mut Cuts) -> &mut Option<usize>,
        now: fn(&Plan) -> usize,
    ) {
        loop {
            let count = now(&self.plan());
            let smaller = [least, count / 2, count - 1]
                .into_iter()
                .filter(|smaller| (least..count).contains(smaller));
            let tries: BTreeSet<usize> = smaller.collect();
            let kept = tries.into_iter().any(|smaller| {
                let mut cuts = self.cuts.clone();
                *cut(&mut cuts) = Some(smaller);
                self.keeps(cuts)
            });
            if !kept {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_failures_are_the_same_if_the_same_was_broken() {
        let failed = |why: &str| how(&format!("812 ms simulated\nFAILED {why}\nseed 7: FAILED"));
        let same = [
            ("not linearizable: a/r/0", "not linearizable: h/r/1"),
            ("not within 120000 ms: every key is read", "not within 60000 ms: every key is read"),
        ];
        for (one, other) in same {
            assert_eq!(failed(one), failed(other));
        }
        let others = [
            "not within 15000 ms: every node is ready",
            "not within 60000 ms: every client's call ends",
            "panic: at a.rs:7: x",
            "panic: at b.rs:7: x",
        ];
        for (at, one) in others.iter().enumerate() {
            assert!(others[at + 1..].iter().all(|other| failed(one) != failed(other)), "{one}");
        }
        assert_eq!(how("killed"), "it did not end");
    }
}
