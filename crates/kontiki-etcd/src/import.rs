//! Takes over the keys and leases of a running etcd, with their revisions: clients go on where they were.
//!
//! ```text
//!   copy all keys at one revision ── repeat each later revision ── told to stop: catch up, start the leases
//!      ^──────── etcd has compacted what is needed ──┘
//! ```
//!
//! A copy writes only what differs, so an import that was cut off is simply run again.

mod source;
mod target;

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki_client::Client;
use kontiki_types::limits::{LEASE_CALL_MAX, PINNED_IMPORT_BYTES_MAX};
use kontiki_types::pinned::{Import, NO_LEASE, Pair, Revision};
use kontiki_types::{Error, ErrorKind, key};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use self::source::passes;
pub use self::source::{Source, SourceOptions};
use self::target::STEP_BYTES;
pub use self::target::Target;
use crate::pb::etcdserverpb::watch_request::RequestUnion;
use crate::pb::etcdserverpb::{self as pb, RangeRequest, RangeResponse, WatchResponse};

const RANGE: &str = "/etcdserverpb.KV/Range";
/// Bytes that a page is sized to have, by the pairs of the one before.
const PAGE_BYTES: usize = 8 * 1024 * 1024;
/// Pairs of the first page, whose sizes are not known, and of any.
const PAGE_PAIRS: std::ops::RangeInclusive<usize> = 16..=16 * 1024;
/// Between two looks at etcd's revision and leases.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Leases whose TTLs are asked for at once.
const LEASES_AT_ONCE: usize = 64;
/// The TTL of a lease for which etcd has stopped answering between its first key and the question for its TTL.
const UNKNOWN_TTL_MS: u64 = 60_000;
/// Both bounds of a range of all keys.
const ALL: Bytes = Bytes::from_static(&[0]);

/// How far an import is.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Progress {
    /// It copies the keys of one revision.
    Copying {
        /// Keys so far.
        keys: u64,
        /// Keys in all.
        total: u64,
    },
    /// It repeats later revisions.
    Following {
        /// The last one that it has repeated.
        revision: Revision,
        /// Whether that is no older than what etcd had at the look before: the clients may be switched.
        keeps_up: bool,
    },
    /// It waits for etcd, or begins another copy, for this reason.
    Delayed(String),
}

/// What an import has left.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Imported {
    /// The last revision of etcd that it has.
    pub revision: Revision,
    /// Keys of the last copy.
    pub copied: u64,
    /// Leases.
    pub leases: u64,
    /// The revision of etcd afterwards; `None` if it does not answer any more.
    pub source_revision: Option<Revision>,
}

/// Why a copy, with what follows it, has ended early.
enum Break {
    /// Another copy mends it.
    Again(String),
    Failed(Error),
}

impl From<Error> for Break {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

struct Run<'a> {
    source: &'a mut Source,
    target: Target,
    tell: &'a mut (dyn FnMut(Progress) + Send),
    /// The namespace has all up to here.
    revision: Revision,
    /// The leases whose TTLs it has.
    leases: BTreeSet<i64>,
    /// Those with [`UNKNOWN_TTL_MS`].
    guessed: BTreeSet<i64>,
}

/// Imports into the namespace of `client`. It follows etcd until `finish` is set, and then catches up once more; a copy
/// that is under way is completed first.
pub async fn import(
    source: &mut Source,
    client: &Client,
    finish: &CancellationToken,
    tell: &mut (dyn FnMut(Progress) + Send),
) -> Result<Imported, Error> {
    let mut leases = BTreeSet::new();
    loop {
        let all = RangeRequest { key: ALL, range_end: ALL, count_only: true, ..RangeRequest::default() };
        let RangeResponse { header, count, .. } = source.call(RANGE, all).await.map_err(|status| source.failed(&status))?;
        let pb::ResponseHeader { cluster_id, revision, .. } = header.unwrap_or_default();
        let target = Target::begin(client.clone(), cluster_id, revision).await?;
        let mut run = Run { source: &mut *source, target, tell: &mut *tell, revision, leases, guessed: BTreeSet::new() };
        let followed = async {
            run.take_leases().await?.map_err(|status| run.source.failed(&status))?;
            run.copy(count.cast_unsigned()).await?;
            run.follow(finish).await
        };
        match followed.await {
            Ok(()) => {
                let source_revision = run.source_revision().await.ok();
                run.target.finish().await?;
                return Ok(Imported {
                    revision: run.revision,
                    copied: count.cast_unsigned(),
                    leases: run.leases.len() as u64,
                    source_revision,
                });
            }
            Err(Break::Again(why)) => (run.tell)(Progress::Delayed(format!("{why}; the keys are copied again"))),
            Err(Break::Failed(error)) => return Err(error),
        }
        leases = run.leases;
    }
}

