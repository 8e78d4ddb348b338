//! Tests `Watch` and `Leases` through generated gRPC code, with calls that name their partition (a
//! route) and calls that do not.

use std::collections::BTreeSet;

use futures::channel::mpsc::{UnboundedSender, unbounded};
use kontiki::admin::{NamespaceId, key};
use kontiki::{Bytes, Mark, limits};
use kontiki_proto::v1::leases_client::LeasesClient;
use kontiki_proto::v1::watch_client::WatchClient;
use kontiki_proto::v1::watch_request::Request as Asked;
use kontiki_proto::v1::{create_watch, life, lifetime, list_leases_request, op};
use kontiki_proto::{convert, v1};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use super::case::{Case, cuts, is_like};
use super::setups::settle;
use super::unrouted::{connect, kv};

/// The client side of one watch stream.
struct WatchStream {
    requests: UnboundedSender<v1::WatchRequest>,
    responses: Streaming<v1::WatchResponse>,
}

impl WatchStream {
    async fn open(channel: &Channel) -> Self {
        let (requests, messages) = unbounded();
        let mut node =
            WatchClient::new(channel.clone()).max_decoding_message_size(limits::MESSAGE_BYTES_MAX);
        Self { requests, responses: node.stream(messages).await.expect("a stream").into_inner() }
    }

    fn send(&self, id: u64, request: Asked) {
        self.requests
            .unbounded_send(v1::WatchRequest { id, request: Some(request), stamp_ms: 0 })
            .expect("the stream is open");
    }

    /// Returns all responses up to the first that satisfies `is_wanted`.
    async fn until(
        &mut self,
        mut is_wanted: impl FnMut(&v1::WatchResponse) -> bool,
    ) -> Vec<v1::WatchResponse> {
        let mut all = Vec::new();
        let until = Instant::now() + DEADLINE;
        while !all.last().is_some_and(&mut is_wanted) {
            assert!(Instant::now() < until, "not among {} responses", all.len());
            all.push(
                timeout(DEADLINE, self.responses.message())
                    .await
                    .expect("in time")
                    .expect("no error")
                    .expect("no end"),
            );
        }
        all
    }

    /// Begins a watch, and waits until it has caught up.
    async fn create(&mut self, id: u64, create: v1::CreateWatch) {
        self.send(id, Asked::Create(create));
        let last = self
            .until(|next| {
                next.ids.contains(&id) && (next.age_ms.is_some() || next.failure.is_some())
            })
            .await
            .pop();
        assert_eq!(last.and_then(|last| last.failure), None);
    }

    /// Returns all responses until each of these watches has delivered a write with this version.
    async fn told(&mut self, ids: &[u64], version: kontiki::Version) -> Vec<v1::WatchResponse> {
        let mut left: BTreeSet<u64> = ids.iter().copied().collect();
        self.until(|next| {
            left.retain(|id| {
                !next.ids.contains(id) || next.events.iter().all(|event| event.version != version.0)
            });
            left.is_empty()
        })
        .await
    }
}

fn events_of(responses: &[v1::WatchResponse], id: u64) -> usize {
    responses
        .iter()
        .filter(|response| response.ids.contains(&id))
        .map(|response| response.events.len())
        .sum()
}

fn route(case: &Case, name: &str) -> v1::Route {
    let internal = key::internal(NamespaceId::DEFAULT, case.key(name).as_bytes());
    convert::route_to(
        case.client.map().lookup(&internal).expect("the map covers everything").route(),
    )
}

