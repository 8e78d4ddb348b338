//! The test kit as an application uses it: `kontiki::testing`, in an ordinary test program.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test that starts itself"
)]

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use kontiki::testing::{Builder, Cluster, DiskFault, Failure, Hang, Machine, Outcome};
use kontiki::{ErrorKind, Node, NodeId, ScanOptions, Version, WriteBatch};
use tokio::time::sleep;

/// Reads a value that must exist.
async fn value(client: &kontiki::Client, key: &str) -> Outcome<String> {
    let row = client.get(key).await?.ok_or_else(|| format!("{key} is not there"))?;
    Ok(String::from_utf8_lossy(&row.value).into_owned())
}

#[test]
fn calls_resume_within_three_seconds_when_the_disk_of_a_leader_hangs() {
    // After 8 s without a write, the Raft groups are quiescent.
    for (hang, idle_s) in
        [Hang::Sync, Hang::Write, Hang::Read].into_iter().flat_map(|hang| [(hang, 0), (hang, 8)])
    {
        Cluster::builder().seed(3).partitions(4).run(move |cluster| async move {
            let client = cluster.client().await?;
            client.put("job", "old").await?;
            sleep(Duration::from_secs(idle_s)).await;
            let leader = cluster.leader_of("job").await?;
            cluster.hang_disk(leader, hang).await?;

            let since = cluster.now();
            client.put("job", "new").await?;
            assert_eq!(value(&client, "job").await?, "new");
            let took = cluster.now() - since;
            assert!(
                took < Duration::from_secs(3),
                "{hang:?} after {idle_s} idle seconds: {took:?}"
            );

            // The node also loses the leadership of its idle partitions, and leader balancing gives
            // none of them back.
            sleep(Duration::from_secs(4)).await;
            for _ in 0..100 {
                let status = cluster.status(leader)?.ok_or("it runs")?;
                assert!(
                    !status.ready
                        && status.fault.is_some_and(|fault| fault.contains("the disk hangs")),
                    "{hang:?}"
                );
                assert!(
                    status.partitions.iter().all(|partition| partition.leader != Some(leader)),
                    "{hang:?}: it leads"
                );
                sleep(Duration::from_millis(100)).await;
            }

            cluster.repair_disk(leader).await?;
            cluster.ready().await?;
            cluster.converged().await?;
            Ok(())
        });
    }
}

#[test]
fn commands_with_entries_of_their_own_do_not_delay_writes_by_a_commit_each() {
    Cluster::builder().configure(|node| node.balance(false)).run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(Duration::from_secs(60));
        let version = client.put("key", "before").await?;
        for node in 1..=3 {
            cluster.slow_disk(node, Duration::from_millis(100)).await?;
        }
        let begun = cluster.now();
        let new_caller = async |number: u64| {
            client.open_session("key").await?;
            client.rpc().advance_clock("key", Version(version.0 + (1 << 30) + number)).await?;
            client.put("key", "during").await
        };
        try_join_all((0..100).map(new_caller)).await?;
        let took = cluster.now() - begun;
        assert!(took < Duration::from_secs(3), "{took:?}");
        Ok(())
    });
}

#[test]
fn leadership_moves_to_a_slightly_slower_follower_while_many_sessions_open() {
    Cluster::builder().configure(|node| node.balance(false)).run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(Duration::from_secs(5));
        client.put("key", "").await?;
        let partition = client.refresh_map().await?.partitions[1].id;
        let leader = cluster.leader_of("key").await?;
        let slower = cluster.others(leader)[0];
        cluster.delay([leader], [slower], Duration::from_millis(15)).await?;

        let opener = async |_| -> Outcome {
            loop {
                client.open_session("key").await?;
            }
        };

        let transfer = async {
            sleep(Duration::from_millis(200)).await;
            client.transfer_leader(partition, slower).await
        };
        tokio::select! {
            opened = try_join_all((0..16).map(opener)) => drop(opened?),
            transferred = transfer => transferred?,
        }
        assert_eq!(cluster.leader_of("key").await?, slower);
        Ok(())
    });
}

#[test]
fn a_short_hang_of_all_disks_costs_no_election() {
    Cluster::builder().seed(3).partitions(4).configure(|node| node.balance(false)).run(
        |cluster| async move {
            let client = cluster.client().await?;
            client.put("job", "old").await?;
            let terms = || -> Outcome<Vec<u64>> {
                Ok(cluster
                    .status(NodeId(1))?
                    .ok_or("it runs")?
                    .partitions
                    .iter()
                    .map(|partition| partition.term)
                    .collect())
            };
            let before = terms()?;
            for node in cluster.nodes() {
                cluster.hang_disk(node, Hang::Sync).await?;
            }
            let repair = async {
                sleep(Duration::from_secs(4)).await;
                for node in cluster.nodes() {
                    cluster.repair_disk(node).await.expect("it exists");
                }
            };
            tokio::join!(client.put("job", "new"), repair).0?;
            sleep(Duration::from_secs(2)).await;
            assert_eq!(terms()?, before);
            Ok(())
        },
    );
}

