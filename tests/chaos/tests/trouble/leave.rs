//! When a node leaves the cluster while faults target it, the harness still heals the faults of the
//! other nodes.

use std::sync::Arc;

use kontiki_chaos::nemesis::draw::Planned;
use kontiki_chaos::nemesis::{Fault, Whom, act};
use kontiki_chaos::node::Node;
use kontiki_chaos::operator::Operator;
use tokio::sync::Mutex;

use super::{WITHIN, client, shape, start};

#[tokio::test(flavor = "multi_thread")]
async fn a_fault_ends_also_if_one_of_its_nodes_has_left() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut cluster = start(shape(folder.path())).expect("starts");
    let client = client(&cluster, WITHIN).await;
    let leaves = cluster.add().expect("one more");
    let operator = Operator::new(Arc::new(Mutex::new(cluster)), client);
    let mut going = Vec::new();

    let jump = Fault::ClockJump(Whom::All, 60_000);
    let drift = Fault::ClockDrift(Whom::All, 10_000);
    for fault in [jump, drift, Fault::DiskSlow(Whom::All, 20), Fault::Pause(Whom::All)] {
        let begun = act::begin(&operator, &Planned { rests_ms: 0, fault, lasts_ms: 0, salt: 1 })
            .await
            .expect("begins");
        assert!(begun.detail.contains(&format!("node {leaves}")), "{}", begun.detail);
        going.push(begun);
    }

    operator.cluster().await.forget(leaves);
    for fault in &going {
        act::end(&operator, fault).await.unwrap_or_else(|why| panic!("{fault:?}: {why}"));
    }

    operator.kill(&[leaves]).await.expect("it has ended");
    operator.start(&[leaves]).await.expect("there is nothing to wait for");
    assert!(!operator.mend(leaves).await.expect("it needs nothing"));

    let mut run = 0;
    let there = |node: &mut Node| {
        run +=
            usize::from(node.is_running() && !node.paused && node.suffering == Default::default());
        Ok(())
    };
    operator.each(&[1, 2, 3, leaves], there).await.expect("asked");
    assert_eq!(run, 3, "the others run, and nothing is wrong with them");
}
