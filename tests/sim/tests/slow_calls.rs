//! Slows down one thing, such as a disk, a link or a lock, and checks that the reports of the slow
//! calls name it as the cause of their longest stage. This covers both the explanations that
//! callers receive and the nodes' lists of slow calls.

use std::time::Duration;

use kontiki_client::admin::{CallReport, Stage};
use kontiki_client::{Client, ErrorKind, Explanation, WriteBatch, explained};
use kontiki_raft::RaftOptions;
use kontiki_testing::{Cluster, Outcome};
use kontiki_types::txn::{Part, StepReply, TxnId, TxnStep};
use kontiki_types::{NodeId, Op, PartitionId, key};
use tokio::time::{sleep, timeout};

/// A key of the partition that n1 leads, and one of the partition that n2 leads.
const KEY: &str = "a-private-key";
const FAR_KEY: &str = "z-private-key";
const VALUE: &str = "private-value";

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

/// The default threshold of a slow call.
const SLOW: Duration = Duration::from_millis(250);
/// The longest delay of a slow disk or link. It is too short to count as a stalled disk, or to make
/// a ping time out.
const DELAY_MAX: Duration = Duration::from_millis(450);
/// No fsync and no round trip takes this long unless the test has slowed it down, in ms.
const HEALTHY_MS_MAX: f64 = 20.0;

/// Runs a test in which leaderships stay where they are, because nothing is balanced and the
/// election timeouts are long.
fn run<R: Future<Output = Outcome> + 'static>(test: fn(Cluster, Client) -> R) {
    let builder = Cluster::builder().boundaries(["m"]).configure(|node| {
        node.balance(false).raft(RaftOptions {
            heartbeat_ms: 300,
            election_min_ms: 1050,
            election_max_ms: 1800,
            rest_after_ms: 15_000,
        })
    });
    builder.run(move |cluster| async move {
        let client = cluster.client().await?;
        for (partition, leader, key) in [(PartitionId(2), N1, KEY), (PartitionId(3), N2, FAR_KEY)] {
            client.transfer_leader(partition, leader).await?;
            client.put(key, VALUE).await?;
        }
        test(cluster, client).await
    });
}

/// Returns the reports as text for a failure's message, after checking that they contain no key and
/// no value.
fn shown(reports: &[CallReport]) -> String {
    assert!(
        !format!("{reports:?}").contains("private"),
        "a report contains a key or a value: {reports:?}"
    );
    reports.iter().map(|report| format!("\n  {:?}: {report}", report.node)).collect()
}

/// Returns the slow calls of the nodes that answer.
async fn listed(client: &Client) -> Outcome<Vec<CallReport>> {
    Ok(client
        .slow_calls()
        .await?
        .into_iter()
        .flat_map(|(_, calls)| calls.unwrap_or_default())
        .collect())
}

/// Returns the cause of a report's longest stage, provided that this stage is `stage` and took at
/// least `SLOW`.
fn cause(report: &CallReport, stage: Stage) -> Option<&str> {
    report
        .stages
        .first()
        .filter(|time| time.stage == stage && time.took >= SLOW)
        .map(|time| time.cause.as_str())
}

/// Returns the number of ms that follows `words` in a cause.
fn ms_after(cause: &str, words: &str) -> Option<f64> {
    cause.split_once(words)?.1.split_once(" ms")?.0.parse().ok()
}

/// Checks that both the explanation and the nodes' lists of slow calls contain a report that
/// satisfies `fits`.
async fn expect_one(
    client: &Client,
    explanation: &Explanation,
    what: &str,
    fits: impl Fn(&CallReport) -> bool,
) -> Outcome {
    for (source, reports) in
        [("explanation", &explanation.reports), ("slow calls", &listed(client).await?)]
    {
        let text = shown(reports);
        assert!(reports.iter().any(&fits), "no report in the {source} shows {what}:{text}");
    }
    Ok(())
}

/// Writes through n1, and checks that for most slow writes the longest stage is the commit, with a
/// cause that satisfies `fits`. Each delay is random, so some writes are quick, and a few are
/// delayed by two causes.
async fn expect_slow_commits(client: &Client, what: &str, fits: impl Fn(&str) -> bool) -> Outcome {
    // Warm up, so that the median fsync time and the average round-trip time become stable.
    for _ in 0..30 {
        client.put(KEY, VALUE).await?;
    }
    let mut slow = Vec::new();
    for _ in 0..80 {
        let (written, explanation) = explained(client.put(KEY, VALUE)).await;
        written.map_err(|error| format!("{error}; it {explanation}"))?;
        slow.extend(
            explanation
                .reports
                .into_iter()
                .filter(|report| report.node == Some(N1) && report.took >= SLOW),
        );
    }
    let text = shown(&slow);
    let listed = listed(client).await?;
    let fitting =
        slow.iter().filter(|report| cause(report, Stage::Commit).is_some_and(&fits)).count();
    assert!(2 * fitting > slow.len(), "{fitting} of {} slow writes name {what}:{text}", slow.len());
    let listed_text = shown(&listed);
    assert!(
        slow.iter().all(|report| listed.contains(report)),
        "explained:{text}\nlisted:{listed_text}"
    );
    Ok(())
}

