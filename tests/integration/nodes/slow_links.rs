//! Tests a slow but working network, and a client that pauses. Everything must arrive, and nothing
//! may be sent twice.
#![allow(clippy::disallowed_types, reason = "the test provides the network")]

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, WatchOptions, WriteBatch};
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE, Server};
use kontiki_tests::program;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

/// 2 Mbit/s. Sending a value of [`VALUE_BYTES`] takes 4 s, which is twice the attempt timeout and
/// the keepalive timeout.
const SLOW_BYTES_PER_SECOND: u64 = 250_000;
const FAST_BYTES_PER_SECOND: u64 = u64::MAX;
const VALUE_BYTES: usize = 1_000_000;

/// Rate-limited tunnels in front of nodes. Each direction of each connection has the same rate.
struct Tunnels {
    bytes_per_second: AtomicU64,
    carried_bytes: AtomicU64,
}

impl Tunnels {
    /// Starts a cluster whose nodes are known only by the addresses of their tunnels, and connects
    /// a client.
    async fn start(nodes: u64, cuts: Cuts) -> (Arc<Self>, Cluster, Client) {
        Self::start_with(nodes, cuts, |_| {}).await
    }

    async fn start_with(
        nodes: u64,
        cuts: Cuts,
        configure: impl FnOnce(&mut Cluster),
    ) -> (Arc<Self>, Cluster, Client) {
        let tunnels = Arc::new(Self {
            bytes_per_second: FAST_BYTES_PER_SECOND.into(),
            carried_bytes: 0.into(),
        });
        let mut cluster = Cluster::prepare(nodes, cuts);
        for id in 1..=nodes {
            let listener = TcpListener::bind(cluster.node(id).addr()).await.expect("a free port");
            let behind = free_addr();
            cluster.node(id).set("--listen", &behind);
            tokio::spawn(tunnels.clone().serve(listener, behind));
        }
        configure(&mut cluster);
        cluster.start_all();
        cluster.all_ready().await;
        let client =
            Client::connect(cluster.addrs()).await.expect("connects").with_timeout(DEADLINE);
        (tunnels, cluster, client)
    }

    async fn serve(self: Arc<Self>, listener: TcpListener, behind: String) {
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(&behind).await else { continue };
            near.set_nodelay(true).and(far.set_nodelay(true)).expect("open sockets");
            let (from_near, to_near) = near.into_split();
            let (from_far, to_far) = far.into_split();
            tokio::spawn(self.clone().carry(from_near, to_far));
            tokio::spawn(self.clone().carry(from_far, to_near));
        }
    }

    async fn carry(
        self: Arc<Self>,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) {
        let mut buffer = vec![0; 16 * 1024];
        while let Ok(read @ 1..) = from.read(&mut buffer).await
            && to.write_all(&buffer[..read]).await.is_ok()
        {
            self.carried_bytes.fetch_add(read as u64, Relaxed);
            let time =
                Duration::from_millis(read as u64 * 1000 / self.bytes_per_second.load(Relaxed));
            if !time.is_zero() {
                sleep(time).await;
            }
        }
    }

    /// Checks that the tunnels have carried about the bytes of `count` values since the last check.
    fn expect_values(&self, count: u64, what: &str) {
        let carried = self.carried_bytes.swap(0, Relaxed);
        assert_eq!(
            (carried + VALUE_BYTES as u64 / 2) / VALUE_BYTES as u64,
            count,
            "{what}: {carried} bytes were carried"
        );
    }
}

fn value() -> Vec<u8> {
    vec![b'v'; VALUE_BYTES]
}

