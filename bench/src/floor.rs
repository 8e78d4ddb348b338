//! The floor is a baseline: a replicated put without Raft or a store, which shows what the machine
//! and the gRPC library allow. Three processes each write to one preallocated file. The floor
//! serves etcd's protocol, so callers need no additional client.
//!
//! ```text
//!   get   tonic ── a value from memory ── tonic
//!   put   tonic ── all the pending puts, as one frame ─── own file, fdatasync ──────────┬── tonic
//!                                    └── two followers, TCP ── file, fdatasync ── the first that answers
//! ```
//!
//! **Invariant:** the floor does nothing clever. It stores nothing that could be read back, so no
//! real store can be as fast, although a good one comes close.

use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc as acknowledged;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::Failure;
use crate::connection::etcd_v3::kv_server::{Kv, KvServer};
use crate::connection::etcd_v3::{KeyValue, PutRequest, PutResponse, RangeRequest, RangeResponse};
use crate::processes::{Members, data_dir};

/// The size of the file. Writing wraps around when it is full.
const FILE_BYTES: usize = 64 * 1024 * 1024;
/// The maximum number of puts in a frame, which is a batch that is written and synced at once. With
/// values of at most 256 KiB, a frame fits into the file.
const FRAME_PUTS_MAX: usize = 200;
/// The maximum number of queued puts.
const WAITING_MAX: usize = 4096;
/// The time limit for connecting to a follower.
const FOLLOWERS_WITHIN: Duration = Duration::from_secs(10);

/// A log file that has a fixed size, so that its size never needs to be synced.
struct Log {
    file: File,
    at: usize,
}

impl Log {
    fn create(path: &Path) -> std::io::Result<Self> {
        let file = File::create(path)?;
        file.write_all_at(&vec![1; FILE_BYTES], 0)?;
        file.sync_all()?;
        Ok(Self { file, at: 0 })
    }

    fn append(&mut self, frame: &[u8]) -> std::io::Result<()> {
        if self.at + frame.len() > FILE_BYTES {
            self.at = 0;
        }
        self.file.write_all_at(frame, self.at as u64)?;
        self.at += frame.len();
        self.file.sync_data()
    }
}

/// The node that takes the calls.
pub(crate) const LEADER: u64 = 1;

/// Returns the command of each node, which runs this program.
pub(crate) fn commands(
    directory: &Path,
    members: &Members,
    value_bytes: usize,
) -> Result<Vec<(u64, Command)>, Failure> {
    let own = std::env::current_exe().map_err(Failure::doing("finding this program's own path"))?;
    let command = |(node, addr): &(u64, String)| {
        let mut command = Command::new(&own);
        command.args(["floor", "--listen", addr, "--value-bytes", &value_bytes.to_string()]);
        command.arg("--file").arg(data_dir(directory, *node));
        if *node == LEADER {
            command.args(["--followers", &members.addrs()[1..].join(",")]);
        }
        (*node, command)
    };
    Ok(members.all().iter().map(command).collect())
}

/// Runs a follower, which writes and acknowledges the leader's frames until the leader disconnects.
pub fn follow(listen: &str, log: &Path) -> Result<(), Failure> {
    let mut log = Log::create(log).map_err(Failure::doing("making the file"))?;
    let listener =
        TcpListener::bind(listen).map_err(Failure::doing(format!("listening on {listen}")))?;
    let (leader, _) = listener.accept().map_err(Failure::doing("waiting for the leader"))?;
    match write_frames(leader, &mut log) {
        Err(error) if error.kind() != ErrorKind::UnexpectedEof => {
            Err(Failure::doing("following")(error))
        }
        _ => Ok(()),
    }
}

fn write_frames(mut leader: TcpStream, log: &mut Log) -> std::io::Result<()> {
    leader.set_nodelay(true)?;
    let mut length = [0; 8];
    let mut frame = Vec::new();
    for number in 1_u64.. {
        leader.read_exact(&mut length)?;
        frame.resize(u64::from_le_bytes(length) as usize, 0);
        leader.read_exact(&mut frame)?;
        log.append(&frame)?;
        leader.write_all(&number.to_le_bytes())?;
    }
    Ok(())
}

/// A put that a caller waits for.
struct Waiting {
    value: Bytes,
    done: oneshot::Sender<()>,
}

struct Leader {
    puts: mpsc::Sender<Waiting>,
    value: Bytes,
}

