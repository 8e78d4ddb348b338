//! One proposer per group: gathers the writes of concurrent callers, packs them into one log entry, encodes it once,
//! and hands it to openraft. Packing multiplies the writes per second by three to eight. No caller waits for a timer: while
//! the entries in flight are at their limit, the next batch gathers.
//!
//! **Invariant:** nothing newer than the cluster level is proposed, and nothing else makes entries with commands.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use kontiki_types::txn::{Step, StepReply, TxnStep};
use kontiki_types::{
    Ambiguous, CallError, ClusterLevel, Command, Level, NodeId, PartitionId, Reject, Reply, Retry, Version, encoding, limits,
};
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader};
use openraft::impls::ProgressResponder;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Duration, sleep};

use crate::adapter::raft::Raft;
use crate::base::type_config::{LeaderId, Payload, TypeConfig};
use crate::base::worker;
use crate::replica::bypass::Bypass;
use crate::replica::led_time::Reading;
use crate::replica::quiescence::Quiescence;

/// How long the `Resolve` of a commit waits for a step to share its entry with: its caller has its answer already.
const RESOLVE_LINGERS: Duration = Duration::from_millis(1);

/// The reply to a step. A step that has met a lock comes back with it, so that no caller keeps a copy.
pub(crate) type Stepped = (StepReply, Option<Box<Step<Bytes>>>);

type StepAnswer = oneshot::Sender<Result<Stepped, CallError>>;
type CommandAnswer = oneshot::Sender<Result<Reply, CallError>>;

struct Queued {
    step: Step<Bytes>,
    /// The step gets a version above this one.
    after: Version,
    /// The led time when it came, if it needs one.
    led: Option<Reading>,
    bytes: usize,
    answer: StepAnswer,
}

enum Proposal {
    Step(Queued),
    Command { command: Command<Bytes>, answer: CommandAnswer },
}

/// Where a group's writes are handed in. Cheap to clone; the proposer ends when all are gone.
#[derive(Clone)]
pub(crate) struct Proposer {
    partition: PartitionId,
    sender: mpsc::Sender<Proposal>,
    queued_bytes: Arc<AtomicUsize>,
    in_flight: Arc<Semaphore>,
    hurry: Arc<Notify>,
    level: ClusterLevel,
}

