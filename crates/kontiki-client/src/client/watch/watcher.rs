//! Runs one watch across all partitions of its range.
//!
//! **Invariant:** the position (`Frontier`) of a `Piece` advances only when its events have been
//! delivered or buffered in the sorter. The stream from a partition can therefore be dropped at any
//! time and reopened at that position.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use kontiki_types::namespace::Remembered;
use kontiki_types::read::{ReadData, Scan};
use kontiki_types::watch::{Event, Filters, Frontier, Mark, Subscription};
use kontiki_types::{
    CallError, ClusterId, Error, ErrorKind, KeyRange, PartitionId, Read, ReadLevel, Reject,
    Version, limits,
};
use tokio::time::{Instant, sleep, timeout_at};

use super::demand::{Demand, REPEAT_AFTER};
use super::options::{Start, WatchOptions};
use super::sorter::Sorter;
use super::start::{self, Starting};
use crate::client::Client;
use crate::client::keys::user;
use crate::endpoint::delivery::Delivery;
use crate::router::{Failure, PartitionStream};

/// How long the caller waits at least for an update without events.
const EMPTY_UPDATE_AFTER: Duration = Duration::from_millis(400);
/// The timeout for advancing a partition's clock.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay after a failed attempt to find a replica.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// A bound that no write reaches. A replica sorts the history of a subscription that has a bound.
const IN_ORDER_UNTIL: Version = Version(Version::MAX.0 - 1);

/// Like `Update`, but instead of an age it has `complete_at`: every write acknowledged before that
/// instant has been delivered.
pub(super) struct RawUpdate {
    pub(super) events: Vec<Event>,
    pub(super) resume_token: Mark,
    pub(super) complete_at: Option<Instant>,
    pub(super) restarts: bool,
}

/// The part of the watched range that is in one partition.
struct Piece {
    range: KeyRange,
    reached: Frontier,
    complete_at: Option<Instant>,
    demand: Demand,
}

impl Piece {
    fn new(range: KeyRange, reached: Frontier, complete_at: Option<Instant>) -> Self {
        Self { range, reached, complete_at, demand: Demand::new(Instant::now()) }
    }
}

/// The next step of the watch.
#[derive(Clone)]
enum Phase {
    Begin,
    /// The history after the resume token is no longer retained or is too long, so a new snapshot
    /// is needed.
    Restart,
    /// Read the initial snapshot from this key on. The flag is set for its first page.
    Rows(Bytes, bool),
    Events,
}

type StreamOutcome = (usize, Box<PartitionStream>, Result<(PartitionId, Delivery), Failure>);

/// The state machine of one watch.
pub(super) struct Watcher {
    client: Client,
    options: WatchOptions,
    range: KeyRange,
    cluster: ClusterId,
    phase: Phase,
    /// Set until the first poll, if the watch has neither a position nor an initial snapshot.
    starting: Option<Starting>,
    /// The pieces cover the range without gaps or overlaps, in key order.
    pieces: Vec<Piece>,
    /// One partition stream for each piece that has not reached the sorter's version limit,
    /// `until`. If there are no streams, the range must be divided into pieces again.
    streams: FuturesUnordered<BoxFuture<'static, StreamOutcome>>,
    /// The streams of an ordered watch that are not being read, each with the index of its piece.
    paused: Vec<(usize, Box<PartitionStream>)>,
    sorter: Option<Sorter>,
    /// The size of the latest initial snapshot.
    snapshot_bytes: usize,
    /// When the caller asked for the next update. If its own pauses counted, a slow caller would
    /// get only empty updates.
    asked_at: Instant,
    /// Whether the watch had caught up at the last update.
    had_age: bool,
    /// When the idle partitions were last moved past a backlog.
    passed_backlog_at: Option<Instant>,
}

