//! The workload loops that are specific to chaos runs. They choose the sets, counters and scans
//! that callers use.

use std::time::Duration;

use kontiki_client::ScanOptions;
use kontiki_workload::{Caller as _, counter, register, scan, set};

use super::{Caller, SCANNED};

/// The call timeout for a counter's only writer. It is long, because the counter is abandoned after
/// an unknown outcome.
const PATIENCE: Duration = Duration::from_secs(40);
/// The number of increments before moving on to a new counter. Other callers read a counter only at
/// the end of the run.
const INCREMENTS_EACH: u64 = 200;

pub(super) async fn sets(mut caller: Caller) {
    while caller.turn().await {
        let key = caller.key('s');
        let fine = if caller.chance(1, 6) {
            set::members(&caller, &key).await
        } else {
            set::add(&mut caller, &key).await
        };
        if !fine {
            caller.breathe().await;
        }
    }
}

pub(super) async fn counters_alone(mut caller: Caller) {
    caller.client = caller.client.with_timeout(PATIENCE);
    let mut counters = 0;
    while !caller.stops() {
        let key = format!("{}e/{}-{counters}", caller.letter(), caller.id);
        counter::increment_alone(&mut caller, &key, INCREMENTS_EACH).await;
        counters += 1;
    }
}

/// Reads stale registers, also through a client that allows stale reads.
pub(super) async fn stale_reads(mut caller: Caller) {
    while caller.turn().await {
        let key = caller.recent_register();
        if !register::get_any_stale(&mut caller, &key).await {
            caller.breathe().await;
        }
    }
}

/// Writes registers whose common prefix spans two partitions, and scans that prefix at one version.
pub(super) async fn scans(mut caller: Caller) {
    while caller.turn().await {
        // For every letter but the first, the key prefix `letter/` spans a partition boundary.
        let letters = caller.scene.load.letters();
        let letter = if letters.len() > 1 { *caller.dice.pick(&letters[1..]) } else { letters[0] };
        let fine = if caller.chance(1, 2) {
            let key = format!("{letter}/{}", caller.below(SCANNED));
            register::put(&mut caller, &key, None).await
        } else {
            let prefix = format!("{letter}/");
            let options = ScanOptions::prefix(prefix.clone())
                .page(*caller.dice.pick(&[2, 7, 100]), 64 * 1024);
            let options = if caller.chance(1, 3) { options.reverse() } else { options };
            scan::snapshot(&caller, &prefix, options, is_register).await
        };
        if !fine {
            caller.breathe().await;
        }
    }
}

/// Returns whether a key is a register. Register keys are a letter followed by `r` or `/`, such as
/// `br/..` and `b/..`.
pub(super) fn is_register(key: &str) -> bool {
    matches!(key.as_bytes(), [_, b'r' | b'/', ..])
}
