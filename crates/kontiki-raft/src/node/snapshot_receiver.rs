//! The receiving side of a snapshot transfer. It verifies the sender and its leadership, the
//! snapshot's metadata, each chunk, and finally the totals. Only then is the snapshot passed to
//! openraft, because openraft panics on a snapshot that contradicts committed entries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use kontiki_storage::machine::{Chunk, Header, Import, Rows};
use kontiki_types::Fault;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;

use crate::adapter::state_machine::{Received, Snapshot, SnapshotData, SnapshotMeta};
use crate::base::codec::{self, WireVote, kind};
use crate::base::transport::{Answers, Envelope, Refusal, TransportError};
use crate::base::type_config::{LogId, StoredMembership, Vote};
use crate::log::disk_watch::DiskHang;
use crate::log::exec::run_blocking;
use crate::node::groups::Groups;
use crate::replica::group::Group;
use crate::snapshot::registry::Staged;
use crate::snapshot::room::Room;
use crate::snapshot::wire::{Down, MESSAGE, Totals, TransferId, Up, chunk_crc};
use crate::snapshot::{PROGRESS_TIMEOUT_MS_MIN, WINDOW_CHUNKS, while_progressing};

/// How often the sender is notified that the installation is still in progress. This is a quarter
/// of the shortest timeout that a sender can have, so one or two messages may be late.
const INSTALLING_EVERY: Duration = Duration::from_millis(PROGRESS_TIMEOUT_MS_MIN / 4);
/// The time limit for installing a snapshot. A hung disk here must not make the sender keep its
/// engine snapshot and its transfer slot indefinitely.
const INSTALLING_WITHIN: Duration = Duration::from_secs(600);

impl Groups {
    /// Receives a snapshot. The stream of replies ends when the snapshot is installed, refused or
    /// interrupted.
    pub fn receive_snapshot(self: &Arc<Self>, messages: BoxStream<'static, Envelope>) -> Answers {
        let (out, mut answers) = mpsc::channel(2 * WINDOW_CHUNKS);
        let groups = self.clone();
        tokio::spawn(async move {
            let stopped = groups.stopping.clone();
            let serving = serve(groups, messages, out.clone());
            let served = tokio::select! {
                served = serving => served,
                () = stopped.cancelled() => Err(stopping()),
            };
            if let Err(error) = served {
                let _ = out.send(Err(error)).await;
            }
        });
        stream::poll_fn(move |context| answers.poll_recv(context)).boxed()
    }
}

/// The metadata of an offered snapshot.
struct Offer {
    id: TransferId,
    vote: Vote,
    last: LogId,
    membership: StoredMembership,
    header: Header,
    must_restart: bool,
}

/// One transfer attempt by a sender.
struct Session {
    groups: Arc<Groups>,
    group: Group,
    template: Envelope,
    messages: BoxStream<'static, Envelope>,
    out: mpsc::Sender<Result<Envelope, TransportError>>,
    /// Cancelled when a newer session replaces this one.
    taken_over: CancellationToken,
}

async fn serve(
    groups: Arc<Groups>,
    mut messages: BoxStream<'static, Envelope>,
    out: mpsc::Sender<Result<Envelope, TransportError>>,
) -> Result<(), TransportError> {
    let progress_timeout = groups.snapshots.options.progress_timeout();
    let first = timeout(progress_timeout, messages.next()).await.ok().flatten();
    let first =
        first.ok_or_else(|| TransportError::Unreachable("no snapshot was offered".to_owned()))?;
    let group = groups.addressee(&first).await?;
    let template = Envelope { payload: Bytes::new(), attachments: Vec::new(), ..first.clone() };
    let mut session = Session {
        groups: groups.clone(),
        group,
        template,
        messages,
        out,
        taken_over: CancellationToken::new(),
    };
    let offer = session.offer(&first)?;

    // Refuse while the disk hangs. Otherwise the sender would wait for this disk while holding one
    // of its transfer slots.
    if let Some(hang) = groups.disk_hang() {
        return session.answer(Down::Refused { why: hang.to_string() }).await;
    }

    if let Some(answer) = session.check_offer(&offer).await? {
        return session.answer(answer).await;
    }

    let Ok(_place) = groups.snapshots.receiving.clone().try_acquire_owned() else {
        return session.answer(Down::Busy).await;
    };

    let incoming = session.group.incoming().clone();
    session.taken_over = incoming.take_over();

    let mut staged = timeout(progress_timeout, incoming.staged.lock()).await;
    let Ok(place) = staged.as_mut() else { return session.answer(Down::Busy).await };
    session.receive(&offer, place).await.inspect_err(|_| {
        groups.snapshots.counts.lock().failed += 1;
        if let Some(staged) = place.as_mut() {
            staged.used = Instant::now();
        }
    })
}

