//! Tests scheduled backups in a cluster of embedded nodes, and through the program's settings.

use std::time::{Duration, UNIX_EPOCH};

use futures::future::try_join_all;
use kontiki::{Node, Secret};
use kontiki_backup::{Restore, Schedule, Scheduler, Summary};
use kontiki_launcher::ports::free_addr;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::program;
use kontiki_types::Version;
use tokio::time::{Instant, sleep, timeout};

use super::chains::run;
use super::{ASK_EVERY, json, text, version};

async fn backed_up(scheduler: &Scheduler, version: Version) -> Summary {
    timeout(DEADLINE, scheduler.backed_up(version))
        .await
        .expect("in time")
        .expect("the schedule runs")
}

fn last_backup_seconds(node: &Node) -> f64 {
    let metrics = node.metrics();
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix("kontiki_last_backup_timestamp_seconds "));
    value.expect("it is exported").parse().expect("a number")
}

#[tokio::test(flavor = "multi_thread")]
async fn another_node_of_a_closed_cluster_takes_over_when_the_elected_one_stops() {
    let folder = tempfile::tempdir().expect("a folder");
    let secret = Secret::generate().expect("a secret");
    let to = folder.path().join("backups");
    let members = [1_u64, 2, 3].map(|id| (id, free_addr()));
    let starting = members.clone().map(|(id, addr)| {
        let builder = Node::builder(folder.path().join(id.to_string())).node_id(id).listen(addr);
        builder.members(members.clone()).secret(secret.clone()).start()
    });
    let mut nodes = try_join_all(starting).await.expect("all start");
    let schedule = |node: &Node| {
        Schedule::new(&node.client(), &to)
            .every(Duration::from_millis(300))
            .metrics_of(node)
            .start()
            .expect("valid settings")
    };
    // The first node is elected, because the others campaign only after its first backup.
    let elected = schedule(&nodes[0]);
    let client = nodes[2].client().with_timeout(DEADLINE);
    let before = client.put("before", "1").await.expect("put");
    let first = backed_up(&elected, before).await;
    let others = [schedule(&nodes[1]), schedule(&nodes[2])];
    backed_up(&others[0], first.version).await;
    assert!(
        last_backup_seconds(&nodes[1]) >= (first.version.ms() / 1000) as f64,
        "a node that is not elected reports it too"
    );

    drop((nodes.remove(0), elected));
    let after = client.put("after", "2").await.expect("put");
    for (scheduler, node) in others.iter().zip(&nodes) {
        let time = backed_up(scheduler, after).await.time().expect("a time");
        assert!(
            last_backup_seconds(node)
                >= time.duration_since(UNIX_EPOCH).expect("after 1970").as_secs() as f64
        );
    }
    for scheduler in others {
        scheduler.stop().await;
    }
    let restored = Restore::new(&to)
        .latest()
        .into_directory(folder.path().join("restored"))
        .run()
        .await
        .expect("restored");
    assert_eq!(
        (restored.rows, restored.is_closed, restored.backup.namespaces),
        (2, true, vec!["default".to_owned()])
    );
    futures::future::join_all(nodes.iter().map(Node::stop)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_takes_backups_that_are_listed_and_restored_by_their_time() {
    let mut cluster = Cluster::prepare(1, Cuts::Even(1));
    let to = text(&cluster.folder().join("backups"));
    cluster.each_with("--backup-every", "1s");
    cluster.each_with("--backup-to", "");
    cluster.node(1).set("--backup-to", &to);
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    let mut found = Vec::new();
    for key in ["a", "b"] {
        let written = client.put(key, "1").await.expect("put");
        let until = Instant::now() + DEADLINE;
        found.push(loop {
            // The directory does not exist before the first backup.
            let said = run(&cluster, "backup list backups").await;
            let listed =
                if said.code == Some(0) { json(said)["backups"].as_array().cloned() } else { None };
            if let Some(one) = listed
                .into_iter()
                .flatten()
                .find(|one| one["whole"] == true && version(one) >= written)
            {
                break one;
            }
            assert!(Instant::now() < until, "no backup includes {key}");
            sleep(ASK_EVERY * 5).await;
        });
    }
    let said = run(
        &cluster,
        &format!(
            "restore --from backups --at {} --into then",
            found[0]["time"].as_str().expect("a time")
        ),
    )
    .await;
    assert!(said.err.contains("the newest backup at or before"), "{}", said.err);
    let restored = json(said);
    assert_eq!(
        (&restored["rows"], &restored["backup"]),
        (&serde_json::json!(1), &found[0]["directory"])
    );
    run(&cluster, "restore --from backups --at 2001-01-01T00:00:00Z --data new")
        .await
        .expect_failure(2, &["its backups range from"]);

    let [name, history] =
        ["directory", "history"].map(|field| found[1][field].as_str().expect("listed"));
    assert_eq!(
        json(
            run(
                &cluster,
                &format!("backup verify backups --compare --at {name} --history {history}")
            )
            .await
        )["compared"],
        2
    );
    let until = Instant::now() + DEADLINE;
    while !run(&cluster, "status").await.out.contains(r#""last_proven":"2"#) {
        assert!(Instant::now() < until, "no backup is proven");
        sleep(ASK_EVERY * 5).await;
    }
}

#[tokio::test]
async fn a_url_with_credentials_is_refused_without_being_repeated() {
    let folder = tempfile::tempdir().expect("a folder");
    for line in [
        "backup --to URL",
        "backup list URL",
        "restore --from URL --data new",
        "server --data new --backup-to URL",
    ] {
        let mut command =
            program::command(line.replace("URL", "s3://id:hid/den@bucket/a").split(' '));
        command.current_dir(folder.path());
        let said = program::end(command).await;
        said.expect_failure(2, &["carries credentials"]);
        assert!(!said.err.contains("hid/den"), "{}", said.err);
    }
}
