//! Tests which messages a replica takes for a second history, and which it refuses before they can
//! reach an assertion of openraft.

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;

use crate::adapter::peer::{Expected, harmless_vote};
use crate::base::type_config::{AppendRequest, Entry, LeaderId, LogId, Payload, Vote, conflicts};
use crate::node::appends::check_well_formed;
use crate::replica::divergence::{Contradiction, Divergence};
use crate::testing::cluster::{Cluster, eventually};

fn id(term: u64, index: u64) -> LogId {
    LogId { leader_id: LeaderId { term, node_id: 1 }, index }
}

fn append(
    leader_id: LeaderId,
    previous: Option<LogId>,
    ids: &[LogId],
    committed: Option<LogId>,
) -> AppendRequest {
    let entry = |id: &LogId| {
        Entry::new(*id, EntryPayload::Normal(Payload(Bytes::from_static(b"another command"))))
    };
    let entries = ids.iter().map(entry).collect();
    AppendRequest {
        vote: Vote { leader_id, committed: true },
        prev_log_id: previous,
        entries,
        leader_commit: committed,
    }
}

#[test]
fn ids_conflict_if_no_log_can_hold_both() {
    for (other, expected) in [
        (id(5, 10), false),
        (id(5, 9), false),
        (id(4, 9), false),
        (id(6, 11), false),
        (id(4, 10), true),
        (id(6, 10), true),
        (id(6, 9), true),
        (id(4, 11), true),
    ] {
        assert_eq!(conflicts(id(5, 10), other), expected, "{other}");
        assert_eq!(conflicts(other, id(5, 10)), expected, "{other}");
    }
}

#[test]
fn an_append_that_no_leader_can_send_is_refused() {
    let leader = id(5, 0).leader_id;
    let is_accepted = |previous, ids: &[LogId]| {
        check_well_formed(&append(leader, previous, ids, None), 1).is_ok()
    };
    assert!(is_accepted(None, &[id(1, 0), id(5, 1)]));
    assert!(is_accepted(Some(id(4, 7)), &[]));
    assert!(!is_accepted(None, &[id(1, 1)]), "it does not begin at the beginning");
    assert!(!is_accepted(Some(id(4, 7)), &[id(4, 8), id(4, 10)]), "a gap");
    assert!(!is_accepted(Some(id(4, 7)), &[id(3, 8)]), "the term falls");
    assert!(!is_accepted(Some(id(4, 7)), &[id(6, 8)]), "an entry of a later leader");
    assert!(!is_accepted(Some(id(4, u64::MAX)), &[]), "no index can follow");
    assert!(
        check_well_formed(&append(leader, None, &[], None), 2).is_err(),
        "another replica's vote"
    );
}

#[test]
fn a_reply_acknowledges_only_what_was_sent_and_elects_nobody() {
    let request = append(id(5, 0).leader_id, Some(id(4, 7)), &[id(5, 8)], None);
    let expected = Expected::of(&request);
    assert!(expected.covers(id(5, 8)) && expected.covers(id(4, 7)));
    assert!(!expected.covers(id(5, 9)) && !expected.covers(id(6, 8)));

    let of = |term, node_id| Vote { leader_id: LeaderId { term, node_id }, committed: true };
    assert_eq!(harmless_vote(&request.vote, of(7, 2)), of(7, 2));
    assert_eq!(harmless_vote(&request.vote, request.vote), request.vote);
    assert_eq!(harmless_vote(&request.vote, of(7, 1)), Vote { committed: false, ..of(8, 0) });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_finds_each_kind_of_contradiction() {
    let mut cluster = Cluster::start().await;
    cluster.write("first", "1").await;
    cluster.write("second", "2").await;
    let old = cluster.leader().await;
    let older = old.log().committed().expect("it has written");
    cluster.stop(cluster.place_of(&old)).await;
    cluster.write("third", "3").await;
    let log = cluster.leader().await.log().clone();
    eventually("all is committed", async || log.committed().map(|id| id.index) == log.last_index())
        .await;
    let own = log.committed().expect("it has written");

    let check = async |request: AppendRequest| match Divergence::new(log.clone())
        .check_append(&request)
        .await
    {
        Ok(()) => "fits",
        Err(Contradiction::Undecided(_)) => "undecided",
        Err(Contradiction::Diverged(_)) => "diverged",
    };
    let at = |leader_id, index| LogId { leader_id, index };
    let next = LeaderId { term: own.leader_id.term + 10, node_id: 9 };
    let unknown = LeaderId { node_id: older.leader_id.node_id - 1, ..older.leader_id };
    let deposed = older.leader_id;
    let beyond = own.index + 1;

    assert_eq!(check(append(next, Some(own), &[at(next, beyond)], Some(older))).await, "fits");
    assert_eq!(
        check(append(next, Some(older), &[], Some(at(next, beyond)))).await,
        "fits",
        "a probe"
    );
    assert_eq!(
        check(append(deposed, Some(older), &[at(deposed, older.index + 1)], Some(older))).await,
        "fits",
        "deposed"
    );
    assert_eq!(
        check(append(next, None, &[], Some(at(next, own.index)))).await,
        "diverged",
        "another commit at the index"
    );
    assert_eq!(
        check(append(deposed, None, &[], Some(at(deposed, beyond)))).await,
        "diverged",
        "a majority in an older term"
    );
    assert_eq!(
        check(append(next, Some(at(unknown, older.index)), &[], None)).await,
        "undecided",
        "the log has another id"
    );
    let before = at(own.leader_id, own.index - 1);
    assert_eq!(
        check(append(own.leader_id, Some(before), &[own], Some(before))).await,
        "diverged",
        "the same id"
    );

    let divergence = Divergence::new(log.clone());
    divergence
        .check_snapshot(&Vote { leader_id: next, committed: true }, at(next, own.index))
        .await
        .expect_err("it conflicts");
    let heartbeat = |committed| append(next, None, &[], committed);
    assert!(matches!(
        divergence.check_append(&heartbeat(None)).await,
        Err(Contradiction::Undecided(_))
    ));
    assert!(matches!(
        divergence.check_append(&heartbeat(Some(at(next, beyond)))).await,
        Err(Contradiction::Diverged(_))
    ));
}
