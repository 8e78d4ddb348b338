//! The experiments that measure watchers. Each benchmark configuration writes its own keys, so that
//! it receives no events from the previous one.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::audience::{Audience, Heard};
use super::score::{Sample, Target};
use super::store::{self, At};
use super::writers::{Rows, Writers, stamp};
use super::{Outcome, Plan};
use crate::cluster::Cluster;
use crate::figure::Limit::{self, AtLeast, AtMost};
use crate::usage::Usage;
use crate::workload::VALUE_BYTES;

/// The number of watchers that share one client or channel.
const SHARING: u64 = 10;
/// The puts per second when every watcher receives every put. Both systems keep up with this rate.
const FANNED_RATE: u32 = 20;
/// The polling interval, and the interval between puts while a leader is killed. It determines the
/// precision of the measured outage.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// The time limit for watchers to receive an event.
const HEARD_WITHIN: Duration = Duration::from_secs(30);

/// The results of one benchmark configuration.
pub(super) struct Cell {
    watchers: String,
    pub(super) heard: Heard,
    pub(super) puts_per_second: f64,
    events_per_second: f64,
    cpu: Duration,
}

/// The watchers and the write rate of one benchmark configuration.
struct Load {
    letter: char,
    links: u32,
    each: u64,
    /// The number of key prefixes. Each watcher watches one of them, and so receives `1 / shares`
    /// of the puts.
    shares: u64,
    rate: Option<u32>,
    times_lag: bool,
}

async fn cell(
    plan: &Plan,
    store: &mut Cluster,
    Load { letter, links, each, shares, rate, times_lag }: Load,
) -> Outcome<Cell> {
    let watchers = match (links, each) {
        (1, 1) => "1 watcher".to_owned(),
        (_, 1) => format!("{links} watchers"),
        _ => format!("{} watchers on {links} connections", u64::from(links) * each),
    };

    let listening = store::links(store, links as usize, At::All).await?;
    let rows = Rows { letter, shares, value_bytes: VALUE_BYTES };
    let audience =
        Audience::gather(&listening, each, |number| rows.share(number), times_lag).await?;
    write_to(plan, store, audience, watchers, rows, rate).await
}

/// Writes `rows` during one measurement window, while `audience` watches. `watchers` describes it
/// in words.
pub(super) async fn write_to(
    plan: &Plan,
    store: &mut Cluster,
    mut audience: Audience,
    watchers: String,
    rows: Rows,
    rate: Option<u32>,
) -> Outcome<Cell> {
    let mut writers = Writers::start(&store::for_callers(store).await?, rows, rate);
    sleep(plan.window() / 4).await;
    audience.take()?;

    let began = Instant::now();
    let puts = writers.done()?;
    let used = Usage::of(&store.pids())?;
    sleep(plan.window()).await;

    // On a busy machine, a short measurement window may see no put or event, so extend the window
    // until they occur.
    let mut heard = audience.take()?;
    while writers.done()? == puts || (!audience.is_empty() && heard.events == 0) {
        if began.elapsed() > plan.window() + HEARD_WITHIN {
            return Err(
                format!("no put or no event with {watchers} within {HEARD_WITHIN:?}").into()
            );
        }
        sleep(LOOK_EVERY).await;
        heard.add(&audience.take()?)?;
    }

    let per_second = |count: u64| count as f64 / began.elapsed().as_secs_f64();
    let puts_per_second = per_second(writers.done()? - puts);
    let events_per_second = per_second(heard.events);
    Ok(Cell {
        watchers,
        heard,
        puts_per_second,
        events_per_second,
        cpu: Usage::of(&store.pids())?.since(used).cpu,
    })
}

pub(super) async fn throughput(plan: &Plan, store: &mut Cluster) -> Outcome<Vec<Sample>> {
    let alone = cell(
        plan,
        store,
        Load { letter: 'a', links: 0, each: 0, shares: 1, rate: None, times_lag: false },
    )
    .await?
    .puts_per_second;
    let mut samples =
        vec![Sample::new("puts without watchers", alone, "/s", Target::Own(Limit::None))];
    for (letter, links, each, times) in
        [('b', 1, 1, 3.0), ('c', plan.connections, 1, 2.0), ('d', plan.connections, SHARING, 10.0)]
    {
        let Cell { watchers, puts_per_second, events_per_second, .. } = cell(
            plan,
            store,
            Load { letter, links, each, shares: 1, rate: None, times_lag: false },
        )
        .await?;
        samples.push(Sample::new(
            format!("events to {watchers}"),
            events_per_second,
            "/s",
            Target::TimesEtcd(AtLeast(times)),
        ));
        if each == SHARING {
            let name = format!("puts beside {watchers}");
            samples.push(Sample::new(
                name,
                puts_per_second / alone,
                "of those without",
                Target::Own(AtLeast(0.9)),
            ));
        }
    }
    Ok(samples)
}

