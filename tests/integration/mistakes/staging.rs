//! The operator starts a staging cluster on clones of production's snapshots, in production's
//! network, and empties it. Production must not notice.

use std::sync::Arc;

use futures::future::join_all;
use kontiki::testing::SimulatedDial;
use kontiki::testing::dice::Dice;
use kontiki::{Client, ClientOptions, NodeId};

use super::{NOTICED_WITHIN, Operator, SECOND, builder};

pub(super) fn clone_and_empty(seed: u64) {
    let mut dice = Dice::of(seed, "staging");
    builder(seed, 3, 3).with_staging().run(move |cluster| async move {
        let machines = [4, 5, 6].map(NodeId);
        for machine in machines {
            cluster.crash(machine).await?;
        }

        let mut operator = Operator::after_a_history(cluster, 3, &mut dice).await?;
        operator.cluster.restart_all().await;
        operator.write_once_healthy().await?;
        operator.take_snapshots()?;

        for (machine, original) in machines.into_iter().zip(operator.cluster.nodes()) {
            let snapshots = dice.pick(&operator.snapshots);
            operator.cluster.host(machine)?.replace_disks(snapshots.volumes.get(&original));
            operator.cluster.restart(machine).await?;
        }

        // A clone may learn at any moment that it is one, so the operator tries before and after.
        let addrs: Vec<_> =
            operator.cluster.addresses().iter().map(|addr| staging_addr(addr)).collect();
        for round in 0..3 {
            join_all(addrs.iter().map(|addr| operator.delete_all_at(addr, seed + round))).await;
            operator.supervise(dice.below(3) as u32).await?;
            operator.write().await?;
        }
        operator.supervise(NOTICED_WITHIN).await?;
        for node in operator.cluster.nodes() {
            let serves = operator.serves(node, &operator.written).await?;
            assert_eq!(
                serves,
                Some(true),
                "{node} of production\n{}",
                operator.cluster.situation().await
            );
        }

        for machine in machines {
            operator.cluster.crash(machine).await?;
        }
        operator.repair().await?;
        Ok(operator.cluster.converged().await?)
    });
}

/// Returns the address of the staging machine that corresponds to one of production.
fn staging_addr(addr: &str) -> String {
    addr.replace("node-", "staging-")
}

impl Operator {
    /// Deletes the keys through one address, if it serves at all.
    async fn delete_all_at(&self, addr: &str, seed: u64) {
        let options = ClientOptions { seed: Some(seed), ..ClientOptions::default() };
        let connecting = Client::connect_by(Arc::new(SimulatedDial), [addr], options);
        let Ok(Ok(client)) = tokio::time::timeout(2 * SECOND, connecting).await else { return };

        let client = client.with_timeout(2 * SECOND);
        join_all(self.written.iter().map(|(key, _)| client.delete(key.clone()))).await;
    }
}

#[test]
fn a_staging_cluster_on_cloned_snapshots_leaves_production_alone() {
    clone_and_empty(0);
}
