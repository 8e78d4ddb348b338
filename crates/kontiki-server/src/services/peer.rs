//! `kontiki.v1.Peer`: Raft messages from other nodes. `Groups` checks the ids in each message
//! before anything else.

use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use kontiki_proto::v1::peer_server::Peer;
use kontiki_proto::{convert, v1};
use kontiki_raft::{Envelope, Groups, Members, Refusal, Suspicion, TransportError};
use kontiki_types::access::Need;
use kontiki_types::{Bytes, ClusterId, NodeId, StoreId};
use parking_lot::Mutex;
use tonic::{Request, Response, Status, Streaming};

use self::answers::Answers;
use super::implement::implement;
use super::{origin, stopping, until_stopped};
use crate::cluster::replicas::replica;
use crate::cluster::system::audit;
use crate::state::foreign_pings::ForeignSender;
use crate::state::origin::Origin;
use crate::state::peers::Condition;
use crate::state::this_node::ThisNode;
use crate::transport::{Peers, from_wire, store_from_wire, to_status, to_wire};

mod answers;

/// `kontiki.v1.Peer`.
pub(crate) struct PeerService {
    pub(super) this: ThisNode,
    pub(super) peers: Arc<Peers>,
}

impl PeerService {
    fn sender<T>(&self, request: &Request<T>) -> Sender {
        let origin = origin(request.extensions());
        if let Some(link) = &origin.link {
            link.traffic.get_or_init(|| self.peers.traffic.clone());
        }
        Sender { this: self.this.clone(), origin }
    }

    /// Authorizes a call again now that its body has arrived, because the rules may have changed
    /// since its headers were admitted.
    fn check_node<T>(&self, request: &Request<T>, method: &'static str) -> Result<(), Status> {
        self.this
            .authorizer
            .authorize(&origin(request.extensions()), method, Need::Node)
            .map_err(super::failed)
    }

    fn check_cluster(&self, asked: &[u8]) -> Result<(), Status> {
        if asked != self.this.own.identity().cluster.0 {
            return Err(to_status(TransportError::refused(
                Refusal::Misdelivered,
                "the request is meant for another cluster",
            )));
        }
        Ok(())
    }
}

/// The node at the other end of a stream.
struct Sender {
    this: ThisNode,
    origin: Origin,
}

impl Sender {
    /// Reads a message, and checks that it is from this sender.
    fn read(&self, wire: v1::Envelope) -> Result<Envelope, TransportError> {
        let message = from_wire(wire)?;
        let checked =
            self.this.authorizer.check_sender(&self.origin, message.from_node, message.from_store);
        checked.map_err(|denied| TransportError::Unreachable(denied.message))?;

        if message.to_store == self.this.own.identity().store {
            self.this.network.note_reached();
        }
        Ok(message)
    }
}

/// A stream of responses.
type Envelopes = BoxStream<'static, Result<v1::Envelope, Status>>;

