//! Tests a follower that probes a mock leader.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use kontiki_types::partition::Incarnation;
use kontiki_types::{ClusterId, ClusterLevel, Level, PartitionId, StoreId};
use tokio::sync::Semaphore;
use tokio::task::yield_now;

use super::*;
use crate::base::identity::Identity;
use crate::testing::Acquaintance;

const LEADER: (ReplicaId, NodeId) = (ReplicaId(1), NodeId(1));

/// A mock leader that needs a permit for each reply.
struct Leader {
    known: Option<ProbeReply>,
    asked: AtomicUsize,
    let_go: Arc<Semaphore>,
}

type Answers = BoxStream<'static, Result<Envelope, TransportError>>;

impl Leader {
    fn new(known: Option<ProbeReply>, answers: usize) -> Arc<Self> {
        Arc::new(Self {
            known,
            asked: AtomicUsize::new(0),
            let_go: Arc::new(Semaphore::new(answers)),
        })
    }

    fn asked(&self) -> usize {
        self.asked.load(Ordering::SeqCst)
    }

    /// Creates a follower of this leader, whose applied index comes from `applied`.
    fn follower(self: &Arc<Self>, applied: watch::Receiver<u64>) -> Freshness {
        let identity = Identity {
            cluster: ClusterId([7; 16]),
            founded: Arc::default(),
            node: NodeId(2),
            store: StoreId([2; 16]),
            incarnation: Incarnation::UNKNOWN,
            lineage: std::sync::Arc::new(kontiki_types::Lineage::of(Incarnation::UNKNOWN)),
            members: Arc::new(Acquaintance::default()),
            level: ClusterLevel::new(Level::NEWEST, Level::NEWEST),
        };
        Freshness::new(
            ReplicaIdentity { identity, partition: PartitionId(2), replica: ReplicaId(2) },
            self.clone(),
            applied,
        )
    }
}

impl Transport for Leader {
    fn call(
        &self,
        _: NodeId,
        question: Envelope,
        _: Duration,
    ) -> BoxFuture<'static, Result<Envelope, TransportError>> {
        self.asked.fetch_add(1, Ordering::SeqCst);
        let known = self.known;
        let let_go = self.let_go.clone();
        Box::pin(async move {
            let_go.acquire().await.expect("open").forget();
            Ok(Envelope {
                from_node: question.to_node,
                from_store: question.to_store,
                to_node: question.from_node,
                to_store: question.from_store,
                from_replica: question.to_replica,
                to_replica: question.from_replica,
                kind: PROBE_REPLY,
                payload: encode(known),
                ..question
            })
        })
    }

    fn stream(
        &self,
        _: NodeId,
        _: BoxStream<'static, Envelope>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Answers, TransportError>> {
        unreachable!("questions are single calls")
    }

    fn snapshot(
        &self,
        _: NodeId,
        _: BoxStream<'static, Envelope>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Answers, TransportError>> {
        unreachable!("questions are single calls")
    }
}

#[test]
fn a_new_leader_is_not_fresh_before_an_entry_of_its_own_term_is_applied() {
    let led_ago = Some(Duration::from_millis(3));
    assert_eq!(
        [None, Some(6), Some(7)].map(|applied| of_leader(applied, 7, led_ago)),
        [None, None, led_ago]
    );
    assert_eq!(of_leader(Some(7), 7, None), None, "no majority has confirmed yet");
}

#[tokio::test]
async fn age_counts_from_what_a_majority_confirmed_once_that_is_applied() {
    let (applied, watched) = watch::channel(9);
    let confirmed = Duration::from_secs(1);
    let leader = Leader::new(Some(ProbeReply { next: 10, confirmed_us: 1_000_000 }), 2);
    let follower = leader.follower(watched);
    let begun = Instant::now();
    follower.renew(LEADER, Duration::from_millis(20)).await;
    assert_eq!((leader.asked(), follower.age()), (1, None), "known, but not applied");
    applied.send_replace(10);
    follower.renew(LEADER, REFRESH_TIMEOUT).await;
    let age = follower.age().expect("applied");
    assert!(age >= confirmed && age <= confirmed + begun.elapsed(), "{age:?}");
}

#[tokio::test]
async fn a_leader_that_does_not_know_everything_makes_no_follower_young() {
    let (_applied, watched) = watch::channel(10);
    let leader = Leader::new(None, 1);
    let follower = leader.follower(watched);
    follower.renew(LEADER, REFRESH_TIMEOUT).await;
    assert_eq!((leader.asked(), follower.age()), (1, None));
}

#[tokio::test]
async fn who_comes_while_a_question_is_under_way_shares_the_next() {
    let (_applied, watched) = watch::channel(10);
    let leader = Leader::new(Some(ProbeReply { next: 10, confirmed_us: 0 }), 0);
    let follower = leader.follower(watched);
    let read = || {
        let follower = follower.clone();
        tokio::spawn(async move { follower.renew(LEADER, REFRESH_TIMEOUT).await })
    };
    let first = read();

    while leader.asked() == 0 {
        yield_now().await;
    }
    let later: Vec<_> = (0..50).map(|_| read()).collect();

    // Let all reads start waiting before the first probe is answered.
    for _ in 0..10 {
        yield_now().await;
    }

    leader.let_go.add_permits(100);
    first.await.expect("ran");
    for one in later {
        one.await.expect("ran");
    }
    assert_eq!(leader.asked(), 2, "one that was under way, and one for all that came meanwhile");
    assert!(follower.age().is_some());
}

#[test]
fn what_a_leader_says_travels() {
    for known in [None, Some(ProbeReply { next: 57, confirmed_us: 40_000 })] {
        assert_eq!(decode(&encode(known)), Ok(known));
    }
    assert_eq!(
        encode(Some(ProbeReply { next: 57, confirmed_us: 200 })).as_ref(),
        [1, 1, 57, 200],
        "the bytes stay as they are"
    );
    decode(&[9, 9]).expect_err("another format");
}
