//! Small services, each with a common bug and its correction.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kontiki::recipes::Lock;
use kontiki::testing::chaos::{Report, Run, Summary};
use kontiki::testing::{Chaos, Outcome};
use kontiki::{Client, ErrorKind, WriteBatch};
use tokio::time::sleep;

/// Shorter than the default, which makes the runs cheaper. The manual's example has the default.
const TTL: Duration = Duration::from_secs(2);

pub(super) type Verdict = Result<Summary, Report>;

async fn number(client: &Client, key: &'static str) -> Outcome<u64> {
    let Some(row) = client.get(key).await? else { return Ok(0) };
    Ok(str::from_utf8(&row.value)?.parse()?)
}

async fn all_differ<S>(run: Run<u64, S>) -> Outcome {
    if let Some(op) = run.operations().iter().find(|op| op.error_kind() == Some(ErrorKind::Invalid))
    {
        return Err(format!("a fault has made a valid request invalid: {op:?}").into());
    }

    let mut seen = BTreeSet::new();
    for number in run.values() {
        assert!(seen.insert(number), "{number} was given twice");
    }
    Ok(())
}

/// Repeats a payment after any error. The correction makes it idempotent.
pub(super) fn retry_after_ambiguous(chaos: Chaos, is_correct: bool) -> Verdict {
    chaos
        .workload(async move |op| {
            let key = format!("paid/{}", op.id());
            loop {
                let batch = if is_correct {
                    WriteBatch::new().if_absent(key.clone())
                } else {
                    WriteBatch::new()
                };
                match op.client().write(batch.add(key.clone(), 1).add("total", 1)).await {
                    Err(error) if error.is_transient() => sleep(Duration::from_millis(50)).await,
                    Err(error) if error.kind() != ErrorKind::ConditionFailed => {
                        return Err(error.into());
                    }
                    _ => return Ok(()),
                }
            }
        })
        .try_verify(async |run| {
            let total = run.client().add("total", 0).await? as usize;
            let possible = run.values().count()..=run.operations().len();
            assert!(
                possible.contains(&total),
                "{total} payments were booked for {possible:?} orders"
            );
            Ok(())
        })
}

/// Numbers invoices under a lock. The correction guards the write.
pub(super) fn write_without_guard(chaos: Chaos, is_correct: bool) -> Verdict {
    chaos
        .workload(async move |op| {
            let held = Lock::new(op.client(), "invoices").ttl(TTL).acquire().await?;
            let next = number(op.client(), "last").await? + 1;
            let batch = if is_correct { WriteBatch::new().guard(&held) } else { WriteBatch::new() };
            op.client().write(batch.put("last", next.to_string())).await?;
            Ok(next)
        })
        .try_verify(all_differ)
}

/// Updates a file in another system for as long as the lock is not `lost`. The correction lets that
/// system check a fencing token.
pub(super) fn trust_in_lost(chaos: Chaos, is_correct: bool) -> Verdict {
    let file = AtomicU64::new(0);
    let highest_token = AtomicU64::new(0);
    chaos
        .workload(async move |op| {
            let held = Lock::new(op.client(), "file").ttl(TTL).acquire().await?;
            let is_fenced =
                || is_correct && highest_token.fetch_max(held.number(), Relaxed) > held.number();
            let update = async {
                let next = (!is_fenced()).then(|| file.load(Relaxed) + 1)?;
                sleep(Duration::from_millis(100)).await;
                (!is_fenced()).then(|| file.store(next, Relaxed))?;
                Some(next)
            };
            tokio::select! {
                next = update => Ok(next.ok_or("the token is stale")?),
                () = held.lost() => Err("the lock is lost".into()),
            }
        })
        .try_verify(all_differ)
}

/// Orders messages by the wall clock. The correction orders them by their versions.
#[allow(clippy::disallowed_methods, reason = "reading the wall clock is the bug")]
pub(super) fn order_by_wall_clock(chaos: Chaos, is_correct: bool) -> Verdict {
    chaos
        .workload(async move |op| {
            let now_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64;
            let version = op.client().put("message", op.id().to_string()).await?;
            Ok(if is_correct { version.0 } else { now_ms })
        })
        .try_verify(async |run| {
            let sent = || run.operations().iter().filter(|op| op.value().is_some());
            for first in sent() {
                for second in sent().filter(|second| first.precedes(second)) {
                    assert!(
                        first.value() <= second.value(),
                        "#{} is sorted before #{}",
                        second.id(),
                        first.id()
                    );
                }
            }
            Ok(())
        })
}

/// Moves money in two writes. The correction makes them one.
pub(super) fn transfer_in_two_writes(chaos: Chaos, is_correct: bool) -> Verdict {
    chaos
        .setup(async |client| Ok(client.add("anna", 1000).await.map(drop)?))
        .workload(async move |op| {
            let amount = 1 + op.random(9) as i64;
            if is_correct {
                op.client().write(WriteBatch::new().add("anna", -amount).add("bo", amount)).await?;
            } else {
                op.client().add("anna", -amount).await?;
                op.client().add("bo", amount).await?;
            }
            Ok(amount)
        })
        .try_verify(async |run| {
            assert_eq!(run.client().add("anna", 0).await? + run.client().add("bo", 0).await?, 1000);
            Ok(())
        })
}

/// Keeps each node's counter of ids in memory. The correction reserves a new block of ids at each
/// start.
pub(super) fn ids_in_memory(chaos: Chaos, is_correct: bool) -> Verdict {
    chaos
        .service(async move |node| {
            let block =
                if is_correct { node.client().add("blocks", 1).await? as u64 } else { node.id().0 };
            Ok(AtomicU64::new(block * 1_000_000))
        })
        .workload(async |op| Ok(op.service().fetch_add(1, Relaxed)))
        .try_verify(all_differ)
}

/// Reads and then writes a counter, which goes wrong without any fault.
pub(super) fn lost_update(chaos: Chaos) -> Verdict {
    chaos
        .workload(async |op| {
            let next = number(op.client(), "last").await? + 1;
            op.client().put("last", next.to_string()).await?;
            Ok(next)
        })
        .try_verify(all_differ)
}

/// Takes a failed read for an absent key.
pub(super) fn error_as_absence(chaos: Chaos) -> Verdict {
    chaos
        .setup(async |client| Ok(client.put("limit", "7").await.map(drop)?))
        .workload(async |op| Ok(number(op.client(), "limit").await.unwrap_or(0)))
        .try_verify(async |run| {
            if run.values().all(|limit| *limit == 7) {
                Ok(())
            } else {
                Err("the limit was ignored".into())
            }
        })
}