/// While this exists nothing is proposed; new proposals are queued.
pub(crate) struct Held(#[expect(dead_code, reason = "it is held, not used")] OwnedSemaphorePermit);

/// Wall clock of the node, in ms since the Unix epoch.
pub(crate) type WallMs = Arc<dyn Fn() -> u64 + Send + Sync>;

struct Packer {
    partition: PartitionId,
    raft: Raft,
    quiescence: Arc<Quiescence>,
    wall_ms: WallMs,
    bypass: Bypass,
    waiting: Waiting,
    in_flight: Arc<Semaphore>,
    hurry: Arc<Notify>,
}

/// Proposals that are not in an entry yet.
struct Waiting {
    queue: mpsc::Receiver<Proposal>,
    queued_bytes: Arc<AtomicUsize>,
    /// Taken from the queue, and not packed yet.
    held: Option<Proposal>,
}

/// The steps of one entry, the answer of each, the version that all must be above, and the last of their readings.
type Packed = (Vec<Step<Bytes>>, Vec<StepAnswer>, Version, Option<Reading>);

impl Proposer {
    /// Starts a group's proposer.
    pub(crate) fn start(
        partition: PartitionId,
        raft: Raft,
        quiescence: Arc<Quiescence>,
        wall_ms: WallMs,
        level: ClusterLevel,
        bypass: Bypass,
    ) -> Self {
        let (sender, queue) = mpsc::channel(limits::PROPOSALS_QUEUED_MAX);
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        let in_flight = Arc::new(Semaphore::new(limits::ENTRIES_IN_FLIGHT_MAX));
        let waiting = Waiting { queue, queued_bytes: queued_bytes.clone(), held: None };
        let hurry = Arc::new(Notify::new());
        let packer =
            Packer { partition, raft, quiescence, wall_ms, bypass, waiting, in_flight: in_flight.clone(), hurry: hurry.clone() };
        worker::spawn(packer.run());
        Self { partition, sender, queued_bytes, in_flight, hurry, level }
    }

    /// Waits until every entry under way is answered. Places are given in the order in which they were asked for, so
    /// this comes about however much there is to propose.
    pub(crate) async fn hold(&self) -> Held {
        let all = u32::try_from(limits::ENTRIES_IN_FLIGHT_MAX).unwrap_or(u32::MAX);
        match self.in_flight.clone().acquire_many_owned(all).await {
            Ok(places) => Held(places),
            // The semaphore is never closed.
            Err(_) => std::future::pending().await,
        }
    }

    /// Whether the cluster has reached a level.
    pub(crate) fn allows(&self, level: Level) -> bool {
        self.level.allows(level)
    }

    /// Proposes a lingering `Resolve` now: a call waits for a lock.
    pub(crate) fn hurry(&self) {
        self.hurry.notify_one();
    }

    /// Proposes one step and waits for its reply. The step may be applied even if the caller stops waiting.
    pub(crate) async fn step(&self, step: Step<Bytes>, after: Version, led: Option<Reading>) -> Result<Stepped, CallError> {
        self.level.check(step.level())?;
        let after = if self.level.allows(Level::TRANSACTIONS) { after } else { Version::ZERO };
        let bytes = step.size_bytes();
        let before = self.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        if before + bytes > limits::PROPOSAL_BYTES_QUEUED_MAX {
            self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(overloaded("bytes of writes that wait for the log", limits::PROPOSAL_BYTES_QUEUED_MAX));
        }
        let (answer, reply) = oneshot::channel();
        if let Err(error) = self.sender.try_send(Proposal::Step(Queued { step, after, led, bytes, answer })) {
            self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(self.not_queued(&error));
        }
        reply.await.unwrap_or_else(|_| Err(CallError::ambiguous("the replica stopped while the write was under way")))
    }

    /// Proposes a command of the system's own and waits for its reply.
    pub(crate) async fn command(&self, command: Command<Bytes>) -> Result<Reply, CallError> {
        self.level.check(command.level())?;
        let (answer, reply) = oneshot::channel();
        self.sender.try_send(Proposal::Command { command, answer }).map_err(|error| self.not_queued(&error))?;
        reply.await.unwrap_or_else(|_| Err(CallError::ambiguous("the replica stopped while the command was under way")))
    }

    fn not_queued(&self, error: &mpsc::error::TrySendError<Proposal>) -> CallError {
        match error {
            mpsc::error::TrySendError::Full(_) => overloaded("writes that wait for the log", limits::PROPOSALS_QUEUED_MAX),
            mpsc::error::TrySendError::Closed(_) => {
                CallError::unavailable(format!("the replica of {} has stopped", self.partition))
            }
        }
    }
}

pub(crate) fn overloaded(what: &str, limit: usize) -> CallError {
    CallError::Retry(Retry::Overloaded { what: what.to_owned(), limit: limit as u64, retry_after_ms: 50 })
}

impl Packer {
    async fn run(mut self) {
        loop {
            let Some(first) = self.waiting.next().await else { return };
            if let Proposal::Step(Queued { step: Step::Txn(_, step), .. }) = &first
                && let TxnStep::Resolve { decision: Some(_), .. } = **step
            {
                tokio::select! {
                    biased;
                    next = self.waiting.queue.recv() => self.waiting.held = next,
                    () = self.hurry.notified() => {}
                    () = sleep(RESOLVE_LINGERS) => {}
                }
            }
            // The batch is taken only when a place is free: proposals that arrive meanwhile are packed with it.
            let Ok(permit) = self.in_flight.clone().acquire_owned().await else { return };
            self.quiescence.ensure_active().await;
            match first {
                Proposal::Step(first) => {
                    let (steps, answers, after, led) = self.waiting.gather(first);
                    if steps.is_empty() {
                        continue;
                    }
                    let command = match led {
                        Some(led) => Command::Led { led_ms: led.ms, stamp_ms: (self.wall_ms)(), after, steps },
                        None => command_of(steps, after, (self.wall_ms)()),
                    };
                    let only_as = led.map(|led| led.leader);
                    self.propose(encoding::encode(&command), only_as, permit, move |result| distribute(command, answers, result))
                        .await;
                }
                Proposal::Command { command, answer } => {
                    self.propose(encoding::encode(&command), None, permit, move |result| {
                        let _ = answer.send(result);
                    })
                    .await;
                }
            }
        }
    }

    async fn propose(
        &self,
        command: Vec<u8>,
        only_as: Option<LeaderId>,
        permit: OwnedSemaphorePermit,
        done: impl FnOnce(Result<Reply, CallError>) + Send + 'static,
    ) {
        if self.bypass.is_on() {
            return done(Err(Retry::NotLeader { partition: self.partition, leader: None }.into()));
        }
        let payload = Payload(Bytes::from(command));
        let (responder, reply) = ProgressResponder::<TypeConfig, _>::complete_only();
        let partition = self.partition;
        let write = self.raft.write(payload).responder(responder);
        let write = match only_as {
            Some(leader) => write.with_leader(leader),
            None => write,
        };
        if let Err(fatal) = write.await {
            done(Err(CallError::unavailable(format!("the replica of {partition} has stopped: {fatal}"))));
            return;
        }
        let bypass = self.bypass.clone();
        worker::spawn(async move {
            let result = match bypass.or(reply).await {
                Some(Ok(Ok(response))) => Ok(response.data),
                Some(Ok(Err(error))) => Err(write_error(partition, error)),
                Some(Err(_)) => {
                    Err(CallError::ambiguous(format!("the replica of {partition} stopped while the entry was under way")))
                }
                None => Err(CallError::ambiguous(format!("the leader of {partition} has stepped down, because its disk hangs"))),
            };
            drop(permit);
            done(result);
        });
    }
}

impl Waiting {
    async fn next(&mut self) -> Option<Proposal> {
        match self.held.take() {
            Some(held) => Some(held),
            None => self.queue.recv().await,
        }
    }

    /// Packs everything that waits and fits into one entry, in order. Drops writes whose callers have stopped waiting:
    /// each was told that the outcome is not known, and an overloaded group must not work for them.
    fn gather(&mut self, first: Queued) -> Packed {
        let (mut steps, mut answers, mut packed_bytes, mut highest) = (Vec::new(), Vec::new(), 0, Version::ZERO);
        let (mut next, mut last_led) = (Some(first), None);
        while let Some(Queued { step, after, led, bytes, answer }) = next.take() {
            self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            if !answer.is_closed() {
                packed_bytes += bytes;
                (highest, last_led) = (highest.max(after), last_led.max(led));
                steps.push(step);
                answers.push(answer);
            }
            if steps.len() >= limits::ENTRY_WRITES_MAX {
                break;
            }
            match self.held.take().map_or_else(|| self.queue.try_recv(), Ok) {
                Ok(Proposal::Step(queued)) if packed_bytes + queued.bytes <= limits::ENTRY_BYTES_MAX || steps.is_empty() => {
                    next = Some(queued)
                }
                Ok(other) => self.held = Some(other),
                Err(_) => {}
            }
        }
        (steps, answers, highest, last_led)
    }
}

/// Plain writes stay `Command::Writes` if the wall clock alone puts them above `after`.
fn command_of(steps: Vec<Step<Bytes>>, after: Version, stamp_ms: u64) -> Command<Bytes> {
    let is_behind = after > Version::ZERO && Version::from_ms(stamp_ms) <= after;
    if is_behind || steps.iter().any(|step| !matches!(step, Step::Write(_))) {
        return Command::Steps { stamp_ms, after, steps };
    }
    let writes = steps.into_iter().filter_map(|step| if let Step::Write(write) = step { Some(write) } else { None });
    Command::Writes { stamp_ms, writes: writes.collect() }
}

fn write_error(partition: PartitionId, error: ClientWriteError<TypeConfig>) -> CallError {
    match error {
        // This replica leads, but no majority has answered it lately. Another leader may come; if the disks of all
        // nodes are stalled, none does.
        ClientWriteError::ForwardToLeader(ForwardToLeader { reason: ForwardReason::LeaseExpired, .. }) => CallError::unavailable(
            format!("no majority of {partition} answers its leader: nodes are down, or their disks or the network are stalled"),
        ),
        ClientWriteError::ForwardToLeader(forward) => {
            let leader = forward.leader_node.map(|node| NodeId(node.node));
            CallError::Retry(Retry::NotLeader { partition, leader })
        }
        other => CallError::Ambiguous(Ambiguous { reason: format!("leadership of {partition} was lost meanwhile: {other}") }),
    }
}

/// Sends each caller its part of the entry's reply.
fn distribute(command: Command<Bytes>, answers: Vec<StepAnswer>, result: Result<Reply, CallError>) {
    match result {
        Ok(Reply::Writes(replies)) if replies.len() == answers.len() => {
            for (answer, reply) in answers.into_iter().zip(replies) {
                let _ = answer.send(Ok((reply.map_or_else(StepReply::Rejected, StepReply::Written), None)));
            }
        }
        Ok(Reply::Steps(replies)) if replies.len() == answers.len() => {
            let steps = match command {
                Command::Writes { writes, .. } => writes.into_iter().map(Step::Write).collect(),
                Command::Steps { steps, .. } | Command::Led { steps, .. } => steps,
                _ => Vec::new(),
            };
            for ((answer, reply), step) in answers.into_iter().zip(replies).zip(steps) {
                let step = matches!(reply, StepReply::Locked(_)).then(|| Box::new(step));
                let _ = answer.send(Ok((reply, step)));
            }
        }
        Ok(Reply::Rejected(reject)) => fail(answers, &CallError::Reject(reject)),
        Ok(other) => fail(answers, &CallError::Reject(Reject::invalid(format!("the entry was answered with {other:?}")))),
        Err(error) => fail(answers, &error),
    }
}

fn fail(answers: Vec<StepAnswer>, error: &CallError) {
    for answer in answers {
        let _ = answer.send(Err(error.clone()));
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::{Epoch, Op, Write};

    use super::*;

    fn proposal(key: &'static str, queued: &AtomicUsize) -> (Proposal, oneshot::Receiver<Result<Stepped, CallError>>) {
        let ops = vec![Op::Put { key: Bytes::from_static(key.as_bytes()), value: Bytes::from(vec![0; 100]) }];
        let write = Write { epoch: Epoch::default(), request: None, conditions: vec![], ops };
        let (answer, reply) = oneshot::channel();
        let bytes = write.size_bytes();
        queued.fetch_add(bytes, Ordering::Relaxed);
        (Proposal::Step(Queued { step: Step::Write(write), after: Version::ZERO, led: None, bytes, answer }), reply)
    }

    #[tokio::test]
    async fn writes_whose_caller_has_gone_are_not_proposed() {
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        let (sender, queue) = mpsc::channel(16);
        let mut waiting = Waiting { queue, queued_bytes: queued_bytes.clone(), held: None };
        let mut callers = Vec::new();
        for (key, gone) in [("a", true), ("b", false), ("c", true), ("d", false)] {
            let (proposal, reply) = proposal(key, &queued_bytes);
            sender.try_send(proposal).unwrap_or_else(|_| panic!("there is room"));
            callers.extend((!gone).then_some(reply));
        }
        let Some(Proposal::Step(first)) = waiting.next().await else { panic!("a write waits") };
        let (steps, answers, after, _) = waiting.gather(first);
        let Command::Writes { writes, .. } = command_of(steps, after, 0) else { panic!("plain writes keep their command") };
        let keys: Vec<_> = writes.iter().map(|write| write.ops[0].key().to_vec()).collect();
        assert_eq!(keys, [b"b", b"d"]);
        assert_eq!((answers.len(), queued_bytes.load(Ordering::Relaxed)), (2, 0));
    }

    #[tokio::test]
    async fn what_is_newer_than_the_cluster_level_is_refused_before_it_waits() {
        let (sender, mut queue) = mpsc::channel(16);
        let (queued_bytes, in_flight) = (Arc::default(), Arc::new(Semaphore::new(1)));
        let level = ClusterLevel::new(Level(0), Level::NEWEST);
        let proposer = Proposer { partition: PartitionId(2), sender, queued_bytes, in_flight, hurry: Arc::default(), level };
        let write = Write { epoch: Epoch::default(), request: None, conditions: vec![], ops: vec![] };
        let refused = [
            proposer.step(Step::Write(write), Version::ZERO, None).await.map(drop).expect_err("too new"),
            proposer.command(Command::OpenSession { stamp_ms: 1 }).await.map(drop).expect_err("too new"),
        ];
        for refused in refused {
            assert!(refused.to_string().contains("needs cluster level 1, and the cluster is at 0"), "{refused}");
        }
        assert!(queue.try_recv().is_err(), "nothing waits");
    }
}
