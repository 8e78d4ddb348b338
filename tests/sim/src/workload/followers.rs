//! Linearizable reads by the client embedded in each node, which reads the node's own replica even
//! if that is a follower. The checker judges them together with all other calls on the registers.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_types::ReadLevel;
use kontiki_workload::{Caller as _, register};

use super::{Caller, Phase, Shared};

/// The timeout of a read, which allows an attempt on the follower and one on the leader.
const TIMEOUT: Duration = Duration::from_millis(800);

pub(crate) async fn run(shared: Arc<Shared>, client: Client) {
    shared.phase(Phase::Working).await;
    let mut caller = Caller::new(&shared, client.with_timeout(TIMEOUT));
    while caller.turn().await {
        // Prefer the register that was written last, because a follower is most likely to lack that
        // write.
        let newest = if caller.chance(3, 4) { shared.written_last() } else { None };
        let key = newest.filter(|key| key.contains("/r/")).unwrap_or_else(|| caller.key('r'));
        if register::get(&caller, &key, ReadLevel::Linearizable, None).await.is_err() {
            caller.breathe().await;
        }
    }
}
