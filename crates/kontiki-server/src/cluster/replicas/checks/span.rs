//! Checks one span of a partition, on its leader.
//!
//! ```text
//!   Begin: every replica takes a view ── page by page: compare the digests ── End: store the progress and the finding
//! ```
//!
//! A span ends when its time is used up, at the end of the partition, or with the first page that
//! differs.

use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::{join_all, try_join_all};
use kontiki_client::rpc::request::CheckPage;
use kontiki_raft::Group;
use kontiki_storage::machine::{describe_span, share_before};
use kontiki_types::check::{
    CheckState, CheckedSpan, Finding, PageReply, PageRequest, ROUND_PPM, Unreadable,
};
use kontiki_types::{Bytes, CallError, Descriptor, Replica, Role};
use tokio::time::{Instant, sleep};

use super::page::{BACKGROUND_PAGE_BYTES, SLACK};
use super::verdict::{Verdict, compare};
use crate::state::this_node::ThisNode;

/// The longest timeout of the request for one page.
const PAGE_WITHIN: Duration = Duration::from_secs(2);
/// The pause between two pages in the background.
pub(super) const PAGE_PAUSE: Duration = Duration::from_millis(60);
/// The start time that marks a round as urgent. Releases that know no urgent rounds take such a
/// round for overdue.
pub(super) const URGENT: u64 = 1;

/// Returns whether the current round runs without pauses between its spans, because it follows a
/// restart.
pub(super) fn is_urgent(state: &CheckState) -> bool {
    state.started_ms == URGENT
}

/// How fast a check reads.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    /// The size of a page, as a multiple of `Groups::check_page_bytes` (256 KiB, or less in a
    /// simulation).
    page_units: u32,
    /// The maximum size of a page.
    page_bytes_max: u32,
    /// The pause between two pages.
    pause: Duration,
    /// The time after which no further page is begun.
    time: Duration,
    /// The timeout of the request for one page.
    page_within: Duration,
    cause: Cause,
}

/// Why a check runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Schedule,
    /// Most replicas have restarted, perhaps on snapshots. One that differs may hold another
    /// history, and so counts as diverged.
    Restart,
    /// A caller has asked for it, perhaps after such a restart, so a replica that differs counts as
    /// diverged here too.
    Request,
    /// A caller has given up the data of diverged replicas. No other check replaces them.
    Discard,
}

/// What a replica does besides reading a page. See the fields of [`PageRequest`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Save,
    Stop,
    Release,
}

impl Pace {
    /// Returns the pace of a background check: about 1 MiB a second, in spans of 25 MiB. Spans are
    /// shorter if the period is short, so that one partition cannot take up the whole period.
    pub(super) fn in_background(period: Duration) -> Self {
        Self {
            page_units: 1,
            page_bytes_max: BACKGROUND_PAGE_BYTES,
            pause: PAGE_PAUSE,
            time: (period / 8).min(Duration::from_secs(25)),
            page_within: PAGE_WITHIN,
            cause: Cause::Schedule,
        }
    }

    /// Returns the pace of an urgent round. Its spans are short, so that each partition soon gets a
    /// turn.
    pub(super) fn after_restart() -> Self {
        Self {
            time: Duration::from_secs(1),
            cause: Cause::Restart,
            ..Self::in_background(Duration::MAX)
        }
    }

    /// Returns the fastest pace, for a caller that waits at most `timeout`. The request for a page
    /// times out before the caller does, so that the error can name the replica that did not
    /// answer. It still times out late enough for the caller's next attempt to get a longer
    /// timeout.
    pub(crate) fn on_request(timeout: Duration, discard_diverged: bool) -> Self {
        Self {
            page_units: 4,
            page_bytes_max: u32::MAX,
            pause: Duration::ZERO,
            time: (timeout / 4).min(Duration::from_millis(500)),
            page_within: (timeout / 10 * 7).min(PAGE_WITHIN),
            cause: if discard_diverged { Cause::Discard } else { Cause::Request },
        }
    }
}

/// The replicas that are being compared, and the engine snapshot that they have taken for the
/// check.
struct Comparison<'a> {
    this: &'a ThisNode,
    descriptor: &'a Descriptor,
    /// The voters that are not leaving. This node's replica comes first.
    replicas: Vec<Replica>,
    begun: u64,
    page_bytes: u32,
    pace: Pace,
}