/// Starts a cluster, and connects to one of its nodes.
async fn start() -> (Cluster, Case, Channel) {
    let cluster = Cluster::start_spread(3, Cuts::At(cuts("plain/").into())).await;
    let case = Case { client: cluster.client().await.with_timeout(DEADLINE), prefix: "plain/" };
    settle(&case.client).await;
    case.warm_up().await;
    let channel = connect(&cluster.addrs()[1]).await;
    (cluster, case, channel)
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_are_shared_cancelled_and_half_closed() {
    let (_cluster, case, channel) = start().await;
    for route in [None, Some(route(&case, "k"))] {
        let now = case.client.snapshot_version().await.expect("a version");
        let from = route.map(|_| create_watch::From::AfterVersion(now.0));
        let create =
            v1::CreateWatch { prefix: case.key("k/").into(), from, route, ..Default::default() };
        shared_cancelled_and_half_closed(&case, &channel, create).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_runs_many_watches_that_get_whole_transactions_by_default() {
    let (_cluster, case, channel) = start().await;
    let mut stream = WatchStream::open(&channel).await;
    let ids: Vec<u64> = (1..=100).collect();
    for id in &ids {
        stream
            .create(*id, v1::CreateWatch { prefix: case.prefix.into(), ..Default::default() })
            .await;
    }

    let batch = kontiki::WriteBatch::new().put(case.key("a"), "1").put(case.key("q"), "1");
    let responses =
        stream.told(&ids, case.client.write(batch).await.expect("written").version).await;
    assert!(
        responses.iter().all(|response| [0, 2].contains(&response.events.len())),
        "{responses:?}"
    );
    assert!(ids.iter().all(|id| events_of(&responses, *id) == 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_waits_for_credit() {
    let (_cluster, case, channel) = start().await;
    for route in [None, Some(route(&case, "k"))] {
        let from = Some(create_watch::From::AfterVersion(
            case.client.snapshot_version().await.expect("a version").0,
        ));
        credit(
            &case,
            &channel,
            v1::CreateWatch { prefix: case.key("k/").into(), from, route, ..Default::default() },
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_map_is_sent_again_after_a_split() {
    let (_cluster, case, channel) = start().await;
    let mut maps = WatchClient::new(channel)
        .partitions(v1::PartitionsRequest {})
        .await
        .expect("a stream")
        .into_inner();
    let mut next = async || {
        timeout(DEADLINE, maps.message())
            .await
            .expect("in time")
            .expect("no error")
            .expect("no end")
            .partitions
            .len()
    };
    let before = next().await;
    case.client.split_at(case.key("x")).await.expect("split");
    while next().await == before {}
}

async fn shared_cancelled_and_half_closed(case: &Case, channel: &Channel, create: v1::CreateWatch) {
    let mut stream = WatchStream::open(channel).await;
    for id in 1..=3 {
        stream.create(id, create.clone()).await;
    }

    // Identical watches of one partition eventually share their response messages, even if they
    // started separately.
    let until = Instant::now() + DEADLINE;
    loop {
        let responses = stream.told(&[1, 2, 3], case.put("k/1", "v").await).await;
        assert_eq!([1, 2, 3].map(|id| events_of(&responses, id)), [1; 3]);
        if create.route.is_none() || responses.last().is_some_and(|last| last.ids.len() == 3) {
            break;
        }
        assert!(Instant::now() < until, "equal watches share no message");
    }

    stream.send(2, Asked::Cancel(v1::CancelWatch {}));

    // Requests are processed in order.
    stream.create(4, v1::CreateWatch { prefix: case.key("k/other").into(), ..create }).await;
    stream.requests.close_channel();

    let version = case.put("k/2", "after the half-close").await;
    let mut responses = stream.told(&[1, 3], version).await;
    let last = responses.last().expect("one").clone();
    assert_eq!(
        (&last.events[0].key[..], last.events[0].value.as_deref()),
        (case.key("k/2").as_bytes(), Some(&b"after the half-close"[..]))
    );
    assert!(
        Mark::from_bytes(&last.mark).expect("a mark").version_of(&last.events[0].key) >= version
    );

    responses.extend(stream.until(|next| next.ids.contains(&4)).await);
    assert_eq!([2, 4].map(|id| events_of(&responses, id)), [0; 2]);
}

/// A watch without flow-control credit receives nothing. Once it has credit again, it receives
/// everything that it missed.
async fn credit(case: &Case, channel: &Channel, create: v1::CreateWatch) {
    const CREDIT: u64 = 50_000;
    let mut stream = WatchStream::open(channel).await;
    stream.create(1, v1::CreateWatch { credit: CREDIT, ..create.clone() }).await;
    stream.create(2, create).await;
    let mut responses = Vec::new();
    let mut last = kontiki::Version::ZERO;
    for _ in 0..10 {
        last = case.put("k/credit", vec![0; 20_000]).await;
        responses.extend(stream.told(&[2], last).await);
    }
    let cost: u64 = responses
        .iter()
        .filter(|response| response.ids.contains(&1))
        .map(|response| response.cost)
        .sum();
    assert!(
        events_of(&responses, 1) < 10 && cost >= 20_000 * events_of(&responses, 1) as u64,
        "{cost}"
    );
    stream.send(1, Asked::Credit(CREDIT * 100));
    responses.extend(stream.told(&[1], last).await);
    assert_eq!([1, 2].map(|id| events_of(&responses, id)), [10; 2]);
}

/// An invalid watch fails without affecting the others.
#[tokio::test(flavor = "multi_thread")]
async fn refusals() {
    let (_cluster, case, channel) = &start().await;
    let mut stream = WatchStream::open(channel).await;
    let good = v1::CreateWatch { prefix: case.key("k/").into(), ..Default::default() };
    stream.create(100, good.clone()).await;

    let from = Some(create_watch::From::AfterVersion(
        case.client.snapshot_version().await.expect("a version").0,
    ));
    let routed = v1::CreateWatch { route: Some(route(case, "k")), from, ..good.clone() };
    let bad = [
        (
            v1::CreateWatch { start: "a".into(), ..good.clone() },
            "*a prefix and a range; give one of them",
        ),
        (
            v1::CreateWatch { from: Some(create_watch::From::Mark("junk".into())), ..good.clone() },
            "*this is not a valid mark*",
        ),
        (v1::CreateWatch { until_version: 7, ..good.clone() }, "*until_version needs a route*"),
        (
            v1::CreateWatch { in_order: true, unordered: true, ..good.clone() },
            "*contradicts itself*",
        ),
        (
            v1::CreateWatch { without_puts: true, without_deletes: true, ..good },
            "*contradicts itself*",
        ),
        (v1::CreateWatch { from: None, ..routed.clone() }, "*a watch with a route needs `from`*"),
        (
            v1::CreateWatch { rows_first: true, ..routed.clone() },
            "*a watch with a route needs `from`*",
        ),
        (
            v1::CreateWatch {
                prefix: Bytes::new(),
                start: case.key("l").into(),
                end: case.key("k").into(),
                ..routed.clone()
            },
            "invalid*",
        ),
    ];

    for (id, (create, sentence)) in (1..).zip(bad) {
        stream.send(id, Asked::Create(create));
        let failure = stream
            .until(|next| next.ids == [id])
            .await
            .pop()
            .and_then(|last| last.failure)
            .expect(sentence);
        assert!(
            Code::from(failure.code) == Code::InvalidArgument
                && is_like(sentence, &failure.message),
            "{sentence}: {failure:?}"
        );
    }

    stream.send(50, Asked::Create(v1::CreateWatch { prefix: case.key("q").into(), ..routed }));
    assert!(
        stream
            .until(|next| next.ids == [50])
            .await
            .pop()
            .is_some_and(|last| last.failure.is_some()),
        "keys of another partition"
    );

    stream.send(77, Asked::Credit(u64::MAX));
    stream.send(100, Asked::Credit(u64::MAX));
    stream.send(78, Asked::Cancel(v1::CancelWatch {}));
    stream.told(&[100], case.put("k/1", "the stream goes on").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases() {
    let (_cluster, case, channel) = &start().await;
    let mut kv = kv(channel.clone());
    let mut calls = LeasesClient::new(channel.clone());
    let [lease, unknown] =
        [(7, "k"), (8, "a")].map(|(id, at)| v1::LeaseRef { id, at: case.key(at).into() });
    let write = |ops: Vec<op::Op>| v1::WriteRequest {
        ops: ops.into_iter().map(|op| v1::Op { op: Some(op) }).collect(),
        ..Default::default()
    };
    let put = |name, end: Option<life::End>| {
        op::Op::PutFor(v1::PutForOp {
            key: case.key(name).into(),
            value: "v".into(),
            life: Some(v1::Life { end }),
        })
    };
    let leased = |name| put(name, Some(life::End::Lease(lease.clone())));
    let grant = op::Op::Grant(v1::GrantOp { lease: Some(lease.clone()), ttl_ms: 600_000 });
    let ops = vec![leased("k/leased"), grant, put("q/timed", Some(life::End::TtlMs(500_000)))];
    let version = kv.write(write(ops)).await.expect("written").into_inner().version;

    let renew = |leases: &[&v1::LeaseRef]| v1::RenewRequest {
        leases: leases.iter().copied().cloned().collect(),
        ..Default::default()
    };
    assert_eq!(
        calls.renew(renew(&[&unknown, &lease])).await.expect("renewed").into_inner().ttl_ms,
        [0, 600_000]
    );
    let only = v1::ListLeasesRequest {
        which: Some(list_leases_request::Which::OnlyId(7)),
        route: None,
        ..Default::default()
    };
    let listed = calls.list(only).await.expect("listed").into_inner().leases;
    assert_eq!(
        (&listed[0].lease, listed[0].ttl_ms, &listed[0].keys[..]),
        (&Some(lease.clone()), 600_000, &[case.key("k/leased").into()][..])
    );
    case.rows(case.starting("").level(kontiki::ReadLevel::Snapshot(kontiki::Version(version))))
        .await;
    let mut ends = Vec::new();
    let mut start = Some(Bytes::from(case.prefix));
    while let Some(from) = start {
        let asked = v1::LifetimesRequest {
            start: from,
            end: case.key("~").into(),
            version,
            route: None,
            ..Default::default()
        };
        let page = calls.lifetimes(asked).await.expect("a page").into_inner();
        ends.extend(page.rows.into_iter().filter_map(|row| row.end));
        start = page.resume;
    }
    assert_eq!(ends, [lifetime::End::LeaseId(7), lifetime::End::TtlMs(500_000)]);

    // If the request names its partition, the leader answers it and the other nodes reject it.
    let mut answers = Vec::new();
    for node in &case.client.map().nodes {
        let routed = v1::RenewRequest { route: Some(route(case, "k")), ..renew(&[&lease]) };
        answers.push(
            LeasesClient::new(connect(&node.addr).await)
                .renew(routed)
                .await
                .map(|answer| answer.into_inner().ttl_ms),
        );
    }
    assert!(
        answers.iter().any(|answer| answer.as_ref().is_ok_and(|ttls| ttls == &[600_000])),
        "{answers:?}"
    );

    let keyless = v1::LeaseRef { id: 1, at: Bytes::new() };
    for bad in [renew(&[&lease; limits::LEASE_CALL_MAX + 1]), renew(&[&keyless])] {
        assert_eq!(calls.renew(bad).await.expect_err("refused").code(), Code::InvalidArgument);
    }
    for bad in [
        put("k/1", None),
        op::Op::Grant(v1::GrantOp { lease: None, ttl_ms: 1000 }),
        put("k/1", Some(life::End::TtlMs(0))),
    ] {
        assert_eq!(
            kv.write(write(vec![bad])).await.expect_err("refused").code(),
            Code::InvalidArgument
        );
    }
    kv.write(write(vec![op::Op::EndLease(lease.clone())])).await.expect("ended");
    assert_eq!(case.get("k/leased").await, None);
    assert_eq!(
        kv.write(write(vec![leased("k/leased")])).await.expect_err("it has ended").code(),
        Code::FailedPrecondition
    );
}
