//! As much of ZooKeeper's client protocol as a put needs. Callers share a session, and their
//! requests are pipelined, as in ZooKeeper's own clients. It sends no pings, so a session that is
//! not used expires.
//!
//! ```text
//!   request    length, request id, operation, arguments       numbers are big-endian; bytes follow their length
//!   response   length, request id, zxid, error code, result   in the order of the requests
//! ```

use std::fmt::Write as _;
use std::io;

use bytes::BufMut as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader, BufWriter};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::Failure;

/// The codes of operations.
const CREATE: i32 = 1;
const SET_DATA: i32 = 5;
/// The codes of results.
const OK: i32 = 0;
const NO_NODE: i32 = -101;

const ANY_VERSION: i32 = -1;
const ALL_PERMISSIONS: i32 = 31;
const PERSISTENT: i32 = 0;
const SESSION_TIMEOUT_MS: i32 = 30_000;

/// Takes the error code of a response to its caller.
type Reply = oneshot::Sender<i32>;

/// A session with one node. Its connection closes when the last clone is dropped.
#[derive(Clone)]
pub struct Session {
    /// The queue holds at most one request of each caller.
    requests: UnboundedSender<(Vec<u8>, Reply)>,
}

impl Session {
    /// Opens a new session.
    pub async fn open(addr: &str) -> Result<Self, Failure> {
        let stream = handshake(addr)
            .await
            .map_err(Failure::doing(format!("opening a ZooKeeper session at {addr}")))?;
        let (reader, writer) = stream.into_split();
        let (requests, queued) = unbounded_channel();
        let (sent, in_flight) = unbounded_channel();
        tokio::spawn(send(BufWriter::new(writer), queued, sent));
        tokio::spawn(receive(BufReader::new(reader), in_flight));
        Ok(Self { requests })
    }

    /// Sets the znode that is named after the key. Only the first put of a key takes a second
    /// request, which creates the znode.
    pub async fn put(&self, key: &[u8], value: &[u8]) -> Result<(), String> {
        let mut set = request(SET_DATA, key, value);
        set.put_i32(ANY_VERSION);
        let mut code = self.call(set).await?;

        if code == NO_NODE {
            let mut create = request(CREATE, key, value);
            create.put_i32(1); // The length of the access control list.
            create.put_i32(ALL_PERMISSIONS);
            put_sized(&mut create, b"world");
            put_sized(&mut create, b"anyone");
            create.put_i32(PERSISTENT);
            code = self.call(create).await?;
        }
        if code == OK { Ok(()) } else { Err(format!("ZooKeeper answered with error {code}")) }
    }

    async fn call(&self, request: Vec<u8>) -> Result<i32, String> {
        let (reply, replied) = oneshot::channel();
        // A failed send drops `reply`, which the next line reports.
        let _ = self.requests.send((request, reply));
        replied.await.map_err(|_| "the connection to ZooKeeper has ended".to_owned())
    }
}

/// Encodes an operation with its first two arguments.
fn request(operation: i32, key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut path = "/".to_owned();
    for byte in key {
        let _ = write!(path, "{byte:02x}");
    }

    let mut request = operation.to_be_bytes().to_vec();
    put_sized(&mut request, path.as_bytes());
    put_sized(&mut request, value);
    request
}

fn put_sized(buffer: &mut Vec<u8>, bytes: &[u8]) {
    buffer.put_u32(bytes.len() as u32);
    buffer.put_slice(bytes);
}

async fn read_frame(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; reader.read_u32().await? as usize];
    reader.read_exact(&mut frame).await?;
    Ok(frame)
}

async fn handshake(addr: &str) -> io::Result<TcpStream> {
    let mut request = Vec::new();
    request.put_i32(0); // The version of the protocol.
    request.put_i64(0); // The last zxid seen.
    request.put_i32(SESSION_TIMEOUT_MS);
    request.put_i64(0); // The id of the session to resume, and then its password.
    put_sized(&mut request, &[0; 16]);
    request.put_u8(0); // Whether a read-only server will do.

    let mut stream = TcpStream::connect(addr).await?;
    stream.set_nodelay(true)?;
    stream.write_u32(request.len() as u32).await?;
    stream.write_all(&request).await?;
    read_frame(&mut stream).await?;
    Ok(stream)
}

/// Numbers and writes the requests. Those that are ready together share a system call.
async fn send(
    mut writer: BufWriter<OwnedWriteHalf>,
    mut queued: UnboundedReceiver<(Vec<u8>, Reply)>,
    sent: UnboundedSender<(i32, Reply)>,
) -> io::Result<()> {
    let mut id = 0;
    while let Some((request, reply)) = queued.recv().await {
        id += 1;
        sent.send((id, reply)).map_err(|_| io::ErrorKind::BrokenPipe)?;

        writer.write_u32((size_of::<i32>() + request.len()) as u32).await?;
        writer.write_i32(id).await?;
        writer.write_all(&request).await?;
        if queued.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}

async fn receive(
    mut reader: BufReader<OwnedReadHalf>,
    mut in_flight: UnboundedReceiver<(i32, Reply)>,
) -> io::Result<()> {
    while let Some((id, reply)) = in_flight.recv().await {
        let frame = read_frame(&mut reader).await?;
        let mut header = frame.as_slice();
        if header.read_i32().await? != id {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let _zxid = header.read_i64().await?;
        let _ = reply.send(header.read_i32().await?);
    }
    Ok(())
}
