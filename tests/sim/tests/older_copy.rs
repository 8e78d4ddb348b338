//! Starts a node from an older copy of its data directory, and restarts it each time as soon as it
//! has detected that the directory is a copy. However high the copy's start count gets, it must
//! never be accepted as the original, because it lacks writes that the original acknowledged. Real
//! processes cannot be stopped at that exact moment, so this test is simulated.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: a run has a thread of its own, as in the simulator"
)]

use std::sync::Arc;

use kontiki_sim::cluster::Cluster;
use kontiki_sim::host::Death;
use kontiki_sim::plan::{Cuts, Plan, START_WITHIN_MS};
use kontiki_sim::story::Story;
use kontiki_sim::workload::Shared;
use kontiki_storage::system;
use kontiki_testing::interpose;
use kontiki_types::PartitionId;

const SEED: u64 = 1;

fn until(cluster: &mut Cluster, what: &str, is_so: impl Fn(&Cluster) -> bool) {
    for _ in 0..START_WITHIN_MS {
        if is_so(cluster) {
            return;
        }
        cluster.step().expect("the simulation goes on");
    }
    panic!("not within {START_WITHIN_MS} ms: {what}\n{}", cluster.story().text());
}

/// Returns whether all nodes are ready and know the first node's current incarnation, which
/// identifies its latest start.
fn settled(cluster: &Cluster) -> bool {
    let own = cluster.hosts()[0].who();
    cluster.hosts().iter().all(|host| {
        let Some(node) = host.running().filter(|node| node.status().ready) else { return false };
        let system = node.groups().and_then(|groups| groups.get(PartitionId::SYSTEM));
        let map = system.and_then(|system| system::read_map(system.reader()).ok());
        map.is_some_and(|map| {
            map.node(own.node).is_some_and(|info| info.incarnation == own.incarnation)
        })
    })
}

#[test]
fn an_older_copy_is_refused_for_good_from_when_it_knows_what_it_is() {
    let run = move || {
        interpose::begin(Some(SEED));
        let plan =
            Plan::draw(SEED, &Cuts { nodes: Some(3), only: Some([].into()), ..Cuts::default() });
        let plan = Plan { is_closed: false, ..plan };
        let mut cluster = Cluster::new(&plan, &Shared::new(&plan, Arc::new(Story::new(false))));
        until(&mut cluster, "all are ready", settled);
        cluster.kill(0, Death::Killed, false);

        let copy = cluster.hosts()[0].disks();
        cluster.revive(0);
        until(&mut cluster, "the start after the copy is known", settled);
        cluster.kill(0, Death::Killed, false);
        cluster.hosts()[0].replace_disks(Some(&copy));

        // The time that the node needs to durably record that it is a copy, once it has detected
        // that. The time allows for the node being busy with a check of its directory.
        let written_after_ms = 2 * (plan.pace.work_ms_max + plan.pace.sync_ms_max) + 10;
        for attempt in 1..=4 {
            cluster.revive(0);
            until(&mut cluster, &format!("the copy is refused, attempt {attempt}"), |cluster| {
                cluster.broken(0).is_some_and(|why| why.contains("an older copy of itself"))
            });
            (0..written_after_ms).for_each(|_| cluster.step().expect("the simulation goes on"));
            cluster.kill(0, Death::Killed, false);
        }
    };
    std::thread::Builder::new()
        .stack_size(64 * 1024 * 1024)
        .spawn(run)
        .expect("a thread")
        .join()
        .expect("no panic");
}