impl Session {
    fn offer(&self, message: &Envelope) -> Result<Offer, TransportError> {
        match Up::decode(&message.payload)? {
            Up::Offer { id, vote, last, membership, header, must_restart } => {
                let membership = codec::decode_stored_membership(&membership)
                    .map_err(|fault| codec::refused(MESSAGE, fault))?;
                let header = Header::decode(&header).map_err(|fault| malformed(&fault))?;
                Ok(Offer {
                    id,
                    vote: vote.into(),
                    last: last.into(),
                    membership,
                    header,
                    must_restart,
                })
            }
            _ => Err(malformed(&"a snapshot begins with an offer")),
        }
    }

    /// Decides whether to accept the snapshot. Returns the reply to send if it is not accepted.
    async fn check_offer(&mut self, offer: &Offer) -> Result<Option<Down>, TransportError> {
        if let Some(vote) = self.newer_vote(&offer.vote) {
            return Ok(Some(Down::HigherVote { vote }));
        }
        if let Err(why) = self.group.divergence().check_snapshot(&offer.vote, offer.last).await {
            return Ok(Some(Down::Refused { why }));
        }
        if self.group.progress().applied().0 >= Some(offer.last) {
            return Ok(Some(Down::Have { vote: (&self.own_vote()).into() }));
        }
        if let Some(why) = self.contradiction(offer) {
            return Ok(Some(Down::Refused { why }));
        }
        // The log may already contain the snapshot's last entry, if the replies to the leader's
        // appends were lost. Log replication then supplies the rest. openraft would install the
        // snapshot anyway, and fail its assertion that writes never go backwards.
        let holds = self.group.log().holds(offer.last).await;
        let holds = holds.map_err(|fault| {
            TransportError::Unreachable(format!("the log cannot be read: {fault}"))
        })?;
        Ok(holds.then(|| Down::Have { vote: (&self.own_vote()).into() }))
    }

    /// Returns the reason why an offer is invalid, if it is.
    fn contradiction(&self, offer: &Offer) -> Option<String> {
        let Offer { vote, last, membership, header, .. } = offer;
        if !vote.committed || last.leader_id > vote.leader_id {
            return Some(format!("it ends at {last}, which the leader of {vote} cannot know"));
        }

        let position = header
            .position
            .as_deref()
            .and_then(|bytes| codec::decode_log_id(bytes, "its position").ok());
        let stored = header
            .membership
            .as_deref()
            .map_or(Ok(StoredMembership::default()), codec::decode_stored_membership);
        if position != Some(*last)
            || header.applied_index != last.index
            || stored.ok().as_ref() != Some(membership)
        {
            return Some(format!("it is said to end at {last}, but its header says otherwise"));
        }

        let own = self.group.descriptor();
        let new = &header.descriptor;
        if new.id != own.id {
            return Some(format!("it is of {}, not of {}", new.id, own.id));
        }

        if new.epoch.conf < own.epoch.conf || new.epoch.bounds < own.epoch.bounds {
            return Some(format!("its epoch is {}, and {} is in force here", new.epoch, own.epoch));
        }

        let is_swallowed =
            |other: &Group| other.reader().seal().is_some_and(|seal| seal.into.partition == own.id);
        let others = self
            .groups
            .all()
            .into_iter()
            .filter(|group| group.partition() != own.id && !is_swallowed(group));
        if let Some(other) =
            others.map(|group| group.descriptor()).find(|other| other.range.overlaps(&new.range))
        {
            return Some(format!(
                "its range overlaps that of {}, which has a replica here; it is tried again",
                other.id
            ));
        }

        let metrics = self.group.raft().metrics();
        let committed = metrics.borrow_watched().local_committed;
        // A snapshot with a newer log id but no higher index than the local commit means that two
        // different histories were committed. openraft would panic on such a snapshot.
        let contradicts =
            committed.filter(|committed| last > committed && last.index <= committed.index);
        contradicts.map(|committed| format!("it ends at {last}, and {committed} is committed here"))
    }