/// Returns the round trip and the fsync of n2 in ms, if a cause says that the commit waited for n2.
fn figures_of_n2(cause: &str) -> Option<(f64, f64)> {
    let rest = cause.strip_prefix("n2 answered after ")?;
    ms_after(rest, "its round trip is ").zip(ms_after(rest, "its fsync "))
}

#[test]
fn a_slow_disk_of_a_follower_is_named() {
    run(|cluster, client| async move {
        cluster.crash(N3).await?;
        cluster.slow_disk(N2, DELAY_MAX).await?;
        let fits = |cause: &str| {
            figures_of_n2(cause)
                .is_some_and(|(trip, fsync)| trip < HEALTHY_MS_MAX && fsync > HEALTHY_MS_MAX)
        };
        expect_slow_commits(&client, "the disk of n2", fits).await
    });
}

#[test]
fn a_slow_disk_of_the_leader_is_named() {
    run(|cluster, client| async move {
        cluster.crash(N3).await?;
        cluster.slow_disk(N1, DELAY_MAX).await?;
        let fits = |cause: &str| {
            let own_ms = ms_after(cause, "own fsync finished after ")
                .or_else(|| ms_after(cause, "own fsync "));
            cause.starts_with("own fsync ") && own_ms > Some(HEALTHY_MS_MAX)
        };
        expect_slow_commits(&client, "the leader's own disk", fits).await
    });
}

#[test]
fn a_slow_link_is_named() {
    run(|cluster, client| async move {
        cluster.crash(N3).await?;
        cluster.delay([N1], [N2], DELAY_MAX).await?;
        let fits = |cause: &str| {
            figures_of_n2(cause)
                .is_some_and(|(trip, fsync)| trip > HEALTHY_MS_MAX && fsync < HEALTHY_MS_MAX)
        };
        expect_slow_commits(&client, "the link to n2", fits).await
    });
}

/// Locks `FAR_KEY` for a transaction that has no coordinator. The lock is released after about a
/// second.
async fn abandon_a_lock(client: &Client) -> Outcome<TxnId> {
    let [anchor, key] =
        [KEY, FAR_KEY].map(|user| key::internal(client.namespace_id(), user.as_bytes()));
    let route = client.map().lookup(&key).ok_or("the map has no partition for the key")?.route();
    let txn = TxnId {
        session: client.open_session(KEY).await?.value,
        sequence: 1,
        fingerprint: 0,
        attempt: 0,
    };
    let part =
        Part { ops: [vec![(0, Op::Put { key, value: VALUE.into() })], vec![]], ..Part::default() };
    let reply = client.rpc().step(route, &TxnStep::Prepare { txn, anchor, part }, true).await?;
    assert!(matches!(reply, StepReply::Voted(_)), "{reply:?}");
    Ok(txn)
}

#[test]
fn a_held_lock_is_named_to_writers_and_readers() {
    run(|_, client| async move {
        let held = format!("held by transaction {}", abandon_a_lock(&client).await?);
        let calls = futures::future::try_join(client.put(FAR_KEY, VALUE), client.get(FAR_KEY));
        let (done, explanation) = explained(calls).await;
        done?;
        for operation in ["write", "read"] {
            let fits = |report: &CallReport| {
                report.operation == operation && cause(report, Stage::Lock) == Some(held.as_str())
            };
            expect_one(
                &client,
                &explanation,
                &format!("a {operation} that waits for a lock {held}"),
                fits,
            )
            .await?;
        }
        Ok(())
    });
}

#[test]
fn a_write_without_a_majority_names_the_silent_followers() {
    run(|cluster, client| async move {
        cluster.partition([N1], [N2, N3]).await?;
        let (written, explanation) =
            explained(client.with_timeout(Duration::from_secs(1)).put(KEY, VALUE)).await;
        assert_eq!(
            written.map_err(|error| error.kind()),
            Err(ErrorKind::Ambiguous),
            "it {explanation}"
        );
        let names_both = |cause: &str| {
            cause.contains("no answer from n2") && cause.contains("no answer from n3")
        };
        let fits = |report: &CallReport| {
            report.error.as_deref() == Some("ambiguous")
                && cause(report, Stage::Commit).is_some_and(names_both)
        };
        expect_one(&client, &explanation, "a commit that waits for n2 and n3", fits).await
    });
}

