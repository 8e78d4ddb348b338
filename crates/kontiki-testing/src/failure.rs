//! The failure of a run, with the command to run it again.

use std::fmt;
use std::time::Duration;

/// The environment variable that overrides the seed of every run of a process.
pub const SEED_VARIABLE: &str = "KONTIKI_TESTING_SEED";

/// A run that failed with the test's own error, a panic or a timeout. Its text includes the seed,
/// the reason, the events up to the failure, and the command to repeat the run.
#[derive(Clone, Debug)]
pub struct Failure {
    pub(crate) seed: u64,
    pub(crate) why: String,
    pub(crate) story: String,
    pub(crate) simulated: Duration,
    /// Whether the test binary has made libc's entropy and clocks deterministic, with the macro
    /// `deterministic!`.
    pub(crate) deterministic: bool,
    /// The name of the test, if the calling thread is named after it.
    pub(crate) test: Option<String>,
    /// The position of this run among all simulations in the process, starting at 1.
    pub(crate) number: u64,
}

impl Failure {
    /// The seed of the run.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// The reason: an error with its sources, or the text of a panic.
    pub fn why(&self) -> &str {
        &self.why
    }

    /// Returns the event log up to the failure, one event per line, each with its simulated time.
    pub fn story(&self) -> &str {
        &self.story
    }

    /// The simulated length of the run.
    pub fn simulated(&self) -> Duration {
        self.simulated
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, why, story, simulated, deterministic, test, number } = self;
        writeln!(f, "seed {seed}, after {} ms of simulated time: {why}", simulated.as_millis())?;
        writeln!(f, "what happened:")?;
        story.lines().try_for_each(|line| writeln!(f, "{line}"))?;
        let test = test.as_ref().map(|test| format!(" --exact {test}")).unwrap_or_default();
        write!(f, "again: {SEED_VARIABLE}={seed} cargo test --{test}")?;
        match (deterministic, number) {
            (false, _) => write!(
                f,
                "\n(a seed gives the same faults, but not the same run to the byte, before the \
                 test's program says `kontiki::testing::deterministic!();`)"
            ),
            (true, 1) => Ok(()),
            (true, number) => write!(
                f,
                "\n(it was run number {number} of its process, and libraries count things in a \
                 process; if it does not fail alone, run the tests that ran before it, too)"
            ),
        }
    }
}

impl std::error::Error for Failure {}