impl Watcher {
    pub(super) fn new(client: Client, options: WatchOptions) -> Self {
        let range = KeyRange::in_namespace(client.namespace, &options.start, &options.end);
        let starts_now = options.from == Start::Now && !options.rows_first;
        let starting = starts_now.then(|| Starting::new(&client, &range, &options.start));
        Self {
            client,
            options,
            range,
            cluster: ClusterId([0; 16]),
            phase: Phase::Begin,
            starting,
            pieces: Vec::new(),
            streams: FuturesUnordered::new(),
            paused: Vec::new(),
            sorter: None,
            snapshot_bytes: 0,
            asked_at: Instant::now(),
            had_age: false,
            passed_backlog_at: None,
        }
    }

    /// Waits for the next update.
    pub(super) async fn next(&mut self) -> Result<RawUpdate, Error> {
        self.asked_at = Instant::now();
        loop {
            let step = match self.phase.clone() {
                Phase::Begin => {
                    self.check_namespace()?;
                    return Box::pin(self.begin()).await.map_err(|error| self.client.failed(error));
                }
                Phase::Restart => Box::pin(self.restart()).await.map(|()| None),
                Phase::Rows(from, restarts) => Box::pin(self.rows(from, restarts)).await.map(Some),
                Phase::Events => self.events().await,
            };
            match step {
                Ok(Some(update)) => return Ok(update),
                Ok(None) => {}
                Err(CallError::Reject(Reject::VersionTooOld { .. })) if self.options.rows_first => {
                    self.phase = Phase::Restart
                }
                Err(error) if is_transient(&self.client, &error) => sleep(RETRY_AFTER).await,
                Err(error) => return Err(self.client.failed(error)),
            }
        }
    }

    /// Rejects a resume token or a version from another namespace, such as a former namespace of
    /// the same name.
    fn check_namespace(&self) -> Result<(), Error> {
        let after = match &self.options.from {
            Start::Now => None,
            Start::Version(version) => Some(*version),
            Start::ResumeToken(resume_token) => {
                let checked =
                    resume_token.check_namespace(self.client.namespace).map_err(Error::from);
                checked.map_err(|error| Error::new(ErrorKind::HistoryChanged, error.message()))?;
                resume_token.bare_version()
            }
        };
        let Some(after) =
            after.filter(|after| Remembered::After(*after).check(self.client.named_at).is_err())
        else {
            return Ok(());
        };
        let message = format!(
            "the watch resumes after version {after}, when another namespace had this name; \
             discard that mark or version, and the data that goes with it"
        );
        Err(Error::new(ErrorKind::HistoryChanged, message))
    }

    async fn begin(&mut self) -> Result<RawUpdate, CallError> {
        self.options.check()?;
        limits::check_watched(&self.range)?;
        self.client.router().await_floor(&mut self.client.call()).await?;
        self.cluster = self
            .client
            .cluster()
            .ok_or_else(|| CallError::unavailable("no node has reported its cluster id yet"))?;
        match self.options.from.clone() {
            Start::Now => {
                let Some(starting) = self.starting.take() else {
                    self.restart().await?;
                    return self.rows(self.range.start.clone(), true).await;
                };
                let version =
                    starting.version(&self.client, &self.range, &self.options.start).await?;
                self.start_at(Frontier::even(version), Phase::Events);
            }
            Start::Version(version) => {
                self.client
                    .router()
                    .check_reached(&self.range.start, version, self.client.call())
                    .await?;
                self.start_at(Frontier::even(version), Phase::Events);
            }
            Start::ResumeToken(resume_token) => self.resume(resume_token)?,
        }
        Ok(self.deliver(Vec::new(), false))
    }

    fn resume(&mut self, resume_token: Mark) -> Result<(), Reject> {
        let (asked, frontier, rows_from) = resume_token.into_parts();
        let frontier = frontier.within(&self.range);
        if asked != self.cluster {
            return Err(Reject::OtherCluster { asked, here: self.cluster });
        }
        if rows_from.as_ref().is_some_and(|from| !self.range.contains(from)) {
            return Err(Reject::invalid(
                "the mark is from a watch of other keys; watch the same ones, or start a new watch",
            ));
        }
        self.start_at(frontier, rows_from.map_or(Phase::Events, |from| Phase::Rows(from, false)));
        Ok(())
    }

    async fn now(&mut self) -> Result<Version, CallError> {
        start::now(&self.client, &self.range, &self.options.start).await
    }

