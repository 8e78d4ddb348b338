//! Watches this node's replicas over time, for what no single status shows: stalled writes and
//! unplanned elections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_raft::{Dormancy, Group};
use kontiki_types::problem::{Problem, Severity, code};
use kontiki_types::{NodeId, PartitionId};

use super::open_tables;
use crate::state::{Problems, Replicas};

const POLL_EVERY: Duration = Duration::from_secs(1);
/// A replica is stalled if it waits for the same thing in this many polls. Unlike a time, a count
/// is not fooled by a pause of this process.
const POLLS_MIN: u32 = 6;

/// What a replica waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    /// It leads, and has not yet committed and applied the entry with this index.
    Write(u64),
    /// It leads, and is sealed for a merge.
    Merge,
    /// It follows, and has not yet applied the committed entry with this index.
    Apply(u64),
}

impl Wait {
    fn of(group: &Group) -> Option<Self> {
        let status = group.status();
        if status.fault.is_some() {
            None
        } else if !group.is_leader() {
            (status.applied_next < status.committed_next)
                .then_some(Self::Apply(status.applied_next))
        } else if group.reader().seal().is_some() {
            Some(Self::Merge)
        } else {
            // A leader that is cut off may have a successor that serves, and the list of problems
            // shows it if not.
            let is_confirmed = group.has_led_within(POLL_EVERY * 2);
            (is_confirmed && status.applied_next < status.last_next)
                .then_some(Self::Write(status.applied_next))
        }
    }

    /// Returns the problem's code and severity, what is wrong, and the remedy.
    fn words(self) -> (&'static str, Severity, &'static str, &'static str) {
        match self {
            Self::Write(_) => (
                code::WRITES_STALLED,
                Severity::Critical,
                "leads but completes no write",
                "`kontiki slow` shows what the writes wait for; check the disks, and that the \
                 network carries large packets",
            ),
            Self::Merge => (
                code::WRITES_STALLED,
                Severity::Critical,
                "refuses writes for a merge that does not finish",
                "repair the other problems first, because a merge needs the system partition and \
                 all replicas",
            ),
            Self::Apply(_) => (
                code::REPLICA_LAGS,
                Severity::Warning,
                "does not apply committed writes",
                "if it does not catch up, check its disk and its network",
            ),
        }
    }
}

/// Runs until the node stops.
pub(crate) async fn run(replicas: Arc<Replicas>, problems: Arc<Problems>, dormancy: Dormancy) {
    let mut waits = BTreeMap::new();
    let mut terms = BTreeMap::new();
    loop {
        dormancy.pause(POLL_EVERY).await;
        let groups = replicas.all();
        note_stalls(replicas.node, &problems, &groups, &mut waits);
        note_elections(replicas.node, &problems, &groups, &mut terms);
        open_tables::note(&replicas, &problems);
    }
}

/// Lists the stalled replicas. `waits` holds what each replica waited for in the last poll, and in
/// how many polls it has.
fn note_stalls(
    node: NodeId,
    problems: &Problems,
    groups: &[Group],
    waits: &mut BTreeMap<PartitionId, (Wait, u32)>,
) {
    let before = std::mem::take(waits);
    let mut stalled = BTreeMap::<_, Vec<_>>::new();
    for group in groups {
        let Some(wait) = Wait::of(group) else { continue };
        let polls = before
            .get(&group.partition())
            .filter(|(last, _)| *last == wait)
            .map_or(1, |(_, polls)| polls + 1);
        waits.insert(group.partition(), (wait, polls));
        if polls >= POLLS_MIN {
            stalled.entry(wait.words()).or_default().push(group.partition());
        }
    }

    let stalls = stalled.into_iter().map(|((code, severity, what, remedy), ids)| {
        Problem::new(code, severity, format!("in {}, {node} {what}", named(&ids)), remedy).on(node)
    });
    problems.note("progress", stalls);
}

/// Records the new unplanned elections, and logs one line for each lost leader. `terms` holds those
/// already recorded.
fn note_elections(
    node: NodeId,
    problems: &Problems,
    groups: &[Group],
    terms: &mut BTreeMap<PartitionId, u64>,
) {
    let before = std::mem::take(terms);
    let mut lost = BTreeMap::<NodeId, Vec<_>>::new();
    for group in groups {
        let Some((term, former)) = group.unplanned_election() else { continue };
        terms.insert(group.partition(), term);
        if before.get(&group.partition()) != Some(&term) {
            problems.note_election(group.partition(), term);
            lost.entry(former).or_default().push(group.partition());
        }
    }

    for (former, ids) in lost {
        tracing::warn!(
            %node,
            "unplanned election in {}: the leader {former} was lost without handing over",
            named(&ids)
        );
    }
}

fn named(ids: &[PartitionId]) -> String {
    match ids {
        [first, others @ ..] if others.len() > 3 => {
            format!("{first} and {} other partitions", others.len())
        }
        _ => ids.iter().map(PartitionId::to_string).collect::<Vec<_>>().join(", "),
    }
}