    fn own_vote(&self) -> Vote {
        self.group.raft().metrics().borrow_watched().vote
    }

    /// Returns this replica's vote if it is for a newer leader than the sender.
    fn newer_vote(&self, sender: &Vote) -> Option<WireVote> {
        let own = self.own_vote();
        (own.leader_id > sender.leader_id).then(|| (&own).into())
    }

    /// Receives the missing chunks and finishes the transfer. If the transfer is interrupted, the
    /// chunks received so far remain in `place`.
    async fn receive(
        &mut self,
        offer: &Offer,
        place: &mut Option<Staged>,
    ) -> Result<(), TransportError> {
        if let Some(outdated) = place.take_if(|staged| offer.must_restart || staged.id != offer.id)
        {
            run_blocking(self.groups.exec(), move || drop(outdated)).await;
        }

        if place.is_none() {
            match self.begin(offer).await? {
                Ok(staged) => *place = Some(staged),
                Err(fault) => return self.answer(refused(&fault)).await,
            }
        }

        let next = place
            .as_ref()
            .map(|staged| (staged.totals.chunks, staged.import.next().map(Bytes::copy_from_slice)));
        let (next, from) = next.unwrap_or_default();
        self.answer(Down::Accept { next, from: from.unwrap_or_default() }).await?;

        loop {
            let message = self.next().await?;
            if let Some(vote) = self.newer_vote(&offer.vote) {
                return self.answer(Down::HigherVote { vote }).await;
            }

            match Up::decode(&message.payload)? {
                Up::Chunk { number, from, to, crc } => {
                    let rows = message.attachments.first().cloned().unwrap_or_default();
                    if chunk_crc(number, &from, &to, &rows) != crc {
                        return Err(malformed(&format!(
                            "chunk {number} of a snapshot was corrupted in transit"
                        )));
                    }
                    let rows = Rows::new(rows).map_err(|fault| malformed(&fault))?;
                    let answer = self.chunk(place, number, crc, Chunk { from, to, rows }).await?;
                    let ends = matches!(answer, Down::Refused { .. });
                    self.answer(answer).await?;
                    if ends {
                        return Ok(());
                    }
                }
                Up::Finish { totals } => return self.finish(offer, place, totals).await,
                Up::Offer { .. } => return Err(malformed(&"a snapshot was offered twice")),
            }
        }
    }

    async fn begin(&mut self, offer: &Offer) -> Result<Result<Staged, Fault>, TransportError> {
        let engine = self.groups.engine().clone();
        let header = offer.header.clone();
        let room = self.room();
        let begin = move || room.check().and_then(|()| Import::begin(engine.as_ref(), header));
        let begun = run_blocking(self.groups.exec(), begin).await.ok_or_else(stopping)?;
        let id = offer.id;
        Ok(begun.map(|import| Staged {
            id,
            import,
            totals: Totals::default(),
            last_crc: None,
            used: Instant::now(),
        }))
    }