#[test]
fn a_slow_call_is_reported_if_its_caller_stops_waiting() {
    run(|cluster, client| async move {
        let embedded = cluster.on(N1, |node| async move { node.client() }).await?;
        let writer = embedded.clone();
        cluster.on(N1, |_| async move { writer.put(KEY, VALUE).await }).await??;
        cluster.hold([N1], [N2, N3]).await?;
        let written = cluster
            .on(N1, |_| async move { timeout(2 * SLOW, embedded.put(KEY, VALUE)).await })
            .await?;
        assert!(written.is_err(), "{written:?}");
        cluster.heal().await;
        let reports = listed(&client).await?;
        let fits = |report: &CallReport| {
            report.error.as_deref() == Some("cancelled") && cause(report, Stage::Commit).is_some()
        };
        assert!(reports.iter().any(fits), "{}", shown(&reports));
        Ok(())
    });
}

#[test]
fn an_embedded_call_across_the_crash_of_a_leader_spends_its_time_in_routing() {
    run(|cluster, client| async move {
        let embedded = cluster.on(N2, |node| async move { node.client() }).await?;
        let writer = embedded.clone();
        cluster.on(N2, |_| async move { writer.put(KEY, VALUE).await }).await??;
        cluster.crash(N1).await?;
        let (written, explanation) =
            cluster.on(N2, |_| async move { explained(embedded.put(KEY, VALUE)).await }).await?;
        written.map_err(|error| format!("{error}; it {explanation}"))?;
        let ended_ms =
            explanation.reports.iter().map(|report| report.ended_ms).min().unwrap_or_default();
        let fits = |report: &CallReport| {
            let is_this_write = report.operation == "write"
                && report.partition == Some(PartitionId(2))
                && report.ended_ms >= ended_ms;
            is_this_write && report.error.is_none() && cause(report, Stage::Routing).is_some()
        };
        expect_one(&client, &explanation, "a write that waits for a leader", fits).await
    });
}

#[test]
fn a_transaction_is_explained_by_its_coordinator_and_its_participant() {
    run(|_, client| async move {
        let (written, explanation) =
            explained(client.write(WriteBatch::new().put(KEY, VALUE).put(FAR_KEY, VALUE))).await;
        written?;
        let text = shown(&explanation.reports);
        let parts = [
            (N1, PartitionId(2), "write", Stage::Prepare),
            (N1, PartitionId(2), "write", Stage::Decide),
            (N2, PartitionId(3), "txn_step", Stage::Commit),
        ];
        for (node, partition, operation, stage) in parts {
            let fits = |report: &CallReport| {
                (report.node, report.partition, report.operation.as_str())
                    == (Some(node), Some(partition), operation)
                    && report.stages.iter().any(|time| time.stage == stage)
            };
            assert!(
                explanation.reports.iter().any(fits),
                "{node} reports no {operation} on {partition} with {stage:?}:{text}"
            );
        }
        Ok(())
    });
}

/// A report must omit the error message, because the message of a failed condition quotes the key.
#[test]
fn a_refused_write_is_reported_with_only_the_kind_of_its_error() {
    run(|_, client| async move {
        let (written, explanation) =
            explained(client.write(WriteBatch::new().if_absent(KEY).put(KEY, VALUE))).await;
        let text = shown(&explanation.reports);
        assert_eq!(
            written.err().map(|error| error.kind()),
            Some(ErrorKind::ConditionFailed),
            "{text}"
        );
        assert!(
            explanation
                .reports
                .iter()
                .any(|report| report.error.as_deref() == Some("condition_failed")),
            "{text}"
        );
        Ok(())
    });
}

#[test]
fn a_healthy_cluster_has_no_slow_calls() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        // The second write wakes a group that has become quiescent.
        for _ in 0..2 {
            client.put(KEY, VALUE).await?;
            client.get(KEY).await?;
            sleep(Duration::from_secs(15)).await;
        }
        let answers = client.slow_calls().await?;
        assert_eq!(answers.len(), 3);
        for (node, calls) in answers {
            let calls = calls?;
            assert!(calls.is_empty(), "{} has slow calls:{}", node.id, shown(&calls));
        }
        Ok(())
    });
}
