//! One session over several clients that pass its token on. The first client does nearly all the work. The others rest
//! until their maps are out of date, and then read what the first has just written: their token names a partition that
//! they do not know, and their map names one that no longer holds the key.

use std::sync::Arc;

use kontiki_client::Client;
use kontiki_types::{NamespaceId, PartitionId, ReadLevel, key};
use kontiki_workload::{Caller as _, register};

use super::{Caller, Shared};

/// Each learns the new map by its first read, so each has one try at a replica that lags.
const READERS: usize = 3;

pub(super) async fn run(shared: Arc<Shared>) {
    let connect = || shared.connect(shared.plan.seed ^ shared.next_process() << 32);
    let readers = futures::future::join_all((0..READERS).map(|_| connect())).await;
    let writer = connect().await;
    let mut caller = Caller::new(&shared, writer.clone());
    let session = Some(caller.process());
    while caller.turn().await {
        let key = caller.key('r');
        if !register::put(&mut caller, &key, session).await {
            caller.breathe().await;
            continue;
        }
        for reader in readers.iter().filter(|reader| home(reader, &key) != home(&writer, &key)) {
            caller.client = reader.clone();
            // What it has read, the session has seen.
            if register::get(&caller, &key, ReadLevel::AtLeast(writer.token()), session).await.is_ok()
                && let Err(error) = writer.merge_token(&reader.token())
            {
                caller.violated(format!("a token of the same cluster is refused: {error}"));
            }
        }
        caller.client = writer.clone();
    }
}

fn home(client: &Client, key: &str) -> Option<PartitionId> {
    client.map().lookup(&key::internal(NamespaceId::DEFAULT, key.as_bytes())).map(|home| home.id)
}