#[test]
fn a_live_holder_keeps_its_lease_while_the_disks_of_a_quorum_hang() {
    for (nodes, hang) in [(1, Hang::Sync), (1, Hang::Write), (3, Hang::Sync), (3, Hang::Write)] {
        Cluster::builder().seed(3).nodes(nodes).run(move |cluster| async move {
            let client = cluster.client().await?;
            let lease = client.lease("holder", Duration::from_secs(5)).await?;
            client.write(WriteBatch::new().put_with(&lease, "holder", "alive")).await?;
            client
                .write(WriteBatch::new().put_for(Duration::from_secs(8), "timed", "alive"))
                .await?;
            let leader = cluster.leader_of("holder").await?;
            let hanging = if nodes == 1 { vec![leader] } else { cluster.others(leader) };
            for node in &hanging {
                cluster.hang_disk(*node, hang).await?;
            }
            sleep(Duration::from_secs(15)).await;
            for node in &hanging {
                cluster.repair_disk(*node).await?;
            }
            cluster.ready().await?;
            sleep(Duration::from_secs(10)).await;
            assert!(
                client.get("holder").await?.is_some(),
                "{hang:?} with {nodes} nodes: the lease has expired"
            );
            assert!(
                client.get("timed").await?.is_none(),
                "{hang:?} with {nodes} nodes: the lease clock is still paused"
            );
            Ok(())
        });
    }
}

#[test]
fn the_log_is_trimmed_beside_a_follower_whose_disk_hangs() {
    let tune = |node: kontiki::NodeBuilder| {
        node.log_retention(kontiki::LogRetention { entries_per_group: 16, ..Default::default() })
            .balance(false)
    };
    Cluster::builder().seed(3).configure(tune).run(|cluster| async move {
        let client = cluster.client().await?;
        client.put("job", "old").await?;
        let leader = cluster.leader_of("job").await?;
        let follower = cluster.others(leader)[0];
        cluster.hang_disk(follower, Hang::Sync).await?;
        for at in 0..300 {
            client.put("job", at.to_string()).await?;
        }
        sleep(Duration::from_secs(15)).await;
        let kept = cluster
            .on(leader, |node| async move { node.groups().expect("it runs").log_stats().entries })
            .await?;
        assert!(kept < 50, "the leader keeps {kept} entries");

        cluster.repair_disk(follower).await?;
        cluster.converged().await?;
        Ok(())
    });
}

#[test]
fn a_blackout_loses_nothing_that_was_acknowledged() {
    for seed in 1..=3 {
        // With slow disks, the power fails while many writes are in flight.
        Cluster::builder().seed(seed).boundaries(["b", "c"]).fsync(Duration::from_millis(20)).run(
            |cluster| async move {
                let client = cluster.client().await?;
                let acknowledged = Arc::new(AtomicU64::new(0));
                let writers: Vec<_> = ["a", "b", "c"]
                    .map(|letter| {
                        let client = client.clone();
                        let acknowledged = Arc::clone(&acknowledged);
                        tokio::spawn(async move {
                            let mut written = Vec::new();
                            for number in 0_u64.. {
                                let key = format!("{letter}/{number:04}");
                                if client.put(key.clone(), "x").await.is_err() {
                                    return written;
                                }
                                acknowledged.fetch_add(1, Ordering::Relaxed);
                                written.push(key);
                            }
                            written
                        })
                    })
                    .into();

                while acknowledged.load(Ordering::Relaxed) < 60 {
                    sleep(Duration::from_millis(1)).await;
                }

                cluster.blackout().await;
                assert!(
                    cluster
                        .nodes()
                        .into_iter()
                        .all(|node| matches!(cluster.status(node), Ok(None))),
                    "all are down"
                );

                sleep(Duration::from_secs(15)).await;
                cluster.restart_all().await;
                cluster.ready().await?;

                for writer in writers {
                    for key in writer.await? {
                        assert_eq!(value(&client, &key).await?, "x");
                    }
                }

                cluster.converged().await?;
                Ok(())
            },
        );
    }
}

