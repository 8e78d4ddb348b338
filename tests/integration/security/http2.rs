//! Sends raw HTTP/2 frames to both ports of a node. Malformed requests close a connection, and
//! cancelled calls and bursts of small messages do not.

use std::io;

use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{self, Cluster, Cuts, DEADLINE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::until;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

/// Together, the rounds have about twice as many calls as hyper's limit.
const ROUNDS: u32 = 10;
const CALLS_PER_ROUND: u32 = 200;

/// Headers in HPACK: a gRPC call of the path `/`, and a request without a method.
const UNKNOWN_CALL: &[u8] = b"\x83\x86\x84\x0f\x10\x10application/grpc";
const MALFORMED: &[u8] = b"\x86\x84";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, u8::try_from(payload.len()).unwrap(), kind, flags][..], &stream.to_be_bytes(), payload]
        .concat()
}

/// Returns the type, the flags and the payload of the next frame.
async fn next_frame(socket: &mut TcpStream) -> io::Result<(u8, u8, Vec<u8>)> {
    let mut header = [0; 9];
    timeout(DEADLINE, socket.read_exact(&mut header))
        .await
        .expect("the node answers or disconnects")?;
    let mut payload = vec![0; u16::from_be_bytes([header[1], header[2]]).into()];
    socket.read_exact(&mut payload).await?;
    Ok((header[3], header[4], payload))
}

async fn await_reset(socket: &mut TcpStream) -> io::Result<()> {
    while next_frame(socket).await?.0 != RESET {}
    Ok(())
}

async fn connect(addr: &str) -> io::Result<TcpStream> {
    let mut socket = TcpStream::connect(addr).await.unwrap();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
    socket.write_all(&frame(SETTINGS, 0, 0, b"")).await?;
    Ok(socket)
}

/// Starts a node with the smallest memory budget, and returns it with the address of its etcd port.
async fn start() -> (Cluster, String) {
    let mut cluster = Cluster::prepare(1, Cuts::Even(1));
    let etcd = free_addr();
    cluster.node(1).add("--etcd", &etcd);
    cluster.node(1).add("--memory", "128MiB");
    cluster.start_all();
    cluster.all_ready().await;
    until("the etcd port is healthy", async || {
        processes::get(&etcd, "/health").await.is_ok_and(|page| page.0 == 200)
    })
    .await;
    (cluster, etcd)
}

/// Makes calls whose bodies arrive after the node has reset their streams. Fails if the node closes
/// the connection.
async fn call_in_rounds(addr: &str, headers: &[u8]) -> io::Result<()> {
    let mut socket = connect(addr).await?;
    for round in 0..ROUNDS {
        let streams = (0..CALLS_PER_ROUND).map(|call| 2 * (round * CALLS_PER_ROUND + call) + 1);
        let requests: Vec<u8> = streams
            .clone()
            .flat_map(|stream| frame(HEADERS, END_HEADERS, stream, headers))
            .collect();
        socket.write_all(&requests).await?;
        for _ in 0..CALLS_PER_ROUND {
            await_reset(&mut socket).await?;
        }

        let bodies: Vec<u8> =
            streams.flat_map(|stream| frame(DATA, END_STREAM, stream, &[0; 5])).collect();
        socket.write_all(&bodies).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_requests_close_a_connection_and_cancelled_calls_do_not() {
    let (cluster, etcd) = start().await;
    let node = &cluster.nodes()[0];

    for (port, addr) in [("etcd", etcd.as_str()), ("gRPC", node.addr())] {
        call_in_rounds(addr, UNKNOWN_CALL)
            .await
            .unwrap_or_else(|error| panic!("the {port} port has disconnected: {error}"));
        assert!(
            call_in_rounds(addr, MALFORMED).await.is_err(),
            "the {port} port accepts malformed requests without end"
        );
    }
    node.says_often("detected excessive load", 2).await;
}

/// Fills the window of one stream with messages, each in its own frame, as gRPC for Go sends them.
/// It grants no window for the responses, so the node soon stops reading. Fails unless the node
/// then answers a ping.
async fn burst(addr: &str, path: &str, message: impl Fn(u32) -> Vec<u8>) -> io::Result<()> {
    let mut socket = connect(addr).await?;
    let (_, _, settings) = next_frame(&mut socket).await?;
    let window = settings.chunks(6).find(|setting| setting.starts_with(&INITIAL_WINDOW_SIZE));
    let window = u32::from_be_bytes(window.unwrap()[2..].try_into().unwrap());

    let path = [&[4, u8::try_from(path.len()).unwrap()][..], path.as_bytes()].concat();
    let headers = [&b"\x83\x86"[..], &path, b"\x0f\x10\x10application/grpc"].concat();
    let mut frames =
        [frame(SETTINGS, ACK, 0, b""), frame(HEADERS, END_HEADERS, 1, &headers)].concat();
    let size = u8::try_from(message(0).len()).unwrap();
    for number in 0..window / (5 + u32::from(size)) {
        frames.extend(frame(DATA, 0, 1, &[&[0, 0, 0, 0, size][..], &message(number)].concat()));
    }
    frames.extend(frame(PING, 0, 0, &[0; 8]));
    socket.write_all(&frames).await?;

    let (mut has_ponged, mut has_responded) = (false, false);
    while !(has_ponged && has_responded) {
        match next_frame(&mut socket).await? {
            (PING, ACK, _) => has_ponged = true,
            (DATA, ..) => has_responded = true,
            (GO_AWAY | RESET, _, why) => {
                return Err(io::Error::other(why.escape_ascii().to_string()));
            }
            (HEADERS, flags, _) => assert_eq!(flags & END_STREAM, 0, "the call has failed"),
            _ => {}
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_burst_of_small_messages_is_held_back_and_keeps_its_connection() {
    let (cluster, etcd) = start().await;

    let renewal_of_lease_1 = |_| vec![0x08, 1];
    burst(&etcd, "/etcdserverpb.Lease/LeaseKeepAlive", renewal_of_lease_1).await.unwrap();

    // A call with an id of three bytes, which gets the key `k`.
    let get = |number: u32| {
        let id = [number | 0x80, number >> 7 | 0x80, (number >> 14) + 1];
        [&[0x0a, 9, 0x08][..], &id.map(|part| part.to_le_bytes()[0]), b"\x1a\x03\x0a\x01k"].concat()
    };
    burst(cluster.nodes()[0].addr(), "/kontiki.v1.Kv/Stream", get).await.unwrap();
}
