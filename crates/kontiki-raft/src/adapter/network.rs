//! openraft's network layer: turns its requests to other replicas into envelopes for the [`Transport`]. Appends go through
//! a `pipeline`. Heartbeats, votes and leadership transfers are unary calls, so they never wait behind entries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use kontiki_types::{NodeId, ReplicaId};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::SnapshotResponse;
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};

use tokio::time::Instant;

use crate::adapter::acknowledged::Acknowledged;
use crate::adapter::link::{Links, SETUP};
use crate::adapter::log_store::GroupLog;
use crate::adapter::peer::{Peer, SnapshotSending};
use crate::adapter::pipeline::Pipeline;
use crate::adapter::snapshot_sender;
use crate::adapter::state_machine::SnapshotData;
use crate::base::codec::{self, TransferReply, TransferRequest, kind};
use crate::base::identity::ReplicaIdentity;
use crate::base::transport::{Transport, TransportError};
use crate::base::type_config::{AppendReply, AppendRequest, ReplicaNode, TypeConfig, Vote, VoteReply, VoteRequest};

/// Creates one client per target replica.
pub(crate) struct Factory {
    from: ReplicaIdentity,
    transport: Arc<dyn Transport>,
    acknowledged: Arc<Acknowledged>,
    snapshots: SnapshotSending,
    log: GroupLog,
    links: Arc<Links>,
    /// Lets connections detect that the replica has stopped. The Raft core owns the factory, so this `Arc` is dropped at that
    /// point.
    running: Arc<()>,
}

type AppendReplies<'s> = BoxStream<'s, Result<AppendReply, RPCError<TypeConfig>>>;
type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>;

impl Factory {
    /// Creates the factory that connects one replica to the other replicas of its group.
    pub(crate) fn new(
        from: ReplicaIdentity,
        transport: Arc<dyn Transport>,
        snapshots: SnapshotSending,
        log: GroupLog,
        links: Arc<Links>,
    ) -> Self {
        Self { from, transport, acknowledged: Arc::default(), snapshots, log, links, running: Arc::default() }
    }

    /// Returns what the followers have acknowledged, for the group's status.
    pub(crate) fn acknowledged(&self) -> Arc<Acknowledged> {
        self.acknowledged.clone()
    }

    /// Creates the connection to one target replica.
    fn peer(&self, target: u64, node: &ReplicaNode) -> Peer {
        Peer {
            from: self.from.clone(),
            to_node: NodeId(node.node),
            to_replica: ReplicaId(target),
            transport: self.transport.clone(),
            acknowledged: self.acknowledged.clone(),
            snapshots: self.snapshots.clone(),
            log: self.log.clone(),
            links: self.links.clone(),
            for_heartbeats: false,
            running: Arc::downgrade(&self.running),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &ReplicaNode) -> Peer {
        self.peer(target, node)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &ReplicaNode) -> Peer {
        Peer { for_heartbeats: true, ..self.peer(target, node) }
    }
}

impl Peer {
    /// Sends an append as a unary call.
    async fn append(&self, request: AppendRequest, within: Duration) -> Result<AppendReply, RPCError<TypeConfig>> {
        self.acknowledged.note_commit_sent(request.leader_commit);
        let (sent_at, (payload, attachments)) = (Instant::now(), codec::encode_append(&request));
        let answer = self.call(kind::APPEND, payload, attachments, within).await;
        let reply = answer.and_then(|payload| self.believable(&request.vote, sent_at, codec::decode_append_reply(&payload)?));
        reply.map_err(|error| self.rpc_error(RPCTypes::AppendEntries, within, error))
    }

    async fn call(&self, kind: u32, payload: Bytes, attachments: Vec<Bytes>, within: Duration) -> Result<Bytes, TransportError> {
        let answer = self.transport.call(self.to_node, self.envelope(kind, payload, attachments), within).await;
        Ok(self.checked(answer)?.payload)
    }

    async fn ask_vote(&self, kind: u32, rpc: &VoteRequest, within: Duration) -> Result<VoteReply, RPCError<TypeConfig>> {
        let answer = self.call(kind, codec::encode_vote_request(rpc), Vec::new(), within).await;
        let reply = answer.and_then(|payload| codec::decode_vote_reply(&payload));
        reply.map_err(|error| self.rpc_error(RPCTypes::Vote, within, error))
    }

    fn rpc_error(&self, action: RPCTypes, within: Duration, error: TransportError) -> RPCError<TypeConfig> {
        match error {
            TransportError::Timeout(_) => {
                RPCError::Timeout(Timeout { action, id: self.from.replica.0, target: self.to_replica.0, timeout: within })
            }
            // A refusal rarely clears immediately (the group may not be open on the peer yet), so back off as if the peer
            // were down.
            TransportError::Unreachable(_) | TransportError::Rejected { .. } => RPCError::Unreachable(Unreachable::new(&error)),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotData;

    async fn append_entries(&mut self, rpc: AppendRequest, option: RPCOption) -> Result<AppendReply, RPCError<TypeConfig>> {
        self.append(rpc, option.hard_ttl()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendReplies<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        let (peer, within) = (&*self, option.hard_ttl());
        let replies = match self.for_heartbeats {
            true => input.then(move |request| peer.append(request, within)).boxed(),
            false => Pipeline::new(peer, input).map_err(|error| peer.rpc_error(RPCTypes::AppendEntries, SETUP, error)).boxed(),
        };
        Box::pin(std::future::ready(Ok(replies)))
    }

    async fn vote(&mut self, rpc: VoteRequest, option: RPCOption) -> Result<VoteReply, RPCError<TypeConfig>> {
        self.ask_vote(kind::VOTE, &rpc, option.hard_ttl()).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest, option: RPCOption) -> Result<VoteReply, RPCError<TypeConfig>> {
        self.ask_vote(kind::PRE_VOTE, &rpc, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::View(pin) = snapshot.snapshot else {
            let why = TransportError::Unreachable("there is no snapshot that could be sent".to_owned());
            return Err(StreamingError::Unreachable(Unreachable::new(&why)));
        };
        snapshot_sender::send(self, vote, pin, cancel).await
    }

    async fn transfer_leader(&mut self, req: TransferRequest, option: RPCOption) -> Result<TransferReply, RPCError<TypeConfig>> {
        let within = option.hard_ttl();
        let answer = self.call(kind::TRANSFER_LEADER, codec::encode_transfer(&req), Vec::new(), within).await;
        let reply = answer.and_then(|payload| codec::decode_transfer_reply(&payload));
        reply.map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }
}
