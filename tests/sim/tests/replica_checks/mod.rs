//! Corrupts a record in one replica's storage engine, and shows that replica checks find the
//! difference and replace the replica. Also shows that checks which cannot reach a verdict change
//! nothing.

mod scene;

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join;
use kontiki_client::ErrorKind;
use kontiki_testing::{Builder, Cluster, Hang, Outcome};
use kontiki_types::NodeId;
use kontiki_types::check::Finding;
use tokio::time::sleep;

use self::scene::{KEY, PARTITION, RIGHT, Scene, WRONG, internal, run};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

/// How the difference is found.
#[derive(Clone, Copy, PartialEq)]
enum Found {
    InBackground,
    OnRequest,
}

/// Returns a cluster with rebalancing disabled, so that the first node stays the leader.
fn steady() -> Builder {
    Cluster::builder().configure(|node| node.balance(false))
}

/// Corrupts a record on the replicas at these positions, where 0 is the leader, and expects exactly
/// those replicas to be replaced.
fn finds_and_repairs(builder: Builder, positions: &'static [usize], found: Found) {
    let period = if found == Found::InBackground { Duration::from_secs(2) } else { Duration::MAX };
    run(builder.machines(move |host| host.set_check_period(period)), move |scene| async move {
        let leader = scene.until_balanced().await?;
        let before = scene.descriptor().await?;
        let mut replicas = before.replicas.clone();
        replicas.sort_by_key(|replica| replica.node != leader);

        let wrong: Vec<_> = positions.iter().map(|at| replicas[*at]).collect();
        let repair = async {
            wrong.iter().try_for_each(|replica| scene.set_value(replica.node, KEY, WRONG))?;
            let returned = if found == Found::OnRequest {
                Some(scene.discard().await?.ok_or("no finding")?)
            } else {
                None
            };
            let witness = before
                .replicas
                .iter()
                .find(|replica| !wrong.contains(replica))
                .ok_or("no replica is right")?
                .node;
            scene.until("the finding is stored", || scene.finding(witness).is_some()).await?;

            let finding = scene.finding(witness).ok_or("the finding is gone")?;
            assert!(returned.is_none_or(|returned| returned == finding), "{finding:?}");
            assert_eq!(finding.replaced, wrong, "{finding:?}");

            expect_span_around_the_key(&finding);
            for replica in &wrong {
                assert!(
                    finding.detail.contains(&format!("on {} differs", replica.node)),
                    "{finding:?}"
                );
                scene.expect_metric(
                    witness,
                    &format!(
                        "finding_info{{partition=\"2\",replaced_node=\"{}\"}} 1",
                        replica.node.0
                    ),
                );
            }
            assert!(!finding.detail.contains("key/"), "the detail contains a key: {finding:?}");

            for replica in &before.replicas {
                let saved = scene.saved(replica.node)?;
                let is_wrong = wrong.contains(replica);
                assert!(saved.contains(KEY), "{} has saved {saved:?}", replica.node);
                assert_eq!(
                    (saved.contains(WRONG), saved.contains(RIGHT)),
                    (is_wrong, !is_wrong),
                    "{}: {saved}",
                    replica.node
                );
            }
            scene.until_replaced(&before, &wrong).await
        };
        scene.beside_writes(repair).await?;
        scene.expect_healthy().await
    });
}

fn expect_span_around_the_key(finding: &Finding) {
    let (from, to) = finding.span.split_once(" to ").expect("a span has two ends");
    let key_in = |end: &str| end.find("key/").map(|at| end[at..at + KEY.len()].to_owned());
    let from = key_in(from).expect("it starts at a key");
    let to = key_in(to).expect("it ends at a key");
    assert!(from.as_str() <= KEY && KEY < to.as_str(), "{finding:?}");
}

#[test]
fn a_follower_that_differs_is_replaced_in_the_background() {
    finds_and_repairs(Cluster::builder(), &[2], Found::InBackground);
}

