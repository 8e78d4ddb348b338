//! Imports the keys and leases of a running etcd. Revisions are preserved, so that clients can
//! continue where they left off.
//!
//! ```text
//!   copy all keys at one revision ── replay each later revision ── on finish: catch up, start the leases
//!      ^── etcd has compacted a needed revision ──┘
//! ```
//!
//! The copy phase writes only the keys that differ, so an interrupted import can simply be run
//! again.

mod source;
mod target;
mod users;

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki_client::Client;
use kontiki_types::limits::LEASE_CALL_MAX;
use kontiki_types::pinned::{Import, NO_LEASE, Pair, Revision};
use kontiki_types::{Error, ErrorKind, key};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use self::source::is_transient;
pub use self::source::{Source, SourceOptions};
use self::target::STEP_BYTES;
pub use self::target::Target;
pub use self::users::Users;
use crate::pb::etcdserverpb::watch_request::RequestUnion;
use crate::pb::etcdserverpb::{self as pb, RangeRequest, RangeResponse, WatchResponse};

const RANGE: &str = "/etcdserverpb.KV/Range";
/// The target size of one page read from etcd. The number of key-value pairs to request is
/// estimated from the previous page.
const PAGE_BYTES: usize = 8 * 1024 * 1024;
/// How many key-value pairs to request per page. The first page uses the lower bound, because the
/// sizes of the pairs are still unknown. No page exceeds the upper bound.
const PAGE_PAIRS: std::ops::RangeInclusive<usize> = 16..=16 * 1024;
/// The interval at which etcd's revision and leases are polled.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// The number of leases whose TTLs are queried concurrently.
const LEASES_AT_ONCE: usize = 64;
/// The TTL assumed for a lease if etcd has sent a key attached to it, but stops responding before
/// it reports the lease's TTL.
const UNKNOWN_TTL_MS: u64 = 60_000;
/// The value for both `key` and `range_end` that selects all keys.
const ALL: Bytes = Bytes::from_static(&[0]);

/// The progress of an import.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Progress {
    /// The import is copying the keys at one revision.
    Copying {
        /// The number of keys copied so far.
        keys: u64,
        /// The total number of keys.
        total: u64,
    },
    /// The import is replaying later revisions.
    Following {
        /// The last revision that was replayed.
        revision: Revision,
        /// Whether the import has reached the revision that etcd had at the previous poll. If so,
        /// clients can be switched over.
        keeps_up: bool,
    },
    /// The import is waiting for etcd or starting a new copy, for the given reason.
    Delayed(String),
}

/// The result of an import.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Imported {
    /// The last etcd revision that was imported.
    pub revision: Revision,
    /// The number of keys in the most recent full copy.
    pub copied: u64,
    /// The number of leases imported.
    pub leases: u64,
    /// etcd's revision after the import, or `None` if etcd no longer responds.
    pub source_revision: Option<Revision>,
}

/// The reason why the full copy, or the replay of later revisions, ended early.
enum Break {
    /// The import can recover by copying all keys again.
    Again(String),
    /// A call of etcd has failed.
    Source(Status),
    Failed(Error),
}

impl From<Status> for Break {
    fn from(status: Status) -> Self {
        Self::Source(status)
    }
}

impl From<Error> for Break {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

struct Run<'a> {
    source: &'a mut Source,
    target: Target,
    report: &'a mut (dyn FnMut(Progress) + Send),
    /// The namespace contains all changes up to this revision.
    revision: Revision,
    /// The leases whose TTLs have been imported.
    leases: BTreeSet<i64>,
    /// The leases that were given [`UNKNOWN_TTL_MS`].
    guessed: BTreeSet<i64>,
}

/// Imports an etcd into the namespace of `client`, and reports progress through `report`. It copies
/// all keys, replays etcd's changes until `finish` is cancelled, and then catches up one last time.
/// Cancelling does not interrupt a copy in progress.
pub async fn import(
    source: &mut Source,
    client: &Client,
    finish: &CancellationToken,
    report: &mut (dyn FnMut(Progress) + Send),
) -> Result<Imported, Error> {
    let mut leases = BTreeSet::new();
    loop {
        let all =
            RangeRequest { key: ALL, range_end: ALL, count_only: true, ..RangeRequest::default() };
        let found: RangeResponse =
            source.call(RANGE, all).await.map_err(|status| source.failed(&status))?;
        let pb::ResponseHeader { cluster_id, revision, .. } = found.header.unwrap_or_default();
        let count = found.count.cast_unsigned();
        let target = Target::begin(client.clone(), cluster_id, revision).await?;
        let mut run = Run {
            source: &mut *source,
            target,
            report: &mut *report,
            revision,
            leases,
            guessed: BTreeSet::new(),
        };
        let followed = async {
            run.take_leases().await?;
            run.copy(count).await?;
            run.follow(finish).await
        };

        match followed.await {
            Ok(()) => {
                let source_revision = header(run.source).await.ok().map(|header| header.revision);
                run.target.finish().await?;
                return Ok(Imported {
                    revision: run.revision,
                    copied: count,
                    leases: run.leases.len() as u64,
                    source_revision,
                });
            }
            Err(Break::Again(why)) => {
                (run.report)(Progress::Delayed(format!("{why}; the keys are copied again")))
            }
            Err(Break::Source(status)) => return Err(run.source.failed(&status)),
            Err(Break::Failed(error)) => return Err(error),
        }
        leases = run.leases;
    }
}