/// Serves etcd's `KV` service at `listen`. Every read returns a value of `value_bytes`.
pub async fn lead(
    listen: &str,
    followers: &[String],
    log: &Path,
    value_bytes: usize,
) -> Result<(), Failure> {
    let addr = listen.parse().map_err(Failure::doing(format!("reading the address {listen}")))?;
    let log = Log::create(log).map_err(Failure::doing("making the file"))?;
    let (puts, waiting) = mpsc::channel(WAITING_MAX);
    let (written, acknowledged) = acknowledged::channel();
    let mut streams = Vec::new();
    for follower in followers {
        let stream = connect(follower)
            .map_err(Failure::doing(format!("connecting to the follower {follower}")))?;
        let written = written.clone();
        let answers = stream.try_clone().map_err(Failure::doing("sharing a connection"))?;
        std::thread::spawn(move || hear(answers, &written));
        streams.push(stream);
    }
    // Drop this sender, so that the channel closes when both followers are gone.
    drop(written);
    std::thread::spawn(move || {
        if let Err(error) = commit(waiting, log, streams, &acknowledged) {
            eprintln!("no more puts: {error}");
        }
    });
    let service = KvServer::new(Leader { puts, value: Bytes::from(vec![7; value_bytes]) });
    Server::builder()
        .tcp_nodelay(true)
        .add_service(service)
        .serve(addr)
        .await
        .map_err(Failure::doing("serving"))
}

fn connect(follower: &str) -> std::io::Result<TcpStream> {
    let start = Instant::now();
    loop {
        match TcpStream::connect(follower) {
            Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
            Err(error) if start.elapsed() > FOLLOWERS_WITHIN => return Err(error),
            Err(_) => std::thread::sleep(Duration::from_millis(5)),
        }
    }
}

/// Reads a follower's acknowledgements, which are frame numbers, and forwards them to `written`.
fn hear(mut follower: TcpStream, written: &acknowledged::Sender<u64>) {
    let mut number = [0; 8];
    while follower.read_exact(&mut number).is_ok()
        && written.send(u64::from_le_bytes(number)).is_ok()
    {}
}

fn commit(
    mut waiting: mpsc::Receiver<Waiting>,
    mut log: Log,
    mut followers: Vec<TcpStream>,
    written: &acknowledged::Receiver<u64>,
) -> std::io::Result<()> {
    let mut puts = Vec::new();
    let mut frame = Vec::new();
    for number in 1_u64.. {
        if waiting.blocking_recv_many(&mut puts, FRAME_PUTS_MAX) == 0 {
            break;
        }

        frame.clear();
        frame.extend_from_slice(&[0; 8]);
        puts.iter().for_each(|put: &Waiting| frame.extend_from_slice(&put.value));

        let length = frame.len() as u64 - 8;
        frame[..8].copy_from_slice(&length.to_le_bytes());
        for follower in &mut followers {
            follower.write_all(&frame)?;
        }

        log.append(&frame)?;

        // One follower's acknowledgement makes a quorum. Skip the other follower's acknowledgements
        // of older frames.
        while written.recv().map_err(std::io::Error::other)? < number {}
        for put in puts.drain(..) {
            // A caller that has given up needs no answer.
            let _ = put.done.send(());
        }
    }

    Ok(())
}

#[tonic::async_trait]
impl Kv for Leader {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let RangeRequest { key, limit, .. } = request.into_inner();
        let rows = usize::try_from(limit).unwrap_or_default().max(1);
        let kvs = vec![KeyValue { key, value: self.value.clone(), ..Default::default() }; rows];
        Ok(Response::new(RangeResponse { kvs, ..Default::default() }))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let (done, written) = oneshot::channel();
        let put = Waiting { value: request.into_inner().value, done };
        let gone = "the file or both followers are gone";
        self.puts.send(put).await.map_err(|_| Status::unavailable(gone))?;
        written.await.map_err(|_| Status::unavailable(gone))?;
        Ok(Response::new(PutResponse::default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::Connection;
    use crate::processes::Members;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_put_is_in_two_files_when_it_is_acknowledged() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = |node: u64| directory.path().join(node.to_string());
        let addrs = Members::on_loopback().expect("free ports").addrs();
        for (node, addr) in (2..).zip(addrs[1..].to_vec()) {
            let log = path(node);
            std::thread::spawn(move || follow(&addr, &log));
        }

        let leader = addrs[0].clone();
        let followers = addrs[1..].to_vec();
        let log = path(1);
        let serving = tokio::spawn(async move { lead(&leader, &followers, &log, 5).await });

        let mut connection = loop {
            match Connection::etcd(&addrs[0]).await {
                Ok(connection) => break connection,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        connection
            .put(Bytes::from("k"), Bytes::from("a value that is looked for"))
            .await
            .expect("acknowledged");

        let holds = |node: u64| {
            let text = std::fs::read(path(node)).expect("its file");
            text.windows(26).take(100).any(|window| window == b"a value that is looked for")
        };
        assert!(holds(1) && (holds(2) || holds(3)));
        assert_eq!(
            connection.get(Bytes::from("k")).await.expect("answered").expect("there").len(),
            5
        );
        serving.abort();
    }
}
