//! Tests that callers that stop reading hold no admission slot, and that slow calls block no thread
//! of the runtime.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use kontiki_client::ScanOptions;
use kontiki_client::rpc::EndpointExt as _;
use kontiki_client::rpc::request::GetMap;
use kontiki_proto::v1;
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_raft::{Exec, LogWriter};
use kontiki_server::env::Env;
use kontiki_server::{AdmissionOptions, Node, NodeBuilder};
use kontiki_types::{PartitionId, ReadLevel, Version};
use tokio::sync::watch;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use crate::{PATIENCE, eventually, stop, three_options};

const ROWS: usize = 24;

/// Starts a single node with [`ROWS`] rows of half a MiB.
async fn start(root: &std::path::Path, env: Env, admission: AdmissionOptions) -> Node {
    let options = Node::builder(root.join("node")).listen("127.0.0.1:0").admission(admission);
    let node = options.start_in(env).await.expect("starts");
    node.ready(PATIENCE).await.expect("ready");
    for at in 0..ROWS {
        node.client().put(format!("row/{at:02}"), vec![7; 512 * 1024]).await.expect("written");
    }
    node
}

/// Returns a connection that buffers only 64 KiB of each response until its caller reads.
async fn narrow(node: &Node) -> KvClient<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.addr())).expect("an address");
    KvClient::new(endpoint.initial_stream_window_size(65_535).connect().await.expect("connected"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_that_is_paused_in_the_middle_of_a_page_gives_its_slot_back() {
    let root = tempfile::tempdir().expect("a folder");
    let node = start(
        root.path(),
        Env::production(),
        AdmissionOptions { scans_max: 1, ..AdmissionOptions::default() },
    )
    .await;
    let client = node.client().with_timeout(PATIENCE);
    let mut paused = Vec::new();
    for _ in 0..3 {
        let mut pages = client.scan_pages(ScanOptions::prefix("row/"));
        // Taking a page starts reading the next one.
        let first =
            pages.next().await.expect("a page").expect("no paused scan holds the only slot");
        paused.push((first.rows.len(), pages));
    }
    for (first, pages) in paused {
        let rest: Vec<_> = pages.map(|page| page.expect("it goes on").rows.len()).collect().await;
        assert_eq!(first + rest.iter().sum::<usize>(), ROWS);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_scans_hold_no_forwarding_slot_and_are_ended_if_there_are_too_many() {
    let root = tempfile::tempdir().expect("a folder");
    let node = start(
        root.path(),
        Env::production(),
        AdmissionOptions { forwards_max: 2, ..AdmissionOptions::default() },
    )
    .await;
    let mut paused = Vec::new();
    for _ in 0..6 {
        let kv = narrow(&node).await;
        eventually("a scan is admitted beside the paused ones", async || {
            match kv.clone().scan(v1::ScanRequest::default()).await {
                Ok(pages) => {
                    paused.push(pages.into_inner());
                    true
                }
                Err(status) if status.code() == Code::ResourceExhausted => false,
                Err(status) => panic!("{status}"),
            }
        })
        .await;
    }

    let mut ends = Vec::new();
    for pages in paused.into_iter().rev() {
        let pages: Vec<_> = pages.map(|page| page.map(|page| page.rows.len())).collect().await;
        ends.push(
            pages
                .into_iter()
                .sum::<Result<usize, _>>()
                .map_err(|status| status.message().to_owned()),
        );
    }

    assert!(
        ends.iter().flatten().all(|rows| *rows == ROWS),
        "no scan ends early without an error: {ends:?}"
    );
    // A scan may have to wait for a slot before its buffers are full, so scans do not pause in the
    // order in which they began.
    assert!(ends.iter().any(Result::is_ok), "{ends:?}");
    assert!(
        ends.iter().any(|end| end.as_ref().is_err_and(|why| why.contains("stopped reading"))),
        "{ends:?}"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_of_calls_that_is_not_read_gives_its_slots_back() {
    const SLOTS: u64 = 200;
    let root = tempfile::tempdir().expect("a folder");
    let admission = AdmissionOptions { reads_max: SLOTS as usize, ..AdmissionOptions::default() };
    let node = start(root.path(), Env::production(), admission).await;
    let get = || Some(Question::Get(v1::GetRequest { key: "row/00".into(), ..Default::default() }));
    let calls =
        (1..=SLOTS).map(|id| v1::StreamCall { id, request: get(), ..Default::default() }).collect();
    let requests = stream::iter([v1::StreamRequest { calls }]);
    let mut unread = narrow(&node).await.stream(requests).await.expect("a stream").into_inner();
    let mut answered = unread.message().await.expect("taken").expect("answers").answers.len();

    // These calls start together, so all of them are admitted only if all slots are free.
    let client = node.endpoint();
    let map = client.send(GetMap, PATIENCE).await.expect("the map");
    let route = map
        .partitions
        .last()
        .map(|of| kontiki_types::command::Route { partition: of.id, epoch: of.epoch })
        .expect("one");
    eventually("all slots are free", async || {
        let read = |_| {
            client.read(
                route,
                kontiki_types::ReadLevel::Linearizable,
                kontiki_types::Read::Clock,
                PATIENCE,
            )
        };
        futures::future::join_all((0..SLOTS).map(read)).await.iter().all(Result::is_ok)
    })
    .await;

    while let Some(message) = unread.message().await.expect("taken") {
        answered += message.answers.len();
    }
    assert_eq!(answered as u64, SLOTS, "every call has an answer or an error");
    node.stop().await;
}

/// The runtime has one thread, so no write can finish during its first poll.
#[tokio::test]
async fn embedded_calls_that_are_polled_once_leave_room_for_others() {
    const CALLS: usize = 40;
    let root = tempfile::tempdir().expect("a folder");
    let admission =
        AdmissionOptions { reads_max: 8, write_bytes_max: 16 << 20, ..AdmissionOptions::default() };
    let node = start(root.path(), Env::production(), admission).await;
    let client = node.client().with_timeout(PATIENCE);

    // A cached read would finish at once, so these wait for the next write.
    let written = client.put("row/00", "value").await.expect("written");
    let mut token = client.token();
    token.observe(PartitionId(2), Version(written.0 + 1));

    let mut gets = Vec::new();
    let mut puts = Vec::new();
    for at in 0..CALLS {
        let mut get = client.get_with("row/00", ReadLevel::AtLeast(token.clone())).boxed();
        let mut put = client.put(format!("new/{at}"), vec![7; 512 * 1024]).boxed();
        assert!((&mut get).now_or_never().is_none());
        gets.push(get);
        assert!((&mut put).now_or_never().is_none());
        puts.push(put);
    }

    assert!(client.get("row/00").await.expect("a slot is free").is_some());
    client.put("other", vec![7; 768 * 1024]).await.expect("there is room");
    futures::future::try_join_all(gets).await.expect("the paused reads go on");
    futures::future::try_join_all(puts).await.expect("the paused writes go on");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_streams_that_are_relayed_to_another_node_hold_no_slot() {
    let root = tempfile::tempdir().expect("a folder");
    let mut options = three_options(root.path());
    options[0] = options[0]
        .clone()
        .admission(AdmissionOptions { forwards_max: 2, ..AdmissionOptions::default() });
    let nodes = futures::future::try_join_all(options.into_iter().map(NodeBuilder::start))
        .await
        .expect("they start");
    for at in 0..4 {
        nodes[1]
            .client()
            .with_timeout(PATIENCE)
            .put(format!("row/{at}"), vec![7; 512 * 1024])
            .await
            .expect("written");
    }
    let mut paused = Vec::new();
    for _ in 0..5 {
        let mut request = tonic::Request::new(v1::ScanRequest::default());
        request.metadata_mut().insert(kontiki_proto::NODE_METADATA, 2.into());
        paused.push(
            narrow(&nodes[0])
                .await
                .scan(request)
                .await
                .expect("admitted beside the paused ones")
                .into_inner(),
        );
    }
    for pages in paused {
        let rows: Vec<_> = pages.map(|page| page.expect("it goes on").rows.len()).collect().await;
        assert_eq!(rows.iter().sum::<usize>(), 4);
    }
    stop(nodes).await;
}

/// Delegates to another executor, and delays applies while the switch is on.
struct HeldApplies(Arc<dyn Exec>, watch::Receiver<bool>);

impl Exec for HeldApplies {
    fn spawn_log_writer(&self, writer: LogWriter) -> std::io::Result<()> {
        self.0.spawn_log_writer(writer)
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        self.0.blocking(work)
    }

    fn blocking_apply(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        let mut is_held = self.1.clone();
        self.0.blocking(Box::new(move || {
            let _ = futures::executor::block_on(is_held.wait_for(|is_held| !is_held));
            work();
        }))
    }
}

/// The runtime has one thread. A slow apply on a healthy disk, such as a large range delete, must
/// not count as a disk hang.
#[tokio::test]
async fn a_long_apply_leaves_the_node_ready_and_reading() {
    let root = tempfile::tempdir().expect("a folder");
    let (hold, is_held) = watch::channel(false);
    let env = Env::production();
    let env = Env { exec: Arc::new(HeldApplies(env.exec.clone(), is_held)), ..env };
    let node = start(root.path(), env, AdmissionOptions::default()).await;
    let client = node.client().with_timeout(PATIENCE);

    hold.send_replace(true);
    let mut delete = std::pin::pin!(client.delete_range("row/", "row0"));
    assert!(
        tokio::time::timeout(Duration::from_millis(1800), &mut delete).await.is_err(),
        "the apply is held"
    );
    assert!(client.get("row/00").await.expect("read").is_some());
    assert_eq!(node.status().fault, None);
    hold.send_replace(false);
    assert_eq!(delete.await.expect("deleted"), ROWS as u64);
    node.stop().await;
}
