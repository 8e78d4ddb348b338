//! Tests the keys that a split or merge moves to another partition. As soon as any replica has
//! applied a split or merge, one client is given the new partition descriptors, as if that replica
//! had rejected its call. That client then writes a moved key. Clients with the old partition map
//! then access that key, and may reach replicas that still believe they own it.
//!
//! - A read with the writer's read token must see the write.
//! - A linearizable read must see the write.
//! - A call to `advance_clock` for the key must advance the clock of the key's new partition.
//! - The retry of an earlier write must get the original response.

use std::sync::Arc;

use futures::future::join_all;
use kontiki_client::{Client, WriteBatch};
use kontiki_types::{
    Error, ErrorKind, NamespaceId, PartitionMap, ReadLevel, RequestId, Version, key,
};
use kontiki_workload::{Caller as _, register};

use super::{Caller, Phase, Shared};
use crate::clock::Wall;
use crate::faults::Kind;

/// How far a partition's clock is advanced. It is far enough that ordinary writes cannot bring the
/// clock to that time while a replica is stalled.
const AHEAD_MS: u64 = 4_000;

/// A write with an explicit request id, and the version from its first response.
struct Once {
    key: String,
    request: RequestId,
    version: Version,
}

pub(super) async fn run(shared: Arc<Shared>) {
    let connect = || shared.connect(shared.plan.seed ^ shared.next_process() << 32);
    let (informed, stale) = futures::join!(
        connect(),
        futures::future::join4(connect(), connect(), connect(), connect())
    );
    let mut maps = shared.newest_map.subscribe();
    let mut before = maps.borrow_and_update().clone();

    // These keys sort between those of the other workloads, outside every range that a caller
    // scans.
    let keys = shared
        .plan
        .letters()
        .into_iter()
        .flat_map(|letter| ['m', 'z'].map(|kind| format!("{letter}/{kind}")));
    let id = shared.next_process();
    let once: Vec<_> = join_all(keys.map(|key| Once::write(&informed, format!("{key}/{id}"))))
        .await
        .into_iter()
        .flatten()
        .collect();

    while maps.changed().await.is_ok() && !shared.is(Phase::Stopping) {
        let now = maps.borrow_and_update().clone();
        let (a, b, c, d) = &stale;
        [a, b, c, d].iter().for_each(|client| client.rpc().learn(&before.partitions));
        informed.rpc().learn(&now.partitions);

        let mut writer = Caller::new(&shared, informed.clone());
        let session = Some(writer.process());
        let registers = shared
            .plan
            .letters()
            .into_iter()
            .flat_map(|letter| (0..shared.plan.keys).map(move |n| format!("{letter}/r/{n}")));
        let moved: Vec<_> = registers.filter(|key| has_moved(key, &before, &now)).collect();
        let key = (!moved.is_empty()).then(|| writer.dice.pick(&moved));
        if let Some(key) = key
            && register::put(&mut writer, key, session).await
        {
            let token = ReadLevel::AtLeast(informed.token());
            let reads = [
                (a, token.clone(), session),
                (b, token, session),
                (c, ReadLevel::Linearizable, None),
            ];
            let reads = reads.map(async |(client, level, session)| {
                register::get(&Caller::new(&shared, client.clone()), key, level, session).await
            });
            let moves_clock = writer.chance(2, 3);
            futures::join!(join_all(reads), async {
                if moves_clock {
                    let _ = move_clock(&shared, d, &informed, key).await;
                }
            });
        }

        join_all(
            once.iter()
                .filter(|once| has_moved(&once.key, &before, &now))
                .map(|once| once.repeat(&shared, &informed)),
        )
        .await;
        before = now;
    }
}

fn has_moved(key: &str, before: &PartitionMap, now: &PartitionMap) -> bool {
    let key = key::internal(NamespaceId::DEFAULT, key.as_bytes());
    before.lookup(&key).map(|home| home.id) != now.lookup(&key).map(|home| home.id)
}

async fn move_clock(
    shared: &Shared,
    stale: &Client,
    informed: &Client,
    key: &str,
) -> Result<(), Error> {
    let to = Version::from_ms(Wall::default().now_ms() + AHEAD_MS);
    stale.rpc().advance_clock(key, to).await?;
    let clock = informed.rpc().clock(key, ReadLevel::Linearizable).await?.value;
    if clock < to {
        shared.violated(format!("the clock of {key} was moved to {to}, and stands at {clock}"));
    }
    Ok(())
}

impl Once {
    fn batch(key: &str) -> WriteBatch {
        WriteBatch::new().if_absent(key).put(key, "once")
    }

    async fn write(client: &Client, key: String) -> Option<Self> {
        let session = client.open_session(key.clone()).await.ok()?.value;
        let request = RequestId { session, sequence: 1, acknowledged_below: 1 };
        let version = client.write_with(Self::batch(&key), Some(request)).await.ok()?.value.version;
        Some(Self { key, request, version })
    }

    async fn repeat(&self, shared: &Shared, client: &Client) {
        let Self { key, request, version } = self;
        // A clock jump can make sessions expire.
        let may_expire = shared.plan.kinds.contains(&Kind::ClockJump);
        match client
            .write_with(Self::batch(key), Some(*request))
            .await
            .map(|again| again.value.version)
        {
            Ok(again) if again != *version => shared
                .violated(format!("{key} was written at {version}, and by its retry at {again}")),
            Err(error)
                if error.kind() == ErrorKind::ConditionFailed
                    || (error.kind() == ErrorKind::Session && !may_expire) =>
            {
                shared.violated(format!(
                    "the retry of the write of {key} does not get its first answer: {error}"
                ));
            }
            _ => {}
        }
    }
}
