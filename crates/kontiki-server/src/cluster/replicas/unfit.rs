//! Reports diverged replicas and damage to this node's data files, and moves leaderships away while
//! the files are damaged, the disk is full, or the node is cut off from a majority.
//!
//! The node does not wait for the placement driver, which moves no leadership during a change of
//! replicas. A damaged leader cannot send the snapshot that such a change waits for, and the driver
//! may not reach a leader that is cut off.

use std::time::Duration;

use futures::future::join_all;
use kontiki_types::Role;
use kontiki_types::problem::{Problem, Severity, code};

use super::diverged;
use crate::cluster::members::replication::way_to_three_replicas;
use crate::state::fitness::Fitness;
use crate::state::peers::Condition;
use crate::state::this_node::ThisNode;
use crate::state::{Problems, Replicas};

const POLL_EVERY: Duration = Duration::from_millis(250);

/// Runs until the node stops.
pub(crate) async fn run(this: ThisNode) {
    loop {
        this.dormancy.pause(POLL_EVERY).await;
        note_damage(&this).await;
        note_log_damage(&this.replicas, &this.problems);
        diverged::note(&this);
        if this.fitness.is_cut_off(this.node) {
            resign(&this.fitness, &this.replicas).await;
        }
        if !this.fitness.own().is_fit() {
            hand_over(&this).await;
        }
    }
}

async fn note_damage(this: &ThisNode) {
    let Some((groups, engine)) = this.replicas.groups().zip(this.replicas.engine()) else { return };
    let node = this.node;
    let was_damaged = this.fitness.own().is_damaged;
    let damage = engine.damage().or_else(|| groups.damage());
    this.fitness.note_damaged(damage.is_some());
    let way = if damage.is_some() && groups.damage().is_none() {
        way_to_three_replicas(this).await
    } else {
        String::new()
    };
    let problem = damage.map(|fault| {
        if !was_damaged {
            tracing::error!(%fault, "a data file is damaged");
        }
        groups.note_fault(&fault);
        let (severity, remedy) = match groups.damage() {
            Some(_) => (
                Severity::Warning,
                "check its disk, and keep all nodes running while its replicas are replaced"
                    .to_owned(),
            ),
            None => (
                Severity::Critical,
                format!(
                    "it is repaired once each of its partitions has two other replicas ({way}); if \
                     the damaged copy is the only one, restore a backup, or stop the node and run \
                     `kontiki recover --from DATA_DIR --to NEW_DIR`; if the file is sound again, \
                     delete data/DAMAGE and restart"
                ),
            ),
        };
        Problem::new(
            code::DATA_DAMAGED,
            severity,
            format!("a data file of {node} is damaged; its log names it"),
            remedy,
        )
        .on(node)
    });
    this.problems.note("damage", problem);
}

/// Reports damage among the entries of a replica that cannot be trimmed. The other replicas serve
/// on, but only until a restart.
fn note_log_damage(replicas: &Replicas, problems: &Problems) {
    let node = replicas.node;
    let is_damaged =
        replicas.groups().is_some_and(|groups| groups.log_reader().has_unreadable_segment());
    let problem = is_damaged.then(|| {
        let what = format!(
            "a segment of the raft log of {node} cannot be read, so the node may not start again; \
             its log names it"
        );
        let remedy = "check its disk, and keep it running until its stopped replica is repaired or \
                      has a majority, which frees the segment; or replace the node";
        Problem::new(code::DATA_DAMAGED, Severity::Warning, what, remedy).on(node)
    });
    problems.note("log damage", problem);
}

async fn hand_over(this: &ThisNode) {
    // Damage is worse than a full disk, with which a node still serves every read.
    let is_damaged = this.fitness.own().is_damaged;
    let has_better_disk = |peer: Condition| !peer.is_damaged && (is_damaged || !peer.is_full);
    let is_better = |node| {
        this.peers.condition(node).is_some_and(has_better_disk) && !this.fitness.is_cut_off(node)
    };
    let mut led = this.replicas.all();
    led.retain(|group| {
        group.is_leader()
            && group
                .descriptor()
                .replicas
                .iter()
                .any(|replica| replica.role != Role::Learner && is_better(replica.node))
    });
    let transfers: Vec<_> =
        led.iter().enumerate().map(|(turn, group)| group.hand_over(is_better, turn)).collect();
    for error in join_all(transfers).await.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "a leadership is not handed over yet");
    }
}

/// Gives up each partition from which this node is cut off. Any connected voter is better, whatever
/// the state of its disk.
async fn resign(fitness: &Fitness, replicas: &Replicas) {
    let led = replicas.led();
    let resignations = led.enumerate().map(|(turn, group)| async move {
        let successors = fitness.successors(replicas.node, &group.descriptor());
        if !successors.is_empty()
            && let Err(error) = group.resign(|node| successors.contains(&node), turn).await
        {
            tracing::debug!(%error, "a leadership is not handed over in order");
        }
    });
    join_all(resignations.collect::<Vec<_>>()).await;
}
