//! Measures Kontiki's etcd-compatible API. Callers are first spread over all nodes, as a client that knows all endpoints would
//! spread them, and then all connect to the leader.

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::score::{Sample, Target};
use super::store::{At, ETCD_CONNECTIONS, Link, Store};
use super::writers::CALLERS;
use super::{Outcome, Plan, events};
use crate::connection::etcd_v3::RangeRequest;
use crate::connection::etcd_v3::kv_client::KvClient;
use crate::figure::Limit::{AtLeast, AtMost};
use crate::size::cluster::await_quiet;
use crate::usage::Usage;
use crate::workload::{Source, VALUE_BYTES, key, mix};

/// The number of keys that puts choose from. For reads, each caller repeatedly reads one key of its own.
const KEYS: u64 = 100_000;
/// The size of the values in a store with millions of keys.
const SMALL_VALUE_BYTES: usize = 16;
/// The number of puts per transaction when a store is filled, which is the default limit of both systems.
const BATCH_KEYS: u64 = 128;
/// The number of keys per page of a list, as in Kubernetes.
const PAGE_KEYS: i64 = 500;

/// The keys that puts choose from.
#[derive(Clone, Copy)]
struct Keys {
    count: u64,
    value_bytes: usize,
}

impl Keys {
    fn value(self, pool: &Bytes, dice: u64) -> Bytes {
        let at = dice as usize % (pool.len() - self.value_bytes);
        pool.slice(at..at + self.value_bytes)
    }
}

/// Measures the calls per second of either puts or linearizable single-key `Range` calls.
async fn per_second(plan: &Plan, links: &[Link], pool: &Bytes, keys: Keys, puts: bool) -> Outcome<f64> {
    let from = Instant::now() + plan.window() / 4;
    let until = from + plan.window();
    let caller = |(number, link): (u64, &Link)| {
        let mut connection = link.connection();
        let pool = pool.clone();
        tokio::spawn(async move {
            let mut done = 0_u32;
            let own = key(number);
            connection.put(own.clone(), keys.value(&pool, 0)).await?;

            let mut dice = number;
            while Instant::now() < until || done == 0 {
                dice = mix(dice);
                if puts {
                    connection.put(key(dice % keys.count), keys.value(&pool, dice)).await?;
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

pub(super) async fn measure(plan: &Plan, store: &mut Store) -> Outcome<Vec<Sample>> {
    let mut samples = Vec::new();
    let pool = Source::pool(1);
    for (at, place) in [(At::All, "all nodes"), (At::Leader, "the leader")] {
        let links = store.links(ETCD_CONNECTIONS, at).await?;
        for (what, puts, times) in [("puts", true, 1.5), ("ranges", false, 2.5)] {
            let rate = per_second(plan, &links, &pool, Keys { count: KEYS, value_bytes: VALUE_BYTES }, puts).await?;
            samples.push(Sample::new(format!("{what} at {place}"), rate, "/s", Target::TimesEtcd(AtLeast(times))));
        }
    }
    samples.extend(events::delays(plan, store).await?);
    Ok(samples)
}

/// Writes all keys, and waits for the background work that these writes cause.
async fn fill(store: &mut Store, pool: &Bytes, keys: Keys) -> Outcome<()> {
    let links = store.links(ETCD_CONNECTIONS, At::Leader).await?;
    let load = async |(number, link): (usize, &Link)| {
        let mut connection = link.connection();
        for batch in (0..keys.count.div_ceil(BATCH_KEYS)).skip(number).step_by(ETCD_CONNECTIONS) {
            let numbers = batch * BATCH_KEYS..keys.count.min((batch + 1) * BATCH_KEYS);
            let rows: Vec<_> = numbers.map(|number| (key(number), keys.value(pool, mix(number)))).collect();
            connection.put_all(&rows).await?;
        }
        Outcome::Ok(())
    };
    try_join_all(links.iter().enumerate().map(&load)).await?;
    if keys.count >= KEYS {
        await_quiet(&store.pids()).await?;
    }
    Ok(())
}

/// Measures how fast one caller lists all keys in pages, at the revision of the first page.
pub(super) async fn list(plan: &Plan, store: &mut Store) -> Outcome<Vec<Sample>> {
    fill(store, &Source::pool(1), Keys { count: plan.listed, value_bytes: VALUE_BYTES }).await?;
    let Some(Link::Etcd(channel)) = store.links(1, At::Leader).await?.pop() else { return Err("no etcd client".into()) };
    let mut client = KvClient::new(channel);
    let all = Bytes::from_static(&[0]);
    let mut asked = RangeRequest { key: all.clone(), range_end: all, limit: PAGE_KEYS, ..Default::default() };

    let began = Instant::now();
    let mut listed = 0;
    loop {
        let page = client.range(asked.clone()).await?.into_inner();
        listed += page.kvs.len() as u64;
        let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
        asked.key = kontiki::key::successor(&last.key);
        if asked.revision == 0 {
            asked.revision = page.header.as_ref().ok_or("a page has no header")?.revision;
        }
    }

    let rate = listed as f64 / began.elapsed().as_secs_f64();
    if listed != plan.listed {
        return Err(format!("{listed} of {} keys were listed", plan.listed).into());
    }

    Ok(vec![Sample::new(
        format!("keys listed of {listed}, in pages of {PAGE_KEYS}"),
        rate,
        "/s",
        Target::TimesEtcd(AtLeast(2.0)),
    )])
}

/// Measures puts that overwrite random keys of a large store, and then the servers' resident memory.
pub(super) async fn many_keys(plan: &Plan, store: &mut Store) -> Outcome<Vec<Sample>> {
    let pool = Source::pool(1);
    let keys = Keys { count: plan.keys, value_bytes: SMALL_VALUE_BYTES };
    fill(store, &pool, keys).await?;
    let rate = per_second(plan, &store.links(ETCD_CONNECTIONS, At::Leader).await?, &pool, keys, true).await?;
    let megabytes = Usage::of(&store.pids())?.resident_bytes as f64 / 1e6;
    Ok(vec![
        Sample::new(format!("puts among {} keys", keys.count), rate, "/s", Target::TimesEtcd(AtLeast(5.0))),
        Sample::new("memory of three nodes", megabytes, "MB", Target::TimesEtcd(AtMost(0.2))),
    ])
}
