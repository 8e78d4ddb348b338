//! Sends raw HTTP/2 frames to both ports of a node. Malformed requests close a connection, and
//! cancelled calls do not.

use std::io;

use kontiki::Node;
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::DEADLINE;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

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

async fn await_reset(socket: &mut TcpStream) -> io::Result<()> {
    loop {
        let mut header = [0; 9];
        timeout(DEADLINE, socket.read_exact(&mut header))
            .await
            .expect("the node answers or disconnects")?;
        let mut payload = vec![0; u16::from_be_bytes([header[1], header[2]]).into()];
        socket.read_exact(&mut payload).await?;
        if header[3] == RESET {
            return Ok(());
        }
    }
}

/// Makes calls whose bodies arrive after the node has reset their streams. Fails if the node closes
/// the connection.
async fn call_in_rounds(addr: &str, headers: &[u8]) -> io::Result<()> {
    let mut socket = TcpStream::connect(addr).await.unwrap();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
    socket.write_all(&frame(SETTINGS, 0, 0, b"")).await?;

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
    let folder = tempfile::tempdir().unwrap();
    let etcd = free_addr();
    let node = Node::builder(folder.path()).listen(free_addr()).etcd(&etcd).start().await.unwrap();
    node.ready(DEADLINE).await.unwrap();

    for (port, addr) in [("etcd", etcd.as_str()), ("gRPC", node.addr())] {
        call_in_rounds(addr, UNKNOWN_CALL)
            .await
            .unwrap_or_else(|error| panic!("the {port} port has disconnected: {error}"));
        assert!(
            call_in_rounds(addr, MALFORMED).await.is_err(),
            "the {port} port accepts malformed requests without end"
        );
    }
    node.stop().await;
}
