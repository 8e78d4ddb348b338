//! Tests the monitors at both ends of a link that is slow or drops all data.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex, split};
use tokio::time::{sleep, timeout};

use super::*;

const CLIENT: KeepAlive =
    KeepAlive { interval: Duration::from_secs(1), timeout: Duration::from_secs(1) };
const SERVER: KeepAlive =
    KeepAlive { interval: Duration::from_millis(500), timeout: Duration::from_secs(30) };

fn frame(kind: u8, length: u16) -> Vec<u8> {
    [&[0][..], &length.to_be_bytes(), &[kind, 0, 0, 0, 0, 0], &vec![0; length.into()]].concat()
}

/// Forwards data at `bytes_per_second`. With 0, discards everything.
async fn carry(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    bytes_per_second: u32,
) {
    let mut buffer = [0; 4096];
    while let Ok(read @ 1..) = from.read(&mut buffer).await {
        if bytes_per_second > 0 {
            sleep(Duration::from_secs(read as u64) / bytes_per_second).await;
            to.write_all(&buffer[..read]).await.expect("the other end is open");
        }
    }
}

/// Returns a client and a server that have sent their first frames. Like a kernel's socket buffers,
/// the link's buffers can hold a whole upload.
async fn connected(
    upward_bytes_per_second: u32,
    downward_bytes_per_second: u32,
) -> (Monitored, Monitored) {
    let (near, up) = duplex(1 << 22);
    let (down, far) = duplex(1 << 22);
    let (from_client, to_client) = split(up);
    let (from_server, to_server) = split(down);
    tokio::spawn(carry(from_client, to_server, upward_bytes_per_second));
    tokio::spawn(carry(from_server, to_client, downward_bytes_per_second));
    let end = |new: fn(Box<dyn Io>, Arc<Activity>, KeepAlive) -> Monitored,
               io: DuplexStream,
               keep_alive| {
        let activity = Arc::<Activity>::default();
        activity.enable_reports();
        new(Box::new(io), activity, keep_alive)
    };
    let mut client = end(Monitored::client, near, CLIENT);
    let mut server = end(Monitored::server, far, SERVER);
    client.write_all(&[PREFACE.to_vec(), frame(0x4, 0)].concat()).await.expect("written");
    server.write_all(&frame(0x4, 0)).await.expect("written");
    (client, server)
}

/// Reads until the connection fails; returns the error and how long that took.
async fn until_failure(end: &mut Monitored) -> (String, Duration) {
    let since = Instant::now();
    let error = end.read_to_end(&mut Vec::new()).await.expect_err("the connection is never closed");
    (error.to_string(), since.elapsed())
}

#[tokio::test(start_paused = true)]
async fn a_ping_behind_a_slow_upload_does_not_end_the_connection() {
    let (mut client, mut server) = connected(20_000, 20_000).await;
    tokio::spawn(async move { until_failure(&mut server).await });
    client
        .write_all(&[frame(0x0, 10_000).repeat(20), frame(PING, 8)].concat())
        .await
        .expect("written");
    // The upload takes 10 s. This server never acknowledges pings, but the connection must fail
    // only after the upload and the congestion grace period.
    let (why, took) = until_failure(&mut client).await;
    assert!(
        why.contains("has sent nothing") && (20..21).contains(&took.as_secs()),
        "{why}, after {took:?}"
    );
    assert!(
        client
            .activity
            .last_transfer()
            .is_some_and(|last| last.elapsed() <= Duration::from_secs(2))
    );
}

#[tokio::test(start_paused = true)]
async fn the_receiver_on_a_congested_link_tolerates_a_longer_stall() {
    let (mut client, mut server) = connected(20_000, 20_000).await;
    client.write_all(&frame(PING, 8)).await.expect("written");
    server
        .write_all(&[frame(0x0, 10_000).repeat(4), frame(PING, 8)].concat())
        .await
        .expect("written");
    // The download takes 2 s, and then the server falls silent.
    let serving = timeout(Duration::from_secs(2), until_failure(&mut server));
    let (_, (why, took)) = tokio::join!(serving, until_failure(&mut client));
    assert!(
        why.contains("has sent nothing") && (12..13).contains(&took.as_secs()),
        "{why}, after {took:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_silent_peer_is_left_after_the_interval_and_the_timeout() {
    let (mut client, _server) = connected(0, 0).await;
    client
        .write_all(&[frame(0x0, 10_000).repeat(20), frame(PING, 8)].concat())
        .await
        .expect("written");
    assert_eq!(until_failure(&mut client).await.1, Duration::from_secs(2));
    assert_eq!(client.activity.last_transfer(), None, "bytes in the own buffer are no progress");
}

#[tokio::test(start_paused = true)]
async fn a_client_learns_that_only_its_own_direction_is_broken() {
    let (mut client, mut server) = connected(0, 20_000).await;
    server.write_all(&frame(PING, 8)).await.expect("written");
    tokio::spawn(async move { until_failure(&mut server).await });
    let (why, took) = until_failure(&mut client).await;
    assert!(
        why.contains("receives nothing") && took <= Duration::from_millis(2250),
        "{why}, after {took:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_pause_of_the_client_ends_the_connection_on_neither_side() {
    let (mut client, mut server) = connected(20_000, 20_000).await;
    server.write_all(&frame(PING, 8)).await.expect("written");
    client.write_all(&frame(PING, 8)).await.expect("written");
    assert!(
        timeout(Duration::from_secs(20), until_failure(&mut server)).await.is_err(),
        "the server waits"
    );
    assert!(
        timeout(Duration::from_secs(1), until_failure(&mut client)).await.is_err(),
        "the pause does not count"
    );
}

#[tokio::test(start_paused = true)]
async fn the_bytes_of_the_reports_stay_the_same() {
    let (mut peer, io) = duplex(1 << 16);
    let activity = Arc::<Activity>::default();
    activity.enable_reports();
    let mut server = Monitored::server(Box::new(io), activity, SERVER);
    let sent = [frame(0x4, 0), frame(PING, 8)].concat();
    server.write_all(&sent).await.expect("written");
    tokio::spawn(async move { until_failure(&mut server).await });
    peer.write_all(&[PREFACE.to_vec(), frame(0x0, 2000)].concat()).await.expect("written");
    let mut received = vec![0; sent.len() + 2 * HEADER_BYTES];
    peer.read_exact(&mut received).await.expect("read");
    assert_eq!(
        received[sent.len()..],
        [0, 0, 0, 0xf4, 1, 0, 0, 0, 0, 0, 0, 0, 0xf4, 2, 0, 0, 0, 0]
    );
}

#[tokio::test(start_paused = true)]
async fn a_connection_of_another_protocol_is_left_alone() {
    let (mut peer, io) = duplex(1 << 16);
    let mut server = Monitored::server_without_reports(Box::new(io), SERVER);
    peer.write_all(b"POST /v3/watch HTTP/1.1\r\n\r\n").await.expect("written");
    server.write_all(&frame(PING, 8)).await.expect("bytes that happen to look like a ping");
    assert!(timeout(SERVER.timeout * 4, until_failure(&mut server)).await.is_err());
}
