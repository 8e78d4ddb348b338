//! Checks the expiry of keys. Each iteration writes three keys: a leased key in the lease's own
//! partition (its home key), a key with the same lease in a random partition, and a key with a TTL.
//! It renews the lease for a while or not at all, and reads the keys until all have expired.
//!
//! A read that *returns* before a key's earliest allowed expiry must find the key. A slow machine
//! can therefore hide a violation, but cannot cause a false one.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::{Client, Lease, WriteBatch};
use tokio::time::{Instant, sleep};

use super::{AFTER_ERROR, Case};
use crate::dice::Dice;

pub(super) const PROMISE: &str = "A lease or a timed key ends, and never early";
pub(super) const COUNTED: &[&str] = &[ENDED, READS, RENEWED];
const ENDED: &str = "keys seen to end";
const READS: &str = "reads that had to find one";
const RENEWED: &str = "of them only by renewals";

const TTL_MS: (u64, u64) = (600, 2_500);
const LOOK_EVERY: Duration = Duration::from_millis(100);

pub(super) async fn hold(case: Arc<Case>, client: Client, number: u64, mut dice: Dice) {
    let mut has_finished_one = false;
    for turn in 0_u64.. {
        if has_finished_one && case.stops() {
            return;
        }
        let keys = ["own", "other", "timed"]
            .map(|name| format!("{}w/{number}-{turn}-{name}", dice.pick(&case.letters)));
        let ttl = Duration::from_millis(dice.between(TTL_MS.0, TTL_MS.1));
        let lease = client.new_lease(keys[0].clone(), ttl);
        let sent = Instant::now();
        let leased = WriteBatch::new().put_with(&lease, keys[0].clone(), "x").put_with(
            &lease,
            keys[1].clone(),
            "x",
        );
        if client.write(leased.put_for(ttl, keys[2].clone(), "x")).await.is_err() {
            sleep(AFTER_ERROR).await;
            continue;
        }
        let turn = Turn { case: &case, client: &client, sent, ttl };
        turn.see_out(keys, lease, ttl * dice.below(3) as u32).await;
        has_finished_one = true;
    }
}

struct Turn<'a> {
    case: &'a Case,
    client: &'a Client,
    sent: Instant,
    ttl: Duration,
}

impl Turn<'_> {
    async fn see_out(&self, keys: [String; 3], lease: Lease, kept_for: Duration) {
        let Self { case, client, sent, ttl } = *self;
        let mut left = keys.into_iter().zip([true, true, false]).collect::<Vec<_>>();
        let mut lease = Some(lease);
        while !left.is_empty() {
            lease.take_if(|_| sent.elapsed() >= kept_for || case.stops());
            sleep(LOOK_EVERY).await;

            for (key, is_leased) in std::mem::take(&mut left) {
                let Ok(row) = client.get(key.clone()).await else {
                    left.push((key, is_leased));
                    continue;
                };

                // The 1% margin allows for clock drift.
                let is_young = sent.elapsed() < ttl - ttl / 100;
                let is_held = lease.as_ref().is_some_and(|it| is_leased && !it.is_in_doubt());
                case.count(READS, usize::from(is_young || is_held));
                case.count(RENEWED, usize::from(!is_young && is_held));

                match row {
                    Some(_) => left.push((key, is_leased)),
                    None if is_young => case.wrong(format!(
                        "`{key}` is gone {:.2?} after it was sent with a TTL of {ttl:?}",
                        sent.elapsed()
                    )),
                    None if is_held => case.wrong(format!(
                        "`{key}` is gone, while its holder relies on a renewal for {ttl:?}"
                    )),
                    None => case.count(ENDED, 1),
                }
            }
        }
    }
}