    async fn restart(&mut self) -> Result<(), CallError> {
        let now = self.now().await?;
        self.start_at(Frontier::even(now), Phase::Rows(self.range.start.clone(), true));
        Ok(())
    }

    fn start_at(&mut self, reached: Frontier, phase: Phase) {
        let client_bytes = &self.client.shared.held_event_bytes;
        self.sorter =
            self.options.needs_sorting().then(|| Sorter::new(&reached, Arc::clone(client_bytes)));
        self.pieces = vec![Piece::new(self.range.clone(), reached, None)];
        self.close_streams();
        self.snapshot_bytes = 0;
        self.phase = phase;
    }

    /// Reads one page of the initial snapshot.
    async fn rows(&mut self, from: Bytes, restarts: bool) -> Result<RawUpdate, CallError> {
        let scan = Scan {
            range: KeyRange::new(from, self.range.end.clone()),
            reverse: false,
            keys_only: self.options.filters.keys_only,
            rows_max: limits::SCAN_ROWS_MAX,
            bytes_max: limits::SCAN_PAGE_BYTES_MAX,
        };
        let level = ReadLevel::Snapshot(self.frontier().lowest());
        let read = |range| Read::Scan(Scan { range, ..scan });
        let (served, subrange) =
            self.client.router().page(&scan.range, false, read, &level, self.client.call()).await?;
        self.client.observe(served.partition, served.seen(&level));
        let ReadData::Page { rows, resume } = served.reply.data else {
            return Err(CallError::unavailable("the node answered with something other than rows"));
        };
        let next = resume.unwrap_or(subrange.end);
        self.phase = if next == self.range.end { Phase::Events } else { Phase::Rows(next, false) };

        let events: Vec<_> = rows
            .into_iter()
            .map(|row| Event::new(user(&row.key), Some(row.value), row.version))
            .collect();
        self.snapshot_bytes += events.iter().map(Event::size_bytes).sum::<usize>();
        Ok(self.deliver(events, restarts))
    }

    /// Processes one batch of events from a partition, and returns an update for the caller if one
    /// is due.
    async fn events(&mut self) -> Result<Option<RawUpdate>, CallError> {
        if let Some(update) = self.release(Vec::new()) {
            return Ok(Some(update));
        }
        self.resume_streams();
        if self.streams.is_empty() {
            self.open_streams();
        }
        let next = match self.demand_progress() {
            None => self.streams.next().await,
            Some(due_at) => timeout_at(due_at, self.streams.next()).await.ok().flatten(),
        };
        let Some((at, partition_stream, followed)) = next else { return Ok(None) };
        let (partition, delivery) = match followed {
            Ok(delivered) => delivered,
            Err(failure) => {
                self.close_streams();
                return if let Failure::Call(error) = failure { Err(error) } else { Ok(None) };
            }
        };
        let Delivery { events, reached, complete_at, .. } = delivery;
        if let Some(last) = events.last() {
            self.client.router().note_version(last.version);
            self.client.observe(partition, last.version);
        }
        let partitions = self.pieces.len();
        let piece = &mut self.pieces[at];
        let has_advanced = piece.reached != reached;
        piece.reached = reached;
        piece.complete_at = piece.complete_at.max(complete_at);
        let events = Arc::unwrap_or_clone(events);
        let Some(sorter) = &mut self.sorter else {
            self.follow(at, partition_stream);
            return Ok(self.deliver_if_due(events));
        };

        // A single partition's events need no buffer if they are whole versions in order, as they
        // are outside of a backlog.
        let are_sorted =
            || piece.reached.as_even().is_some() && events.is_sorted_by_key(|event| event.version);
        if partitions == 1 && sorter.is_empty() && are_sorted() {
            self.follow(at, partition_stream);
            return Ok(self.release(events));
        }

        let is_in_key_order = piece.reached.highest().0 - piece.reached.lowest().0 > 1;
        sorter.hold(events);
        if has_advanced {
            piece.demand.note_progress(
                piece.reached.highest(),
                sorter.wanted().unwrap_or_default(),
                partitions,
                Instant::now(),
            );
        }
        self.paused.push((at, partition_stream));
        if is_in_key_order {
            self.bound_sorter();
        }
        Ok(None)
    }

