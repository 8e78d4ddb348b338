//! Tests a client that knows only one name, behind which are all nodes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use kontiki_types::{NodeId, ReadLevel, Retry};
use tokio::time::{Instant, sleep, timeout};

use super::fake::{Cluster, Fault, NODES, addr};
use super::options;
use super::wire::{LinkState, Pipes};
use crate::dial::Io;
use crate::{Client, Dial};

const NAME: &str = "kontiki:7601";
const LEFT_WITHIN: Duration = Duration::from_secs(3);

/// A network in which only `NAME` can be reached.
struct Name {
    pipes: Arc<Pipes>,
    nodes: Vec<NodeId>,
    /// A balancer takes the nodes in turn, whereas a DNS name lets the client choose.
    is_balancer: bool,
    dialled: AtomicUsize,
}

impl Dial for Name {
    fn dial(&self, to: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        self.dial_from(to, 0)
    }

    fn dial_from(&self, to: String, first: usize) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        if to != NAME {
            return std::future::pending().boxed();
        }
        let turn = self.dialled.fetch_add(1, SeqCst);
        self.pipes
            .dial()
            .dial(addr(self.nodes[if self.is_balancer { turn } else { first } % self.nodes.len()]))
    }
}

impl Name {
    fn new(cluster: &Cluster, nodes: &[NodeId], is_balancer: bool) -> Arc<Self> {
        Arc::new(Self {
            pipes: Pipes::new(cluster),
            nodes: nodes.to_vec(),
            is_balancer,
            dialled: AtomicUsize::new(0),
        })
    }

    async fn connect(self: &Arc<Self>) -> Client {
        let client = Client::connect_by(self.clone(), [NAME], options()).await.expect("connects");
        client.put("k", "0").await.expect("written");
        client
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_gateway_is_left_whichever_node_led() {
    for (is_balancer, is_silent) in [(false, false), (false, true), (true, false), (true, true)] {
        for (failing, leader) in
            (0..3).flat_map(|failing| (1..=3).map(move |leader| (failing, leader)))
        {
            let healthy = NODES[(failing + 2) % 3];
            let failing = NODES[failing];
            let case = format!(
                "{failing} fails, n{leader} led, balancer {is_balancer}, silent {is_silent}"
            );
            let cluster = Cluster::new(&[]);
            cluster.lead(2, Some(leader));

            // The first two new connections lead to the failed node again.
            let name = Name::new(&cluster, &[failing, failing, failing, healthy], is_balancer);
            let client = name.connect().await;
            *name.pipes.cut_off.lock() = Some(failing);
            if is_silent {
                name.pipes.lines.lock().insert(addr(failing), LinkState::Silent);
                name.pipes.break_all();
            }

            if failing.0 == leader {
                cluster.lead(2, Some(healthy.0));
            }

            let calls = async {
                client.put("k", "1").await.expect(&case);
                for _ in 0..20 {
                    client
                        .get_with("k", ReadLevel::BoundedStale { age_ms_max: 1000 })
                        .await
                        .expect(&case);
                }
            };
            timeout(LEFT_WITHIN, calls).await.expect(&case);
            assert!(cluster.state().executed.values().all(|times| *times == 1), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn callers_that_cancel_every_call_leave_too_and_share_the_new_connection() {
    let cluster = Cluster::new(&["d", "m"]);
    let name = Name::new(&cluster, &NODES, false);
    let client = name.connect().await;
    *name.pipes.cut_off.lock() = Some(NodeId(1));
    (2..=4).for_each(|partition| cluster.lead(partition, Some(3)));
    let put = async |key: &'static str| {
        while !matches!(timeout(Duration::from_millis(200), client.put(key, "1")).await, Ok(Ok(_)))
        {
        }
    };
    timeout(LEFT_WITHIN, join_all([put("a"), put("k"), put("z")])).await.expect("all are written");
    assert_eq!(name.dialled.load(SeqCst), 2);
}

#[tokio::test(start_paused = true)]
async fn writers_that_wait_for_one_session_leave_together() {
    let cluster = Cluster::new(&["m"]);
    let name = Name::new(&cluster, &[NodeId(2), NodeId(3)], false);
    let client = name.connect().await;
    *name.pipes.cut_off.lock() = Some(NodeId(2));
    let written = timeout(LEFT_WITHIN, join_all((0..10).map(|_| client.put("z", "1"))))
        .await
        .expect("all end");
    assert!(written.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn a_new_client_gets_past_a_first_address_that_does_not_serve() {
    for line in [LinkState::Silent, LinkState::Lost, LinkState::Refused] {
        let name = Name::new(&Cluster::new(&[]), &[NodeId(2), NodeId(3)], false);
        name.pipes.lines.lock().insert(addr(NodeId(2)), line);
        timeout(Duration::from_secs(1), name.connect()).await.expect("the second address serves");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_and_refused_writes_open_no_connection() {
    let cluster = Cluster::new(&[]);
    let name = Name::new(&cluster, &NODES, true);
    let client = name.connect().await;
    cluster.state().upload = Duration::from_millis(1500);
    let busy = Retry::Overloaded { what: "queue".into(), limit: 1, retry_after_ms: 50 };
    cluster.state().faults.extend([Fault::Fail(busy.into()), Fault::LoseReply]);
    client.put("k", "1").await.expect("written");
    assert_eq!(name.dialled.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn a_write_in_flight_is_answered_on_the_connection_that_was_replaced() {
    let cluster = Cluster::new(&[]);
    let name = Name::new(&cluster, &[NodeId(2), NodeId(3)], true);
    let client = name.connect().await;
    let before = cluster.writes_asked().len();
    cluster.state().upload = Duration::from_millis(1800);
    let (written, ()) = tokio::join!(client.put("k", "1"), async {
        sleep(Duration::from_millis(100)).await;
        *name.pipes.cut_off.lock() = Some(NodeId(2));
    });
    written.expect("written");
    assert_eq!((cluster.writes_asked().len() - before, name.dialled.load(SeqCst)), (1, 2));
    timeout(Duration::from_millis(100), client.get("k"))
        .await
        .expect("the new connection serves")
        .expect("read");
}

#[tokio::test(start_paused = true)]
async fn an_outage_opens_few_connections_and_a_dropped_client_none() {
    let cluster = Cluster::new(&["d", "m"]);
    let name = Name::new(&cluster, &NODES, true);
    let client = name.connect().await;
    (2..=4).for_each(|partition| cluster.lead(partition, None));
    let since = Instant::now();
    for result in
        join_all(["a", "k", "z"].repeat(5).into_iter().map(|key| client.put(key, "1"))).await
    {
        assert_eq!(result.expect_err("there is no leader").kind(), crate::ErrorKind::Unavailable);
    }
    drop(client);
    let dialled = name.dialled.load(SeqCst);
    assert!(dialled as u64 <= 4 * since.elapsed().as_secs() + 5, "{dialled}");
    sleep(Duration::from_secs(10)).await;
    assert_eq!(name.dialled.load(SeqCst), dialled);
}
