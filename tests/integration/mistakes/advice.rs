//! What `doctor` says about mistakes whose effects last: a clock that was ahead, and too few
//! replicas.

use futures::TryStreamExt as _;
use kontiki::admin::Severity;
use kontiki::testing::Cluster;
use kontiki::{ErrorKind, ScanOptions, Version, WriteBatch};
use kontiki_tests::progress::level_risen;
use tokio::time::sleep;

use super::SECOND;

const YEAR_MS: i64 = 365 * 24 * 3_600_000;

#[test]
fn calls_across_partitions_work_after_a_clock_was_a_year_ahead() {
    // With one replica each, the partitions' nodes must ask each other for their clocks.
    let builder =
        Cluster::builder().seed(1).boundaries(["g", "n", "t"]).configure(|node| node.replicas(1));
    builder.run(|cluster| async move {
        let client = cluster.client().await?;
        level_risen(&client, 60 * SECOND).await?;
        client.put("a", "right clock").await?;
        let wrong = cluster.leader_of("z").await?;
        cluster.jump_clock(wrong, YEAR_MS).await?;
        let ahead = client.put("z", "wrong clock").await?;
        cluster.jump_clock(wrong, -YEAR_MS).await?;

        // Each kind of call meets a partition that has not followed yet.
        assert!(
            client.put("h", "later").await? > ahead,
            "a write follows its client's earlier writes"
        );
        cluster.client().await?.write(WriteBatch::new().put("o", "both").put("y", "both")).await?;
        let rows: Vec<_> = cluster.client().await?.scan(ScanOptions::all()).try_collect().await?;
        assert_eq!(rows.len(), 5);

        let beyond = client.rpc().advance_clock("a", Version::from_ms(ahead.ms() + 1000)).await;
        assert_eq!(beyond.map_err(|error| error.kind()).err(), Some(ErrorKind::Version));
        let problems = client.problems().await?;
        let listed = problems
            .iter()
            .find(|problem| problem.code == "clock-wrong")
            .ok_or("it is not listed")?;
        assert!(
            listed.summary.contains("p2, p3, p4, p5") && listed.summary.contains("stay on disk"),
            "{listed}"
        );
        Ok(())
    });
}

#[test]
fn two_nodes_are_told_to_add_a_third() {
    Cluster::builder().seed(1).nodes(2).run(|cluster| async move {
        let problems = cluster.client().await?.problems().await?;
        let listed = problems
            .iter()
            .find(|problem| problem.code == "too-few-replicas")
            .ok_or("it is not listed")?;
        assert!(
            listed.remedy.contains("add nodes") && !listed.remedy.contains("replicas set"),
            "{listed}"
        );
        Ok(())
    });
}

#[test]
fn three_nodes_with_single_replicas_get_a_note_whose_command_works() {
    Cluster::builder().seed(1).configure(|node| node.replicas(1)).run(|cluster| async move {
        let client = cluster.client().await?;
        level_risen(&client, 60 * SECOND).await?;
        let problems = client.problems().await?;
        let listed = problems
            .iter()
            .find(|problem| problem.code == "too-few-replicas")
            .ok_or("it is not listed")?;
        assert!(
            listed.severity == Severity::Note && listed.remedy.contains("`kontiki replicas set 3`"),
            "{listed}"
        );

        client.set_replicas(3).await?;
        while !client.problems().await?.is_empty() {
            sleep(SECOND).await;
        }
        Ok(())
    });
}
