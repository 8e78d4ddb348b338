//! The workload of the large simulation. Each partition has one key, with one writer, so every read
//! has one right answer.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki_client::{Client, ClientOptions};
use kontiki_testing::SimulatedDial;
use kontiki_testing::dice::Dice;
use kontiki_testing::machines::Ended;
use tokio::time::{Instant, sleep};

/// The mean pause between two writes of a key. A write keeps its group active for 5 s, so most
/// groups are quiescent.
const PAUSE_MS: u64 = 100_000;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the first key of a partition.
pub(super) fn key(partition: usize) -> String {
    format!("{partition:04}")
}

/// What the callers share with the scenario.
#[derive(Default)]
pub(super) struct Callers {
    /// Tells the callers to read their keys a last time.
    pub(super) is_stopping: Cell<bool>,
    pub(super) has_finished: Cell<bool>,
    pub(super) calls: Cell<u64>,
    pub(super) slowest: Cell<Duration>,
}

impl Callers {
    pub(super) async fn run(
        self: Rc<Self>,
        seed: u64,
        addresses: Vec<String>,
        partitions: usize,
    ) -> Ended {
        let options = ClientOptions { seed: Some(seed), ..ClientOptions::default() };
        let client = Client::connect_by(Arc::new(SimulatedDial), addresses, options)
            .await?
            .with_timeout(TIMEOUT);
        try_join_all(
            (0..partitions).map(|partition| self.overwrite(&client, seed, key(partition))),
        )
        .await?;
        self.has_finished.set(true);
        Ok(())
    }

    async fn overwrite(&self, client: &Client, seed: u64, key: String) -> Ended {
        let mut dice = Dice::of(seed, &key);
        while !self.is_stopping.get() {
            let value = dice.any().to_string();
            self.timed(client.put(key.clone(), value.clone())).await?;
            let due = Instant::now() + Duration::from_millis(dice.below(2 * PAUSE_MS));
            while Instant::now() < due && !self.is_stopping.get() {
                sleep((due - Instant::now()).min(Duration::from_secs(1))).await;
            }
            let found = self.timed(client.get(key.clone())).await?.map(|row| row.value);
            if found.as_deref() != Some(value.as_bytes()) {
                return Err(format!(
                    "the key {key} was set to {value}, but a read returned {found:?}"
                )
                .into());
            }
        }
        Ok(())
    }

    async fn timed<T>(&self, call: impl IntoFuture<Output = T>) -> T {
        let since = Instant::now();
        let result = call.await;
        self.calls.set(self.calls.get() + 1);
        self.slowest.set(self.slowest.get().max(since.elapsed()));
        result
    }
}
