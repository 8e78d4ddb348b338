//! Counts the writes that reach the socket, and checks what happens when the socket is full.

use futures::FutureExt as _;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tokio::sync::mpsc;
use tokio::task::yield_now;
use tokio::time::Instant;
use tokio_util::io::InspectWriter;

use super::*;

const CALLS: usize = 8;

/// Returns a socket that is never full, and the sizes of the writes to it.
fn counting() -> (impl Io, Arc<Mutex<Vec<usize>>>) {
    let writes = Arc::new(Mutex::new(Vec::new()));
    let own = writes.clone();
    let output =
        InspectWriter::new(tokio::io::sink(), move |bytes: &[u8]| own.lock().push(bytes.len()));
    (tokio::io::join(tokio::io::empty(), output), writes)
}

async fn send(io: &mut Batched, bytes: &[u8]) {
    io.write_all(bytes).await.unwrap();
    io.flush().await.unwrap();
}

/// Starts calls that respond at once, and sends one byte for each.
async fn respond(mut io: Batched) {
    let (sender, mut responses) = mpsc::unbounded_channel();
    for sender in vec![sender; CALLS] {
        tokio::spawn(async move { sender.send(()) });
    }
    while responses.recv().await.is_some() {
        send(&mut io, b"r").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn responses_that_are_ready_together_share_a_write() {
    for expects_more in [true, false] {
        let (io, writes) = counting();
        tokio::spawn(serve(io, move || expects_more, respond)).await.unwrap();
        assert_eq!(*writes.lock() == [CALLS], expects_more, "{writes:?}");
    }
}

#[test]
fn a_lone_response_leaves_in_the_same_poll_and_in_as_few_writes_as_the_buffer_allows() {
    for (bytes, expected) in [(300, vec![308]), (BUFFER_BYTES_MAX, vec![BUFFER_BYTES_MAX, 8])] {
        let (io, writes) = counting();
        let connection = |mut io| async move {
            send(&mut io, &vec![0; bytes]).await;
            send(&mut io, b"trailers").await;
            std::future::pending::<()>().await;
        };
        assert!(serve(io, || false, connection).now_or_never().is_none());
        assert_eq!(*writes.lock(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn all_bytes_arrive_in_order_through_a_narrow_socket() {
    for seed in 0..50 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let bytes: Vec<u8> =
            (0..=250).cycle().take(rng.random_range(1..4 * BUFFER_BYTES_MAX)).collect();
        let (near, mut far) = duplex(1 << rng.random_range(6..17));
        let mut rest = &bytes[..];
        let connection = |mut io| async move {
            while !rest.is_empty() {
                let (piece, later) = rest.split_at(rng.random_range(1..=rest.len()));
                send(&mut io, piece).await;
                rest = later;
                if rng.random_bool(0.5) {
                    yield_now().await;
                }
            }
        };
        let mut arrived = Vec::new();
        let both = futures::future::join(
            serve(near, || seed % 2 == 0, connection),
            far.read_to_end(&mut arrived),
        );
        timeout(LINGER / 2, both).await.expect("no wake-up is lost").1.unwrap();
        assert!(arrived == bytes, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_reads_nothing_blocks_writes_but_not_the_end_of_the_connection() {
    let (near, _far) = duplex(4);
    let start = Instant::now();
    let connection = |mut io: Batched| async move {
        send(&mut io, b"too much").await;
        yield_now().await;
        assert!(
            io.flush().now_or_never().is_none() && io.write_all(b"more").now_or_never().is_none()
        );
    };
    serve(near, || false, connection).await;
    assert_eq!(start.elapsed(), LINGER);
}

#[test]
fn a_failed_write_ends_the_connection() {
    let (near, far) = duplex(4);
    drop(far);
    let connection = |mut io| async move {
        send(&mut io, b"r").await;
        std::future::pending::<()>().await;
    };
    assert!(serve(near, || false, connection).now_or_never().is_some());
}
