//! Gives each run a process of its own, by starting the test's program again with only this test.
//!
//! Libraries such as tokio derive their random numbers from process-wide counters, and a service
//! may have statics. Only a fresh process makes a run independent of earlier runs and of other
//! tests, so that it can be shrunk and replayed.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the seam of chaos tests: each run has a process of its own"
)]

use std::error::Error;
use std::io::{self, Read as _, Write as _};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use kontiki_types::encoding;
use serde::{Deserialize, Serialize};

use super::plan::Trial;
use super::report::Report;
use super::summary::Summary;
use super::trace::Trace;

/// Set in a child, which finds its assignment on its standard input.
const CHILD_VARIABLE: &str = "KONTIKI_CHAOS_CHILD";
/// Separates the test's own output from the encoded trace.
const MARKER: &[u8] = b"\0kontiki chaos trace\0";
/// A child ends if its simulated time stands still for this long in real time.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// How much of a dead child's error output is shown.
const OUTPUT_BYTES_MAX: usize = 2_000;

static HAS_PROGRESSED: AtomicBool = AtomicBool::new(false);

/// What a child is to do.
#[derive(Serialize, Deserialize)]
pub(super) struct Assignment {
    /// The results of the chaos tests that the test function has run before this one. The child
    /// returns them without running them.
    pub(super) earlier: Vec<Result<Summary, Report>>,
    pub(super) trial: Trial,
}

/// Runs a trial in a child. `test` is the name of the test function, or `None` outside a test
/// harness.
pub(super) fn run(test: Option<&str>, assignment: &Assignment) -> Result<Trace, Box<dyn Error>> {
    let mut command = Command::new(std::env::current_exe()?);
    match test {
        Some(test) => command.args(["--exact", test, "--include-ignored", "--nocapture"]),
        None => command.args(std::env::args_os().skip(1)),
    };
    command.env(CHILD_VARIABLE, "1").env("RUST_BACKTRACE", "0");
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;

    let mut input = child.stdin.take().ok_or("the process has no standard input")?;
    let output = std::thread::scope(|scope| {
        // If this fails, the child has ended, and its output says why.
        scope.spawn(move || input.write_all(&encoding::encode(assignment)));
        child.wait_with_output()
    })?;

    if let Some(at) = output.stdout.windows(MARKER.len()).position(|window| window == MARKER) {
        // The calls of a long run exceed the ordinary size limit.
        return Ok(encoding::decode_answer(&output.stdout[at + MARKER.len()..])?);
    }
    if output.status.success() {
        return Err(
            "its process did not reach the chaos test; call `verify` on the thread of the test \
             function"
                .into(),
        );
    }
    let errors = String::from_utf8_lossy(
        &output.stderr[output.stderr.len().saturating_sub(OUTPUT_BYTES_MAX)..],
    );
    Err(format!("its process ended with {}\n{}", output.status, errors.trim()).into())
}

/// Returns this process's assignment, if it is a child.
pub(super) fn assignment() -> Option<&'static Assignment> {
    static ASSIGNMENT: LazyLock<Option<Assignment>> = LazyLock::new(|| {
        std::env::var_os(CHILD_VARIABLE)?;
        let mut bytes = Vec::new();
        let assignment =
            io::stdin().read_to_end(&mut bytes).ok().and_then(|_| encoding::decode(&bytes).ok());
        assignment.or_else(|| {
            fail(&format!("{CHILD_VARIABLE} is set, but the standard input holds no assignment"))
        })
    });
    ASSIGNMENT.as_ref()
}

/// Runs the child's trial, sends the trace to the parent, and ends the process.
pub(super) fn serve(simulate: impl FnOnce() -> Trace) -> ! {
    std::thread::spawn(|| {
        loop {
            std::thread::sleep(STUCK_AFTER);
            if !HAS_PROGRESSED.swap(false, Relaxed) {
                fail(&format!(
                    "simulated time has stood still for {STUCK_AFTER:?}: some code blocks, or \
                     loops without sleeping"
                ));
            }
        }
    });

    let message = [MARKER, &encoding::encode(&simulate())].concat();
    let mut output = io::stdout().lock();
    let sent = output.write_all(&message).and_then(|()| output.flush());
    std::process::exit(sent.is_err().into())
}

/// Tells a child's watchdog that simulated time advances.
pub(super) fn note_progress() {
    HAS_PROGRESSED.store(true, Relaxed);
}

fn fail(why: &str) -> ! {
    // The parent may be gone, and the process must end all the same.
    let _ = writeln!(io::stderr(), "{why}");
    std::process::exit(1)
}
