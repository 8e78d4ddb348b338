//! The sending side of a snapshot transfer. openraft calls the sender once per attempt, and retries
//! with a pause until the transfer succeeds. Chunks that were acknowledged in an earlier attempt
//! are not sent again.

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream;
use kontiki_storage::machine::Chunk;
use kontiki_types::Fault;
use openraft::errors::{ReplicationClosed, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;

use crate::adapter::peer::{Peer, SnapshotSending, harmless_vote};
use crate::base::codec::{self, kind};
use crate::base::transport::{Answers, Envelope, TransportError};
use crate::base::type_config::{TypeConfig, Vote};
use crate::log::exec::run_blocking;
use crate::snapshot::registry::{ChunkStart, Pin};
use crate::snapshot::wire::{Down, Up, chunk_crc};
use crate::snapshot::{WINDOW_CHUNKS, while_progressing};

/// The timeout for opening the stream, including the connection.
const SETUP: Duration = Duration::from_secs(2);

/// Sends an engine snapshot to a replica as a Raft snapshot. Returns that replica's vote once it
/// has installed the snapshot, or has refused it because it knows of a newer leader.
pub(crate) async fn send(
    peer: &Peer,
    vote: Vote,
    pin: Arc<Pin>,
    cancel: impl Future<Output = ReplicationClosed>,
) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
    let attempt = Attempt { peer, vote, pin };
    // Marks the transfer as finished, unless a later attempt may resume it. openraft drops an
    // attempt without notice when this replica is no longer the leader, or the target was removed.
    let transfer =
        DropGuard::new(&attempt.pin, |pin| peer.snapshots.outgoing.finish(pin, peer.to_replica));
    let result = tokio::select! {
        biased;
        closed = cancel => return Err(closed.into()),
        result = attempt.run() => result,
    };

    match result {
        Ok(theirs) => {
            // Record the follower's progress before finishing the transfer. At all times, either
            // the recorded progress or the unfinished transfer must keep the entries after the
            // snapshot from being trimmed.
            if theirs.leader_id <= vote.leader_id {
                peer.acknowledged.matched(
                    (peer.to_replica, peer.to_node),
                    &vote,
                    Some(attempt.pin.last),
                );
            }
            Ok(SnapshotResponse::new(harmless_vote(&vote, theirs)))
        }
        Err(error) => {
            DropGuard::dismiss(transfer);
            peer.snapshots.shared.counts.lock().failed += 1;
            Err(StreamingError::Unreachable(Unreachable::new(&error)))
        }
    }
}

struct Attempt<'p> {
    peer: &'p Peer,
    vote: Vote,
    pin: Arc<Pin>,
}

/// The stream to the receiver, and its replies.
struct TransferStream {
    out: mpsc::Sender<Envelope>,
    answers: Answers,
}

