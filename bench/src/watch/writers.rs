//! Callers that write the watched keys. Each value begins with the time for which its put was
//! scheduled.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep_until};

use super::Outcome;
use super::store::Link;
use crate::workload::{Source, mix};

/// The number of concurrent callers.
pub(super) const CALLERS: usize = 64;

static BEGAN: LazyLock<Instant> = LazyLock::new(Instant::now);
static POOL: LazyLock<Bytes> = LazyLock::new(|| Source::pool(1));

/// Converts an instant to the microsecond timestamp that values carry.
pub(super) fn stamp(at: Instant) -> u64 {
    at.saturating_duration_since(*BEGAN).as_micros() as u64
}

/// Returns the timestamp at the start of a value.
pub(super) fn stamp_of(value: &[u8]) -> u64 {
    value.first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
}

/// The keys and values to write.
#[derive(Clone, Copy)]
pub(super) struct Rows {
    /// The first byte of all keys.
    pub(super) letter: char,
    /// The number of prefixes that the keys cycle through.
    pub(super) shares: u64,
    pub(super) value_bytes: usize,
}

impl Rows {
    /// Returns the key prefix with index `number`, modulo the number of prefixes.
    pub(super) fn share(self, number: u64) -> String {
        format!("{}{:04}/", self.letter, number % self.shares)
    }

    async fn put(self, link: &Link, number: u64, due: Instant) -> Result<(), String> {
        let from = mix(number) as usize % (POOL.len() - self.value_bytes);
        let value = [&stamp(due).to_be_bytes(), &POOL[from + 8..from + self.value_bytes]].concat();
        link.connection()
            .put(format!("{}{number:010}", self.share(number)).into(), value.into())
            .await
    }
}

/// Callers that run until they are dropped.
pub(super) struct Writers {
    callers: JoinSet<Outcome<()>>,
    done: Arc<AtomicU64>,
}

impl Writers {
    /// Puts in a closed loop, or `rate` times a second as far as the callers can keep up.
    pub(super) fn start(links: &[Link], rows: Rows, rate: Option<u32>) -> Self {
        let mut callers = JoinSet::new();
        let done = Arc::<AtomicU64>::default();
        let next = Arc::<AtomicU64>::default();
        let began = Instant::now().max(*BEGAN);
        for link in links.iter().cycle().take(CALLERS) {
            let link = link.clone();
            let done = Arc::clone(&done);
            let next = Arc::clone(&next);
            callers.spawn(async move {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let due = rate.map(|rate| began + Duration::from_secs(number) / rate);
                    if let Some(due) = due.filter(|due| *due > Instant::now()) {
                        sleep_until(due).await;
                    }
                    rows.put(&link, number, due.unwrap_or_else(Instant::now)).await?;
                    done.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        Self { callers, done }
    }

    /// Sends a put over each of `links` at a fixed interval, without waiting for responses, and
    /// ignores errors.
    pub(super) fn regardless(links: Vec<Link>, rows: Rows, every: Duration) -> Self {
        let mut callers = JoinSet::new();
        callers.spawn(async move {
            let mut puts = JoinSet::new();
            let mut ticks = interval(every);
            let mut number = 0;
            loop {
                let due = ticks.tick().await;
                for link in links.clone() {
                    number += 1;
                    puts.spawn(async move { rows.put(&link, number, due).await });
                }
            }
        });
        Self { callers, done: Arc::default() }
    }

    /// Returns the number of puts acknowledged so far, or an error if one has failed.
    pub(super) fn done(&mut self) -> Outcome<u64> {
        self.callers.try_join_next().transpose()?.transpose()?;
        Ok(self.done.load(Ordering::Relaxed))
    }
}
