//! Tests what monitoring tools read: etcd's metric series, the health checks, and which members are
//! voters. `make drill NAME=etcd-alerts` tests etcd's own alerting rules.

use kontiki_tests::processes::{figure, get};
use kontiki_tests::program;
use serde_json::json;

use super::wire::Etcd;
use super::{Fronts, until};

async fn page(etcd: &Etcd, path: &str) -> (u16, String) {
    get(&etcd.addr, path).await.unwrap()
}

/// Returns the first sample whose line begins with `name`, which must exist.
async fn series(etcd: &Etcd, name: &str) -> u64 {
    let (_, text) = page(etcd, "/metrics").await;
    assert!(text.lines().any(|line| line.starts_with(name)), "{name} is missing:\n{text}");
    figure(&text, name)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_series_and_the_checks_follow_the_loss_of_the_leader() {
    let mut fronts = Fronts::start(3, &[]).await;
    let leader = fronts.leader(0).await;
    let etcd = fronts.at[(leader + 1) % 3].clone();
    etcd.put("a", "1").await;
    etcd.call("KV.Put", json!({})).await.unwrap_err();
    for code in ["OK", "InvalidArgument"] {
        assert_eq!(
            series(
                &etcd,
                &format!(r#"grpc_server_handled_total{{grpc_code="{code}",grpc_method="Put""#)
            )
            .await,
            1
        );
    }
    assert_eq!(series(&etcd, r#"grpc_server_handling_seconds_count{grpc_method="Put""#).await, 2);
    let watch = etcd.watch(json!({ "key": "a" })).await;
    let cancelled = r#"grpc_server_handled_total{grpc_code="Canceled",grpc_method="Watch""#;
    assert_eq!(series(&etcd, r#"grpc_server_started_total{grpc_method="Watch""#).await, 1);
    assert!(!page(&etcd, "/metrics").await.1.contains(cancelled), "an open stream has not ended");
    drop(watch);
    until("the watch has ended", async || page(&etcd, "/metrics").await.1.contains(cancelled))
        .await;
    for name in [
        "etcd_server_has_leader ",
        "etcd_server_leader_changes_seen_total ",
        "etcd_server_proposals_applied_total ",
        "etcd_mvcc_db_total_size_in_bytes ",
        "etcd_disk_wal_fsync_duration_seconds_count ",
        "etcd_network_client_grpc_sent_bytes_total ",
        "etcd_network_peer_sent_bytes_total ",
        "etcd_network_peer_received_bytes_total ",
        "etcd_network_peer_round_trip_time_seconds_count{",
    ] {
        until(name, async || figure(&page(&etcd, "/metrics").await.1, name) > 0).await;
    }
    assert_eq!(series(&etcd, "etcd_server_proposals_pending ").await, 0);
    if cfg!(target_os = "linux") {
        assert!(series(&etcd, "process_resident_memory_bytes ").await > 1 << 20);
    }

    let lost = [leader as u64 + 1, (leader as u64 + 2) % 3 + 1];
    let failures = format!(r#"etcd_network_peer_sent_failures_total{{To="n{}"}}"#, lost[0]);
    let changes = series(&etcd, "etcd_server_leader_changes_seen_total ").await;
    let failed = series(&etcd, &failures).await;
    fronts.cluster.kill_together(&lost).await;
    until("it has no leader", async || series(&etcd, "etcd_server_has_leader ").await == 0).await;
    until("its pings fail", async || series(&etcd, &failures).await > failed).await;
    let (status, text) = page(&etcd, "/readyz/linearizable_read").await;
    assert!(status == 503 && text.starts_with("[-]linearizable_read failed: "), "{text}");
    for path in [
        "/livez",
        "/livez/serializable_read",
        "/readyz/serializable_read",
        "/readyz?exclude=linearizable_read",
    ] {
        assert_eq!(page(&etcd, path).await, (200, "ok\n".to_owned()), "{path}");
    }
    fronts.cluster.node(lost[1]).start();
    until("it sees a new leader", async || {
        series(&etcd, "etcd_server_leader_changes_seen_total ").await > changes
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn health_reports_the_alarm_unless_it_is_excluded() {
    let fronts = Fronts::start(1, &[]).await;
    let etcd = &fronts.at[0];
    let addrs = fronts.cluster.addrs();
    assert!(
        !page(etcd, "/metrics").await.1.contains("etcd_server_quota_backend_bytes"),
        "there is no quota"
    );
    etcd.put("ballast", &"v".repeat(9000)).await;
    program::run_at(&addrs, &["namespace", "set", "etcd", "--total-bytes", "1KiB"])
        .await
        .expect_ok();
    until("the alarm is raised", async || {
        etcd.ok("Maintenance.Alarm", json!({})).await.get("alarms").is_some()
    })
    .await;
    assert_eq!(series(etcd, "etcd_server_quota_backend_bytes ").await, 1024);
    assert_eq!(
        page(etcd, "/health").await,
        (503, r#"{"health":"false","reason":"ALARM NOSPACE"}"#.to_owned())
    );
    for path in ["/health?exclude=CORRUPT&exclude=NOSPACE", "/readyz", "/livez"] {
        assert_eq!(page(etcd, path).await.0, 200, "{path}");
    }
    program::run_at(&addrs, &["namespace", "set", "etcd", "--total-bytes", "unlimited"])
        .await
        .expect_ok();
    until("the alarm is cleared", async || page(etcd, "/health").await.0 == 200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_members_with_a_vote_are_listed_as_voters_and_five_voters_survive_two_losses() {
    let mut fronts = Fronts::start(5, &[]).await;
    let etcd = fronts.at[0].clone();
    let learners = async || {
        let listed = etcd.ok("Cluster.MemberList", json!({})).await;
        let members = listed["members"].as_array().unwrap();
        assert_eq!(members.len(), 5);
        members
            .iter()
            .filter(|member| member["isLearner"] == true)
            .map(|member| member["ID"].clone())
            .collect::<Vec<_>>()
    };
    until("two members are learners, and the remedy is named", async || {
        let found = learners().await;
        let [learner, _] = found.as_slice() else { return false };
        let promoted = etcd.call("Cluster.MemberPromote", json!({ "ID": learner })).await;
        promoted.is_err_and(|error| error.to_string().contains("kontiki replicas set 5 -n etcd"))
    })
    .await;

    program::run_at(&fronts.cluster.addrs(), &["replicas", "set", "5", "-n", "etcd", "--wait"])
        .await
        .expect_ok();
    until("all members vote", async || learners().await.is_empty()).await;
    let leader = fronts.leader(0).await;
    fronts.cluster.kill_together(&[leader as u64 + 1, (leader as u64 + 1) % 5 + 1]).await;
    let survivor = &fronts.at[(leader + 2) % 5];
    until("three of five take writes", async || {
        survivor.call("KV.Put", json!({ "key": "a" })).await.is_ok()
    })
    .await;
}
