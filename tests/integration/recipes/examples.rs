//! Runs the examples of the crate `kontiki`. Each checks its own result.
#![allow(clippy::disallowed_types, reason = "a test that starts programs")]

use std::process::Command;

fn run(name: &str, says: &str) {
    let path = kontiki_launcher::programs::built(&format!("examples/{name}"));
    let output = Command::new(path).output().expect("the example starts");
    assert!(output.status.success() && super::text(&output.stdout).contains(says), "{output:?}");
}

#[test]
fn accounts() {
    run("accounts", "anna@example.com has 30");
}

#[test]
fn embedded() {
    run("embedded", "20 jobs done");
}

#[test]
fn failover() {
    run("failover", "20 deposits");
}

#[test]
fn outbox() {
    run("outbox", "3 confirmations");
}

#[test]
fn saga() {
    run("saga", "order 2: Cancelled");
}

#[test]
fn sessions() {
    run("sessions", "the session has expired");
}