#[test]
fn a_leader_that_differs_is_replaced_in_the_background() {
    finds_and_repairs(Cluster::builder(), &[0], Found::InBackground);
}

#[test]
fn a_follower_that_differs_is_replaced_on_request() {
    finds_and_repairs(Cluster::builder(), &[1], Found::OnRequest);
}

#[test]
fn a_leader_that_differs_is_replaced_on_request() {
    finds_and_repairs(Cluster::builder(), &[0], Found::OnRequest);
}

#[test]
fn one_of_three_replicas_on_five_nodes_is_replaced() {
    finds_and_repairs(Cluster::builder().nodes(5), &[1], Found::InBackground);
}

#[test]
fn two_of_five_replicas_that_agree_with_each_other_are_replaced() {
    finds_and_repairs(
        Cluster::builder().nodes(5).configure(|node| node.replicas(5)),
        &[0, 3],
        Found::OnRequest,
    );
}

#[test]
fn the_span_with_a_malformed_record_is_saved_before_its_replica_is_replaced() {
    run(
        Cluster::builder().machines(|host| host.set_check_period(Duration::MAX)),
        |scene| async move {
            let before = scene.descriptor().await?;
            scene.add_malformed_record(N3)?;
            let finding = scene.first_finding().await?.ok_or("no finding")?;
            assert!(finding.detail.contains("a record is wrong"), "{finding:?}");
            for node in [N1, N2, N3] {
                assert!(scene.saved(node)?.contains(KEY), "on {node}");
            }
            scene.until_replaced(&before, &before.replicas[2..]).await?;
            scene.expect_healthy().await
        },
    );
}

/// The replicas have the same log ids, as two histories can have.
#[test]
fn a_restart_of_all_nodes_compares_the_replicas_and_a_rolling_one_does_not() {
    run(steady(), |scene| async move {
        let before = scene.descriptor().await?;
        scene.set_value(N3, KEY, WRONG)?;
        scene.cluster.restart(N2).await?;
        sleep(Duration::from_secs(5)).await;
        assert_eq!(scene.replica(N1).ok_or("it runs")?.reader().check_state().begun, 0);

        // The wrong replica returns late, and the others are restarted again meanwhile.
        for _ in 0..2 {
            scene.cluster.blackout().await;
            try_join(scene.cluster.restart(N1), scene.cluster.restart(N2)).await?;
            sleep(Duration::from_secs(4)).await;
        }
        scene.cluster.restart(N3).await?;
        let has_diverged = || scene.replica(N3).is_some_and(|replica| replica.has_diverged());
        scene.until("the difference is found", has_diverged).await?;

        // A removal would begin within a second.
        sleep(Duration::from_secs(3)).await;
        assert!(has_diverged());
        assert_eq!(scene.descriptor().await?, before);
        assert_eq!(scene.read_on(N3).await?, None);

        assert_eq!(scene.discard().await?.ok_or("no finding")?.replaced, before.replicas[2..]);
        scene.until("the replica is deleted", || scene.replica(N3).is_none()).await?;
        Ok(())
    });
}

#[test]
fn a_requested_check_keeps_a_replica_that_differs_until_it_is_told_to_discard_it() {
    // The first node leads.
    for node in [N3, N1] {
        let builder = Cluster::builder().configure(|node| node.balance(false));
        run(
            builder.machines(|host| host.set_check_period(Duration::MAX)),
            move |scene| async move {
                let before = scene.descriptor().await?;
                let wrong = vec![*before.replica_on(node).ok_or("it has one")?];
                scene.set_value(node, KEY, WRONG)?;
                for _ in ["it is found", "it is known"] {
                    let finding = scene.first_finding().await?.ok_or("no finding")?;
                    assert!(
                        finding.diverged == wrong && finding.replaced.is_empty(),
                        "{finding:?}"
                    );

                    // A removal would begin within a second.
                    sleep(Duration::from_secs(3)).await;
                    assert!(scene.replica(node).is_some_and(|replica| replica.has_diverged()));
                    assert_eq!(scene.descriptor().await?, before);
                }

                assert_eq!(scene.discard().await?.ok_or("no finding")?.replaced, wrong);
                scene.until("the replica is deleted", || scene.replica(node).is_none()).await
            },
        );
    }
}

