//! openraft's network layer: turns its requests to other replicas into envelopes for the
//! [`Transport`]. Appends go through a `pipeline`. Heartbeats, votes and leadership transfers are
//! unary calls, so they never wait behind entries.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use kontiki_types::{NodeId, ReplicaId};
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::RPCOption;
use openraft::raft::SnapshotResponse;
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};

use crate::adapter::abstention::Abstention;
use crate::adapter::acknowledged::Acknowledged;
use crate::adapter::heartbeat::Heartbeats;
use crate::adapter::link::Links;
use crate::adapter::log_store::GroupLog;
use crate::adapter::peer::{Peer, SnapshotSending};
use crate::adapter::pipeline::Pipeline;
use crate::adapter::snapshot_sender;
use crate::adapter::state_machine::{Snapshot, SnapshotData};
use crate::base::codec::{self, TransferReply, TransferRequest, kind};
use crate::base::identity::ReplicaIdentity;
use crate::base::options::RaftOptions;
use crate::base::transport::{Transport, TransportError};
use crate::base::type_config::{
    AppendReply, AppendRequest, ReplicaNode, TypeConfig, Vote, VoteReply, VoteRequest,
};

/// Creates one client per target replica.
pub(crate) struct Factory {
    from: ReplicaIdentity,
    transport: Arc<dyn Transport>,
    acknowledged: Arc<Acknowledged>,
    abstention: Arc<Abstention>,
    snapshots: SnapshotSending,
    log: GroupLog,
    links: Arc<Links>,
    options: RaftOptions,
    /// Lets connections detect that the replica has stopped. The Raft core owns the factory, so
    /// this `Arc` is dropped at that point.
    running: Arc<()>,
}

type AppendReplies<'s> = BoxStream<'s, Result<AppendReply, RPCError<TypeConfig>>>;

impl Factory {
    /// Creates the factory that connects one replica to the other replicas of its group.
    pub(crate) fn new(
        from: ReplicaIdentity,
        transport: Arc<dyn Transport>,
        snapshots: SnapshotSending,
        log: GroupLog,
        links: Arc<Links>,
        options: RaftOptions,
    ) -> Self {
        Self {
            from,
            transport,
            acknowledged: Arc::default(),
            abstention: Arc::default(),
            snapshots,
            log,
            links,
            options,
            running: Arc::default(),
        }
    }

    /// Returns what the followers have acknowledged, for the group's status.
    pub(crate) fn acknowledged(&self) -> Arc<Acknowledged> {
        self.acknowledged.clone()
    }

    /// Returns the switch that keeps the replica from campaigning.
    pub(crate) fn abstention(&self) -> Arc<Abstention> {
        self.abstention.clone()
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
            running: Arc::downgrade(&self.running),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &ReplicaNode) -> Client {
        let within = self.options.reply_timeout();
        Client {
            peer: self.peer(target, node),
            within,
            heartbeats: None,
            is_backing_off: AtomicBool::new(false),
            abstention: self.abstention(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &ReplicaNode) -> Client {
        let heartbeats = Heartbeats::new(self.peer(target, node), self.options.clone());
        Client { heartbeats: Some(heartbeats), ..self.new_client(target, node).await }
    }
}

/// openraft's client of one replica.
pub(crate) struct Client {
    peer: Peer,
    /// The timeout of a unary call. openraft suggests shorter ones, but still uses a reply that
    /// comes later.
    within: Duration,
    /// Set if openraft uses this client for heartbeats.
    heartbeats: Option<Heartbeats>,
    /// The state that one pipeline leaves to the next.
    is_backing_off: AtomicBool,
    abstention: Arc<Abstention>,
}

impl Client {
    async fn ask_vote(
        &self,
        kind: u32,
        rpc: &VoteRequest,
    ) -> Result<VoteReply, RPCError<TypeConfig>> {
        let answer =
            self.peer.call(kind, codec::encode_vote_request(rpc), Vec::new(), self.within).await;
        let reply = answer.and_then(|payload| codec::decode_vote_reply(&payload));
        reply.map_err(|error| self.rpc_error(RPCTypes::Vote, error))
    }

    fn rpc_error(&self, action: RPCTypes, error: TransportError) -> RPCError<TypeConfig> {
        match error {
            TransportError::Timeout(_) => RPCError::Timeout(Timeout {
                action,
                id: self.peer.from.replica.0,
                target: self.peer.to_replica.0,
                timeout: self.within,
            }),
            // A refusal rarely clears immediately (the group may not be open on the peer yet), so
            // back off as if the peer were down.
            TransportError::Unreachable(_) | TransportError::Rejected { .. } => {
                RPCError::Unreachable(Unreachable::new(&error))
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendRequest,
        _option: RPCOption,
    ) -> Result<AppendReply, RPCError<TypeConfig>> {
        self.peer
            .append(rpc, self.within)
            .await
            .map_err(|error| self.rpc_error(RPCTypes::AppendEntries, error))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendReplies<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        let client = &*self;
        let to_rpc_error = move |error| client.rpc_error(RPCTypes::AppendEntries, error);
        let replies = match &client.heartbeats {
            Some(heartbeats) => {
                input.then(move |request| heartbeats.send(request)).map_err(to_rpc_error).boxed()
            }
            None => Pipeline::new(&client.peer, input, &client.is_backing_off)
                .map_err(to_rpc_error)
                .boxed(),
        };
        Box::pin(std::future::ready(Ok(replies)))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest,
        _option: RPCOption,
    ) -> Result<VoteReply, RPCError<TypeConfig>> {
        self.ask_vote(kind::VOTE, &rpc).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest,
        _option: RPCOption,
    ) -> Result<VoteReply, RPCError<TypeConfig>> {
        if self.abstention.holds() {
            let why = TransportError::Unreachable(
                "this replica has just resigned, and does not campaign".to_owned(),
            );
            return Err(self.rpc_error(RPCTypes::Vote, why));
        }
        self.ask_vote(kind::PRE_VOTE, &rpc).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::View(pin) = snapshot.snapshot else {
            let why =
                TransportError::Unreachable("there is no snapshot that could be sent".to_owned());
            return Err(StreamingError::Unreachable(Unreachable::new(&why)));
        };
        snapshot_sender::send(&self.peer, vote, pin, cancel).await
    }

    async fn transfer_leader(
        &mut self,
        req: TransferRequest,
        _option: RPCOption,
    ) -> Result<TransferReply, RPCError<TypeConfig>> {
        let answer = self
            .peer
            .call(kind::TRANSFER_LEADER, codec::encode_transfer(&req), Vec::new(), self.within)
            .await;
        let reply = answer.and_then(|payload| codec::decode_transfer_reply(&payload));
        reply.map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }
}