impl Attempt<'_> {
    async fn run(&self) -> Result<Vote, TransportError> {
        let gone = |_| TransportError::Unreachable("this node is stopping".to_owned());
        let _place = self.peer.snapshots.shared.sending.acquire().await.map_err(gone)?;
        // A failure here is not logged. openraft retries a down node every second for each of its
        // replicas, and the transport has already logged the failure once.
        let channel = self.open().await?;
        let partition = self.peer.from.partition;
        let to = self.peer.to_node;
        self.transfer(channel).await.inspect_err(|error| {
            tracing::info!(
                %partition,
                %to,
                %error,
                "a snapshot was interrupted; the next attempt resumes it"
            );
        })
    }

    /// Sends the chunks that the receiver lacks, and returns its vote once it has installed the
    /// snapshot.
    async fn transfer(&self, mut channel: TransferStream) -> Result<Vote, TransportError> {
        let Peer { snapshots: SnapshotSending { shared, outgoing, .. }, to_replica, .. } =
            self.peer;
        let (next, from) = match self.answer(&mut channel).await? {
            Down::Accept { next, from } => {
                outgoing.begin(&self.pin, *to_replica);
                (next, from)
            }
            Down::Have { vote } | Down::HigherVote { vote } => return Ok(vote.into()),
            other => return Err(self.refused(other)),
        };

        let Some(start) = self.pin.resume(*to_replica, next, &from) else {
            return Err(TransportError::Unreachable(format!(
                "chunk {next} was asked for, which was not sent; it begins again"
            )));
        };
        let end = match self.chunks(&mut channel, start).await? {
            Ok(end) => end,
            Err(higher) => return Ok(higher),
        };
        self.send(&mut channel, &Up::Finish { totals: end.before }, Vec::new()).await?;

        loop {
            match self.answer(&mut channel).await? {
                // Keep the engine snapshot from expiring. It protects the log entries after the
                // snapshot, which the receiver needs as soon as the installation completes.
                Down::Installing => outgoing.touch(&self.pin),
                Down::Ack { .. } => {}
                Down::Installed { vote } | Down::Have { vote } => {
                    shared.counts.lock().sent += 1;
                    return Ok(vote.into());
                }
                Down::HigherVote { vote } => return Ok(vote.into()),
                other => return Err(self.refused(other)),
            }
        }
    }

    /// Opens the stream with the offer as its first message.
    async fn open(&self) -> Result<TransferStream, TransportError> {
        let (out, mut queue) = mpsc::channel(WINDOW_CHUNKS);
        let Pin { id, last, membership, export, .. } = &*self.pin;

        let must_restart = self.pin.must_restart(self.peer.to_replica);
        let offer = Up::Offer {
            id: *id,
            vote: (&self.vote).into(),
            last: last.into(),
            membership: codec::encode_stored_membership(membership),
            header: export.header().encode().into(),
            must_restart,
        };
        // The channel has room, because nothing has been sent yet.
        let _ = out.try_send(self.peer.envelope(kind::SNAPSHOT, offer.encode(), Vec::new()));
        let messages = stream::poll_fn(move |context| queue.poll_recv(context));
        let opened = self.peer.transport.snapshot(self.peer.to_node, messages.boxed(), SETUP).await;
        let answers = opened
            .inspect_err(|error| self.peer.from.identity.note_refused(self.peer.to_node, error))?;
        Ok(TransferStream { out, answers })
    }

    /// Sends all chunks, with a few of them unacknowledged at a time. Returns the position after
    /// the last chunk. The inner `Err` is the vote of a newer leader.
    async fn chunks(
        &self,
        channel: &mut TransferStream,
        mut start: ChunkStart,
    ) -> Result<Result<ChunkStart, Vote>, TransportError> {
        let Peer { snapshots: SnapshotSending { outgoing, .. }, to_replica, .. } = self.peer;
        let mut acknowledged = start.before.chunks;
        let mut complete = false;
        loop {
            if self.peer.log.first_index() > self.pin.last.index + 1 {
                let why = "the log that follows it has outgrown its limit and was trimmed, so a \
                           newer snapshot is sent; if this repeats, raise the snapshot rate or the \
                           log retention, or free disk space";
                tracing::warn!(
                    partition = %self.peer.from.partition,
                    to = %self.peer.to_node,
                    "a snapshot is abandoned: {why}"
                );
                return Err(self.broken("the log was trimmed"));
            }

            while !complete && start.before.chunks - acknowledged < WINDOW_CHUNKS as u64 {
                match self.read(start.from.clone()).await? {
                    Some(chunk) => start = self.chunk(channel, &start, chunk).await?,
                    None => complete = true,
                }
            }

            if acknowledged == start.before.chunks {
                return Ok(Ok(start));
            }

            match self.answer(channel).await? {
                Down::Ack { number } => {
                    acknowledged =
                        acknowledged.max(number.saturating_add(1).min(start.before.chunks));
                    if self.pin.acknowledged(*to_replica, number) {
                        outgoing.touch(&self.pin);
                    }
                }
                Down::HigherVote { vote } => return Ok(Err(vote.into())),
                other => return Err(self.refused(other)),
            }
        }
    }

    /// Sends one chunk and returns where the next one begins.
    async fn chunk(
        &self,
        channel: &mut TransferStream,
        start: &ChunkStart,
        chunk: Chunk,
    ) -> Result<ChunkStart, TransportError> {
        let shared = &self.peer.snapshots.shared;
        let number = start.before.chunks;
        let bytes = chunk.rows.bytes().len();
        let crc = chunk_crc(number, &chunk.from, &chunk.to, chunk.rows.bytes());
        shared.rate.take(bytes).await;
        let rows = vec![chunk.rows.bytes().clone()];
        let next = ChunkStart {
            from: chunk.to.clone(),
            before: start.before.plus(chunk.rows.len() as u64, bytes as u64, crc),
        };
        self.pin.sent(self.peer.to_replica, &next);
        self.send(channel, &Up::Chunk { number, from: chunk.from, to: chunk.to, crc }, rows)
            .await?;
        let mut counts = shared.counts.lock();
        counts.sent_chunks += 1;
        counts.sent_bytes += bytes as u64;
        Ok(next)
    }

    /// Reads the chunk that begins at `from`. Returns `None` after the last chunk.
    async fn read(&self, from: Bytes) -> Result<Option<Chunk>, TransportError> {
        let SnapshotSending { shared, exec, .. } = &self.peer.snapshots;
        let pin = self.pin.clone();
        let bytes_max = shared.options.chunk_bytes();
        let read = run_blocking(exec.as_ref(), move || pin.export.chunk(&from, bytes_max)).await;
        let failed = |fault: Fault| {
            TransportError::Unreachable(format!("the snapshot cannot be read here: {fault}"))
        };
        read.ok_or_else(|| TransportError::Unreachable("this node is stopping".to_owned()))?
            .map_err(failed)
    }

    async fn send(
        &self,
        channel: &mut TransferStream,
        message: &Up,
        attachments: Vec<Bytes>,
    ) -> Result<(), TransportError> {
        let envelope = self.peer.envelope(kind::SNAPSHOT, message.encode(), attachments);
        match self.while_progressing(channel.out.send(envelope)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(self.broken("the stream ended")),
            Err(_) => Err(self.broken("the receiver accepted nothing in time")),
        }
    }

    async fn answer(&self, channel: &mut TransferStream) -> Result<Down, TransportError> {
        match self.while_progressing(channel.answers.next()).await {
            Ok(Some(answer)) => Down::decode(&self.peer.checked(answer)?.payload),
            Ok(None) => Err(self.broken("the stream ended")),
            Err(_) => Err(self.broken("no answer came in time")),
        }
    }

    async fn while_progressing<T>(&self, step: impl Future<Output = T>) -> Result<T, Elapsed> {
        let Peer { transport, to_node, snapshots, .. } = self.peer;
        let progress_timeout = snapshots.shared.options.progress_timeout();
        while_progressing(transport.as_ref(), *to_node, progress_timeout, step).await
    }

    fn broken(&self, what: &str) -> TransportError {
        TransportError::Unreachable(format!(
            "{what} while a snapshot was sent to {}",
            self.peer.to_node
        ))
    }

    fn refused(&self, answer: Down) -> TransportError {
        let to = self.peer.to_node;
        TransportError::Unreachable(match answer {
            Down::Busy => format!("{to} is at its limit of snapshots at once"),
            Down::Refused { why } => format!("{to} refuses the snapshot: {why}"),
            other => format!("{to} answered {other:?}, which was not expected"),
        })
    }
}