    /// Makes room in a full sorter while a partition sends history in key order, so that nothing
    /// can be released.
    fn bound_sorter(&mut self) {
        let Some(sorter) = self.sorter.as_mut().filter(|sorter| sorter.is_full()) else { return };
        if self.options.may_reload {
            // A smaller backlog is no reason to reload, or the writes during each reload could
            // cause the next one.
            if sorter.size_bytes() > self.snapshot_bytes {
                self.phase = Phase::Restart;
            }
        } else if sorter.drop_newer_half() {
            for piece in &mut self.pieces {
                piece.reached = sorter.with_head_start(
                    &piece.range,
                    piece.reached.at_most(&piece.range, sorter.until),
                );
                piece.complete_at = None;
            }
            self.close_streams();
        }
    }

    /// Reads on from the paused streams. If the sorter is full, reads only from those that hold the
    /// others back.
    fn resume_streams(&mut self) {
        let is_full = self.sorter.as_ref().is_some_and(Sorter::is_full);
        let lowest = if is_full {
            self.pieces.iter().map(|piece| piece.reached.lowest()).min()
        } else {
            None
        };
        for (at, partition_stream) in std::mem::take(&mut self.paused) {
            if lowest.is_some_and(|lowest| self.pieces[at].reached.lowest() > lowest) {
                self.paused.push((at, partition_stream));
            } else {
                self.follow(at, partition_stream);
            }
        }
    }

    fn close_streams(&mut self) {
        self.streams.clear();
        self.paused.clear();
    }

    /// For an ordered watch: delivers the events up to the version that all partitions have
    /// reached. `unbuffered` are those that have bypassed the empty sorter.
    fn release(&mut self, unbuffered: Vec<Event>) -> Option<RawUpdate> {
        let sorter = self.sorter.as_mut()?;
        let reached = self.pieces.iter().map(|piece| piece.reached.lowest()).min()?;
        let released = sorter.release(reached, complete_at(&self.pieces));
        if sorter.released >= sorter.until {
            sorter.until = Version::MAX;
            self.close_streams();
        }
        let events = if released.is_empty() { unbuffered } else { released };
        self.deliver_if_due(if self.options.filters.newest_only {
            without_overwritten(events)
        } else {
            events
        })
    }

    /// Advances the clocks of the partitions that hold events back, as far as they are due. Returns
    /// when the next one is due.
    fn demand_progress(&mut self) -> Option<Instant> {
        let sorter = self.sorter.as_ref().filter(|_| self.pieces.len() > 1)?;
        let wanted = sorter.wanted()?;
        let is_behind = |piece: &Piece| piece.reached.highest() < wanted;
        let now = Instant::now();

        // If a call fails, the watch's reported `age` grows, and the demand is repeated.
        for piece in self.pieces.iter_mut().filter(|piece| is_behind(piece)) {
            if piece.demand.take(wanted, now) {
                let client = self.client.with_timeout(ADVANCE_TIMEOUT);
                let key = piece.range.start.clone();
                tokio::spawn(async move {
                    client.router().advance_at(&key, wanted, client.call()).await.is_ok()
                });
            }
        }
        if sorter.is_full() && self.passed_backlog_at.is_none_or(|at| now - at >= REPEAT_AFTER) {
            // Move idle partitions past the whole backlog. Otherwise each demand would release only
            // one buffer of it.
            self.passed_backlog_at = Some(now);
            let client = self.client.with_timeout(ADVANCE_TIMEOUT);
            let range = self.range.clone();
            tokio::spawn(async move {
                client
                    .router()
                    .common_version(&range, &ReadLevel::Linearizable, client.call())
                    .await
                    .is_ok()
            });
        }
        self.pieces.iter().filter(|piece| is_behind(piece)).map(|piece| piece.demand.due_at).min()
    }

