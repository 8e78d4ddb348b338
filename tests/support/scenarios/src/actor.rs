//! The task that plays one role of a scenario.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Client;
use tokio::time::sleep;

use crate::{Dice, World};

/// How long an actor pauses after an error.
const AFTER_ERROR: Duration = Duration::from_millis(20);

/// A client with its own random numbers. It makes one call at a time.
pub struct Actor {
    /// Its number, which no other actor of its world has.
    pub id: u64,
    /// The client through which it calls.
    pub client: Client,
    /// Its random numbers.
    pub dice: Dice,
    pub(crate) world: Arc<dyn World>,
    /// A counter that makes every written value unique.
    values: u64,
}

impl Actor {
    /// Creates an actor, whose choices follow from the run's seed and its id.
    pub fn new(world: Arc<dyn World>, client: Client, seed: u64, id: u64) -> Self {
        let dice = Dice::of(seed, &format!("process {id}"));
        Self { id, client, dice, world, values: 0 }
    }

    /// Waits until the next call is due. Returns `false` when the actors are to finish.
    pub(crate) async fn turn(&mut self) -> bool {
        if self.world.is_stopping() {
            return false;
        }

        // Most waits are short, so calls come in bursts.
        let most = self.world.think_ms_max();
        let most = if self.dice.chance(1, 4) { most * 3 } else { most / 2 };
        sleep(Duration::from_millis(self.dice.between(0, most))).await;
        !self.world.is_stopping()
    }

    /// Waits after an error.
    pub(crate) async fn breathe(&self) {
        sleep(AFTER_ERROR).await;
    }

    /// Returns the key prefix of a random initial partition.
    pub fn area(&mut self) -> String {
        self.dice.pick(&self.world.setting().areas).clone()
    }

    /// Returns a value that no other call writes.
    pub(crate) fn value(&mut self) -> String {
        self.values += 1;
        format!("{}-{}", self.id, self.values)
    }
}
