//! A verdict can be trusted: background work may catch up, evidence may not expire, and a dead
//! service does not pass in silence.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki::testing::chaos::Fault;
use kontiki::testing::{Chaos, Outcome};
use kontiki::{Client, ScanOptions, WriteBatch};
use tokio::time::sleep;

use super::on_one_node;
use super::services::Verdict;

const SECOND: Duration = Duration::from_secs(1);

/// Without faults, with few operations, and with a short wait, which all make a run cheap.
fn calm() -> Chaos {
    on_one_node().only([]).think_time(2 * SECOND).catches_up_within(10 * SECOND)
}

async fn count(client: &Client, prefix: &'static str) -> Outcome<usize> {
    Ok(client.scan(ScanOptions::prefix(prefix)).try_collect::<Vec<_>>().await?.len())
}

/// A correct service whose total is three seconds behind. Its check also expects a key that lives
/// for `ttl`.
fn delayed_total(chaos: Chaos, ttl: Duration) -> Verdict {
    chaos
        .service(async |_| Ok(Arc::new(AtomicI64::new(0))))
        .workload(async move |op| {
            op.client().write(WriteBatch::new().put_for(ttl, "session", "")).await?;
            let total = Arc::clone(op.service());
            tokio::spawn(async move {
                sleep(3 * SECOND).await;
                total.fetch_add(1, Relaxed);
            });
            Ok(())
        })
        .try_verify(async |run| {
            assert!(run.client().get("session").await?.is_some(), "the session has expired");
            assert_eq!(
                run.services()[0].load(Relaxed),
                run.values().count() as i64,
                "the total is wrong"
            );
            Ok(())
        })
}

#[test]
fn background_work_may_catch_up() {
    // With the shorter TTL, the full wait would expire the session.
    for ttl in [3600 * SECOND, 8 * SECOND] {
        let summary = delayed_total(calm(), ttl).expect("the service is correct").to_string();
        assert!(
            summary.contains("1 seed passed only after a wait")
                && summary.contains("the total is wrong"),
            "{summary}"
        );
    }

    let report = delayed_total(calm().catches_up_within(Duration::ZERO), 3600 * SECOND)
        .expect_err("it may not catch up");
    assert!(report.why().contains("the total is wrong"), "{report}");
}

#[test]
fn a_wait_hides_no_bug_whose_evidence_expires() {
    for (uses_lease, connects) in [(false, false), (true, false), (false, true)] {
        let test = calm().workload(async move |op| {
            let key = format!("seat/{}", op.id());
            let batch = match uses_lease {
                true => WriteBatch::new().put_with(
                    &op.client().new_lease(key.clone(), 5 * SECOND),
                    key,
                    "",
                ),
                false => WriteBatch::new().put_for(5 * SECOND, key, ""),
            };
            Ok(op.client().write(batch).await?.version)
        });
        let verdict = test.try_verify(async move |run| {
            let client =
                if connects { run.cluster().client().await? } else { run.client().clone() };
            assert_eq!(count(&client, "seat/").await?, 0, "a seat is still reserved");
            Ok(())
        });
        let report = verdict.expect_err("seats are never released");
        assert!(report.to_string().contains("The check looks at `seat/"), "{report}");
    }
}

#[test]
fn the_lease_of_a_dead_process_may_expire_in_the_wait() {
    // The plan does not outlast a TTL of over a minute.
    let chaos = calm().only([Fault::Crash]).catches_up_within(70 * SECOND).service(async |node| {
        let lease = node.client().new_lease("api/", 61 * SECOND);
        node.client()
            .write(WriteBatch::new().put_with(&lease, format!("api/{}", lease.id()), ""))
            .await?;
        Ok(lease)
    });
    let summary = chaos.workload(async |_| Ok(())).verify(async |run| {
        assert_eq!(count(run.client(), "api/").await?, 1);
        Ok(())
    });
    assert!(summary.to_string().contains("only after a wait"), "{summary}");
}

/// A lock without a TTL, which one lost write leaves taken for ever.
fn home_made_lock(chaos: Chaos) -> Verdict {
    let test = chaos.only([Fault::LostReply, Fault::LostRequest]).workload(async |op| {
        op.client().write(WriteBatch::new().if_absent("busy").put("busy", "")).await?;
        op.client().delete("busy").await?;
        Ok(())
    });
    test.try_verify(async |_| Ok(()))
}

#[test]
fn a_service_that_never_recovers_is_reported() {
    let summary =
        home_made_lock(on_one_node().rounds(2)).expect("recovery is not required").to_string();
    assert!(summary.contains("in seed 1 the service never recovered"), "{summary}");

    let report = home_made_lock(on_one_node().rounds(2).recovers_within(5 * SECOND))
        .expect_err("it is required");
    assert!(
        report.why().contains("never recovered") && report.why().contains("`busy`"),
        "{report}"
    );
    assert_eq!(report.faults().len(), 1, "{report}");
}

#[test]
fn a_service_that_recovers_late_or_sells_out_passes() {
    let chaos = || on_one_node().only([Fault::LostReply]);
    let late = chaos().service(async |_| Ok(AtomicI64::new(0))).workload(async |op| {
        if op.service().fetch_sub(1, Relaxed) > 0 {
            return Err("the circuit breaker is open".into());
        }
        Ok(op.client().put("k", "").await.inspect_err(|_| op.service().store(60, Relaxed))?)
    });
    let summary = late.verify(async |run| {
        assert!(run.operations().iter().rev().take(3).all(|op| op.error().is_some()));
        Ok(())
    });
    assert!(!summary.to_string().contains("never recovered"), "{summary}");

    let shop = chaos().recovers_within(5 * SECOND).workload(async |op| {
        match op.client().add("sold", 1).await? {
            ..=20 => Ok(()),
            _ => Err("sold out".into()),
        }
    });
    let summary = shop.verify(async |_| Ok(())).to_string();
    assert!(
        summary.contains("even without faults") && !summary.contains("never recovered"),
        "{summary}"
    );
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the seed does not reach another thread")]
fn a_run_that_cannot_be_replayed_is_reported() {
    for is_on_a_thread in [true, false] {
        let draw = || RandomState::new().hash_one(0);
        let test = calm().workload(async move |_| -> Outcome {
            let salt =
                if is_on_a_thread { tokio::task::spawn_blocking(draw).await? } else { draw() };
            panic!("the salt is {salt}");
        });
        let report = test.try_verify(async |_| Ok(())).expect_err("it panics").to_string();
        assert_eq!(
            report.contains("not deterministic") && report.contains("rand 0.8"),
            is_on_a_thread,
            "{report}"
        );
    }
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the seed does not reach another thread")]
fn another_run_does_not_acquit_a_failed_one() {
    let test = calm().workload(async |_| {
        Ok(tokio::task::spawn_blocking(|| RandomState::new().hash_one(0)).await?)
    });
    let verdict = test.try_verify(async |run| {
        let last = run.operations().last().and_then(|op| op.ended()).ok_or("no operation")?;
        if run.cluster().now() - last > 8 * SECOND {
            Ok(())
        } else {
            Err("only the first run fails".into())
        }
    });
    let report = verdict.expect_err("the second run proves nothing").to_string();
    assert!(
        report.contains("not deterministic") && report.contains("that was another run"),
        "{report}"
    );
}
