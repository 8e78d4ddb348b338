//! Measures Kontiki's etcd-compatible API. Callers are first spread over all nodes, as a client
//! that knows all endpoints would spread them, and then all connect to the leader.

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::score::{Sample, Target};
use super::store::{self, At, ETCD_CONNECTIONS, Link};
use super::writers::CALLERS;
use super::{Outcome, Plan, events};
use crate::cluster::Cluster;
use crate::figure::Limit::AtLeast;
use crate::workload::{Source, VALUE_BYTES, key, mix};

/// The number of keys that puts choose from. For reads, each caller repeatedly reads one key of its
/// own.
const KEYS: u64 = 100_000;

/// Returns a value from a random place of the pool.
fn value(pool: &Bytes, dice: u64) -> Bytes {
    let at = dice as usize % (pool.len() - VALUE_BYTES);
    pool.slice(at..at + VALUE_BYTES)
}

/// Measures the calls per second of either puts or linearizable single-key `Range` calls.
async fn per_second(plan: &Plan, links: &[Link], pool: &Bytes, puts: bool) -> Outcome<f64> {
    let from = Instant::now() + plan.window() / 4;
    let until = from + plan.window();
    let caller = |(number, link): (u64, &Link)| {
        let mut connection = link.connection();
        let pool = pool.clone();
        tokio::spawn(async move {
            let mut done = 0_u32;
            let own = key(number);
            connection.put(own.clone(), value(&pool, 0)).await?;

            let mut dice = number;
            while Instant::now() < until || done == 0 {
                dice = mix(dice);
                if puts {
                    connection.put(key(dice % KEYS), value(&pool, dice)).await?;
                } else {
                    connection.get(own.clone()).await?.ok_or("a key that was put is absent")?;
                }
                done += u32::from(Instant::now() >= from);
            }
            Outcome::Ok(done)
        })
    };
    let done = try_join_all((0..).zip(links.iter().cycle().take(CALLERS)).map(caller)).await?;
    Ok(f64::from(done.into_iter().sum::<Outcome<u32>>()?) / from.elapsed().as_secs_f64())
}

pub(super) async fn measure(plan: &Plan, store: &mut Cluster) -> Outcome<Vec<Sample>> {
    let mut samples = Vec::new();
    let pool = Source::pool(1);
    for (at, place) in [(At::All, "all nodes"), (At::Leader, "the leader")] {
        let links = store::links(store, ETCD_CONNECTIONS, at).await?;
        for (what, puts, times) in [("puts", true, 1.5), ("ranges", false, 2.5)] {
            let rate = per_second(plan, &links, &pool, puts).await?;
            samples.push(Sample::new(
                format!("{what} at {place}"),
                rate,
                "/s",
                Target::TimesEtcd(AtLeast(times)),
            ));
        }
    }
    samples.extend(events::delays(plan, store).await?);
    Ok(samples)
}