#[test]
fn a_stopped_replica_serves_no_read_and_its_repair_survives_crashes() {
    run(Cluster::builder(), |scene| async move {
        let before = scene.descriptor().await?;
        scene.set_value(N3, KEY, WRONG)?;
        assert_eq!(scene.read_on(N3).await?.as_deref(), Some(WRONG));
        scene.discard().await?.ok_or("no finding")?;
        let is_stopped = || scene.replica(N3).is_some_and(|replica| replica.fault().is_some());
        scene.until("the replica stops", is_stopped).await?;
        // Crash the leader. The one healthy replica that remains is not a majority, so the stopped
        // replica cannot be removed.
        scene.cluster.power_cut(N1).await?;
        assert_eq!(scene.read_on(N3).await?, None);
        assert_eq!(
            scene.descriptor_on(N2),
            Some(before.clone()),
            "the removal has begun before the crash"
        );

        scene.cluster.power_cut(N3).await?;
        scene.cluster.restart(N3).await?;
        scene.until("the node starts with the replica", || scene.replica(N3).is_some()).await?;
        assert_eq!(scene.read_on(N3).await?, None, "before it has heard from a leader");
        let fault = scene.replica(N3).and_then(|replica| replica.fault());
        assert!(fault.as_ref().is_some_and(|fault| fault.contains("on n3 differs")), "{fault:?}");

        scene.cluster.restart(N1).await?;
        scene.until_replaced(&before, &before.replicas[2..]).await?;
        scene.expect_healthy().await
    });
}

#[test]
fn without_a_majority_nothing_changes_and_the_finding_lasts_until_the_data_is_equal() {
    run(Cluster::builder(), |scene| async move {
        let before = scene.descriptor().await?;
        let values = [(N1, RIGHT), (N2, WRONG), (N3, "third")];
        values.iter().try_for_each(|(node, value)| scene.set_value(*node, KEY, value))?;
        let finding = scene.first_finding().await?.ok_or("no finding")?;
        assert_eq!(
            (finding.detail.as_str(), &finding.replaced[..]),
            ("the replicas on n1, n2, n3 differ", &[][..])
        );

        // Wait long enough to notice the removal of a replica, which would begin within a second.
        sleep(Duration::from_secs(3)).await;
        assert_eq!(scene.descriptor().await?, before);

        for (node, value) in values {
            assert_eq!(scene.finding(node).as_ref(), Some(&finding));
            scene.expect_metric(node, "finding_info{partition=\"2\",replaced_node=\"\"} 1");
            assert!(scene.saved(node)?.contains(value));
            assert_eq!(scene.read_on(node).await?.as_deref(), Some(value));
        }

        // Repair the records directly. A put would not be enough, because the differing old version
        // would stay until it is garbage-collected.
        values.iter().try_for_each(|(node, _)| scene.set_value(*node, KEY, RIGHT))?;
        scene.cluster.restart(N2).await?;
        scene.cluster.restart(N3).await?;
        scene.cluster.ready().await?;
        scene.expect_healthy().await
    });
}

