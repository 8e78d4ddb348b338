//! Tests a proxy between real sockets: it forwards data, and both ends observe each kind of fault.

use std::io::{Error, ErrorKind};

use tokio::time::timeout;

use super::*;
use crate::links::Rule;

const CUT: Rule = Rule {
    cut: true,
    closed_port: None,
    loss_permille: 0,
    delay_ms: 0,
    jitter_ms: 0,
    rate_bytes: 0,
};
/// How long to wait for data that must not arrive.
const SILENCE: Duration = Duration::from_millis(300);
/// The time limit for everything else.
const WITHIN: Duration = Duration::from_secs(10);

/// An echo server, its proxy, and two machines that dial it.
struct Scene {
    links: Links,
    node: Ipv4Addr,
    port: u16,
    one: Ipv4Addr,
    other: Ipv4Addr,
    echo: JoinHandle<()>,
    _proxy: Proxy,
}

impl Scene {
    /// Each test uses its own addresses, because tests run concurrently.
    async fn new(test: u8) -> Self {
        let address = |last| Ipv4Addr::new(127, 78, test, last);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let port = listener.local_addr().expect("it has one").port();
        let links = Links::new(1);
        let node = address(1);
        let proxy = Proxy::open(&links, node, port).expect("it listens");
        let echo = tokio::spawn(async move {
            let mut all = JoinSet::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                all.spawn(async move {
                    let (mut read, mut write) = stream.split();
                    let _ = tokio::io::copy(&mut read, &mut write).await;
                });
            }
        });
        Self { links, node, port, one: address(2), other: address(3), echo, _proxy: proxy }
    }

    async fn dial(&self, from: Ipv4Addr) -> TcpStream {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind((from, 0).into()).expect("an address of this computer");
        socket.connect((self.node, self.port).into()).await.expect("the proxy listens")
    }

    /// Sets the rule for both directions between the node and the first machine.
    fn set(&self, rule: Rule) {
        self.links.set(self.one, self.node, rule);
        self.links.set(self.node, self.one, rule);
    }
}

/// Measures the round trip of one byte.
async fn echo(stream: &mut TcpStream) -> io::Result<Duration> {
    let begun = Instant::now();
    stream.write_all(&[7]).await?;
    stream.read_exact(&mut [0]).await?;
    Ok(begun.elapsed())
}

async fn is_silent(stream: &mut TcpStream) -> bool {
    timeout(SILENCE, stream.read_exact(&mut [0])).await.is_err()
}

#[tokio::test]
async fn it_carries_and_ends_with_its_ends() {
    let scene = Scene::new(1).await;
    let mut stream = scene.dial(scene.one).await;
    let sent: Vec<u8> = (0..1_000_000u32).map(|at| (at / 7) as u8).collect();
    let (mut read, mut write) = stream.split();
    let mut received = Vec::new();
    let send = async {
        write.write_all(&sent).await?;
        write.shutdown().await
    };
    timeout(WITHIN, async { tokio::try_join!(send, read.read_to_end(&mut received)) })
        .await
        .expect("in time")
        .expect("carried");
    assert!(received == sent, "{} bytes of {} came back, or others", received.len(), sent.len());

    // Once the server is gone, a new connection is reset rather than left waiting.
    scene.echo.abort();
    timeout(WITHIN, async {
        while !scene.echo.is_finished() {
            tokio::task::yield_now().await;
        }
        let refused = echo(&mut scene.dial(scene.one).await).await.expect_err("nobody listens");
        assert!(
            matches!(
                refused.kind(),
                ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe
            ),
            "{refused}"
        );
    })
    .await
    .expect("in time");
}

#[tokio::test]
async fn a_cut_is_silence_of_one_direction_between_two_and_ends_without_a_reset() {
    let scene = Scene::new(2).await;
    let mut streams = [scene.dial(scene.one).await, scene.dial(scene.other).await];
    for stream in &mut streams {
        echo(stream).await.expect("whole");
    }
    for (from, to) in [(scene.one, scene.node), (scene.node, scene.one)] {
        scene.links.set(from, to, CUT);
        streams[0].write_all(&[7]).await.expect("what is sent is not known to be held up");
        assert!(is_silent(&mut streams[0]).await, "{from} to {to} is cut");
        echo(&mut streams[1]).await.expect("nobody else is cut");
        let mut new = scene.dial(scene.one).await;
        new.write_all(&[7]).await.expect("written");
        assert!(is_silent(&mut new).await, "nor is a new connection carried");
        scene.links.mend();
        for stream in [&mut streams[0], &mut new] {
            timeout(WITHIN, stream.read_exact(&mut [0]))
                .await
                .expect("in time")
                .expect("it was late, not lost");
        }
    }
}

#[tokio::test]
async fn that_an_end_is_gone_is_not_heard_through_a_cut() {
    let scene = Scene::new(3).await;
    let mut stream = scene.dial(scene.one).await;
    echo(&mut stream).await.expect("whole");
    scene.links.set(scene.node, scene.one, CUT);
    scene.echo.abort();
    assert!(is_silent(&mut stream).await);
    scene.links.mend();
    let ended = timeout(WITHIN, stream.read_exact(&mut [0])).await.expect("in time");
    assert!(matches!(ended, Err(Error { .. })), "the end was told");
}

#[tokio::test]
async fn links_are_late_lossy_and_slow() {
    let scene = Scene::new(4).await;
    let mut stream = scene.dial(scene.one).await;
    assert!(echo(&mut stream).await.expect("whole") < Duration::from_millis(100));

    scene.set(Rule { delay_ms: 40, ..Rule::default() });
    let took = echo(&mut stream).await.expect("late");
    assert!(took >= Duration::from_millis(80), "there and back with 40 ms each took {took:?}");

    scene.set(Rule { loss_permille: 500, ..Rule::default() });
    let mut worst = Duration::ZERO;
    for _ in 0..5 {
        worst = worst.max(echo(&mut stream).await.expect("late"));
    }
    assert!(
        worst >= Duration::from_millis(200),
        "with half of the packets lost nothing took longer than {worst:?}"
    );

    scene.links.mend();
    scene.links.set(scene.one, scene.node, Rule { rate_bytes: 200_000, ..Rule::default() });

    let begun = Instant::now();
    let (mut read, mut write) = stream.split();
    let mut back = vec![0; 100_000];
    let sent = back.clone();
    timeout(WITHIN, async { tokio::try_join!(write.write_all(&sent), read.read_exact(&mut back)) })
        .await
        .expect("in time")
        .expect("carried");
    assert!(
        begun.elapsed() >= Duration::from_millis(450),
        "100 kB at 200 kB/s took {:?}",
        begun.elapsed()
    );
}
