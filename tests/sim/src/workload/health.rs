//! Checks during the faults that the cluster tells the truth about its health. The operator's
//! machine does this, because no fault affects its links.
//!
//! **Invariant:** if a write has failed for ten seconds, a problem is listed.
//!
//! **Invariant:** after a stop that `can-stop` allowed, writes go on.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::Client;
use kontiki_client::admin::{Problem, Severity};
use kontiki_storage::simulation;
use kontiki_testing::machines::STEP;
use kontiki_types::NodeId;
use kontiki_types::problem::code;
use tokio::time::{Instant, sleep, timeout};

use super::{Phase, Shared};
use crate::plan::SERVE_WITHIN_MS;

const SECOND: Duration = Duration::from_secs(1);
/// A write that has failed for this long must have an explanation.
const LISTED_WITHIN: Duration = Duration::from_secs(10);
/// A listed problem explains failures for this long, because connections and callers need time to
/// notice that a fault is over.
const EXPLAINS_FOR: Duration = Duration::from_secs(4);
/// The pause between two probes of a partition. It lets idle groups quiesce.
const PROBE_EVERY: Duration = Duration::from_secs(3);

/// What the run and the operator's machine tell each other during an outage.
#[derive(Default)]
pub(crate) struct Inquiry {
    /// The nodes to ask `can-stop` about, each with its machine.
    pub candidates: Vec<(usize, NodeId)>,
    /// The machine that the run must stop.
    pub stop: Option<usize>,
    /// The outcome for the report, once the checks are over.
    pub outcome: Option<&'static str>,
}

pub(super) async fn run(shared: Arc<Shared>, client: Client) {
    let client = client.with_timeout(LISTED_WITHIN);
    let probe = async |letter| {
        while !shared.is(Phase::Healed) {
            write(&shared, &client, letter).await;
            sleep(PROBE_EVERY).await;
        }
    };
    shared.phase(Phase::Working).await;
    join_all(shared.plan.letters().into_iter().map(probe)).await;

    shared.phase(Phase::Outage).await;
    let stopped = stop_one(&shared, &client).await;
    let writes =
        join_all(shared.plan.letters().into_iter().map(|letter| write(&shared, &client, letter)));
    let is_served = timeout(Duration::from_millis(SERVE_WITHIN_MS), writes).await.is_ok();

    simulation::probe("outage-with-permitted-stop", stopped.is_some());
    simulation::probe("outage-with-listed-problem", !is_served);
    let outcome = match (stopped, is_served) {
        (Some(node), false) => {
            return shared.violated(format!(
                "can-stop allowed stopping {node}, and writes have failed since"
            ));
        }
        (Some(_), true) => "an outage in which writes went on after a permitted stop",
        (None, true) => "an outage in which writes went on",
        (None, false) => "an outage in which failing writes had a listed problem",
    };
    shared.inquiry.lock().outcome = Some(outcome);
}

/// Has the first candidate stopped that `can-stop` allows.
async fn stop_one(shared: &Shared, client: &Client) -> Option<NodeId> {
    let candidates = shared.inquiry.lock().candidates.clone();
    for (machine, node) in candidates {
        let Ok(check) = client.can_stop(&[node]).await else { continue };
        shared.story.tell(format!("can-stop {node}: {}", check.obstacle().unwrap_or("allowed")));
        if check.is_safe() {
            shared.inquiry.lock().stop = Some(machine);
            // The run acts between two steps.
            sleep(2 * STEP).await;
            return Some(node);
        }
    }
    None
}

/// Writes until that succeeds, and demands a listed problem meanwhile.
async fn write(shared: &Shared, client: &Client, letter: char) {
    let key = format!("{letter}/probe");
    let writing = async {
        while client.put(key.clone(), "served").await.is_err() {
            sleep(SECOND / 10).await;
        }
    };
    tokio::select! {
        biased;
        () = writing => {}
        listed = until_unexplained(shared, client) => {
            shared.violated(
                format!(
                    "writes of {key} have failed for ten seconds, and no problem explains that: \
                     {listed:?}"
                )
            );
        }
    }
}

/// Returns the list of problems once it has explained nothing for too long.
async fn until_unexplained(shared: &Shared, client: &Client) -> Vec<Problem> {
    let explains = |problem: &Problem| match problem.code.as_str() {
        code::CLOCK_WRONG | code::ZONE_RISK | code::TOO_FEW_REPLICAS => false,
        // During the outage, this is left over from the earlier faults.
        code::ELECTIONS_REPEATED => !shared.is(Phase::Outage),
        _ => problem.severity > Severity::Note,
    };

    sleep(LISTED_WITHIN - EXPLAINS_FOR).await;
    let mut explained = Instant::now();
    loop {
        match client.problems().await {
            Ok(listed) if !listed.iter().any(explains) => {
                if explained.elapsed() >= EXPLAINS_FOR {
                    return listed;
                }
            }
            // An error is no claim that the cluster is healthy.
            _ => explained = Instant::now(),
        }
        sleep(SECOND).await;
    }
}
