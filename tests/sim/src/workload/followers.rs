//! Linearizable reads by the client embedded in each node, which reads the node's own replica even if that is a follower.
//! The checker judges them together with all other calls on the registers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_types::ReadLevel;
use kontiki_workload::{Caller as _, register};

use super::{Caller, Phase, Shared};
use crate::cluster::Cluster;

/// The timeout of a read, which allows an attempt on the follower and one on the leader.
const TIMEOUT: Duration = Duration::from_millis(800);
/// The number of steps between two samples of the nodes' counters.
const SAMPLE_EVERY_STEPS: u64 = 1000;

pub(crate) async fn run(shared: Arc<Shared>, client: Client) {
    shared.phase(Phase::Working).await;
    let mut caller = Caller::new(&shared, client.with_timeout(TIMEOUT));
    while caller.turn().await {
        // Prefer the register that was written last, because a follower is most likely to lack that write.
        let newest = if caller.chance(3, 4) { shared.written_last() } else { None };
        let key = newest.filter(|key| key.contains("/r/")).unwrap_or_else(|| caller.key('r'));
        if register::get(&caller, &key, ReadLevel::Linearizable, None).await.is_err() {
            caller.breathe().await;
        }
    }
}

/// The number of follower reads that each node process has served, by machine name and start count.
#[derive(Default)]
pub(crate) struct Served(BTreeMap<(String, u64), u64>);

impl Served {
    pub(crate) fn step(&mut self, cluster: &Cluster) {
        if !cluster.steps().is_multiple_of(SAMPLE_EVERY_STEPS) {
            return;
        }
        for (_, host) in cluster.hosts().iter().enumerate().filter(|(at, _)| cluster.is_alive(*at)) {
            let metrics = host.running().map(|node| node.metrics()).unwrap_or_default();
            if let Some(count) = metrics.lines().find_map(|line| line.strip_prefix("kontiki_follower_reads_total ")?.parse().ok())
            {
                self.0.insert((host.name.clone(), host.start()), count);
            }
        }
    }

    /// Returns a lower bound on the total. It misses the reads that each process served after its last sample.
    pub(crate) fn total(&self) -> u64 {
        self.0.values().sum()
    }
}
