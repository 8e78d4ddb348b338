//! Tests session guarantees. With its read token, a session must see its own writes on any replica,
//! and must never see older data than before. The same holds for a client that allows stale reads.
//! The caller also makes occasional bounded-staleness reads.

use kontiki_types::ReadLevel;

use crate::{Caller, STALE_MS_MAX, register};

/// Writes and reads random registers in one session.
pub async fn run(mut caller: impl Caller) {
    let session = Some(caller.process());
    while caller.turn().await {
        let key = caller.key('r');
        let fine = match caller.below(8) {
            0..=1 => register::put(&mut caller, &key, session).await,
            2 => register::delete(&caller, &key, session).await,
            3 => register::get(&caller, &key, ReadLevel::Linearizable, session).await.is_ok(),
            4 => {
                // This read is not part of the session, so it may return older data than the
                // session has seen.
                let level = ReadLevel::BoundedStale { age_ms_max: STALE_MS_MAX };
                register::get(&caller, &key, level, None).await.is_ok()
            }
            5 => register::get_stale(&mut caller, &key, STALE_MS_MAX).await,
            _ => register::get(&caller, &key, ReadLevel::AtLeast(caller.client().token()), session)
                .await
                .is_ok(),
        };
        if !fine {
            caller.breathe().await;
        }
    }
}