    /// Divides the range along the partition boundaries, and opens a stream for each piece.
    fn open_streams(&mut self) {
        let frontier = self.frontier();
        let complete_at = complete_at(&self.pieces);
        let ranges =
            self.client.map().cut(&self.range).unwrap_or_else(|| vec![(0, self.range.clone())]);
        self.pieces = ranges
            .into_iter()
            .map(|(_, range)| Piece::new(range.clone(), frontier.within(&range), complete_at))
            .collect();

        let is_ordered = self.sorter.is_some();
        let reports_progress = is_ordered && self.pieces.len() > 1;
        // An update may end at any version, so an ordered watch needs the values that a replica
        // would skip.
        let filters = Filters {
            newest_only: self.options.filters.newest_only && !is_ordered,
            ..self.options.filters
        };
        let wants_order = is_ordered && !self.options.may_reload;
        let until = if wants_order { self.until().min(IN_ORDER_UNTIL) } else { Version::MAX };
        self.close_streams();
        for at in 0..self.pieces.len() {
            let Piece { range, reached, .. } = &self.pieces[at];
            let asked = Subscription {
                range: range.clone(),
                after: reached.clone(),
                until,
                filters,
                reports_progress,
            };
            self.follow(at, Box::new(PartitionStream::new(asked)));
        }
    }

    fn follow(&mut self, at: usize, mut partition_stream: Box<PartitionStream>) {
        if self.sorter.is_some()
            && self.until() < Version::MAX
            && self.pieces[at].reached.lowest() >= self.until()
        {
            return;
        }
        let client = self.client.clone();
        let next = async move {
            loop {
                match client.router().follow(&mut partition_stream, || client.call()).await {
                    // Retry here, so that an unavailable partition does not block the others.
                    Err(Failure::Call(error)) if is_transient(&client, &error) => {
                        sleep(RETRY_AFTER).await
                    }
                    followed => return (at, partition_stream, followed),
                }
            }
        };
        self.streams.push(next.boxed());
    }

    fn until(&self) -> Version {
        self.sorter.as_ref().map_or(Version::MAX, |sorter| sorter.until)
    }

    fn frontier(&self) -> Frontier {
        match &self.pieces[..] {
            [only] => only.reached.clone(),
            pieces => {
                Frontier::of(pieces.iter().flat_map(|piece| piece.reached.pieces(&piece.range)))
            }
        }
    }

    fn complete_at(&self) -> Option<Instant> {
        self.sorter.as_ref().map_or_else(|| complete_at(&self.pieces), |sorter| sorter.complete_at)
    }

    fn deliver_if_due(&mut self, events: Vec<Event>) -> Option<RawUpdate> {
        let is_due = !events.is_empty()
            || self.asked_at.elapsed() >= EMPTY_UPDATE_AFTER
            || (!self.had_age && self.complete_at().is_some());
        is_due.then(|| self.deliver(events, false))
    }

    fn deliver(&mut self, events: Vec<Event>, restarts: bool) -> RawUpdate {
        let frontier = match &self.sorter {
            Some(sorter) => sorter.with_head_start(&self.range, Frontier::even(sorter.released)),
            None => self.frontier(),
        };
        let rows_from =
            if let Phase::Rows(from, _) = &self.phase { Some(from.clone()) } else { None };
        let complete_at = self.complete_at();
        self.had_age = complete_at.is_some();
        let resume_token =
            Mark::new(self.cluster, frontier, rows_from).of_namespace(self.client.namespace);
        RawUpdate { events, resume_token, complete_at, restarts }
    }
}

/// Returns an instant such that all partitions have delivered every write acknowledged before it.
fn complete_at(pieces: &[Piece]) -> Option<Instant> {
    pieces.iter().map(|piece| piece.complete_at).min().flatten()
}

/// Keeps the last event of each key.
fn without_overwritten(mut events: Vec<Event>) -> Vec<Event> {
    let mut later = BTreeSet::new();
    events.reverse();
    events.retain(|event| later.insert(event.key.clone()));
    events.reverse();
    events
}

/// Returns whether an error is transient, so that the watch continues.
/// This is wider than `Error::is_transient`, because a watch has no deadline and outlasts any fault
/// of a node.
fn is_transient(client: &Client, error: &CallError) -> bool {
    !matches!(error, CallError::Reject(_) | CallError::Denied(_))
        && !client.router().peers.is_over()
}
