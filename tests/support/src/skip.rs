//! Skips a test, with a visible notice, if it needs a privilege that the machine does not grant.

use std::fmt::Display;
use std::io::Write as _;

/// Reports that the current test, or a part of it, cannot run here. The caller then returns, or
/// leaves that part out.
///
/// Rust's test runner cannot skip a test once it has started, so this function prints a line that
/// begins with `SKIPPED`. `scripts/run_tests.py` then counts the test as skipped, although plain
/// `cargo test` counts it as passed.
///
/// # Panics
///
/// If the variable `CI` is set, because every test must run in CI.
#[track_caller]
pub fn skip(why: impl Display) {
    let test = std::thread::current().name().unwrap_or("a test").to_owned();
    let in_ci =
        std::env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str()));
    assert!(
        !in_ci,
        "{test} cannot run on this machine, and CI is set: {why}. Run the tests as root, or unset \
         CI to skip it"
    );
    // Write directly, because the test runner hides what `eprintln!` prints, unless the test fails.
    let _ = std::io::stderr().write_all(format!("\nSKIPPED {test}: {why}\n").as_bytes());
}
