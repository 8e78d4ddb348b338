//! Splits and merges partitions at keys that the clients use, concurrently with all faults and for
//! the whole run. The cluster may refuse a split or merge during faults, but splits and merges must
//! work once all faults are healed.

use std::convert::Infallible;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_types::{Bytes, Error, NamespaceId, PartitionMap, key};
use tokio::time::{Instant, sleep};

use crate::dice::Dice;
use crate::record::Record;
use crate::workload::Load;

/// The minimum and maximum pause between attempts.
const RESTS_MS: (u64, u64) = (100, 1_200);
/// The timeout of one attempt.
const ATTEMPT: Duration = Duration::from_secs(4);

/// The task that splits and merges partitions.
#[derive(Debug)]
pub struct Reshaper {
    client: Client,
    load: Load,
    record: Record,
    dice: Dice,
    splits: u64,
    merges: u64,
    failed: u64,
}

impl Reshaper {
    /// Creates the task. `client` must be unaffected by faults.
    pub fn new(client: &Client, load: &Load, record: &Record, seed: u64) -> Self {
        let client = client.with_timeout(ATTEMPT);
        let dice = Dice::of(seed, "splits and merges");
        Self {
            client,
            load: load.clone(),
            record: record.clone(),
            dice,
            splits: 0,
            merges: 0,
            failed: 0,
        }
    }

    /// Keeps the number of partitions between the initial number and about twice that, until the
    /// future is dropped.
    pub async fn run(&mut self) -> Infallible {
        loop {
            sleep(Duration::from_millis(self.dice.between(RESTS_MS.0, RESTS_MS.1))).await;
            let cuts = cuts(&self.client.map());
            let more = (cuts.len() as u64 + 1).saturating_sub(self.load.partitions);
            let done = if self.dice.below(self.load.partitions + 2) < more {
                let at = self.dice.pick(&cuts).clone();
                self.merge(at).await
            } else {
                let at = self.load.used_key(self.record.now_us(), &mut self.dice);
                self.split(at.into()).await
            };
            self.failed += u64::from(done.is_err());
        }
    }

    /// Checks that one more split and merge succeed.
    ///
    /// # Errors
    /// The last error, if they do not succeed in time.
    pub async fn works_again(&mut self, within: Duration) -> Result<(), String> {
        let until = Instant::now() + within;
        let at = Bytes::from_static(b"ar/last");
        loop {
            let both = async {
                self.split(at.clone()).await?;
                self.merge(at.clone()).await
            };
            match both.await {
                Ok(()) => return Ok(()),
                Err(error) if Instant::now() > until => {
                    return Err(format!(
                        "no split and merge within {within:?} after everything was repaired: \
                         {error}"
                    ));
                }
                Err(_) => sleep(Duration::from_millis(RESTS_MS.0)).await,
            }
        }
    }

    /// Returns the number of splits and merges so far.
    pub fn changes(&self) -> u64 {
        self.splits + self.merges
    }

    /// Returns a summary of the splits, merges and failed attempts.
    pub fn note(&self) -> String {
        let Self { splits, merges, failed, .. } = self;
        format!(
            "the operator made {splits} splits and {merges} merges; {failed} attempts were refused \
             or took too long"
        )
    }

    async fn split(&mut self, at: Bytes) -> Result<(), Error> {
        self.splits += u64::from(self.client.split_at(at).await?.changed);
        Ok(())
    }

    async fn merge(&mut self, at: Bytes) -> Result<(), Error> {
        self.merges += u64::from(self.client.merge_at(at).await?.changed);
        Ok(())
    }
}

/// Returns the user keys at which the partitions of the default namespace begin.
fn cuts(map: &PartitionMap) -> Vec<Bytes> {
    let starts =
        map.partitions.iter().filter_map(|partition| key::split_internal(&partition.range.start));
    starts
        .filter(|(id, user)| *id == NamespaceId::DEFAULT && !user.is_empty())
        .map(|(_, user)| Bytes::copy_from_slice(user))
        .collect()
}