    fn room(&self) -> Room {
        let reserve_bytes = self.groups.snapshots.options.disk_reserve_bytes;
        Room { disk: self.groups.config.disk.clone(), reserve_bytes }
    }

    /// Adds a chunk to the partly received snapshot if it is the next one. A duplicate of the
    /// previous chunk is acknowledged again. Any other chunk is an error.
    async fn chunk(
        &mut self,
        place: &mut Option<Staged>,
        number: u64,
        crc: u32,
        chunk: Chunk,
    ) -> Result<Down, TransportError> {
        let Some(mut staged) = place.take() else {
            return Err(malformed(&"there is no snapshot to resume"));
        };
        let expected = staged.totals.chunks;
        if expected.checked_sub(1) == Some(number) && staged.last_crc == Some(crc) {
            *place = Some(staged);
            return Ok(Down::Ack { number });
        }

        if number != expected {
            *place = Some(staged);
            return Err(malformed(&format!(
                "chunk {number} of a snapshot came, chunk {expected} was expected"
            )));
        }

        let rows = chunk.rows.len() as u64;
        let bytes = chunk.rows.bytes().len() as u64;
        let room = self.room();
        let added = run_blocking(self.groups.exec(), move || {
            let added = room.check().and_then(|()| staged.import.add(&chunk));
            (staged, added)
        });

        let (mut staged, added) = added.await.ok_or_else(stopping)?;
        match added {
            Ok(()) => {
                staged.totals = staged.totals.plus(rows, bytes, crc);
                staged.last_crc = Some(crc);
                staged.used = Instant::now();
                *place = Some(staged);
                let mut counts = self.groups.snapshots.counts.lock();
                counts.received_chunks += 1;
                counts.received_bytes += bytes;
                Ok(Down::Ack { number })
            }
            // Nothing of this chunk was stored, so keep the earlier chunks: a correct copy may
            // still follow.
            Err(fault @ Fault::Corrupt { .. }) => {
                *place = Some(staged);
                Err(malformed(&fault))
            }
            // The disk is full or broken. Delete the staged chunks to free their space. The node
            // keeps running.
            Err(fault) => {
                run_blocking(self.groups.exec(), move || drop(staged)).await;
                Ok(refused(&fault))
            }
        }
    }

    /// Verifies the complete snapshot and passes it to openraft.
    async fn finish(
        &mut self,
        offer: &Offer,
        place: &mut Option<Staged>,
        totals: Totals,
    ) -> Result<(), TransportError> {
        let Some(staged) = place.take() else {
            return Err(malformed(&"there is no snapshot to finish"));
        };
        if staged.totals != totals || staged.import.next().is_some() {
            let why = format!(
                "the snapshot should have {totals:?}, but {:?} came; it begins again",
                staged.totals
            );
            run_blocking(self.groups.exec(), move || drop(staged)).await;
            return self.answer(Down::Refused { why }).await;
        }

        let partition = self.group.partition();
        tracing::debug!(
            %partition,
            rows = totals.rows,
            "all of a snapshot is here; it is made durable"
        );
        let prepared = self.meanwhile(prepare(self.groups.clone(), staged.import)).await?;
        let received = match prepared.ok_or_else(stopping)? {
            Ok(received) => received,
            Err(fault) => return self.answer(refused(&fault)).await,
        };

        // The preparation took time, so the offer may no longer be acceptable.
        if let Some(answer) = self.check_offer(offer).await? {
            return self.answer(answer).await;
        }

        tracing::debug!(
            %partition,
            "a snapshot is durable; it takes the place of what the replica holds"
        );
        let meta = SnapshotMeta {
            last_log_id: Some(offer.last),
            last_membership: offer.membership.clone(),
        };
        let snapshot = Snapshot { meta, snapshot: SnapshotData::Staged(received) };
        let group = self.group.clone();
        let vote = offer.vote;
        let installing = Box::pin(group.raft().install_full_snapshot(vote, snapshot));
        let installed = self.meanwhile(installing).await?;
        let response = installed.map_err(|fatal| super::inbound::stopped(&fatal))?;

        self.groups.snapshots.counts.lock().installed += 1;
        tracing::info!(
            %partition,
            rows = totals.rows,
            bytes = totals.bytes,
            last = offer.last.index,
            "a snapshot was installed"
        );
        self.answer(Down::Installed { vote: (&response.vote).into() }).await
    }