#[test]
fn a_service_runs_beside_every_node_and_again_after_a_crash() {
    let starts = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&starts);
    // Each start of the service writes a new key.
    let service = move |node: Arc<Node>| {
        let counted = Arc::clone(&counted);
        async move {
            let start = counted.fetch_add(1, Ordering::Relaxed);
            let batch = WriteBatch::new().put(format!("start/{start}"), node.id().to_string());
            while node.client().write(batch.clone()).await.is_err() {}
        }
    };

    Cluster::builder().service(service).run(|cluster| async move {
        let client = cluster.client().await?;
        let count = async |expected| -> Outcome {
            loop {
                let rows: Vec<_> =
                    futures::TryStreamExt::try_collect(client.scan(ScanOptions::prefix("start/")))
                        .await?;
                if rows.len() == expected {
                    return Ok(());
                }
                sleep(Duration::from_millis(10)).await;
            }
        };

        count(3).await?;
        cluster.restart(2).await?;
        count(4).await?;
        Ok(())
    });
    assert_eq!(starts.load(Ordering::Relaxed), 4);
}

#[test]
fn work_on_a_node_ends_with_its_process() {
    Cluster::builder().run(|cluster| async move {
        let (working, crashed) =
            tokio::join!(cluster.on(1, |_| std::future::pending::<()>()), async {
                sleep(Duration::from_millis(10)).await;
                cluster.crash(1).await
            });
        crashed?;
        assert_eq!(working.expect_err("its process died").kind(), ErrorKind::Unavailable);
        assert_eq!(
            cluster.on(1, async |_| ()).await.expect_err("it is down").kind(),
            ErrorKind::Unavailable
        );
        let situation = cluster.situation().await;
        assert!(situation.contains("n1 does not work: its process is dead"), "{situation}");
        assert_eq!(cluster.crash(7).await.expect_err("there is none").kind(), ErrorKind::Config);
        Ok(())
    });
}

/// How long a write takes, in simulated time.
async fn write_takes(cluster: &Cluster, client: &kontiki::Client) -> Outcome<Duration> {
    let begun = cluster.now();
    client.put("k", "v").await?;
    Ok(cluster.now() - begun)
}

#[test]
fn links_disks_and_clocks_do_what_they_are_told() {
    Cluster::builder().seed(5).run(|cluster| async move {
        let client = cluster.client().await?;
        write_takes(&cluster, &client).await?;
        let healthy = write_takes(&cluster, &client).await?;
        assert!(healthy < Duration::from_millis(40), "{healthy:?}");
        let leader = cluster.leader_of("k").await?;
        let nodes = cluster.nodes();

        for node in nodes.clone() {
            cluster.slow_disk(node, Duration::from_millis(900)).await?;
        }
        let mut slowest = Duration::ZERO;
        for _ in 0..5 {
            slowest = slowest.max(write_takes(&cluster, &client).await?);
        }
        assert!(slowest > Duration::from_millis(100), "{slowest:?} with slow disks");
        for node in nodes.clone() {
            cluster.repair_disk(node).await?;
        }

        cluster.hold([Machine::Test], nodes.clone()).await?;
        let held = tokio::join!(write_takes(&cluster, &client), async {
            sleep(Duration::from_millis(300)).await;
            cluster.heal().await;
        });
        assert!(held.0? >= Duration::from_millis(290), "it waited");

        cluster.jump_clock(leader, 3_600_000).await?;
        let ahead = client.put("k", "v").await?;
        cluster.jump_clock(leader, -7_200_000).await?;
        assert!(client.put("k", "v").await? > ahead, "versions rise, whatever clocks do");

        cluster.isolate(leader).await?;
        cluster.next_leader_of("k", leader).await?;
        cluster.heal().await;
        cluster.freeze(leader, Duration::from_secs(2)).await?;

        cluster.ready().await?;
        let leader = cluster.leader_of("k").await?;
        cluster.fail_disk(leader, DiskFault::Sync).await?;
        client.put("k", "after the error").await?;
        let status = cluster.status(leader)?.ok_or("it still runs")?;
        assert!(status.fault.is_some(), "a log whose fsync has failed takes no more");
        cluster.repair_disk(leader).await?;
        cluster.restart(leader).await?;
        cluster.ready().await?;
        cluster.converged().await?;
        Ok(())
    });
}