/// Returns etcd's cluster id and revision.
async fn header(source: &mut Source) -> Result<pb::ResponseHeader, Status> {
    let any = RangeRequest { key: ALL, count_only: true, ..RangeRequest::default() };
    let found: RangeResponse = source.call(RANGE, any).await?;
    Ok(found.header.unwrap_or_default())
}

impl Run<'_> {
    async fn copy(&mut self, total: u64) -> Result<(), Break> {
        let mut key = ALL;
        let mut limit = *PAGE_PAIRS.start();
        let mut keys = 0;
        loop {
            (self.report)(Progress::Copying { keys, total });
            let asked = RangeRequest {
                key,
                range_end: ALL,
                revision: self.revision,
                limit: limit as i64,
                ..RangeRequest::default()
            };
            let RangeResponse { kvs, more, .. } =
                self.source.call(RANGE, asked).await.map_err(|status| match status.code() {
                    Code::OutOfRange => Break::Again(format!(
                        "etcd has compacted revision {} during its copy",
                        self.revision
                    )),
                    _ => status.into(),
                })?;

            let next = kvs.last().filter(|_| more).map(|last| key::successor(&last.key));
            let count = kvs.len();
            let bytes: usize = kvs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
            keys += count as u64;
            limit = (PAGE_BYTES * count / bytes.max(1)).min(4 * limit).clamp(1, *PAGE_PAIRS.end());

            for pair in kvs {
                self.target.push(pair.into()).await?;
            }

            let Some(next) = next else { break };
            key = next;
        }

        (self.report)(Progress::Copying { keys, total });
        Ok(self.target.flush().await?)
    }

    /// Replays etcd's revisions until `finish` is cancelled. Then reads etcd's current revision,
    /// and replays up to it.
    async fn follow(&mut self, finish: &CancellationToken) -> Result<(), Break> {
        let mut watch = None;
        let mut goal = self.revision;
        let mut is_silent = false;
        loop {
            let is_last = finish.is_cancelled();
            match self.look(&mut watch, is_last).await {
                Ok(_) if is_last => return Ok(()),
                Ok(newest) => {
                    (self.report)(Progress::Following {
                        revision: self.revision,
                        keeps_up: self.revision >= goal.min(newest),
                    });
                    goal = newest;
                    is_silent = false;
                }
                // etcd appears to be shut down, so its last known revision is final, as far as can
                // be determined.
                Err(Break::Source(_)) if is_last && is_silent && self.revision >= goal => {
                    return Ok(());
                }
                Err(Break::Source(status))
                    if is_transient(&status) && (!is_last || self.revision >= goal) =>
                {
                    (self.report)(Progress::Delayed(
                        self.source.failed(&status).message().to_owned(),
                    ));
                    watch = None;
                    is_silent = true;
                }
                Err(ended) => return Err(ended),
            }
        }
    }

    /// Replays revisions for one polling interval or, with `is_last`, up to etcd's newest revision.
    /// Then imports the leases. Returns the revision that etcd had when this call began.
    async fn look(
        &mut self,
        watch: &mut Option<Streaming<WatchResponse>>,
        is_last: bool,
    ) -> Result<Revision, Break> {
        let newest = header(self.source).await?.revision;
        let until = Instant::now() + POLL_EVERY;
        while if is_last { self.revision < newest } else { Instant::now() < until } {
            let response = match watch {
                Some(open) => tokio::select! {
                    next = open.message() => {
                        next?.ok_or_else(|| Status::unavailable("the watch has ended"))?
                    }
                    () = sleep_until(until), if !is_last => break,
                },
                None => {
                    *watch = Some(self.open_watch().await?);
                    WatchResponse::default()
                }
            };
            self.repeat(response, watch).await?;
        }
        self.take_leases().await?;
        Ok(newest)
    }

    async fn open_watch(&self) -> Result<Streaming<WatchResponse>, Status> {
        let all = pb::WatchCreateRequest {
            key: ALL,
            range_end: ALL,
            start_revision: self.revision + 1,
            ..Default::default()
        };
        self.source
            .stream(
                "/etcdserverpb.Watch/Watch",
                pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(all)) },
            )
            .await
    }

    /// Replays the revisions of a response, together with any further responses that have already
    /// arrived.
    async fn repeat(
        &mut self,
        first: WatchResponse,
        watch: &mut Option<Streaming<WatchResponse>>,
    ) -> Result<(), Break> {
        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(WatchResponse {
            canceled, compact_revision, cancel_reason, events, ..
        }) = next.take()
        {
            if compact_revision > 0 {
                return Err(Break::Again(format!(
                    "etcd has compacted up to revision {compact_revision}"
                )));
            } else if canceled {
                return Err(Error::new(
                    ErrorKind::Denied,
                    format!("etcd refuses a watch on all keys: {cancel_reason}"),
                )
                .into());
            }

            changes.extend(
                events
                    .into_iter()
                    .filter_map(|event| event.kv)
                    .map(Pair::from)
                    .inspect(|pair| bytes += pair.size_bytes()),
            );

            match watch
                .as_mut()
                .filter(|_| bytes < STEP_BYTES)
                .and_then(|open| futures::FutureExt::now_or_never(pin!(open.message())))
            {
                Some(Ok(Some(response))) => next = Some(response),
                Some(_) => *watch = None,
                None => {}
            }
        }

        let mut step = Vec::new();
        let mut bytes = 0;
        for of_one in changes.chunk_by(|one, next| one.modified == next.modified) {
            let size: usize = of_one.iter().map(Pair::size_bytes).sum();
            if size > kontiki_types::limits::PINNED_CHANGE_BYTES_MAX
                || of_one.iter().any(|pair| Target::check(pair).is_err())
            {
                return Err(Break::Again(format!(
                    "revision {} changes {} keys with {size} bytes at once",
                    of_one[0].modified,
                    of_one.len()
                )));
            }

            if bytes + size > STEP_BYTES {
                self.write(std::mem::take(&mut step)).await?;
                bytes = 0;
            }
            step.extend_from_slice(of_one);
            bytes += size;
        }
        Ok(self.write(step).await?)
    }

    async fn write(&mut self, changes: Vec<Pair>) -> Result<(), Error> {
        let Some(last) = changes.last().map(|pair| pair.modified) else { return Ok(()) };
        // Import a lease's TTL before the first key attached to it, because etcd may be stopped
        // before the next poll.
        let new: BTreeSet<_> = changes
            .iter()
            .map(|pair| pair.lease)
            .filter(|id| *id != NO_LEASE && !self.leases.contains(id))
            .collect();
        match self.ttls_of(new.clone()).await {
            Ok(ttls) => {
                self.set_leases(&ttls).await?;
                self.leases.extend(new);
            }
            Err(_) => {
                self.set_leases(&new.iter().map(|id| (*id, UNKNOWN_TTL_MS)).collect::<Vec<_>>())
                    .await?;
                self.guessed.extend(new);
            }
        }
        self.target.step(Import::Follow { changes }).await?;
        self.revision = last;
        Ok(())
    }

    /// Imports the TTL of each new lease, and sets the TTL to 0 for each lease that no longer
    /// exists.
    async fn take_leases(&mut self) -> Result<(), Break> {
        let listed: pb::LeaseLeasesResponse =
            self.source.call("/etcdserverpb.Lease/LeaseLeases", pb::LeaseLeasesRequest {}).await?;
        let all: BTreeSet<_> = listed.leases.into_iter().map(|lease| lease.id).collect();
        let mut ttls = self.ttls_of(&all - &self.leases).await?;
        ttls.extend(
            self.leases.union(&self.guessed).filter(|id| !all.contains(id)).map(|id| (*id, 0)),
        );
        self.set_leases(&ttls).await?;
        self.leases = all;
        self.guessed = BTreeSet::new();
        Ok(())
    }

    /// Returns the granted TTL of each lease in ms, or 0 for a lease that no longer exists.
    async fn ttls_of(&mut self, leases: BTreeSet<i64>) -> Result<Vec<(i64, u64)>, Status> {
        let source = &*self.source;
        let ttl_of = |id| async move {
            let asked = pb::LeaseTimeToLiveRequest { id, keys: false };
            let ttl_response: pb::LeaseTimeToLiveResponse =
                source.attempt("/etcdserverpb.Lease/LeaseTimeToLive", asked).await?;
            Ok::<_, Status>((
                id,
                ttl_response.granted_ttl.max(0).cast_unsigned().saturating_mul(1000),
            ))
        };
        stream::iter(leases).map(ttl_of).buffer_unordered(LEASES_AT_ONCE).try_collect().await
    }

    async fn set_leases(&mut self, ttls: &[(i64, u64)]) -> Result<(), Error> {
        for some in ttls.chunks(LEASE_CALL_MAX) {
            self.target.step(Import::Leases(some.to_vec())).await?;
        }
        Ok(())
    }
}
