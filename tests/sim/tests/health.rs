//! Scripts the outages under which the two invariants of health are checked, and tests the problems
//! of links and elections.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: a run has a thread of its own, as in the simulator"
)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_client::admin::Severity;
use kontiki_sim::outage::Outage;
use kontiki_sim::plan::{Cuts, Plan};
use kontiki_sim::run::run;
use kontiki_sim::story::Story;
use kontiki_testing::links::{How, Trouble};
use kontiki_testing::{Cluster, Outcome, interpose, panics};
use kontiki_types::namespace::QuotaChange;
use kontiki_types::{NodeId, PartitionId};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

/// Runs three nodes with no other fault than the outage, and checks how that ends.
fn suffer(outage: Outage, outcome: &'static str) {
    let running = move || {
        interpose::begin(Some(1));
        panics::note();
        let cuts = Cuts {
            nodes: Some(3),
            partitions: Some(1),
            clients: Some(1),
            safety_ms: Some(500),
            only: Some([].into()),
            extras: Some([].into()),
            ..Cuts::default()
        };
        let plan = Plan {
            outage: Some(outage),
            transactors: 0,
            check_period_ms: None,
            ..Plan::draw(1, &cuts)
        };
        let story = Arc::new(Story::new(false));
        let report = run(&plan, Arc::clone(&story), panics::noted);
        assert!(
            report.judged.iter().any(|line| line.ends_with(outcome)),
            "{}{report}",
            story.text()
        );
    };
    std::thread::Builder::new()
        .stack_size(64 * 1024 * 1024)
        .spawn(running)
        .expect("a thread")
        .join()
        .expect("no panic");
}

#[test]
fn nodes_that_reach_only_the_operator_list_a_problem() {
    let links = vec![Trouble { from: 0b111, to: 0b111, how: How::Cut }];
    suffer(Outage { links, ..Outage::default() }, "a listed problem");
}

#[test]
fn a_confirmed_leader_that_completes_no_write_lists_a_problem() {
    suffer(Outage { stalled: 0b111, ..Outage::default() }, "a listed problem");
}

#[test]
fn the_node_that_connects_the_others_is_not_stopped() {
    let links = vec![Trouble { from: 0b010, to: 0b100, how: How::OneWay }];
    suffer(
        Outage { links, rest_ms: 7_000, candidates: vec![0, 1, 2], ..Outage::default() },
        "a permitted stop",
    );
}

/// Waits until exactly these codes are listed, apart from notes.
async fn comes_to_list(client: &Client, within_s: u32, expected: &[&str]) -> Outcome {
    let mut problems = Vec::new();
    for _ in 0..=within_s {
        problems = client.problems().await?;
        let codes = problems
            .iter()
            .filter(|one| one.severity > Severity::Note)
            .map(|one| one.code.as_str());
        if codes.collect::<BTreeSet<_>>() == expected.iter().copied().collect() {
            return Ok(());
        }
        sleep(SECOND).await;
    }
    Err(format!("{expected:?} were expected, and these are listed: {problems:#?}").into())
}

#[test]
fn broken_and_slow_links_are_listed_until_they_work() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        cluster.partition([NodeId(3)], [NodeId(1), NodeId(2)]).await?;
        comes_to_list(&client, 8, &["link-broken", "under-replicated"]).await?;

        cluster.partition([NodeId(1)], [NodeId(2)]).await?;
        comes_to_list(&client, 8, &["link-broken", "no-majority"]).await?;
        assert!(
            client.problems().await?.iter().all(|one| !one.remedy.contains("recover")),
            "no data is lost"
        );

        cluster.heal().await;
        comes_to_list(&client, 70, &[]).await?;

        cluster.delay([NodeId(2)], [NodeId(3)], SECOND).await?;
        for _ in 0..60 {
            sleep(SECOND).await;
            if client.problems().await?.iter().any(|one| one.code == "link-slow") {
                return Ok(());
            }
        }
        Err("no slow link is listed".into())
    });
}

#[test]
fn the_third_lost_leader_is_a_problem_and_transfers_are_none() {
    Cluster::builder().configure(|node| node.balance(false)).run(|cluster| async move {
        let client = cluster.client().await?;
        for node in [1, 2, 3, 1, 2] {
            client.transfer_leader(PartitionId(2), NodeId(node)).await?;
            sleep(SECOND).await;
        }

        for _ in 0..3 {
            comes_to_list(&client, 3, &[]).await?;
            let leader = cluster.leader_of("key").await?;
            cluster.isolate(leader).await?;
            cluster.next_leader_of("key", leader).await?;
            cluster.heal().await;
            sleep(5 * SECOND).await;
        }
        comes_to_list(&client, 3, &["elections-repeated"]).await?;
        comes_to_list(&client, 60, &[]).await
    });
}

#[test]
fn a_quota_is_listed_while_it_refuses_all_writes() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        for (name, quota) in [
            ("small", QuotaChange::default().bytes(1000)),
            ("slow", QuotaChange::default().writes(10)),
        ] {
            let namespace = client.create_namespace(name, quota).await?;
            namespace.put("key", vec![0; 100_000]).await?;
            comes_to_list(&client, 5, &["quota-reached"]).await?;

            namespace.delete("key").await?;
            comes_to_list(&client, 15, &[]).await?;
        }
        Ok(())
    });
}