/// Checks the span that begins at the position `from`. Fails if one of the voters does not answer.
pub(crate) async fn check(
    this: &ThisNode,
    group: &Group,
    from: Bytes,
    pace: Pace,
) -> Result<CheckedSpan, CallError> {
    let stopped = || CallError::unavailable(format!("{} has stopped", this.node));
    let descriptor = group.descriptor();
    let until = Instant::now() + pace.time;
    let page_bytes = pace
        .page_bytes_max
        .min(this.replicas.groups().ok_or_else(stopped)?.check_page_bytes() * pace.page_units);
    let mut replicas: Vec<_> =
        descriptor.replicas.iter().filter(|replica| replica.role == Role::Voter).copied().collect();
    if replicas.is_empty() {
        return Err(CallError::unavailable(format!(
            "all replicas of {} are being moved",
            descriptor.id
        )));
    }

    replicas.sort_by_key(|replica| replica.node != this.node);
    let mut state = group.begin_check().await?;
    let started_ms = this.wall_ms();
    let comparison = Comparison {
        this,
        descriptor: &descriptor,
        replicas,
        begun: state.begun,
        page_bytes,
        pace,
    };
    if from.is_empty() && !is_urgent(&state) {
        state.started_ms = started_ms;
    }

    let (span, is_complete) = comparison.run(&mut state, from, until).await?;
    if span.finding.as_ref().is_some_and(|finding| !finding.diverged.is_empty()) {
        // Nothing is stored, because the replicas themselves remember and report that they have
        // diverged.
        return Ok(span);
    }

    let engine = this.replicas.engine().ok_or_else(stopped)?;
    let of = descriptor.clone();
    let next = span.next.clone();
    state.next = span.next.clone();
    state.done_ppm = match span.is_last() {
        true => ROUND_PPM,
        // If estimating the progress fails, keep the old value. The value only paces the checks,
        // and failing here would lose a finding.
        false => this
            .replicas
            .read_blocking(move || share_before(engine.as_ref(), &of, &next))
            .await?
            .unwrap_or(state.done_ppm),
    };

    if span.is_last() && is_urgent(&state) {
        state.started_ms = started_ms;
    }
    if is_complete {
        state.completed_ms = state.started_ms;
    }

    let stops_itself = span.finding.is_some() && state.stops(group.replica());
    match group.end_check(descriptor.epoch, state).await {
        // If the leader's own replica differs, it stops when it applies the entry that ends the
        // check, and gets no reply. That error is expected.
        Err(error) if !(stops_itself && group.corruption().is_some()) => Err(error),
        _ => Ok(span),
    }
}