pub(super) async fn lag(plan: &Plan, store: &mut Cluster) -> Outcome<Vec<Sample>> {
    let mut samples = Vec::new();
    for (letter, each, times) in [('a', 1, 0.7), ('b', SHARING, 0.2)] {
        let load = Load {
            letter,
            links: plan.connections,
            each,
            shares: 1,
            rate: Some(plan.rate),
            times_lag: each == 1,
        };
        let Cell { watchers, heard, events_per_second, cpu, .. } = cell(plan, store, load).await?;
        for (name, quantile) in [("median", 0.5), ("99 %", 0.99)].into_iter().filter(|_| each == 1)
        {
            let ms = heard.lags.value_at_quantile(quantile) as f64 / 1e3;
            samples.push(Sample::new(
                format!("{name} to {watchers}"),
                ms,
                "ms",
                Target::TimesEtcd(AtMost(0.3)),
            ));
        }
        let us = cpu.as_secs_f64() * 1e6 / heard.events as f64;
        samples.push(Sample::new(
            format!("processor time of an event to {watchers}"),
            us,
            "us",
            Target::TimesEtcd(AtMost(times)),
        ));
        let share = 100.0 * events_per_second
            / (f64::from(plan.rate) * f64::from(plan.connections) * each as f64);
        samples.push(Sample::new(
            format!("events that {watchers} heard"),
            share,
            "% of those due",
            Target::Own(Limit::None),
        ));
    }
    Ok(samples)
}

/// Measures the median delay with ten watchers per connection, both when all receive the same few
/// puts and when each watches its own keys.
pub(super) async fn delays(plan: &Plan, store: &mut Cluster) -> Outcome<Vec<Sample>> {
    let mut samples = Vec::new();
    let links = plan.connections;
    let loads = [
        ('w', 1, FANNED_RATE, "of one prefix"),
        ('x', u64::from(links) * SHARING, plan.rate, "of a prefix each"),
    ];
    for (letter, shares, rate, what) in loads {
        let load = Load { letter, links, each: SHARING, shares, rate: Some(rate), times_lag: true };
        let Cell { watchers, heard, .. } = cell(plan, store, load).await?;
        let name = format!("median to {watchers}, {what}");
        let ms = heard.lags.value_at_quantile(0.5) as f64 / 1e3;
        samples.push(Sample::new(name, ms, "ms", Target::TimesEtcd(AtMost(2.0))));
    }
    Ok(samples)
}

/// Measures the gap in events when the leader is killed. etcd's callers and watchers are connected
/// to the surviving nodes, whereas Kontiki's may have to reconnect.
pub(super) async fn silence(store: &mut Cluster) -> Outcome<Vec<Sample>> {
    let rows = Rows { letter: 'a', shares: 1, value_bytes: VALUE_BYTES };
    let listening = store::links(store, 6, At::Followers).await?;
    let mut audience = Audience::gather(&listening, 1, |_| rows.letter.into(), false).await?;
    let _writers =
        Writers::regardless(store::links(store, 2, At::Followers).await?, rows, LOOK_EVERY);
    silence_until_news(&mut audience).await?;
    let leader = store.leader().await?;
    store.children.kill(leader)?;
    let ms = silence_until_news(&mut audience).await? as f64 / 1e3;
    Ok(vec![Sample::new(
        "longest, when the leader is killed",
        ms,
        "ms",
        Target::TimesEtcd(AtMost(0.3)),
    )])
}

/// Waits until every `Link` (client or channel) has received the event of a put that was scheduled
/// after this call. Returns the longest gap between events until then, in microseconds.
async fn silence_until_news(audience: &mut Audience) -> Outcome<u64> {
    let began = Instant::now();
    let mut heard = audience.take()?;
    while heard.newest <= stamp(began) {
        if began.elapsed() > HEARD_WITHIN {
            return Err(format!("a watcher has heard nothing new for {HEARD_WITHIN:?}").into());
        }
        sleep(LOOK_EVERY).await;
        heard.add(&audience.take()?)?;
    }
    Ok(heard.silence)
}
