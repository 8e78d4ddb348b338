//! What the pages say about clusters with dead and isolated nodes, and with quotas.

use std::time::Duration;

use kontiki::admin::{PartitionId, QuotaChange};
use kontiki::console::Console;
use kontiki::testing::Cluster;
use kontiki::{Node, NodeId};
use tokio::time::{Instant, sleep};

use super::{fetch, node};

const PATIENCE: Duration = Duration::from_secs(60);

async fn text(console: &Console, link: &str) -> String {
    String::from_utf8_lossy(fetch(console, link).await.body()).into_owned()
}

async fn comes_to_say(console: &Console, link: &str, words: &str) -> String {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let page = text(console, link).await;
        if page.contains(words) {
            return page;
        }
        assert!(Instant::now() < deadline, "{link} lacks {words}: {page}");
        sleep(Duration::from_millis(200)).await;
    }
}

/// Returns the start of a node's row, with its state.
fn state(node: u64, tone: &str, word: &str) -> String {
    format!("<th>n{node}</th><td><span class=\"pill {tone}\">{word}<")
}

#[track_caller]
fn assert_lacks(page: &str, parts: &[&str]) {
    for part in parts {
        assert!(!page.contains(part), "{part} is shown: {page}");
    }
}

#[test]
fn an_isolated_node_reports_no_outage_and_is_not_green_elsewhere() {
    Cluster::builder().seed(1).run(|cluster| async move {
        let outside = Console::new(cluster.client().await?);
        cluster.partition([NodeId(3)], [NodeId(1), NodeId(2)]).await?;
        let page = comes_to_say(&outside, "?page=nodes", &state(3, "critical", "cut off")).await;
        assert!(page.contains(&state(1, "good", "ready")) && page.contains(">broken<"), "{page}");

        for link in ["", "?page=nodes", "?page=partitions", "?page=namespaces"] {
            let own = cluster.on(NodeId(3), move |node| async move {
                text(&Console::new(node.client()), link).await
            });
            let page = own.await?;
            assert!(page.contains("This node cannot reach the others"), "{page}");
            assert_lacks(&page, &["recover", "no majority", "pill good", "unavailable:", "`"]);
        }
        Ok(())
    });
}

#[test]
fn a_dead_node_is_a_headline_without_replicas_and_beside_a_critical_problem() {
    Cluster::builder().seed(1).nodes(7).partitions(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let console = Console::new(client.clone());
        let is_spare = |node: &NodeId| {
            cluster.status(*node).ok().flatten().is_some_and(|own| own.partitions.is_empty())
        };
        let spare = cluster.nodes().into_iter().find(is_spare).ok_or("all nodes have replicas")?;
        cluster.crash(spare).await?;
        let headline = format!("notice warning\"><strong>{spare} does not respond<");
        assert_lacks(&comes_to_say(&console, "", &headline).await, &["Every node serves"]);

        let small = client.create_namespace("small", QuotaChange::default().bytes(1000)).await?;
        small.put("key", vec![0; 100_000]).await?;
        assert!(comes_to_say(&console, "", "quota-reached").await.contains(&headline));
        Ok(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_is_named_and_missed() {
    let (first, _folder) = node(|builder| builder).await;
    let folder = tempfile::tempdir().unwrap();
    let second = Node::builder(folder.path()).listen("127.0.0.1:0").join([first.addr()]);
    let second = second.start().await.unwrap();
    let console = Console::new(first.client());
    comes_to_say(&console, "?page=nodes", "n2 <span class=\"muted\">learner").await;
    comes_to_say(&console, "?page=partitions", ">n2 learner<").await;

    second.stop().await;
    let page = comes_to_say(&console, "?page=partitions", "learner missing").await;
    assert!(page.contains(">n2 learner "), "{page}");
    assert_lacks(&page, &["no majority", "cannot reach the others"]);
}

#[test]
fn a_namespace_never_looks_empty_while_it_is_not_measured() {
    let builder = Cluster::builder().seed(1).partitions(1).configure(|node| node.balance(false));
    builder.run(|cluster| async move {
        let client = cluster.client().await?;
        let console = Console::new(client.clone());
        client.put("key", "value").await?;
        assert_lacks(
            &comes_to_say(&console, "?page=namespaces", "is not measured").await,
            &["0 B"],
        );

        let small = client.create_namespace("small", QuotaChange::default().bytes(1000)).await?;
        small.put("key", vec![0; 100_000]).await?;
        client.transfer_leader(PartitionId(1), NodeId(1)).await?;
        client.transfer_leader(PartitionId(2), NodeId(3)).await?;
        comes_to_say(&console, "?page=namespaces", ">full<").await;

        cluster.crash(NodeId(3)).await?;
        let page = text(&console, "?page=namespaces").await;
        assert!(page.contains("This page is incomplete"), "{page}");
        let row = page.split("<tr>").find(|row| row.starts_with("<th>small")).ok_or("no row")?;
        assert_lacks(row, &["in use", "~0 B", ">0 B"]);
        comes_to_say(&console, "?page=namespaces", ">full<").await;
        Ok(())
    });
}

#[test]
fn without_a_majority_the_history_of_a_key_is_unknown_and_calls_fail() {
    Cluster::builder().seed(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let console = Console::new(client.clone()).with_keys();
        client.put("gone", "once").await?;
        client.delete("gone").await?;
        cluster.converged().await?;
        cluster.crash(NodeId(2)).await?;
        cluster.crash(NodeId(3)).await?;

        let page =
            comes_to_say(&console, "?page=value&key=gone", "history could not be read").await;
        assert_lacks(&page, &["has no earlier value", "does not exist"]);
        for link in ["", "?page=nodes", "?page=tables", "?page=queues", "?page=locks"] {
            let page = comes_to_say(&console, link, "their reads and writes fail").await;
            assert!(page.contains("data-pause-ms"), "{link} does not follow");
            assert_lacks(&page, &["unavailable:", "`"]);
        }
        Ok(())
    });
}

#[test]
fn a_throttled_namespace_shows_its_accepted_writes_and_is_read_less_often() {
    Cluster::builder().seed(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let console = Console::new(client.clone()).with_keys();
        let slow = client.create_namespace("slow", QuotaChange::default().writes(5)).await?;
        assert!(text(&console, "?page=queues").await.contains("every 2 s"));
        assert!(text(&console, "?page=queues&namespace=slow").await.contains("every 30 s"));

        slow.put("first", vec![0; 180_000]).await?;
        sleep(Duration::from_secs(3)).await;
        let (_, page) = tokio::join!(
            slow.put("second", vec![0; 180_000]),
            comes_to_say(&console, "?page=namespaces", "throttled")
        );
        assert!(page.contains(">0<span class=\"muted\"> of 5<"), "{page}");
        Ok(())
    });
}