impl Comparison<'_> {
    /// Compares pages, and updates the finding in `state`. Also returns whether the end of the
    /// partition was reached.
    async fn run(
        &self,
        state: &mut CheckState,
        from: Bytes,
        until: Instant,
    ) -> Result<(CheckedSpan, bool), CallError> {
        let voters = self.descriptor.voters().count();
        let mut span = CheckedSpan::default();
        span.partition = self.descriptor.id;
        span.replicas = self.replicas.len() as u32;
        span.next = from;
        loop {
            let from = std::mem::take(&mut span.next);
            let (to, replies) = self.read_page(&from).await?;
            if let Some(span) = self.kept(&replies) {
                return Ok((span, false));
            }

            let (agreed, problem) = match compare(&replies, voters) {
                Verdict::Equal(digest) => (Some(digest), None),
                Verdict::Outvoted { agreed, replaced, detail } => {
                    (Some(agreed), Some((detail, replaced)))
                }
                // The round ends here, because the following pages would probably repeat a finding
                // that only an operator can resolve.
                Verdict::Undecided { detail } => (None, Some((detail, Vec::new()))),
            };
            if let Some(digest) = &agreed {
                span.records += digest.records;
                span.bytes += digest.bytes;
                span.next = to.clone();
            }
            if let Some((detail, replaced)) = problem {
                self.save_page(&replies, (&from, &to)).await;
                let outvoted = self.stop_or_release(&replaced, &replies, (&from, &to)).await?;
                if let Some(span) = self.kept(&outvoted) {
                    return Ok((span, false));
                }

                let mut finding = Finding::default();
                finding.at_ms = self.this.wall_ms();
                finding.span = describe_span(&from, &to);
                finding.detail = detail;
                finding.replaced = replaced;
                self.report(&finding);
                state.finding = Some((finding.clone(), from));
                span.finding = Some(finding);
            } else if !self.descriptor.is_changing() {
                // Clear a finding only after its stopped replicas have been replaced, because
                // agreement among the remaining ones proves nothing new. The placement driver
                // restores an odd number of voters, so an odd number shows that the replacement is
                // complete.
                let is_replaced =
                    |finding: &Finding| finding.replaced.is_empty() || voters % 2 == 1;
                state.finding.take_if(|(finding, at)| {
                    is_replaced(finding) && from <= *at && (to.is_empty() || *at < to)
                });
            }
            if span.finding.is_some() || span.is_last() || Instant::now() >= until {
                let is_complete = agreed.is_some() && span.is_last();
                return Ok((span, is_complete));
            }
            if !self.pace.pause.is_zero() {
                sleep(self.pace.pause).await;
            }
        }
    }

    /// Returns the result that ends the check, if it has to keep replicas that say that they have
    /// diverged.
    fn kept(&self, replies: &[(Replica, PageReply)]) -> Option<CheckedSpan> {
        let diverged = replies.iter().filter(|(_, reply)| *reply == Err(Unreadable::Diverged));
        let diverged: Vec<_> = diverged.map(|(replica, _)| *replica).collect();
        let keeps = !diverged.is_empty() && self.pace.cause != Cause::Discard;
        keeps.then(|| {
            CheckedSpan::of_diverged(
                self.descriptor.id,
                self.replicas.len(),
                diverged,
                self.this.wall_ms(),
            )
        })
    }

    /// Returns the end of the page that begins at `from`, and every replica's reply for exactly
    /// that page.
    async fn read_page(
        &self,
        from: &Bytes,
    ) -> Result<(Bytes, Vec<(Replica, PageReply)>), CallError> {
        let mut replies: Vec<Option<PageReply>> = vec![None; self.replicas.len()];
        replies[0] =
            Some(self.ask(self.replicas[0], (from, &Bytes::new()), self.page_bytes, None).await?);
        loop {
            // Use the earliest end that any replica has reached, so each iteration moves the end
            // closer to `from`. An empty position means the end of the partition.
            let ends = replies.iter().flatten().flatten().map(|digest| &digest.to);
            let to = ends.filter(|to| !to.is_empty()).min().cloned().unwrap_or_default();
            let is_final =
                |reply: &PageReply| reply.as_ref().ok().is_none_or(|digest| digest.to == to);
            if replies.iter().all(|reply| reply.as_ref().is_some_and(is_final)) {
                return Ok((
                    to,
                    self.replicas.iter().copied().zip(replies.into_iter().flatten()).collect(),
                ));
            }
            let asked = self.replicas.iter().zip(replies).map(async |(replica, reply)| match reply
                .filter(is_final)
            {
                Some(reply) => Ok(Some(reply)),
                None => {
                    self.ask(*replica, (from, &to), self.page_bytes * SLACK, None).await.map(Some)
                }
            });
            replies = try_join_all(asked).await?;
        }
    }

    async fn ask(
        &self,
        replica: Replica,
        (from, to): (&Bytes, &Bytes),
        bytes_max: u32,
        action: Option<Action>,
    ) -> Result<PageReply, CallError> {
        let partition = self.descriptor.id;
        let request = PageRequest {
            partition,
            replica: replica.id,
            begun: self.begun,
            from: from.clone(),
            to: to.clone(),
            bytes_max,
            saves: action == Some(Action::Save),
            stops: action == Some(Action::Stop),
            releases: action == Some(Action::Release),
        };

        let reply = self
            .this
            .network
            .client(self.pace.page_within)?
            .rpc()
            .send_to(replica.node, CheckPage { page: request })
            .await;
        let why = match reply {
            Ok(Err(why @ Unreadable::Diverged))
                if matches!(self.pace.cause, Cause::Schedule | Cause::Restart) =>
            {
                why.to_string()
            }
            Ok(reply) => return Ok(reply),
            Err(error) => error.to_string(),
        };
        Err(CallError::unavailable(format!(
            "the replica of {partition} on {} cannot be compared: {why}",
            replica.node
        )))
    }

    /// Stops the outvoted replicas that may hold another history, and releases those to be
    /// discarded. Returns their replies.
    async fn stop_or_release(
        &self,
        outvoted: &[Replica],
        replies: &[(Replica, PageReply)],
        page: (&Bytes, &Bytes),
    ) -> Result<Vec<(Replica, PageReply)>, CallError> {
        let calls = replies.iter().filter(|(replica, _)| outvoted.contains(replica)).filter_map(
            |(replica, reply)| {
                let action = match reply {
                    Ok(_) if matches!(self.pace.cause, Cause::Restart | Cause::Request) => {
                        Action::Stop
                    }
                    Err(Unreadable::Diverged) => Action::Release,
                    _ => return None,
                };
                let replica = *replica;
                Some(
                    self.ask(replica, page, self.page_bytes, Some(action))
                        .map_ok(move |reply| (replica, reply)),
                )
            },
        );
        join_all(calls).await.into_iter().collect()
    }

    fn report(&self, finding: &Finding) {
        let outcome = if finding.replaced.is_empty() {
            "no majority agrees, so nothing is changed"
        } else {
            "it will be replaced"
        };
        tracing::error!(
            partition = %self.descriptor.id,
            span = finding.span,
            "a replica check has failed: {}; {outcome}",
            finding.detail
        );
    }

    /// If the replicas have read different records, makes each one save its records.
    async fn save_page(&self, replies: &[(Replica, PageReply)], page: (&Bytes, &Bytes)) {
        let mut digests = replies.iter().filter_map(|(_, reply)| reply.as_ref().ok());
        let is_malformed =
            replies.iter().any(|(_, reply)| matches!(reply, Err(Unreadable::MalformedRecord(_))));
        if is_malformed || digests.next().is_some_and(|first| digests.any(|other| other != first)) {
            let saved = join_all(self.replicas.iter().map(|replica| {
                self.ask(*replica, page, self.page_bytes * SLACK, Some(Action::Save))
            }));
            for error in saved.await.into_iter().filter_map(Result::err) {
                tracing::warn!(%error, "the span that differs may not have been saved");
            }
        }
    }
}
