//! Drives one transaction through its attempts. It is normal for one request to have two
//! coordinators, after a retry or a change of leader. Every step is idempotent, and the first
//! decision of the anchor (the partition of the smallest written key, which decides the outcome) is
//! final.

use std::time::Duration;

use futures::future::join_all;
use kontiki_observe::{Blocker, TRACE_TARGET, blocked, inherit, waiting};
use kontiki_storage::sessions::fingerprint_txn;
use kontiki_types::report::Stage;
use kontiki_types::txn::{
    Branch, BranchRefusals, Commit, Decision, LeaseUses, Outcome, Part, StepReply, Txn, TxnId,
    TxnStep, Vote, blind_writes,
};
use kontiki_types::{
    Bytes, CallError, Condition, Descriptor, KeyRange, PartitionId, Reject, RequestId, Version,
    limits,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::steps::{LOCK_TIMEOUT, Steps};
use crate::state::commit_queue::{CommitResult, Entered, Phase, QueuePosition, QueuedCommit};
use crate::state::this_node::ThisNode;

/// A coordinator counts as a write of at least this size, so that admission control also bounds the
/// number of coordinator tasks.
const ADMITTED_BYTES_MIN: usize = 16 * 1024;
/// A transaction of at least this size counts as large. On a slow link, sending its parts may take
/// longer than the lock timeout, so only the timeout of the caller's attempt limits the wait for
/// its participants' votes.
const LARGE_BYTES_MIN: usize = 16 * 1024;
/// The maximum running time of a coordinator. A coordinator outlives its caller, whose timeout may
/// be unbounded.
const TIMEOUT_MAX: Duration = Duration::from_hours(1);
/// From this round trip on, the network counts as slow. Below it, a conflict is cheap, and fits
/// into one attempt of the caller.
const SLOW_FROM: Duration = Duration::from_millis(50);
/// After a conflict, the timeout of a commit on a slow network is at least this many round trips.
const CONFLICT_ROUND_TRIPS: u32 = 40;
/// How long a caller may take between two attempts, not counting its round trips.
const RETRIED_WITHIN: Duration = Duration::from_secs(1);

const BLOCKED: &str =
    "other transactions hold keys that this one needs; `kontiki txn list` shows them";

/// Commits a transaction. It runs in its own task, so that a cancelled caller leaves no locks
/// behind. `expected` lists the participants according to the caller's map, if the caller has
/// supplied them.
pub(crate) async fn commit(
    this: &ThisNode,
    home: &Descriptor,
    (txn, request): (Txn, RequestId),
    expected: Vec<PartitionId>,
    within: Duration,
) -> CommitResult {
    this.network.client(within)?.rpc().learn(std::slice::from_ref(home));

    let within = within.min(TIMEOUT_MAX);
    let id = TxnId {
        session: request.session,
        sequence: request.sequence,
        fingerprint: fingerprint_txn(&txn),
        attempt: 0,
    };
    let anchor = Bytes::copy_from_slice(txn.anchor());
    let (phase, phases) = watch::channel(Phase::Preparing);
    let mut coordinator = Coordinator {
        queued: None,
        is_slow: false,
        phase,
        this: this.clone(),
        home: home.id,
        home_range: home.range.clone(),
        expected,
        contended: None,
        txn,
        request,
        id,
        anchor,
        within,
        started: Instant::now(),
    };

    if let Some(earlier) = coordinator.enter_queue(false) {
        return answer(this, earlier).await;
    }

    let run = this.aborting.clone().run_until_cancelled_owned(Box::pin(coordinator.run()));
    // The coordinator has its own span, because it resolves the locks after the call has ended.
    tokio::spawn(
        tracing::debug_span!(target: TRACE_TARGET, "coordinate").in_scope(|| inherit(run)),
    );
    answer(this, phases).await
}

/// Waits for a coordinator's result.
async fn answer(this: &ThisNode, mut phases: watch::Receiver<Phase>) -> CommitResult {
    loop {
        let phase = phases.borrow_and_update().clone();
        let changed = match phase {
            Phase::Preparing => waiting(Stage::Prepare, phases.changed()).await,
            Phase::Blocked(partition) => {
                blocked(Some(Blocker::In(partition)), phases.changed()).await
            }
            Phase::Deciding => waiting(Stage::Decide, phases.changed()).await,
            Phase::Answered(result) => return result,
        };
        changed
            .map_err(|_| CallError::ambiguous(format!("{} was stopped meanwhile", this.node)))?;
    }
}

/// Returns how long a caller may take to retry, if another node redirects it first.
fn retried_within(this: &ThisNode) -> Duration {
    this.network.allow(RETRIED_WITHIN, 3)
}

struct Coordinator {
    this: ThisNode,
    queued: Option<QueuePosition>,
    /// Whether the commit has entered the queue because the network is slow.
    is_slow: bool,
    phase: watch::Sender<Phase>,
    /// The partition that decides the outcome. It holds the anchor, the smallest key that the
    /// transaction writes.
    home: PartitionId,
    home_range: KeyRange,
    /// The participants that the caller will record in its read token, or empty if the caller did
    /// not supply them.
    expected: Vec<PartitionId>,
    /// The participant on which an attempt most recently ran into a lock.
    contended: Option<PartitionId>,
    txn: Txn,
    request: RequestId,
    /// The id of the current attempt.
    id: TxnId,
    anchor: Bytes,
    /// The call's timeout.
    within: Duration,
    started: Instant,
}

/// The participants' responses to one attempt.
#[derive(Default)]
struct Votes {
    merged: Vote,
    /// The first rejection of each branch (then and else).
    refusals: BranchRefusals,
    /// The participants that may hold locks.
    holders: Vec<KeyRange>,
    /// The last participant that ran into a lock.
    locked: Option<PartitionId>,
    /// The error of a participant that failed to vote for another reason.
    error: Option<CallError>,
}

impl Votes {
    fn is_incomplete(&self) -> bool {
        self.locked.is_some() || self.error.is_some()
    }

    fn add(&mut self, participant: &Descriptor, reply: Result<StepReply, CallError>) {
        let may_hold = match reply {
            Ok(StepReply::Voted(vote)) => {
                let holds = vote.version > Version::ZERO;
                self.merged.merge(vote);
                holds
            }
            Ok(StepReply::VotedInPart(voted)) => {
                let (vote, refusals) = *voted;
                self.merged.merge(vote);
                self.refusals
                    .iter_mut()
                    .zip(refusals)
                    .for_each(|(first, refusal)| *first = first.take().or(refusal));
                true
            }
            Ok(_) => {
                self.locked = Some(participant.id);
                false
            }
            Err(error) => {
                self.error = Some(error);
                true
            }
        };
        self.holders.extend(may_hold.then(|| participant.range.clone()));
    }
}

/// An attempt whose outcome the anchor's partition has decided.
struct Ended {
    decision: Option<Decision>,
    outcome: Outcome,
    /// The key ranges in which the attempt must be resolved.
    ranges: Vec<KeyRange>,
    /// The error that makes another attempt pointless, if any.
    error: Option<CallError>,
    /// Whether a `Commit` was sent but did not return the outcome.
    is_in_doubt: bool,
}

impl Coordinator {
    async fn run(mut self) {
        if let Err(error) = self.coordinate().await {
            self.phase.send_replace(Phase::Answered(Err(error)));
        }

        // The caller may be between two attempts, so keep the result for its next one.
        if self.is_slow
            && let Some(_place) = self.queued.take()
        {
            let kept_for = retried_within(&self.this);
            drop(self);
            sleep(kept_for).await;
        }
    }

    /// Makes attempts until one has a result, answers the caller, and releases the locks. After an
    /// error, the caller has no answer yet.
    async fn coordinate(&mut self) -> Result<(), CallError> {
        let this = self.this.clone();
        let _admitted = this.admission.write(self.txn.size_bytes().max(ADMITTED_BYTES_MIN))?;
        self.wait_for_turn().await?;

        let mut claim = None;
        if self.is_barrier() {
            let keys = self.txn.write.conditions.iter().map(Condition::span).collect();
            claim = this.replicas.get(self.home).map(|home| home.claim_keys(keys));
        }
        let mut conflicts = 0;
        loop {
            let Ended { decision, outcome, ranges, error, is_in_doubt } = self.attempt().await?;
            let answer = match outcome {
                Outcome::Applied(reply) => Ok((Branch::Then, reply)),
                Outcome::Otherwise(reply) => Ok((Branch::Else, reply)),
                // The result is ambiguous, because an expired session does not reveal the outcome
                // of a `Commit` that got no response.
                Outcome::Rejected(expired @ Reject::SessionExpired { .. }) if is_in_doubt => {
                    Err(CallError::ambiguous(expired.to_string()))
                }
                Outcome::Rejected(reject) => Err(reject.into()),
                Outcome::Pinned(_) => Err(CallError::ambiguous(
                    "the anchor has answered the commit as a call of a pinned namespace",
                )),
                Outcome::Aborted(attempt) => {
                    this.metrics.txn.aborts.inc();
                    // The network may have become slow during the attempt.
                    self.enter_queue(error.is_none());
                    if self.is_slow {
                        self.within =
                            self.within.max(this.network.round_trip() * CONFLICT_ROUND_TRIPS);
                    }

                    // Retry a conflict while the caller still waits and time remains. Release the
                    // locks before waiting, so that the other transaction can finish. A commit
                    // whose turn came at the last moment can still retry.
                    if error.is_none()
                        && self.is_awaited()
                        && self.started.elapsed() < self.within * 5 / 8
                    {
                        self.phase
                            .send_replace(Phase::Blocked(self.contended.unwrap_or(self.home)));
                        self.resolve(decision, &ranges).await;
                        self.back_off(conflicts).await;
                        conflicts += 1;
                        self.wait_for_turn().await?;
                        claim = claim
                            .or_else(|| Some(this.replicas.get(self.home)?.claim(self.txn.ops())));
                        self.id.attempt = attempt.saturating_add(1);
                        continue;
                    }
                    Err(error.unwrap_or_else(|| CallError::unavailable(BLOCKED)))
                }
            };

            // The decision is durable, so the caller need not wait until the participants have
            // released their locks.
            this.metrics.txn.commits.inc_by(answer.is_ok().into());
            self.phase.send_replace(Phase::Answered(answer));
            drop(claim);
            self.resolve(decision, &ranges).await;
            return Ok(());
        }
    }

    /// Takes a place in the queue if that is worthwhile. If another coordinator has one for the
    /// same request, returns its phase instead.
    fn enter_queue(&mut self, has_conflicted: bool) -> Option<watch::Receiver<Phase>> {
        let queue = &self.this.transactions.queue;
        let is_slow = self.this.network.round_trip() >= SLOW_FROM;
        if self.queued.is_some() {
            self.is_slow |= is_slow;
            return None;
        }
        if !is_slow && !has_conflicted && queue.is_empty() {
            return None;
        }

        // On a fast network, commits that compare a key find out sooner together that the first of
        // them has changed it.
        let conditions = if is_slow { &[][..] } else { &self.txn.write.conditions[..] };
        let written = blind_writes(conditions.iter(), self.txn.ops()).into_iter();
        let mut keys: Vec<_> = written
            .filter(|span| !self.home_range.contains_range(span))
            .map(|span| span.start)
            .collect();
        if !is_slow && has_conflicted {
            // A commit does not lock its anchor, but others may keep locking it.
            keys.push(self.anchor.clone());
        } else if !is_slow && !queue.has_any(&keys) {
            return None;
        }

        let entered = queue.enter(QueuedCommit {
            id: TxnId { attempt: 0, ..self.id },
            expected: self.expected.clone(),
            keys,
            phase: self.phase.subscribe(),
            awaited_until: (self.started + self.within + retried_within(&self.this)).into(),
        });
        match entered {
            Entered::New(place) => self.queued = Some(place),
            Entered::Retry(earlier) => return Some(earlier),
        }
        self.is_slow = is_slow;
        None
    }

    /// Returns how much longer the commit may wait for other transactions. If it gives up by then,
    /// its caller learns in time that nothing was applied.
    fn patience(&self) -> Duration {
        (self.within / 2).saturating_sub(self.started.elapsed())
    }

    /// Pauses for a random time after repeated conflicts, because the queue does not order the
    /// commits of other nodes.
    async fn back_off(&self, earlier_conflicts: u32) {
        if earlier_conflicts > 0
            && !self.is_slow
            && let Ok(client) = self.this.network.client(self.within)
        {
            sleep(client.rpc().conflict_backoff(earlier_conflicts).min(self.patience())).await;
        }
    }

    /// Waits for the conflicting commits that are ahead in the queue. On a slow network, the
    /// timeout begins afterwards.
    async fn wait_for_turn(&mut self) -> Result<(), CallError> {
        let Some(place) = self.queued.as_ref().filter(|place| place.is_blocked()) else {
            return Ok(());
        };

        self.phase.send_replace(Phase::Blocked(self.contended.unwrap_or(self.home)));
        if self.is_slow {
            place.wait_for_turn().await;
            if !place.is_awaited() {
                return Err(CallError::unavailable(BLOCKED));
            }

            // The previous commit is sending its `Resolve` now. A head start lets that arrive
            // first, and is two round trips quicker than waiting for its reply.
            sleep(self.this.network.round_trip() / 4).await;
            self.started = Instant::now();
        } else {
            timeout(self.patience(), place.wait_for_turn())
                .await
                .map_err(|_| CallError::unavailable(BLOCKED))?;
            // Go on as after a conflict. The earlier commit may still hold its locks, and the first
            // attempt may have been aborted before the caller retried.
            self.id.attempt = self.id.attempt.max(1);
        }
        self.phase.send_replace(Phase::Preparing);
        Ok(())
    }

    /// Returns whether the transaction is a read barrier, which only takes read locks.
    fn is_barrier(&self) -> bool {
        self.txn.otherwise.is_some() && self.txn.ops().next().is_none()
    }

    fn is_awaited(&self) -> bool {
        match &self.queued {
            Some(place) if self.is_slow => place.is_awaited(),
            // The queue holds one receiver itself.
            place => self.phase.receiver_count() > usize::from(place.is_some()),
        }
    }

    /// Runs one attempt. After an error, the attempt's outcome is unknown, and any locks are left
    /// to the transaction resolvers.
    async fn attempt(&mut self) -> Result<Ended, CallError> {
        let steps = Steps::of(&self.this.replicas, &self.this.network, self.within + LOCK_TIMEOUT)?;
        let is_page = self.txn.is_page();

        // Divide the transaction among the partitions. The anchor's part is not prepared: it
        // travels with the commit.
        let (map, (home, mut parts, mut leases)) = steps
            .locate(|map| {
                let leases = self.txn.cut_leases(map)?;
                Some((map.index_of(&self.anchor)?, self.txn.cut(map)?, leases))
            })
            .await?;
        let part = parts.remove(&home).unwrap_or_default();
        let own_leases = leases.remove(&home).unwrap_or_default();
        let unexpected = self.unexpected(parts.keys().map(|at| &map.partitions[*at]));

        // The partition that stores a lease takes part even if it has none of the written keys. The
        // caller's read token does not include that partition.
        for at in leases.keys() {
            parts.entry(*at).or_insert_with(|| Part {
                has_else: self.txn.otherwise.is_some(),
                ..Part::default()
            });
        }
        limits::at_most(
            "partitions of one transaction",
            parts.len() + 1,
            limits::TXN_PARTITIONS_MAX,
        )?;

        // Phase one: the other partitions lock their keys and vote.
        let others: Vec<_> = parts.keys().map(|at| map.partitions[*at].range.clone()).collect();
        let prepare = |(at, part): (usize, Part)| {
            let txn = self.id;
            let anchor = self.anchor.clone();
            let leases = leases.remove(&at).unwrap_or_default();
            let step = if is_page {
                TxnStep::PreparePage { txn, anchor, part }
            } else {
                TxnStep::PrepareBranches { txn, anchor, part, leases }
            };
            (&map.partitions[at], step)
        };
        let parts: Vec<_> = parts.into_iter().map(prepare).collect();
        let votes = self.prepare(parts).await;

        // Reject the caller's list of participants only if all participants have voted. Only that
        // proves that this node's map is right and the caller's is stale.
        let unexpected = unexpected.filter(|_| !votes.is_incomplete());
        let is_incomplete = votes.is_incomplete() || unexpected.is_some();
        let Votes { merged: mut vote, refusals, holders, locked, mut error } = votes;
        self.contended = locked.or(self.contended);

        // Phase two: one log entry in the anchor's partition decides the transaction.
        let mut verdict = None;
        if !is_incomplete {
            self.phase.send_replace(Phase::Deciding);
            vote.version = vote.version.max(self.txn.after);
            let txn = self.id;
            let anchor = self.anchor.clone();
            let acknowledged_below = self.request.acknowledged_below;
            let commit =
                Commit { txn, acknowledged_below, anchor, part, others: others.clone(), vote };
            let commit = if is_page {
                TxnStep::CommitPage(commit)
            } else {
                commit_step(commit, own_leases, refusals)
            };
            match steps.decide(map.partitions[home].route(), &commit).await {
                Ok(decided) => verdict = Some(decided),
                // The caller gets this error only after the anchor's partition has confirmed that
                // the attempt is aborted.
                Err(failed @ (CallError::Ambiguous(_) | CallError::Fault(_))) => {
                    tracing::debug!(txn = %self.id, %failed, "the commit is in doubt");
                    error = Some(CallError::unavailable(
                        "the deciding partition has not answered in time",
                    ));
                }
                Err(failed) => error = Some(failed),
            }
        }

        // Without a verdict, ask the anchor's partition to abort. If the commit was applied after
        // all, the reply says so.
        let is_in_doubt = !is_incomplete && verdict.is_none();
        let (decision, outcome) = match verdict {
            Some(verdict) => verdict,
            None => match Box::pin(steps.abort(self.id, &self.anchor)).await {
                Ok(verdict) => verdict,
                Err(failed) if is_incomplete => {
                    return Err(CallError::unavailable(failed.to_string()));
                }
                Err(failed) => return Err(CallError::ambiguous(failed.to_string())),
            },
        };

        // `StaleEpoch` is not final: the next attempt divides the transaction according to the
        // client's updated map.
        let error = error
            .filter(|error| !matches!(error, CallError::Reject(Reject::StaleEpoch { .. })))
            .or(unexpected);
        Ok(Ended {
            decision,
            outcome,
            ranges: if decision.is_some() { others } else { holders },
            error,
            is_in_doubt,
        })
    }

    /// Returns the rejection for a caller that expects different participants. The caller's read
    /// token would otherwise lack a partition that has the write, or name a version that another
    /// partition never reaches.
    fn unexpected<'a>(
        &self,
        participants: impl ExactSizeIterator<Item = &'a Descriptor> + Clone,
    ) -> Option<CallError> {
        let is_expected = participants.len() == self.expected.len()
            && participants.clone().all(|other| self.expected.contains(&other.id));
        (!is_expected && !self.expected.is_empty()).then(|| {
            Reject::StaleEpoch {
                partition: self.home,
                descriptors: participants.cloned().collect(),
            }
            .into()
        })
    }

    /// Sends `Prepare` to the participants and collects their votes. Only a transaction that holds
    /// no locks waits for other transactions, so there is no deadlock. After a conflict, the
    /// contended participant is prepared first, before all others, so that transactions competing
    /// for the same keys queue there instead of aborting each other.
    ///
    /// A read barrier waits in all partitions. It waits only for write intents, whose holders do
    /// not wait.
    async fn prepare(&self, mut parts: Vec<(&Descriptor, TxnStep)>) -> Votes {
        let mut votes = Votes::default();
        // Reserve the last quarter of the timeout for the commit at the anchor's partition. Stop
        // waiting for a participant before the locks time out.
        let left = || (self.within * 3 / 4).saturating_sub(self.started.elapsed());
        let is_large = self.txn.size_bytes() >= LARGE_BYTES_MIN;
        let _preparing = is_large.then(|| self.this.transactions.begin_preparing(self.id));
        let prepare_timeout =
            if is_large { Duration::MAX } else { self.this.network.allow(LOCK_TIMEOUT, 2) };
        parts.sort_by_key(|(participant, _)| Some(participant.id) == self.contended);
        if (parts.len() == 1 || self.id.attempt > 0)
            && let Some((participant, step)) = parts.pop()
        {
            votes.add(participant, self.prepare_part(participant, step, true, left()).await);
        }
        if !votes.is_incomplete() {
            let (participants, replies): (Vec<_>, Vec<_>) = parts
                .into_iter()
                .map(|(to, step)| {
                    (
                        to,
                        self.prepare_part(to, step, self.is_barrier(), left().min(prepare_timeout)),
                    )
                })
                .unzip();
            let replies = join_all(replies).await;
            participants
                .into_iter()
                .zip(replies)
                .for_each(|(participant, reply)| votes.add(participant, reply));
        }
        votes
    }

    async fn prepare_part(
        &self,
        to: &Descriptor,
        step: TxnStep,
        waits: bool,
        within: Duration,
    ) -> Result<StepReply, CallError> {
        Steps::of(&self.this.replicas, &self.this.network, within)?
            .send(to.route(), &step, waits)
            .await
    }

    /// Resolves the attempt on its participants. Failures are left to the transaction resolvers.
    async fn resolve(&self, decision: Option<Decision>, ranges: &[KeyRange]) {
        let within = self.this.network.allow(LOCK_TIMEOUT, 2);
        let Ok(steps) = Steps::of(&self.this.replicas, &self.this.network, within) else { return };
        if steps.resolve(self.id, decision, ranges).await.is_ok() && decision.is_some() {
            self.this.transactions.note_resolved(self.id);
        }
    }
}

/// Returns the commit step. It is a plain `Commit` unless something must be checked for the chosen
/// branch.
fn commit_step(commit: Commit, leases: LeaseUses, refusals: BranchRefusals) -> TxnStep {
    if leases == LeaseUses::default() && refusals == BranchRefusals::default() {
        return TxnStep::Commit(commit);
    }
    TxnStep::CommitBranches { commit, leases, refusals: Box::new(refusals) }
}