#[test]
fn a_wiped_node_joins_as_a_new_one_also_if_the_others_answer_late() {
    Cluster::builder().seed(2).run(|cluster| async move {
        let client = cluster.client().await?;
        client.put("k", "v").await?;
        while client.refresh_map().await?.nodes.iter().any(|node| node.store.is_none()) {
            sleep(Duration::from_millis(10)).await;
        }
        let wiped = NodeId(3);
        cluster.wipe(wiped).await?;
        cluster.hold([wiped], cluster.others(wiped)).await?;
        cluster.restart(wiped).await?;
        // While its messages are held back, the wiped node keeps asking the others for its
        // identity.
        sleep(Duration::from_secs(3)).await;
        cluster.heal().await;
        cluster.ready().await?;
        let status = cluster.status(wiped)?.ok_or("it runs")?;
        assert_eq!(status.node.id, NodeId(4), "its number was that of another disk");
        Ok(())
    });
}

fn fails(builder: Builder, seed: u64) -> Failure {
    let failed = builder.seed(seed).check(|cluster| async move {
        let client = cluster.client().await?;
        cluster.tell("now it will fail");
        let row = client.get("nothing").await?;
        assert!(row.is_some(), "nothing was written");
        Ok(())
    });
    failed.expect_err("it was to fail")
}

#[test]
fn a_failure_says_why_the_seed_what_happened_and_how_to_repeat_it() {
    let failure = fails(Cluster::builder(), 11);
    let text = failure.to_string();
    let parts = [
        "seed 11",
        "nothing was written",
        "integration/testing.rs:",
        "node-2 has started",
        "now it will fail",
        "KONTIKI_TESTING_SEED=11 cargo test -- --exact testing::a_failure_says_why",
    ];
    parts.iter().for_each(|part| assert!(text.contains(part), "`{part}` is missing in:\n{text}"));
    let error =
        Cluster::builder().check(async |_| -> Outcome { Err("an error of its own".into()) });
    assert_eq!(error.expect_err("an error fails it").why(), "an error of its own");
}

#[test]
fn what_hangs_panics_elsewhere_or_makes_no_sense_fails_too() {
    let hangs = Cluster::builder().within(Duration::from_secs(5)).check(|_| async {
        std::future::pending::<()>().await;
        Ok(())
    });
    let why = hangs.expect_err("it has no end").why().to_owned();
    assert!(why.contains("not ended within 5s") && why.contains("leads in term"), "{why}");
    let panics = Cluster::builder().check(|cluster| async move {
        // tokio would normally swallow this panic.
        cluster
            .on(1, async |_| drop(tokio::spawn(async { panic!("in a task of a node") })))
            .await?;
        sleep(Duration::from_secs(1)).await;
        Ok(())
    });
    assert!(panics.expect_err("a task has panicked").why().contains("in a task of a node"));
    let none = Cluster::builder().nodes(0).check(|_| async { Ok(()) });
    assert!(none.expect_err("no nodes").why().contains("give 1 to 16"));
    let unfit = Cluster::builder()
        .configure(|node| node.dead_after(Duration::ZERO))
        .check(|_| async { Ok(()) });
    assert!(unfit.expect_err("options that make no sense").why().contains("cannot start"));
}

/// This is not a test itself. The next test runs this simulation in separate processes, and
/// compares the traces.
#[test]
#[ignore = "the next test starts it"]
fn traced() {
    let filter = "info,turmoil=trace,kontiki_server=debug,kontiki_raft=debug,kontiki_client=debug,openraft=info";
    tracing_subscriber::fmt().with_env_filter(filter).without_time().with_ansi(false).init();
    Cluster::builder().partitions(2).run(|cluster| async move {
        let client = cluster.client().await?;
        for number in 0..20 {
            client.put(format!("k/{number}"), "v").await?;
        }
        cluster.power_cut(cluster.leader_of("k").await?).await?;
        client.put("after", "v").await?;
        cluster.restart_all().await;
        cluster.converged().await?;
        println!("{:?}", std::collections::HashSet::from([1, 2, 3, 4, 5, 6, 7, 8]));
        Ok(())
    });
}

#[test]
fn the_same_seed_gives_the_same_run_in_two_processes() {
    let trace = |seed: &str| {
        let mut command = Command::new(std::env::current_exe().expect("this program is somewhere"));
        command
            .args(["--ignored", "--exact", "testing::traced", "--nocapture"])
            .env("KONTIKI_TESTING_SEED", seed);
        let output = command.output().expect("it starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        // Drop the line that shows the test's real duration.
        text.lines()
            .filter(|line| !line.starts_with("test result"))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let first = trace("7");
    let second = trace("7");
    let other = trace("8");
    let differs = first.iter().zip(&second).position(|(one, other)| one != other);
    assert_eq!(
        differs.map(|at| (&first[at], &second[at])),
        None,
        "the traces differ at line {differs:?}"
    );
    assert_eq!(first.len(), second.len());
    assert!(first.len() > 5_000, "a trace of {} lines shows too little", first.len());
    assert_ne!(first, other, "another seed is another run");
}
