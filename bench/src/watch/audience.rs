//! Watchers of Kontiki or etcd. The watchers on one `Link` (a client or channel) share a stream, as
//! the watchers in one application process would.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hdrhistogram::Histogram;
use kontiki_client::{Client, Update, WatchOptions};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Outcome;
use super::store::Link;
use super::writers::{stamp, stamp_of};
use crate::connection::etcd_v3::watch_client::WatchClient;
use crate::connection::etcd_v3::watch_request::RequestUnion;
use crate::connection::etcd_v3::{WatchCreateRequest, WatchRequest};

/// A watch stream that yields the timestamps of each message's events.
type Feed = BoxStream<'static, Outcome<Vec<u64>>>;

/// Returns an exclusive end key for an ASCII prefix.
pub(super) fn end_of(prefix: &str) -> Bytes {
    [prefix.as_bytes(), &[u8::MAX]].concat().into()
}

/// Starts a watch of Kontiki, and returns once it has caught up.
async fn feed(client: &Client, options: WatchOptions) -> Outcome<Feed> {
    let mut watch = client.watch(options);
    while watch.next().await.ok_or("a watch has ended")??.age.is_none() {}
    let stamps = |update: Update| {
        update.events.iter().filter_map(|it| it.value.as_deref()).map(stamp_of).collect()
    };
    Ok(watch.map_ok(stamps).err_into().boxed())
}

/// Starts a watch of each prefix, and returns once the servers have registered all of them.
async fn feeds(link: &Link, prefixes: Vec<String>) -> Outcome<Vec<Feed>> {
    match link {
        Link::Kontiki(client) => {
            let begin = |prefix: String| feed(client, WatchOptions::prefix(prefix));
            futures::future::try_join_all(prefixes.into_iter().map(begin)).await
        }
        Link::Etcd(channel) => {
            let create = |prefix: &String| WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                    key: prefix.clone().into(),
                    range_end: end_of(prefix),
                    ..Default::default()
                })),
            };
            let requests = stream::iter(prefixes.iter().map(create).collect::<Vec<_>>())
                .chain(stream::pending());
            let mut client =
                WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
            let mut answers = client.watch(requests).await?.into_inner();
            for _ in &prefixes {
                answers
                    .message()
                    .await?
                    .filter(|answer| answer.created)
                    .ok_or("etcd has not begun a watch")?;
            }

            let stamps = answers.map(|answer| match answer? {
                answer if answer.canceled => {
                    Err(format!("etcd has ended a watch: {}", answer.cancel_reason).into())
                }
                answer => Ok(answer
                    .events
                    .iter()
                    .filter_map(|it| it.kv.as_ref())
                    .map(|row| stamp_of(&row.value))
                    .collect()),
            });
            Ok(vec![stamps.boxed()])
        }
    }
}

/// Statistics on the events that watchers received. Times are in microseconds.
pub(super) struct Heard {
    pub(super) events: u64,
    /// The delays from the scheduled time of each put until its event was received.
    pub(super) lags: Histogram<u64>,
    /// The longest time between two events on the same client or channel (`Link`).
    pub(super) silence: u64,
    /// The timestamp of the newest event received. With several `Link`s, it is the minimum of their
    /// newest timestamps.
    pub(super) newest: u64,
    last_at: Option<u64>,
}

impl Heard {
    fn new() -> Outcome<Self> {
        Ok(Self { events: 0, lags: Histogram::new(2)?, silence: 0, newest: 0, last_at: None })
    }

    /// Merges in the statistics of a later period of the same watchers.
    pub(super) fn add(&mut self, later: &Self) -> Outcome<()> {
        self.events += later.events;
        self.silence = self.silence.max(later.silence);
        self.newest = later.newest;
        Ok(self.lags.add(&later.lags)?)
    }

    fn note(&mut self, stamps: &[u64], times_lag: bool) -> Outcome<()> {
        let Some(newest) = stamps.last() else { return Ok(()) };
        let now = stamp(Instant::now());
        self.events += stamps.len() as u64;
        self.silence =
            self.silence.max(self.last_at.replace(now).map_or(0, |last| now.saturating_sub(last)));
        self.newest = self.newest.max(*newest);
        Ok(stamps
            .iter()
            .filter(|_| times_lag)
            .try_for_each(|due| self.lags.record(now.saturating_sub(*due)))?)
    }
}

fn lock(heard: &Mutex<Heard>) -> MutexGuard<'_, Heard> {
    heard.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Watchers that read until they are dropped.
pub(super) struct Audience {
    readers: JoinSet<Outcome<()>>,
    /// The statistics of each `Link` (client or channel).
    heard: Vec<Arc<Mutex<Heard>>>,
}

impl Audience {
    /// Starts `each` watchers on every client or channel in `links`. `prefix` maps a watcher's
    /// index to the prefix that it watches.
    pub(super) async fn gather(
        links: &[Link],
        each: u64,
        prefix: impl Fn(u64) -> String,
        times_lag: bool,
    ) -> Outcome<Self> {
        let begin = |(at, link)| feeds(link, (at * each..(at + 1) * each).map(&prefix).collect());
        Self::read(futures::future::try_join_all((0..).zip(links).map(begin)).await?, times_lag)
    }

    /// Starts a single watcher of Kontiki, whose delays are recorded.
    pub(super) async fn one(link: &Link, options: WatchOptions) -> Outcome<Self> {
        let Link::Kontiki(client) = link else {
            return Err("only Kontiki's watches have these options".into());
        };
        Self::read(vec![vec![feed(client, options).await?]], true)
    }

    fn read(feeds_by_link: Vec<Vec<Feed>>, times_lag: bool) -> Outcome<Self> {
        let mut readers = JoinSet::new();
        let mut all = Vec::new();
        for feeds in feeds_by_link {
            let heard = Arc::new(Mutex::new(Heard::new()?));
            for mut feed in feeds {
                let heard = Arc::clone(&heard);
                readers.spawn(async move {
                    loop {
                        let stamps = feed.next().await.ok_or("a watch has ended")??;
                        lock(&heard).note(&stamps, times_lag)?;
                    }
                });
            }
            all.push(heard);
        }
        Ok(Self { readers, heard: all })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.heard.is_empty()
    }

    /// Returns the statistics since the last call, or an error if a watch has failed.
    pub(super) fn take(&mut self) -> Outcome<Heard> {
        self.readers.try_join_next().transpose()?.transpose()?;
        let mut all = Heard { newest: u64::MAX, ..Heard::new()? };
        for mut heard in self.heard.iter().map(|heard| lock(heard)) {
            all.events += std::mem::take(&mut heard.events);
            all.silence = all.silence.max(std::mem::take(&mut heard.silence));
            all.newest = all.newest.min(heard.newest);
            all.lags.add(&heard.lags)?;
            heard.lags.reset();
        }
        Ok(all)
    }
}
