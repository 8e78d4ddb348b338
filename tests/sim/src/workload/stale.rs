//! Stale reads by the client embedded in each node. That client tries the node's own replica first,
//! and keeps working when no other node is reachable. The checkers compare the staleness that each
//! response reports with the history.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_workload::{Caller as _, register};
use tokio::time::sleep;

use super::{Caller, Phase, Shared};

/// The timeout of a read, which allows one or two attempts on other nodes.
const TIMEOUT: Duration = Duration::from_millis(800);
/// The range of the pause between reads while links are faulty, in ms. Replicas become stale only
/// then.
const TROUBLED_EVERY_MS: (u64, u64) = (5, 40);

pub(crate) async fn run(shared: Arc<Shared>, client: Client) {
    shared.phase(Phase::Working).await;
    let mut trouble = shared.trouble.subscribe();
    let mut caller = Caller::new(&shared, client.with_timeout(TIMEOUT));
    while !shared.is(Phase::Stopping) {
        if *trouble.borrow() {
            sleep(Duration::from_millis(
                caller.dice.between(TROUBLED_EVERY_MS.0, TROUBLED_EVERY_MS.1),
            ))
            .await;
        } else {
            tokio::select! {
                _ = caller.turn() => {}
                () = async { drop(trouble.wait_for(|trouble| *trouble).await) } => {}
            }
        }
        // Prefer the key that was written last, because a stale replica is most likely to lack that
        // write.
        let newest = if caller.chance(3, 4) { shared.written_last() } else { None };
        let key = newest.unwrap_or_else(|| caller.key('r'));
        if !register::get_any_stale(&mut caller, &key).await {
            caller.breathe().await;
        }
    }
}