implement!(
    #[async_trait]
    impl Peer for PeerService {
        type ConverseStream = BoxStream<'static, Result<v1::PeerAnswers, Status>>;
        type AppendStream = Envelopes;
        type SnapshotStream = Self::AppendStream;

        async fn converse(
            &self,
            request: Request<Streaming<v1::PeerCalls>>,
        ) -> Result<Response<Self::ConverseStream>, Status> {
            let groups = self.this.replicas.groups().ok_or_else(stopping)?;
            let answers = Answers::new(groups, self.sender(&request), request.into_inner());
            Ok(Response::new(until_stopped(&self.this.stopping, answers)))
        }

        async fn open_replica(
            &self,
            request: Request<v1::OpenReplicaRequest>,
        ) -> Result<Response<v1::OpenReplicaResponse>, Status> {
            self.check_node(&request, "Peer/OpenReplica")?;
            open(&self.this, request.into_inner()).await.map_err(to_status)?;
            Ok(Response::new(v1::OpenReplicaResponse {}))
        }

        async fn ping(
            &self,
            request: Request<v1::PingRequest>,
        ) -> Result<Response<v1::PingResponse>, Status> {
            let own = self.this.own.identity();
            let origin = origin(request.extensions());
            let asked = request.into_inner();
            if let Ok(cluster) = asked.cluster_id[..].try_into().map(ClusterId)
                && cluster != own.cluster
            {
                let host = origin.link.as_ref().map(|link| link.host.clone()).unwrap_or_default();
                self.this.peers.foreign.note(ForeignSender {
                    cluster,
                    host,
                    addr: asked.from_address,
                });
            }
            if asked.cluster_id != own.cluster.0[..] || asked.to_node_id != own.node.0 {
                let why = format!(
                    "the ping is meant for n{} or another cluster, this is {}",
                    asked.to_node_id, own.node
                );
                return Err(to_status(TransportError::refused(Refusal::Misdelivered, why)));
            }
            self.this.network.note_reached();
            self.this.peers.note_pinged(NodeId(asked.from_node_id));
            let fsync_us = self.this.replicas.groups().map_or(0, |groups| groups.fsync_us());
            let is_encrypted = origin.link.as_ref().is_some_and(|link| link.proof.is_encrypted);
            let distrust = is_encrypted
                .then(|| self.this.authorizer.as_if_closed(&origin, Need::Node).err())
                .flatten()
                .map(|denied| denied.message);
            if let Some(link) = origin.link.filter(|_| distrust.is_some()) {
                link.refused.notify_one();
            }
            // Read the age of the access rules before their version, so that the age is also valid
            // for that version.
            let rules_age_ms = self.this.system.rules_age().map(|age| age.as_millis() as u64 + 1);
            let rules_version = self.this.access.version();
            let Condition { is_full, is_damaged } = self.this.fitness.own();
            let unreached_node_ids =
                self.this.peers.unreached().iter().map(|node| node.0).collect();
            Ok(Response::new(v1::PingResponse {
                fsync_us,
                rules_age_ms,
                rules_version,
                distrust,
                is_full,
                is_damaged,
                unreached_node_ids,
            }))
        }

        async fn rules(
            &self,
            request: Request<v1::RulesRequest>,
        ) -> Result<Response<v1::RulesResponse>, Status> {
            // Read the rules before authorizing the caller, so that the returned rules are never
            // newer than those that authorized it.
            let policy = self.this.access.policy();
            self.check_node(&request, "Peer/Rules")?;
            let asked = request.into_inner();
            self.check_cluster(&asked.cluster_id)?;
            let is_newer = policy.rules().head.version > asked.known_version;
            Ok(Response::new(v1::RulesResponse {
                rules: if is_newer { policy.encode().into() } else { Bytes::new() },
            }))
        }

        async fn record(
            &self,
            request: Request<v1::RecordRequest>,
        ) -> Result<Response<v1::RecordResponse>, Status> {
            // Require a node as the caller even in a cluster without authentication, so that
            // unauthenticated callers cannot write audit rows in users' names.
            let is_node =
                self.this.authorizer.as_if_closed(&origin(request.extensions()), Need::Node);
            is_node.map_err(|denied| Status::permission_denied(denied.message))?;
            let asked = request.into_inner();
            self.check_cluster(&asked.cluster_id)?;
            audit::record(&self.this, &asked.user, &asked.change)
                .await
                .map_err(|error| Status::unavailable(error.to_string()))?;
            Ok(Response::new(v1::RecordResponse {}))
        }

        async fn append(
            &self,
            request: Request<Streaming<v1::Envelope>>,
        ) -> Result<Response<Self::AppendStream>, Status> {
            let metrics = self.this.metrics.clone();
            let count = move |_: &Envelope| metrics.append_message();
            self.serve(request, |groups, messages| {
                groups.receive_stream(messages.inspect(count).boxed())
            })
        }

        async fn snapshot(
            &self,
            request: Request<Streaming<v1::Envelope>>,
        ) -> Result<Response<Self::SnapshotStream>, Status> {
            let peers = self.peers.clone();
            let link = origin(request.extensions()).link;
            let note_sender = move |message: &Envelope| {
                if let Some(link) = &link {
                    peers.note_snapshot_from(message.from_node, &link.activity);
                }
            };
            self.serve(request, |groups, messages| {
                groups.receive_snapshot(messages.inspect(note_sender).boxed())
            })
        }
    }
);

