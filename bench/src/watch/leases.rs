//! The experiments that measure leases and locks.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki_client::{Lease, WriteBatch};
use kontiki_recipes::Lock;
use tokio::time::{Instant, interval, sleep, sleep_until};

use super::audience::end_of;
use super::score::{Sample, Target};
use super::store::{self, At, Link};
use super::writers::CALLERS;
use super::{Outcome, Plan};
use crate::cluster::Cluster;
use crate::connection::etcd_v3::kv_client::KvClient;
use crate::connection::etcd_v3::lease_client::LeaseClient;
use crate::connection::etcd_v3::lock_client::LockClient;
use crate::connection::etcd_v3::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LockRequest, PutRequest, UnlockRequest,
};
use crate::figure::Limit::{AtLeast, AtMost};
use crate::usage::Usage;

/// The interval for polling the remaining keys.
const LOOK_EVERY: Duration = Duration::from_millis(25);
/// The time limit for leases to expire after their TTL.
const GONE_WITHIN: Duration = Duration::from_secs(120);
/// The number of groups in which etcd's leases are renewed, one group after another.
const RENEWAL_GROUPS: u32 = 32;
/// The TTL of the lease that all etcd locks share. It is longer than any measurement.
const SESSION_SECONDS: i64 = 3600;

enum Granted {
    /// A Kontiki lease, which is renewed until it is dropped.
    Kontiki(#[expect(dead_code, reason = "held, not read")] Lease),
    Etcd(i64),
}

/// Grants a lease with one key.
async fn grant(link: &Link, key: String, seconds: u32) -> Outcome<Granted> {
    let value = Bytes::from_static(b"10.0.0.7:9000");
    match link {
        Link::Kontiki(client) => {
            let lease = client.new_lease(key.clone(), Duration::from_secs(seconds.into()));
            client.write(WriteBatch::new().put_with(&lease, key, value)).await?;
            Ok(Granted::Kontiki(lease))
        }
        Link::Etcd(channel) => {
            let asked = LeaseGrantRequest { ttl: seconds.into(), id: 0 };
            let lease = LeaseClient::new(channel.clone()).lease_grant(asked).await?.into_inner().id;
            KvClient::new(channel.clone())
                .put(PutRequest { lease, ..PutRequest::new(key.into(), value) })
                .await?;
            Ok(Granted::Etcd(lease))
        }
    }
}

/// Renews etcd's leases every third of their TTL over one stream, as etcd's own client does.
/// Returns only on an error.
async fn keep(link: &Link, granted: &[Granted], ttl: Duration) -> Outcome<()> {
    let Link::Etcd(channel) = link else { return std::future::pending().await };
    let ids: Vec<_> = granted
        .iter()
        .filter_map(|it| if let Granted::Etcd(id) = it { Some(*id) } else { None })
        .collect();
    let groups: Vec<_> =
        ids.chunks(ids.len().div_ceil(RENEWAL_GROUPS as usize)).map(<[_]>::to_vec).collect();
    let ticks = stream::unfold(interval(ttl / 3 / groups.len() as u32), async |mut ticks| {
        Some((ticks.tick().await, ticks))
    });
    let due = ticks
        .zip(stream::iter(groups.into_iter().cycle()))
        .flat_map(|(_, group)| stream::iter(group));
    let mut client = LeaseClient::new(channel.clone());
    let mut answers = client
        .lease_keep_alive(due.map(|id| LeaseKeepAliveRequest { id }).boxed())
        .await?
        .into_inner();
    while answers.message().await?.is_some() {}
    Err("etcd has ended the stream of renewals".into())
}

/// Measures leases that are left to expire, and then the same number that are kept alive for one
/// TTL.
pub(super) async fn many(plan: &Plan, store: &mut Cluster) -> Outcome<Vec<Sample>> {
    let links = store::for_callers(store).await?;
    let ttl = Duration::from_secs(plan.ttl.into());
    let count = plan.leases;
    let grants = |prefix: &'static str| {
        let one = move |(number, link)| grant(link, format!("{prefix}{number:06}"), plan.ttl);
        stream::iter((0..count).zip(links.iter().cycle())).map(one).buffer_unordered(CALLERS)
    };
    let left = async |prefix: &'static str, most| {
        links[0].connection().scan((prefix.into(), end_of(prefix)), most).await
    };

    grants("ending/").try_for_each(async |_| Ok(())).await?;
    let over = Instant::now() + ttl;
    sleep_until(over).await;
    while left("ending/", 1).await?.0 > 0 {
        if over.elapsed() > GONE_WITHIN {
            return Err(
                format!("leased keys are still there {GONE_WITHIN:?} after their time").into()
            );
        }
        sleep(LOOK_EVERY).await;
    }
    let late = over.elapsed().as_secs_f64();

    let granted: Vec<_> = grants("kept/").try_collect().await?;
    let counted = async {
        let used = Usage::of(&store.pids())?;
        sleep(ttl).await;
        Outcome::Ok((Usage::of(&store.pids())?.since(used).cpu, left("kept/", count).await?.0))
    };
    let (cpu, kept) = tokio::select! {
        counted = counted => counted?,
        Err(error) = keep(&links[0], &granted, ttl) => return Err(error),
    };
    let busy = cpu.as_secs_f64() * 1e3 / ttl.as_secs_f64();
    Ok(vec![
        Sample::new(
            format!("{count} are gone after the last TTL"),
            late,
            "s",
            Target::TimesEtcd(AtMost(0.1)),
        ),
        Sample::new(
            format!("processor time to keep {count}"),
            busy,
            "ms/s",
            Target::TimesEtcd(AtMost(1.0)),
        ),
        Sample::new("kept", kept as f64, "leases", Target::Own(AtLeast(count.into()))),
    ])
}

/// Measures one caller's lock throughput. Each Kontiki lock has its own lease, whereas etcd's locks
/// share one, as in an etcd client session.
pub(super) async fn lock(plan: &Plan, store: &mut Cluster) -> Outcome<Vec<Sample>> {
    let rate = match store::links(store, 1, At::Leader).await?.remove(0) {
        Link::Kontiki(client) => {
            let lock = Lock::new(&client, "lock");
            per_second(plan, async || Ok(lock.acquire().await?.release().await?)).await?
        }
        Link::Etcd(channel) => {
            let lease = LeaseClient::new(channel.clone())
                .lease_grant(LeaseGrantRequest { ttl: SESSION_SECONDS, id: 0 })
                .await?
                .into_inner()
                .id;
            let mut locks = LockClient::new(channel);
            let turn = async || {
                let key =
                    locks.lock(LockRequest { name: "lock".into(), lease }).await?.into_inner().key;
                Ok(locks.unlock(UnlockRequest { key }).await.map(drop)?)
            };
            per_second(plan, turn).await?
        }
    };
    Ok(vec![Sample::new("taken and released", rate, "/s", Target::TimesEtcd(AtLeast(3.0)))])
}

async fn per_second(plan: &Plan, mut turn: impl AsyncFnMut() -> Outcome<()>) -> Outcome<f64> {
    let mut rate = 0.0;
    for time in [plan.window() / 4, plan.window()] {
        let began = Instant::now();
        let mut turns = 0_u32;
        while began.elapsed() < time {
            turn().await?;
            turns += 1;
        }
        rate = f64::from(turns) / began.elapsed().as_secs_f64();
    }
    Ok(rate)
}
