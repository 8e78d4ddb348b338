//! Tests how a replica replies to a snapshot offer: it accepts, reports that it does not need the
//! snapshot, or refuses with a reason.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use kontiki_storage::machine::Header;
use kontiki_types::{Descriptor, KeyRange, NamespaceId, NodeId, PartitionId, ReplicaId};
use parking_lot::Mutex;

use crate::Envelope;
use crate::base::codec::{self, kind};
use crate::base::type_config::{LogId, Vote};
use crate::snapshot::wire::{Down, Up};
use crate::testing::Part;
use crate::testing::cluster::{Cluster, eventually, put};
use crate::tests::snapshot::{lone_and_joining, peek};

/// Intercepts a snapshot offer and returns it.
async fn caught_offer(cluster: &Cluster, replica: ReplicaId) -> Envelope {
    let caught = Arc::new(Mutex::new(None));
    let keep = caught.clone();
    cluster.wires.tamper(move |message| {
        if matches!(peek(&message), Up::Offer { .. }) {
            *keep.lock() = Some(message);
        }
        vec![None]
    });
    cluster.add_learner(replica, NodeId(2)).await;
    eventually("an offer", async || caught.lock().is_some()).await;
    caught.lock().clone().expect("caught")
}

async fn answer_to(cluster: &Cluster, message: Envelope) -> Down {
    let mut answers = cluster.groups(1).receive_snapshot(futures::stream::iter([message]).boxed());
    let answer = answers.next().await.expect("an answer").expect("not refused as a message");
    assert_eq!(answer.kind, kind::SNAPSHOT_REPLY);
    Down::decode(&answer.payload).expect("readable")
}

fn changed(message: &Envelope, change: impl FnOnce(&mut Vote, &mut Header)) -> Envelope {
    let Up::Offer { id, vote, last, membership, header, must_restart } = peek(message) else {
        panic!("an offer")
    };
    let mut header = Header::decode(&header).expect("readable");
    let mut vote = Vote::from(vote);
    change(&mut vote, &mut header);
    let vote = (&vote).into();
    let offer =
        Up::Offer { id, vote, last, membership, header: header.encode().into(), must_restart };
    Envelope { payload: offer.encode(), ..message.clone() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_receiver_does_not_want_it_refuses_by_name() {
    let (cluster, replica) = lone_and_joining().await;
    let offer = caught_offer(&cluster, replica).await;
    assert!(
        matches!(answer_to(&cluster, offer.clone()).await, Down::Accept { next: 0, .. }),
        "as it is, it is wanted"
    );

    let refused = async |message: Envelope| match answer_to(&cluster, message).await {
        Down::Refused { why } => why,
        other => panic!("not refused: {other:?}"),
    };
    let why = refused(changed(&offer, |_, header| header.descriptor.epoch.conf -= 1)).await;
    assert!(why.contains("its epoch is"), "{why}");

    let why = refused(changed(&offer, |_, header| header.descriptor.epoch.bounds -= 1)).await;
    assert!(why.contains("its epoch is"), "the bounds have changed since: {why}");
    let why = refused(changed(&offer, |_, header| header.applied_index += 1)).await;
    assert!(why.contains("its header says otherwise"), "{why}");

    let why = refused(changed(&offer, |vote, _| vote.committed = false)).await;
    assert!(why.contains("cannot know"), "{why}");

    let other = PartitionId(9);
    let why = refused(changed(&offer, |_, header| header.descriptor.id = other)).await;
    assert!(why.contains("it is of p9"), "{why}");

    // Another partition on this node holds a part of the range.
    let elsewhere = Descriptor::new(other, KeyRange::namespace(NamespaceId(9)), &[NodeId(2)]);
    cluster.groups(1).create(elsewhere).await.expect("beside it");
    let why = refused(changed(&offer, |_, header| header.descriptor.range = KeyRange::all())).await;
    assert!(why.contains("overlaps that of p9"), "{why}");

    let cut = Envelope { payload: offer.payload.slice(..offer.payload.len() - 3), ..offer.clone() };
    let mut answers = cluster.groups(1).receive_snapshot(futures::stream::iter([cut]).boxed());
    assert!(answers.next().await.expect("an answer").is_err(), "an offer that does not parse");

    let stranger = Envelope { to_replica: ReplicaId(99), ..offer.clone() };
    let mut answers = cluster.groups(1).receive_snapshot(futures::stream::iter([stranger]).boxed());
    assert!(answers.next().await.expect("an answer").is_err(), "for another replica");

    // The sender is a deposed leader, and the receiver knows of a newer one.
    let older = changed(&offer, |vote, _| vote.leader_id.term = 0);
    let knows = async || {
        matches!(
            answer_to(&cluster, older.clone()).await,
            Down::HigherVote { vote } if Vote::from(vote).leader_id.term > 0
        )
    };
    eventually("it knows of the newer leader", knows).await;
}

/// Entries arrive, but their replies are lost. The leader assumes that the follower lacks them, and
/// sends a snapshot whose position lies within the follower's log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_of_what_is_in_the_log_is_not_needed() {
    let (cluster, replica) = lone_and_joining().await;
    let offer = caught_offer(&cluster, replica).await;
    cluster.wires.tamper(|message| vec![Some(message)]);
    cluster.caught_up(replica).await;

    let add: BTreeSet<_> = [replica].into();
    let voting = cluster.on_leader("the vote", async |leader| {
        leader.change_voters(&add, &BTreeSet::new(), leader.membership().seen).await
    });
    voting.await;

    let leader = cluster.group(0);
    let follower = cluster.group(1);
    let way = (NodeId(2), NodeId(1), Part::Answers);
    cluster.wires.hold(way, true);

    let before = follower.status().last_next;
    let writing = tokio::spawn({
        let leader = leader.clone();
        async move { leader.write(put("late", "v", None)).await }
    });

    eventually("the entry is there", async || follower.status().last_next > before).await;
    let Up::Offer { id, vote, membership, header, must_restart, .. } = peek(&offer) else {
        panic!("an offer")
    };
    let last =
        LogId { leader_id: Vote::from(vote).leader_id, index: follower.status().last_next - 1 };
    let mut header = Header::decode(&header).expect("readable");
    header.descriptor = Descriptor::clone(&follower.descriptor());
    header.applied_index = last.index;
    header.position = Some(codec::encode_log_id(&last));
    let last = (&last).into();

    let asked =
        Up::Offer { id, vote, last, membership, header: header.encode().into(), must_restart };
    let answer = answer_to(&cluster, Envelope { payload: asked.encode(), ..offer }).await;
    assert!(matches!(answer, Down::Have { .. }), "{answer:?}");
    assert!(
        follower.progress().applied().0 < Some(last.into()),
        "no majority has acknowledged it, so that it cannot be applied"
    );

    cluster.wires.hold(way, false);
    writing.await.expect("ends").expect("written");
}