impl Run<'_> {
    async fn source_revision(&mut self) -> Result<Revision, Status> {
        let any = RangeRequest { key: ALL, count_only: true, ..RangeRequest::default() };
        Ok(self.source.call::<_, RangeResponse>(RANGE, any).await?.header.unwrap_or_default().revision)
    }

    async fn copy(&mut self, total: u64) -> Result<(), Break> {
        let (mut key, mut limit, mut keys) = (ALL, *PAGE_PAIRS.start(), 0);
        loop {
            (self.tell)(Progress::Copying { keys, total });
            let asked =
                RangeRequest { key, range_end: ALL, revision: self.revision, limit: limit as i64, ..RangeRequest::default() };
            let RangeResponse { kvs, more, .. } = self.source.call(RANGE, asked).await.map_err(|status| match status.code() {
                Code::OutOfRange => Break::Again(format!("etcd has compacted revision {} during its copy", self.revision)),
                _ => self.source.failed(&status).into(),
            })?;
            let (next, count) = (kvs.last().filter(|_| more).map(|last| key::successor(&last.key)), kvs.len());
            let bytes: usize = kvs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
            (keys, limit) = (keys + count as u64, (PAGE_BYTES * count / bytes.max(1)).min(4 * limit).clamp(1, *PAGE_PAIRS.end()));
            for pair in kvs {
                self.target.push(pair.into()).await?;
            }
            let Some(next) = next else { break };
            key = next;
        }
        (self.tell)(Progress::Copying { keys, total });
        Ok(self.target.flush().await?)
    }

    /// Repeats revisions until it is told to finish, and has what etcd had after that.
    async fn follow(&mut self, finish: &CancellationToken) -> Result<(), Break> {
        let (mut watch, mut goal, mut is_silent) = (None, self.revision, false);
        loop {
            let is_last = finish.is_cancelled();
            match self.look(&mut watch, is_last).await? {
                Ok(_) if is_last => return Ok(()),
                Ok(newest) => {
                    (self.tell)(Progress::Following { revision: self.revision, keeps_up: self.revision >= goal.min(newest) });
                    (goal, is_silent) = (newest, false);
                }
                // An etcd that was stopped has had all that it will ever have, as far as anybody can know.
                Err(_) if is_last && is_silent && self.revision >= goal => return Ok(()),
                Err(status) if !passes(&status) || (is_last && self.revision < goal) => {
                    return Err(self.source.failed(&status).into());
                }
                Err(status) => {
                    (self.tell)(Progress::Delayed(self.source.failed(&status).message().to_owned()));
                    (watch, is_silent) = (None, true);
                }
            }
        }
    }

    /// Repeats revisions for a while, or up to etcd's newest if it `is_last`, and takes over the leases. Returns that newest one.
    async fn look(
        &mut self,
        watch: &mut Option<Streaming<WatchResponse>>,
        is_last: bool,
    ) -> Result<Result<Revision, Status>, Break> {
        let (newest, until) = match self.source_revision().await {
            Ok(newest) => (newest, Instant::now() + LOOK_EVERY),
            Err(status) => return Ok(Err(status)),
        };
        while if is_last { self.revision < newest } else { Instant::now() < until } {
            let next = match watch {
                Some(open) => tokio::select! {
                    next = open.message() => next.and_then(|next| next.ok_or_else(|| Status::unavailable("the watch has ended"))),
                    () = sleep_until(until), if !is_last => break,
                },
                None => self.open_watch().await.map(|open| *watch = Some(open)).map(|()| WatchResponse::default()),
            };
            match next {
                Ok(response) => self.repeat(response, watch).await?,
                Err(status) => return Ok(Err(status)),
            }
        }
        Ok(self.take_leases().await?.map(|()| newest))
    }

    async fn open_watch(&self) -> Result<Streaming<WatchResponse>, Status> {
        let all = pb::WatchCreateRequest { key: ALL, range_end: ALL, start_revision: self.revision + 1, ..Default::default() };
        self.source
            .stream("/etcdserverpb.Watch/Watch", pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(all)) })
            .await
    }

    /// Repeats the revisions of a response, with those of the others that have come.
    async fn repeat(&mut self, first: WatchResponse, watch: &mut Option<Streaming<WatchResponse>>) -> Result<(), Break> {
        let (mut changes, mut bytes, mut next) = (Vec::new(), 0, Some(first));
        while let Some(WatchResponse { canceled, compact_revision, cancel_reason, events, .. }) = next.take() {
            if compact_revision > 0 {
                return Err(Break::Again(format!("etcd has compacted up to revision {compact_revision}")));
            } else if canceled {
                return Err(
                    Error::new(ErrorKind::Denied, format!("etcd refuses to have all keys watched: {cancel_reason}")).into()
                );
            }
            changes.extend(
                events.into_iter().filter_map(|event| event.kv).map(Pair::from).inspect(|pair| bytes += pair.size_bytes()),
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
        let (mut step, mut bytes) = (Vec::new(), 0);
        for of_one in changes.chunk_by(|one, next| one.modified == next.modified) {
            let size: usize = of_one.iter().map(Pair::size_bytes).sum();
            if size > PINNED_IMPORT_BYTES_MAX {
                return Err(Break::Again(format!("revision {} changes {} keys at once", of_one[0].modified, of_one.len())));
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
        // Each lease has its TTL before its first key: etcd may be stopped before the next look.
        let new: BTreeSet<_> =
            changes.iter().map(|pair| pair.lease).filter(|id| *id != NO_LEASE && !self.leases.contains(id)).collect();
        match self.ttls_of(new.clone()).await {
            Ok(ttls) => {
                self.set_leases(&ttls).await?;
                self.leases.extend(new);
            }
            Err(_) => {
                self.set_leases(&new.iter().map(|id| (*id, UNKNOWN_TTL_MS)).collect::<Vec<_>>()).await?;
                self.guessed.extend(new);
            }
        }
        self.target.step(Import::Follow { changes }).await?;
        self.revision = last;
        Ok(())
    }

    /// Gives each new lease its TTL, and each that has ended none.
    async fn take_leases(&mut self) -> Result<Result<(), Status>, Error> {
        let listed = self.source.call("/etcdserverpb.Lease/LeaseLeases", pb::LeaseLeasesRequest {}).await;
        let all: BTreeSet<_> = match listed {
            Ok(pb::LeaseLeasesResponse { leases, .. }) => leases.into_iter().map(|lease| lease.id).collect(),
            Err(status) => return Ok(Err(status)),
        };
        let mut ttls = match self.ttls_of(&all - &self.leases).await {
            Ok(ttls) => ttls,
            Err(status) => return Ok(Err(status)),
        };
        ttls.extend(self.leases.union(&self.guessed).filter(|id| !all.contains(id)).map(|id| (*id, 0)));
        self.set_leases(&ttls).await?;
        (self.leases, self.guessed) = (all, BTreeSet::new());
        Ok(Ok(()))
    }

    /// In ms; 0 of a lease that has ended.
    async fn ttls_of(&mut self, leases: BTreeSet<i64>) -> Result<Vec<(i64, u64)>, Status> {
        let source = &*self.source;
        let ttl_of = |id| async move {
            let asked = pb::LeaseTimeToLiveRequest { id, keys: false };
            let told: pb::LeaseTimeToLiveResponse = source.attempt("/etcdserverpb.Lease/LeaseTimeToLive", asked).await?;
            Ok::<_, Status>((id, told.granted_ttl.max(0).cast_unsigned().saturating_mul(1000)))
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
