//! The effects of faults on the time of leases, for the judge of ends.

use super::What;
use crate::clock;
use crate::cluster::Cluster;

/// Notes a fault that begins now.
pub(super) fn note(cluster: &Cluster, what: &What, until_us: u64) {
    let now_us = clock::now_us();
    cluster.note_upset(|upsets| match what {
        What::KillLeader { .. } | What::Transfer { .. } => upsets.handovers_us.push(now_us),
        // Nothing that ends goes by a wall clock. Bounds are noted when they change.
        What::Jump { .. } | What::Drift { .. } | What::ClientCrash { .. } | What::Reshape(_) | What::Ambush(_) => {}
        _ => upsets.faults_us.push(now_us..until_us),
    });
}

/// Notes whether all nodes stand still from now on.
pub(super) fn note_outage(cluster: &Cluster, is_out: bool) {
    let now_us = clock::now_us();
    cluster.note_upset(|upsets| match upsets.outages_us.last_mut().filter(|outage| outage.end == u64::MAX) {
        Some(outage) if !is_out => outage.end = now_us,
        None if is_out => upsets.outages_us.push(now_us..u64::MAX),
        _ => {}
    });
}