/// The groups' responses to a stream of messages.
type Received = BoxStream<'static, Result<Envelope, TransportError>>;

impl PeerService {
    fn serve(
        &self,
        request: Request<Streaming<v1::Envelope>>,
        receive: impl FnOnce(&Arc<Groups>, BoxStream<'static, Envelope>) -> Received,
    ) -> Result<Response<Envelopes>, Status> {
        let groups = self.this.replicas.groups().ok_or_else(stopping)?;
        let unreadable = Unreadable::default();
        let messages = readable(unreadable.clone(), self.sender(&request), request.into_inner());
        // An unreadable message ends the stream. Report that cause to the sender, rather than just
        // the end of the stream.
        let first = unreadable.clone();
        let answers = receive(&groups, messages).map(move |answer| {
            answer.map(to_wire).map_err(|error| to_status(first.lock().take().unwrap_or(error)))
        });
        let refused =
            stream::once(
                async move { unreadable.lock().take().map(|error| Err(to_status(error))) },
            );
        let answers = answers.chain(refused.filter_map(std::future::ready));
        Ok(Response::new(until_stopped(&self.this.stopping, answers)))
    }
}

/// Opens an empty replica, if the request is addressed to this cluster, node and store.
async fn open(this: &ThisNode, wire: v1::OpenReplicaRequest) -> Result<(), TransportError> {
    let misdelivered = |why: String| Err(TransportError::refused(Refusal::Misdelivered, why));
    let own = this.own.identity();
    let to = NodeId(wire.to_node_id);
    let store = store_from_wire("to_store_id", &wire.to_store_id)?;
    if wire.cluster_id != own.cluster.0[..] || to != own.node {
        return misdelivered(format!(
            "the request is meant for {to} of another cluster, or this is {} at its address",
            own.node
        ));
    }
    if store != StoreId::default() && store != own.store {
        let why = format!("the request is meant for store {store}, this is {}", own.store);
        return Err(TransportError::refused(Refusal::ReceiverReplaced, why));
    }

    let Some(descriptor) = wire.descriptor.map(convert::descriptor) else {
        return Err(TransportError::refused(Refusal::Malformed, "the request has no partition id"));
    };

    let partition = descriptor.id;
    let Some(replica) = descriptor.replica_on(own.node).map(|replica| replica.id) else {
        return misdelivered(format!(
            "the descriptor gives {} no replica of {partition}",
            own.node
        ));
    };
    if let Some(held) =
        this.replicas.get(partition).map(|group| group.replica()).filter(|held| *held != replica)
    {
        this.map.suspect(Suspicion::UnknownReplica { partition });
        return Err(TransportError::Unreachable(format!(
            "replica {held} of {partition} is still here and must be deleted first"
        )));
    }
    replica::open(this, descriptor)
        .await
        .map_err(|fault| TransportError::Unreachable(fault.to_string()))
}

/// The error that ended a stream early, if any.
type Unreadable = Arc<Mutex<Option<TransportError>>>;

/// The messages of a stream, up to the first that cannot be read.
fn readable(
    unreadable: Unreadable,
    sender: Sender,
    messages: impl Stream<Item = Result<v1::Envelope, Status>> + Send + 'static,
) -> BoxStream<'static, Envelope> {
    let read = messages.map(move |message| {
        let message = message.map_err(|status| TransportError::Unreachable(status.to_string()));
        let message = message.and_then(|wire| sender.read(wire));
        message.map_err(|error| *unreadable.lock() = Some(error)).ok()
    });
    read.take_while(|message| std::future::ready(message.is_some()))
        .filter_map(std::future::ready)
        .boxed()
}