#[tokio::test(flavor = "multi_thread")]
async fn large_values_cross_a_slow_link_once() {
    let (tunnels, _cluster, client) = Tunnels::start(1, Cuts::Even(1)).await;
    tunnels.bytes_per_second.store(SLOW_BYTES_PER_SECOND, Relaxed);
    client.put("large", value()).await.expect("written");
    tunnels.expect_values(1, "put");
    assert_eq!(client.get("large").await.expect("read").expect("there").value, value());
    tunnels.expect_values(1, "get");
    let scan = client.scan(ScanOptions::all()).try_collect::<Vec<_>>();
    let (rows, small) = tokio::join!(scan, client.put("small", "1"));
    assert!(small.is_ok() && rows.expect("scanned")[0].value == value());
    tunnels.expect_values(1, "a scan with a put beside it");

    let mut watch = client.watch(WatchOptions::key("watched"));
    watch.try_next().await.expect("the watch has begun");
    client.put("watched", value()).await.expect("written");
    let delivered = async {
        while watch.try_next().await.expect("an update").expect("endless").events.is_empty() {}
    };
    timeout(DEADLINE, delivered).await.expect("the event arrives");
    tunnels.expect_values(2, "a put and its event");

    let since = Instant::now();
    let error = client
        .with_timeout(Duration::from_secs(3))
        .get("large")
        .await
        .expect_err("the caller's timeout still holds");
    assert!(
        since.elapsed() < Duration::from_secs(4) && error.to_string().contains("raise the timeout"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn import_export_and_backup_finish_over_a_slow_link() {
    let (tunnels, cluster, _) = Tunnels::start(1, Cuts::Even(1)).await;
    tunnels.bytes_per_second.store(SLOW_BYTES_PER_SECOND, Relaxed);
    let path = |name: &str| cluster.folder().join(name).to_string_lossy().into_owned();
    let row = |number| {
        format!("{{\"key\":\"k{number}\",\"value\":\"{}\"}}\n", "v".repeat(VALUE_BYTES / 4))
    };
    std::fs::write(path("rows"), (0..8).map(row).collect::<String>()).expect("written");
    // Importing all rows takes longer than this timeout.
    program::run_at(&cluster.addrs(), &["--timeout", "5s", "import", &path("rows")])
        .await
        .expect_ok();
    tunnels.expect_values(2, "import");
    assert_eq!(
        program::run_at(&cluster.addrs(), &["--timeout", "30s", "export"])
            .await
            .expect_ok()
            .lines()
            .count(),
        8
    );
    tunnels.expect_values(2, "export");
    program::run_at(&cluster.addrs(), &["--timeout", "30s", "backup", "--to", &path("backup")])
        .await
        .expect_ok();
    tunnels.expect_values(2, "backup");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_writes_and_transactions_are_replicated_over_slow_links() {
    let (tunnels, _cluster, client) =
        Tunnels::start(3, Cuts::At(vec!["g".into(), "p".into()])).await;
    tunnels.bytes_per_second.store(SLOW_BYTES_PER_SECOND, Relaxed);
    client.put("large", value()).await.expect("written");
    // The transaction holds its locks on the two small values for as long as the large value is in
    // transit.
    let version = client
        .write(WriteBatch::new().put("a", "1").put("h", "2").put("z", value()))
        .await
        .expect("committed")
        .version;
    tunnels.bytes_per_second.store(FAST_BYTES_PER_SECOND, Relaxed);
    for key in ["a", "h", "z"] {
        assert_eq!(client.get(key).await.expect("read").expect("there").version, version);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_arrives_although_one_chunk_takes_longer_than_the_progress_timeout() {
    let (tunnels, mut cluster, client) = Tunnels::start(3, Cuts::Even(1)).await;
    client.put("large", value()).await.expect("written");
    super::until("all are registered", &cluster, &client, |map| {
        map.nodes.iter().all(|info| info.store.is_some())
    })
    .await;
    cluster.node(3).kill().await;
    std::fs::remove_dir_all(cluster.node(3).data()).expect("wiped");
    tunnels.bytes_per_second.store(VALUE_BYTES as u64 / 13, Relaxed);
    cluster.node(3).start();
    cluster.node(3).ready().await.unwrap_or_else(|why| panic!("{why}"));
    assert_eq!(super::metric(cluster.node(3), "kontiki_snapshot_installs_total").await, 2);
}

/// Puts a base64-encoded value through the etcd HTTP gateway, with a timeout of a minute. Returns
/// the HTTP response.
async fn put_through_etcd(addr: &str, value: &str) -> String {
    let body = format!(r#"{{"key":"YQ==","value":"{value}"}}"#);
    let mut answer = String::new();
    let head = format!(
        "POST /v3/kv/put HTTP/1.1\r\n\
         Host: {addr}\r\n\
         Grpc-Timeout: 60S\r\n\
         Connection: close"
    );
    let mut connection = TcpStream::connect(addr).await.expect("connects");
    connection
        .write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
        .await
        .expect("sent");
    connection.read_to_string(&mut answer).await.expect("answered");
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_of_etcd_gets_the_timeout_of_its_caller_while_there_is_a_leader() {
    let etcd = free_addr();
    let (tunnels, mut cluster, _) =
        Tunnels::start_with(3, Cuts::Even(1), |cluster| cluster.node(1).add("--etcd", &etcd)).await;
    let served = async { while !put_through_etcd(&etcd, "").await.starts_with("HTTP/1.1 200") {} };
    timeout(DEADLINE, served).await.expect("the front end serves");
    // Replicating the value takes longer than the 7 s that etcd gives a call.
    tunnels.bytes_per_second.store(VALUE_BYTES as u64 / 8, Relaxed);
    let answer = put_through_etcd(&etcd, &"dnZ2".repeat(VALUE_BYTES / 3)).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");

    cluster.kill_together(&[2, 3]).await;
    let since = Instant::now();
    let answer = put_through_etcd(&etcd, "").await;
    assert!(
        answer.contains("request timed out") && since.elapsed() < Duration::from_secs(30),
        "{answer}"
    );
}

/// Reads HTTP/2 frames until one has this type and these flags.
async fn read_until(connection: &mut TcpStream, kind: u8, flags: u8) {
    loop {
        let mut header = [0; 9];
        connection.read_exact(&mut header).await.expect("the connection is open");
        let mut payload =
            vec![0; u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize];
        connection.read_exact(&mut payload).await.expect("the connection is open");
        assert!(
            header[3] <= 9,
            "a client of another library was sent the extension frame {header:?}"
        );
        if (header[3], header[4]) == (kind, flags) {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_keeps_its_connection_over_a_pause_of_twenty_seconds() {
    const PING: u8 = 6;
    let mut cluster = Cluster::of(|folder| vec![Server::alone(folder)]);
    cluster.start_all();
    cluster.all_ready().await;
    let mut connection = TcpStream::connect(cluster.node(1).addr()).await.expect("connects");
    connection
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await
        .expect("the preface is sent");
    timeout(DEADLINE, read_until(&mut connection, PING, 0)).await.expect("the node pings");
    sleep(Duration::from_secs(20)).await;
    connection.write_all(b"\0\0\x08\x06\0\0\0\0\0a paused").await.expect("the connection is open");
    timeout(DEADLINE, read_until(&mut connection, PING, 1)).await.expect("the node answers");
    // A client that stays silent is eventually disconnected.
    timeout(DEADLINE, connection.read_to_end(&mut Vec::new()))
        .await
        .expect("the node closes the connection")
        .ok();
}
