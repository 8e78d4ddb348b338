//! Compares a partition's replicas before all but one are removed. Otherwise the planner could keep
//! the only damaged copy.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_placement::{Step, View};
use kontiki_types::command::Route;
use kontiki_types::{Error, PartitionId};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::state::this_node::ThisNode;

/// The timeout for one span of the check.
const SPAN_WITHIN: Duration = Duration::from_secs(10);

/// How long the planner attends to other partitions after a failed check. Its finding is listed as
/// a problem.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The placement driver's checks.
#[derive(Default)]
pub(crate) struct LastCopy {
    running: Option<(Route, AbortOnDropHandle<Result<bool, Error>>)>,
    failed_at: BTreeMap<PartitionId, Instant>,
}

impl LastCopy {
    /// Hides the partitions whose check has just failed, so that they do not hold up the steps for
    /// all others.
    pub(crate) fn leave_out_failed(&mut self, view: &mut View) {
        self.failed_at.retain(|_, at| at.elapsed() < RETRY_AFTER);
        view.leaders.retain(|partition, _| !self.failed_at.contains_key(partition));
    }

    /// Returns whether a step may run now. If it needs a check first, starts the check.
    pub(crate) fn allows(&mut self, this: &ThisNode, view: &View, step: &Step) -> bool {
        let Step::ChangeReplicas { partition, add, remove, .. } = step else { return true };
        let Some(descriptor) = view.map.get(*partition).filter(|one| !one.is_changing()) else {
            return true;
        };
        let leaves_one = add.is_empty() && descriptor.voters().count() == remove.len() + 1;
        let is_sound = |node| {
            let condition = if node == this.node {
                Some(this.fitness.own())
            } else {
                this.peers.condition(node)
            };
            !view.stopped.contains(&(*partition, node))
                && condition.is_none_or(|condition| !condition.is_damaged)
        };
        let drops_sound =
            descriptor.voters().any(|one| remove.contains(&one.id) && is_sound(one.node));
        // A check needs every replica.
        let can_check = descriptor.voters().all(|one| view.alive.contains(&one.node));
        if !(leaves_one && drops_sound && can_check) {
            return true;
        }
        self.running.take_if(|(checked, _)| *checked != descriptor.route());
        self.running.get_or_insert_with(|| {
            (
                descriptor.route(),
                AbortOnDropHandle::new(tokio::spawn(passes(this.clone(), *partition))),
            )
        });
        let finished = self
            .running
            .take_if(|(_, check)| check.is_finished())
            .and_then(|(_, check)| check.now_or_never());
        if matches!(finished, Some(Ok(Ok(false)))) {
            self.failed_at.insert(*partition, Instant::now());
        }
        matches!(finished, Some(Ok(Ok(true))))
    }
}

async fn passes(this: ThisNode, partition: PartitionId) -> Result<bool, Error> {
    let mut check = this.network.client(SPAN_WITHIN)?.check_partition(partition).await?;
    while let Some(span) = check.next().await? {
        if span.finding.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}
