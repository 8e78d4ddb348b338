//! Batches the leadership checks of a node into rounds. A round sends one request per peer for the
//! reads of all groups. The next round accumulates while one is in flight.
//!
//! If the fastest peer of the previous round completes a majority in every group, only that peer is
//! contacted. The other peers are contacted only if it fails or is late.
//!
//! **Invariant:** an unresponsive peer or group delays the reads of other groups by at most
//! twice [`SLOW_ROUND_AFTER`]: once before their round and once during it.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use kontiki_types::{CallError, NodeId, limits};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use super::follower_rounds::FollowerRounds;
use super::peers::{Peers, SLOW_ROUND_AFTER};
use super::{Check, Outcome, ReadIndex, overloaded};
use crate::base::codec::batched::Voted;
use crate::base::identity::Identity;
use crate::base::loops::Loops;
use crate::base::transport::{Address, Transport};

/// One in this many rounds contacts all peers at once, to find the fastest.
const RACE_EVERY: u64 = 32;

type Read = (Arc<ReadIndex>, oneshot::Sender<Outcome>);

/// The queues in which reads wait for the next round. Cheap to clone. Their tasks exit when all
/// clones are dropped.
#[derive(Clone)]
pub(crate) struct Rounds {
    as_leader: mpsc::Sender<Read>,
    pub(super) as_follower: FollowerRounds,
}

impl Rounds {
    pub(crate) fn start(loops: &Loops, identity: Identity, transport: Arc<dyn Transport>) -> Self {
        let (as_leader, queue) = mpsc::channel(limits::READS_QUEUED_MAX);
        let peers = Arc::new(Peers { identity, transport });
        loops.spawn_vital("confirming reads", run(peers.clone(), queue));
        Self { as_leader, as_follower: FollowerRounds::start(loops, peers) }
    }

    /// Adds a read to the next round.
    pub(super) fn join(
        &self,
        index: Arc<ReadIndex>,
    ) -> Result<oneshot::Receiver<Outcome>, CallError> {
        let (answer, outcome) = oneshot::channel();
        if let Err(mpsc::error::TrySendError::Full(_)) = self.as_leader.try_send((index, answer)) {
            return Err(overloaded());
        }
        Ok(outcome)
    }
}

async fn run(peers: Arc<Peers>, mut queue: mpsc::Receiver<Read>) {
    let mut reads = Vec::new();
    let mut quickest = None;
    let mut late = Box::pin(sleep(SLOW_ROUND_AFTER));
    for number in 0u64.. {
        if queue.recv_many(&mut reads, limits::READS_QUEUED_MAX).await == 0 {
            return;
        }

        let mut round = Round::begin(peers.clone(), &mut reads);
        if round.checks.is_empty() {
            continue;
        }

        round.ask(
            quickest.filter(|peer| !number.is_multiple_of(RACE_EVERY) && round.suffices(*peer)),
        );
        late.as_mut().reset(round.since + SLOW_ROUND_AFTER);
        tokio::select! {
            biased;
            () = round.listen() => {}
            () = &mut late => {}
        }

        quickest = round.quickest;
        if round.is_open() {
            round.ask(None);
            tokio::spawn(async move {
                round.listen().await;
                round.checks.into_iter().filter(Check::is_open).for_each(Check::fail);
            });
        }
    }
}

/// The request to one peer: the addresses of its replicas, and for each the position of its group's
/// check in the round's list.
#[derive(Default)]
struct Question {
    addresses: Vec<Address>,
    checks: Vec<usize>,
}

struct Round {
    peers: Arc<Peers>,
    since: Instant,
    checks: Vec<Check>,
    unasked: BTreeMap<NodeId, Question>,
    answers: FuturesUnordered<BoxFuture<'static, (NodeId, Question, Vec<Voted>)>>,
    /// The first peer that replied for all its replicas.
    quickest: Option<NodeId>,
}

impl Round {
    fn begin(peers: Arc<Peers>, reads: &mut Vec<Read>) -> Self {
        let since = Instant::now();
        let mut checks = Vec::new();
        let mut unasked = BTreeMap::<_, Question>::new();
        reads.sort_by_key(|(index, _)| index.partition);
        let mut reads = reads.drain(..).peekable();
        while let Some((index, first)) = reads.next() {
            // Group the reads by `ReadIndex` instance rather than by partition, because a reopened
            // replica has a new instance.
            let more =
                std::iter::from_fn(|| reads.next_if(|(other, _)| Arc::ptr_eq(other, &index)));
            let waiting = std::iter::once(first).chain(more.map(|(_, read)| read)).collect();
            let Some(check) = Check::begin(index, waiting) else { continue };
            for (node, address) in check.voters() {
                let question = unasked.entry(node).or_default();
                question.addresses.push(address);
                question.checks.push(checks.len());
            }
            checks.push(check);
        }
        Self { peers, since, checks, unasked, answers: FuturesUnordered::new(), quickest: None }
    }

    fn is_open(&self) -> bool {
        self.checks.iter().any(Check::is_open)
    }

    /// Returns whether this one peer, together with the leader, forms a quorum in every group that
    /// is being checked.
    fn suffices(&self, peer: NodeId) -> bool {
        self.unasked.get(&peer).is_some_and(|Question { addresses, .. }| {
            addresses.len() == self.checks.len()
                && self
                    .checks
                    .iter()
                    .zip(addresses)
                    .all(|(check, address)| check.is_quorum(&[address.to.0]))
        })
    }

    /// Sends the request to the peer in `only` or, with `None`, to all peers not contacted yet.
    fn ask(&mut self, only: Option<NodeId>) {
        while let Some((node, question)) = match only {
            Some(node) => self.unasked.remove_entry(&node),
            None => self.unasked.pop_first(),
        } {
            let peers = self.peers.clone();
            let answer = async move {
                let votes = peers.votes(node, &question.addresses).await;
                (node, question, votes)
            };
            self.answers.push(answer.boxed());
        }
    }

    /// Processes replies until every check has passed or every contacted peer has replied.
    async fn listen(&mut self) {
        while self.is_open()
            && let Some((node, question, votes)) = self.answers.next().await
        {
            self.quickest = self.quickest.or(votes.iter().all(Option::is_some).then_some(node));
            for ((address, at), theirs) in question.addresses.iter().zip(question.checks).zip(votes)
            {
                if let Some(theirs) = theirs {
                    self.checks[at].note((address.to, node), theirs, self.since);
                }
            }
        }
    }
}
