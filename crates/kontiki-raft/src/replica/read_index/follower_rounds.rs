//! Batches the reads on a node's followers into rounds. A round sends one request per leader node
//! for the reads of all groups. The next round accumulates while one is in flight.
//!
//! **Invariant:** a read gets only the reply to a request that was sent after the read began.
//!
//! **Invariant:** an unresponsive peer delays the reads that wait for other peers by at most
//! [`SLOW_ROUND_AFTER`].

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kontiki_types::{NodeId, limits};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use super::peers::{Peers, SLOW_ROUND_AFTER};
use crate::base::codec::batched::{self, LeaderIndex};
use crate::base::codec::kind;
use crate::base::loops::Loops;
use crate::base::transport::Address;

/// A leader's read index, and the version of the access rules on its node.
type Reply = (LeaderIndex, u64);

/// A waiting read. It is dropped without a reply if the leader sends no index.
struct Read {
    address: Address,
    reply: oneshot::Sender<Reply>,
}

/// The queue in which reads wait for the next round. Cheap to clone. Its task exits when all clones
/// are dropped.
#[derive(Clone)]
pub(super) struct FollowerRounds {
    queue: mpsc::Sender<(NodeId, Read)>,
}

impl FollowerRounds {
    pub(super) fn start(loops: &Loops, peers: Arc<Peers>) -> Self {
        let (queue, queued) = mpsc::channel(limits::READS_QUEUED_MAX);
        loops.spawn("reads on followers", run(peers, queued));
        Self { queue }
    }

    /// Adds a read to the next round, or returns why that is not possible.
    pub(super) fn join(
        &self,
        leader: NodeId,
        address: Address,
    ) -> Result<oneshot::Receiver<Reply>, &'static str> {
        let (reply, replied) = oneshot::channel();
        self.queue
            .try_send((leader, Read { address, reply }))
            .map_err(|_| "too many reads are waiting")?;
        Ok(replied)
    }
}

async fn run(peers: Arc<Peers>, mut queue: mpsc::Receiver<(NodeId, Read)>) {
    let mut reads = Vec::new();
    let mut late = Box::pin(sleep(SLOW_ROUND_AFTER));
    while queue.recv_many(&mut reads, limits::READS_QUEUED_MAX).await > 0 {
        let mut by_leader = BTreeMap::<_, Vec<_>>::new();
        reads.drain(..).for_each(|(leader, read)| by_leader.entry(leader).or_default().push(read));
        let mut requests: FuturesUnordered<_> = by_leader
            .into_iter()
            .map(|(leader, reads)| ask(peers.clone(), leader, reads))
            .collect();
        late.as_mut().reset(Instant::now() + SLOW_ROUND_AFTER);
        tokio::select! {
            biased;
            () = requests.by_ref().collect::<()>() => continue,
            () = &mut late => {}
        }
        tokio::spawn(requests.collect::<()>());
    }
}

/// Sends one request for all these reads, and distributes the reply.
async fn ask(peers: Arc<Peers>, leader: NodeId, mut reads: Vec<Read>) {
    reads.sort_by_key(|read| read.address.partition);
    let mut addresses: Vec<_> = reads.iter().map(|read| read.address).collect();
    addresses.dedup();
    let reply = peers
        .call(leader, Address::NODE, kind::READ_INDEXES, batched::encode_addresses(&addresses))
        .await;
    let Ok((indexes, rules_version)) =
        reply.and_then(|payload| batched::decode_indexes(&payload, addresses.len()))
    else {
        return;
    };
    let mut reads = reads.into_iter().peekable();
    for (address, index) in addresses.into_iter().zip(indexes) {
        while let Some(read) = reads.next_if(|read| read.address == address) {
            if let Some(index) = index {
                let _ = read.reply.send((index, rules_version));
            }
        }
    }
}
