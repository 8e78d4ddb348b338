//! Tests retried writes in one session that is used for all partitions, as `docs/develop/grpc.md`
//! recommends. While the writes are retried under their request ids, partitions learn of the
//! session, split, merge, and evict the session.
//!
//! Each write creates unique keys on the condition that they are absent, so the condition fails if
//! it is applied a second time. A retry must therefore get the original response, or be refused as
//! expired.

use std::time::Duration;

use kontiki_client::WriteBatch;
use kontiki_types::limits::SESSION_AGE_MS_MAX;
use kontiki_types::{Error, ErrorKind, Reject, RequestId, SessionId, Version};
use kontiki_workload::Caller as _;
use tokio::time::sleep;

use super::{Caller, Phase};
use crate::faults::Kind;

/// The number of writes per session. The limit makes callers open new sessions, so that some are
/// opened after a split or an eviction.
const WRITES_PER_SESSION: u64 = 8;
/// The longest pause between two calls, which keeps this workload a small part of a run.
const PAUSE_MS_MAX: u64 = 200;

struct Sent {
    /// The keys of the write. The partition of the smallest key stores the response for retries.
    keys: Vec<String>,
    request: RequestId,
    /// The version from the first response, once there is one.
    version: Option<Version>,
}

/// Writes and retries until the clients stop.
pub(super) async fn run(mut caller: Caller) {
    let mut sent = Vec::<Sent>::new();
    let mut current = None::<(SessionId, u64)>;
    // Evict sessions only in runs whose clocks jump, because only there do the other workloads
    // tolerate expired sessions.
    let mut may_evict = caller.shared.plan.kinds.contains(&Kind::ClockJump);
    while caller.turn().await {
        sleep(Duration::from_millis(caller.dice.between(0, PAUSE_MS_MAX))).await;
        if !sent.is_empty() && caller.chance(1, 2) {
            let at = caller.below(sent.len() as u64) as usize;
            send(&caller, &mut sent[at]).await;
        } else if may_evict
            && sent.len() > 3
            && caller.chance(1, 8)
            && !caller.shared.is(Phase::Healed)
        {
            let at = caller.below(sent.len() as u64) as usize;
            may_evict = evict(&caller, &sent[at].keys[0]).await.is_err();
        } else if let Some((session, last)) = current.filter(|(_, last)| *last < WRITES_PER_SESSION)
        {
            let request = RequestId { session, sequence: last + 1, acknowledged_below: 1 };
            let keys = (0..=caller.below(3) / 2).map(|_| new_key(&mut caller)).collect();
            let mut write = Sent { keys, request, version: None };
            current = send(&caller, &mut write).await.then_some((session, request.sequence));
            sent.push(write);
        } else {
            let key = new_key(&mut caller);
            current = caller.client.open_session(key).await.ok().map(|opened| (opened.value, 0));
        }
    }
}

/// Returns a new key that sorts between those of the other workloads, outside every range that
/// another caller scans.
fn new_key(caller: &mut Caller) -> String {
    let letter = caller.letter();
    let kind = *caller.dice.pick(&['m', 'z']);
    format!("{letter}/{kind}/{}", caller.value())
}

/// Sends or resends a write, and checks the response. Returns `false` if its session has expired.
async fn send(caller: &Caller, Sent { keys, request, version }: &mut Sent) -> bool {
    let batch = keys.iter().fold(WriteBatch::new(), |batch, key| {
        batch.if_absent(key.clone()).put(key.clone(), "once")
    });
    match (
        caller.client.write_with(batch, Some(*request)).await.map(|written| written.value.version),
        *version,
    ) {
        (Ok(first), None) => *version = Some(first),
        (Ok(again), Some(first)) if again == first => caller.shared.ledger().retries_answered += 1,
        (Ok(again), Some(first)) => caller.violated(format!(
            "retries: {keys:?} were written at {first}, and by a retry at {again}"
        )),
        (Err(error), first) if matches!(error.reject(), Some(Reject::SessionExpired { .. })) => {
            caller.shared.ledger().retries_expired += usize::from(first.is_some());
            return false;
        }
        (Err(error), _)
            if matches!(error.kind(), ErrorKind::ConditionFailed | ErrorKind::Session) =>
        {
            caller.violated(format!(
                "retries: the write of {keys:?} in session {} is run again: {error}",
                request.session
            ));
        }
        (Err(_), _) => {}
    }
    true
}

/// Makes a key's partition evict all its sessions, by advancing its clock past their age limit and
/// opening another session.
async fn evict(caller: &Caller, key: &str) -> Result<(), Error> {
    let root = caller.shared.connect_as(None, caller.shared.plan.seed ^ caller.id << 32).await;
    let now = root.open_session(key).await?.value.opened;
    root.rpc().advance_clock(key, Version::from_ms(now.ms() + SESSION_AGE_MS_MAX + 60_000)).await?;
    root.open_session(key).await.map(drop)
}
