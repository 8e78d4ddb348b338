//! Counters. Callers that share a counter alternate between two ways to increment it: an atomic
//! add, and a read followed by a compare-and-swap on the version. The sole writer of a counter
//! never reads it, so a retry that was applied twice is detected at once.

use kontiki_checker::history::{Call, Outcome, Reply};
use kontiki_client::WriteBatch;
use kontiki_types::{Error, ErrorKind, OpResult, Version};

use crate::{Caller, failed_read, failed_write};

/// The number of attempts at one increment before the caller gives up.
const ATTEMPTS: usize = 5;

/// Increments and reads random counters that other callers use too.
pub async fn run(mut caller: impl Caller) {
    let mut increments = 0_u64;
    while caller.turn().await {
        let key = caller.key('c');
        let fine = if caller.chance(1, 4) {
            count(&caller, &key).await
        } else {
            let adds = increments.is_multiple_of(2);
            increments += 1;
            increment(&caller, &key, adds).await
        };
        if !fine {
            caller.breathe().await;
        }
    }
}

/// Increments a counter that no other caller writes, up to `most` times. Ends early when the
/// outcome of a write is unknown, because the caller then no longer knows the counter's value.
pub async fn increment_alone(caller: &mut impl Caller, key: &str, most: u64) {
    let mut number = 0;
    let mut version = Version::ZERO;
    while number < most && caller.turn().await {
        let ticket = caller.invoke(key, Call::Increment, |_| {});
        match caller.client().write(set(key, number + 1, version)).await {
            Ok(reply) => {
                number += 1;
                version = reply.version;
                caller.end(
                    ticket,
                    Outcome::Ok { reply: Reply::Number(number), version: Some(version.0) },
                );
            }
            Err(error) if error.kind() == ErrorKind::ConditionFailed => {
                let id = caller.process();
                caller.violated(format!(
                    "only process {id} writes {key}, but its condition failed ({error}): applied \
                     twice?"
                ));
                caller.end(ticket, Outcome::Unknown { error: error.to_string() });
                return;
            }
            Err(error) => {
                let outcome = failed_write(&error);
                let is_unknown = matches!(outcome, Outcome::Unknown { .. });
                caller.end(ticket, outcome);
                if is_unknown {
                    return;
                }
                caller.breathe().await;
            }
        }
    }
}

/// Reads a counter. Returns `false` on an error.
pub async fn count(caller: &impl Caller, key: &str) -> bool {
    let ticket = caller.invoke(key, Call::Count, |_| {});
    let outcome = match read(caller, key).await {
        Ok((number, version)) => Outcome::Ok {
            reply: Reply::Number(number),
            version: (version.0 > 0).then_some(version.0),
        },
        Err(error) => failed_read(&error),
    };
    let fine = matches!(outcome, Outcome::Ok { .. });
    caller.end(ticket, outcome);
    fine
}

async fn read(caller: &impl Caller, key: &str) -> Result<(u64, Version), Error> {
    let Some(row) = caller.client().get(key).await? else { return Ok((0, Version::ZERO)) };
    let text = String::from_utf8_lossy(&row.value).into_owned();
    let number = text.parse().unwrap_or_else(|_| {
        caller.violated(format!("the counter {key} holds `{text}`, which no caller wrote"));
        0
    });
    Ok((number, row.version))
}

fn set(key: &str, number: u64, version: Version) -> WriteBatch {
    WriteBatch::new().if_version(key, version).put(key, number.to_string())
}

async fn increment(caller: &impl Caller, key: &str, adds: bool) -> bool {
    let ticket = caller.invoke(key, Call::Increment, |_| {});
    let outcome = if adds { add(caller, key).await } else { swap(caller, key).await };
    let fine = matches!(outcome, Outcome::Ok { .. });
    caller.end(ticket, outcome);
    fine
}

async fn add(caller: &impl Caller, key: &str) -> Outcome {
    let wrong = match caller.client().write(WriteBatch::new().add(key, 1_i64)).await {
        Ok(reply) => match reply.results.first().and_then(OpResult::number).map(u64::try_from) {
            Some(Ok(number)) => {
                return Outcome::Ok {
                    reply: Reply::Number(number),
                    version: Some(reply.version.0),
                };
            }
            _ => format!("an add to the counter {key} returned {:?}", reply.results),
        },
        Err(error) if error.refused_add().is_some() => {
            format!("an add to the counter {key} was refused: {error}")
        }
        Err(error) => return failed_write(&error),
    };
    caller.violated(wrong.clone());
    Outcome::Unknown { error: wrong }
}

async fn swap(caller: &impl Caller, key: &str) -> Outcome {
    for _ in 0..ATTEMPTS {
        let (number, version) = match read(caller, key).await {
            Ok(read) => read,
            Err(error) => return failed_read(&error),
        };
        match caller.client().write(set(key, number + 1, version)).await {
            Ok(reply) => {
                return Outcome::Ok {
                    reply: Reply::Number(number + 1),
                    version: Some(reply.version.0),
                };
            }
            Err(error) if error.kind() == ErrorKind::ConditionFailed => {}
            Err(error) => return failed_write(&error),
        }
    }
    Outcome::Failed { error: "other callers were faster each time".to_owned() }
}