    /// Waits for slow disk work and sends progress messages to the sender in the meantime. Without
    /// them the sender would time out and restart from the first chunk.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> Result<T, TransportError> {
        let mut work = std::pin::pin!(work);
        let mut still = interval(INSTALLING_EVERY);
        let began = Instant::now();
        still.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                done = &mut work => return Ok(done),
                _ = still.tick() => {
                    if began.elapsed() > INSTALLING_WITHIN {
                        return Err(TransportError::Timeout(format!(
                            "the disk did not take the snapshot within {INSTALLING_WITHIN:?}"
                        )));
                    }
                    if let Some(hang) = self.groups.disk_hang().filter(DiskHang::is_stuck) {
                        return Err(TransportError::Unreachable(hang.to_string()));
                    }
                    self.answer(Down::Installing).await?;
                }
            }
        }
    }

    async fn next(&mut self) -> Result<Envelope, TransportError> {
        let progress_timeout = self.groups.snapshots.options.progress_timeout();
        let transport = self.groups.config.transport.as_ref();
        let sender = self.template.from_node;
        let message = tokio::select! {
            message = while_progressing(
                transport,
                sender,
                progress_timeout,
                self.messages.next()
            ) => message,
            () = self.taken_over.cancelled() => {
                return Err(TransportError::Unreachable("another attempt has begun".to_owned()));
            }
        };
        let message = message
            .map_err(|_| TransportError::Timeout("nothing more of the snapshot came".to_owned()))?;
        let message =
            message.ok_or_else(|| TransportError::Unreachable("the sender has gone".to_owned()))?;
        self.groups.identity.check(&message)?;
        let ends = |message: &Envelope| (message.from_node, message.address(), message.kind);
        if ends(&message) != ends(&self.template) {
            return Err(malformed(&"a stream carries one snapshot between two replicas only"));
        }
        Ok(message)
    }

    /// Sends a reply with a timeout, so that a sender that reads no replies cannot hold its
    /// transfer slot indefinitely.
    async fn answer(&mut self, answer: Down) -> Result<(), TransportError> {
        let envelope = self.groups.answer(&self.template, kind::SNAPSHOT_REPLY, answer.encode());
        let progress_timeout = self.groups.snapshots.options.progress_timeout();
        match timeout(progress_timeout, self.out.send(Ok(envelope))).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(TransportError::Unreachable("the sender has gone".to_owned())),
            Err(_) => {
                Err(TransportError::Timeout("the sender does not read the answers".to_owned()))
            }
        }
    }
}

/// Runs all steps that need disk space and can fail. This happens before openraft gets the
/// snapshot, because a failure during the installation itself stops the replica. Returns `None` if
/// the node is shutting down.
async fn prepare(groups: Arc<Groups>, mut import: Import) -> Option<Result<Received, Fault>> {
    let sealed = run_blocking(groups.exec(), move || import.seal().map(|()| import)).await?;
    match sealed {
        Ok(import) => {
            let received = Received { import: Some(Box::new(import)), exec: groups.watched_exec() };
            Some(groups.flush().await.map(|()| received))
        }
        Err(fault) => Some(Err(fault)),
    }
}

fn refused(fault: &Fault) -> Down {
    tracing::warn!(%fault, "a snapshot cannot be received");
    Down::Refused { why: fault.to_string() }
}

fn stopping() -> TransportError {
    TransportError::Unreachable("this node is stopping".to_owned())
}

fn malformed(why: &dyn std::fmt::Display) -> TransportError {
    TransportError::refused(Refusal::Malformed, why.to_string())
}