#[test]
fn a_check_continues_across_a_split_and_skips_no_key() {
    run(Cluster::builder().latency(Duration::from_millis(10)), |scene| async move {
        // Each of these values fills one page of a check. The partition is therefore checked in
        // several parts (spans), and `KEY` is in the last.
        futures::future::try_join_all(
            (0..80).map(|at| scene.client.put(format!("big/{at:02}"), vec![0; 600])),
        )
        .await?;
        scene.set_value(N3, KEY, WRONG)?;
        let mut check = scene.client.check_partition(PARTITION).await?;
        let first = check.next().await?.ok_or("no span")?;
        assert!(!first.is_last() && first.finding.is_none(), "{first:?}");
        let (second, _) = try_join(check.next(), scene.client.split_at("big/60")).await?;
        let mut spans = Vec::from_iter(second);
        while let Some(span) = check.next().await? {
            spans.push(span);
        }
        let map = scene.client.refresh_map().await?;
        let [left, right] =
            ["big/00", KEY].map(|key| map.lookup(&internal(key)).map(|descriptor| descriptor.id));
        let ended: Vec<_> =
            spans.iter().filter(|span| span.is_last()).map(|span| Some(span.partition)).collect();
        assert_eq!(ended, [left, right], "{spans:#?}");
        let found: Vec<_> = spans
            .iter()
            .filter_map(|span| {
                Some((Some(span.partition), span.finding.as_ref()?.diverged.first()?.node))
            })
            .collect();
        assert_eq!(found, [(right, N3)], "{spans:#?}");
        Ok(())
    });
}

/// Expects that a check fails with an error that names the third node, and that it continues once
/// that node is repaired.
async fn waits_for_the_third_node(
    scene: &Scene,
    repair: impl Future<Output = Result<(), kontiki_client::Error>>,
) -> Outcome {
    let before = scene.descriptor().await?;
    let mut check = scene.client.check_partition(PARTITION).await?;
    let error = check.next().await.expect_err("a replica does not answer");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("the replica of p2 on n3 cannot be compared"), "{error}");
    assert_eq!([N1, N2].map(|node| scene.finding(node)), [None, None]);
    repair.await?;
    let span = check.next().await?.ok_or("the span was skipped")?;
    assert!(span.replicas == 3 && span.records > 0 && span.finding.is_none(), "{span:?}");
    assert_eq!(scene.descriptor().await?, before);
    Ok(())
}

#[test]
fn a_node_that_is_down_is_an_error_and_no_finding() {
    run(steady(), |scene| async move {
        scene.cluster.power_cut(N3).await?;
        waits_for_the_third_node(&scene, scene.cluster.restart(N3)).await
    });
}

#[test]
fn a_disk_that_hangs_is_an_error_and_no_finding() {
    run(steady(), |scene| async move {
        scene.cluster.hang_disk(N3, Hang::Read).await?;
        waits_for_the_third_node(&scene, scene.cluster.repair_disk(N3)).await
    });
}

#[test]
fn a_view_is_released_when_its_check_ends_or_is_abandoned() {
    run(steady(), |scene| async move {
        for is_abandoned in [false, true] {
            let leader = scene.replica(N1).ok_or("no replica")?;
            let proposer = leader.clone();
            let state =
                scene.cluster.on(N1, |_| async move { proposer.begin_check().await }).await??;
            let mut views = Vec::new();
            for node in [N1, N2, N3] {
                views.push(Arc::downgrade(
                    &scene.replica(node).ok_or("no replica")?.check_view(state.begun).await?,
                ));
            }
            let kept = || views.iter().filter(|view| view.strong_count() > 0).count();

            // A background check takes 25 s for one part (span) of a partition, so the engine
            // snapshots must be kept for longer than that.
            sleep(Duration::from_secs(if is_abandoned { 30 } else { 1 })).await;
            assert_eq!(kept(), 3);

            let since = scene.cluster.now();
            if !is_abandoned {
                scene
                    .cluster
                    .on(
                        N1,
                        |_| async move { leader.end_check(leader.descriptor().epoch, state).await },
                    )
                    .await??;
            }
            scene.until("the views are released", || kept() == 0).await?;
            assert!(is_abandoned || scene.cluster.now() - since < Duration::from_secs(1));
        }

        Ok(())
    });
}
