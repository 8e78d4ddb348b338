//! Lists the quotas that refuse all writes of a namespace. The texts name no usage, so that the
//! reports of all nodes are equal and appear as one problem.

use std::time::Duration;

use kontiki_types::problem::{Problem, Severity, code};

use super::total;
use crate::state::this_node::ThisNode;
use crate::state::{Access, Replicas};

/// A rate quota that delays writes for less than this is doing its ordinary work.
const BLOCKED_S_MIN: u64 = 5;

/// Keeps the list up to date. Never returns.
pub(super) async fn run(this: &ThisNode, tick: Duration) {
    loop {
        this.dormancy.pause(tick).await;
        this.problems.note("quotas", problems(&this.access, &this.replicas));
    }
}

fn problems(access: &Access, replicas: &Replicas) -> Vec<Problem> {
    let policy = access.policy();
    let totals = total::led(access, replicas);
    let mut problems = Vec::new();
    for namespace in policy.namespaces().all().filter(|one| one.gone_at_ms.is_none()) {
        let name = &namespace.name;
        let quotas = namespace.quotas;
        let mut add = |severity, quota: String, relief: &str, option: &str| {
            let summary = format!(
                "the namespace {name} has used up its quota of {quota}, so writes that add data \
                 are refused"
            );
            let remedy = format!("{relief}, or run `kontiki namespace set {name} {option}`");
            problems.push(Problem::new(code::QUOTA_REACHED, severity, summary, remedy));
        };

        if access.tenants().full(namespace.id).is_some() {
            add(
                Severity::Critical,
                format!("{} bytes", quotas.bytes),
                "delete keys",
                "--bytes SIZE",
            );
        }
        if totals.get(&namespace.id).is_some_and(|usage| usage.total_bytes >= quotas.total_bytes) {
            let quota = format!("{} bytes with history", quotas.total_bytes);
            add(Severity::Critical, quota, "run `etcdctl compact REVISION`", "--total-bytes SIZE");
        }
        if access.tenants().blocked_s(namespace.id) >= BLOCKED_S_MIN {
            add(
                Severity::Warning,
                format!("{} writes a second in advance", quotas.writes),
                "wait",
                "--writes N",
            );
        }
    }
    problems
}
