//! A client for the suite whose gRPC calls name no partition (no route). They go either to the
//! partition's leader or to a follower, which must forward them.
//!
//! The suite uses a [`Client`], which would normally route to the leader itself. This endpoint
//! therefore gives the client a map in which one node holds everything, and acts as that node. It
//! strips the route from each call, and sends the call to a node with the chosen `Role`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use kontiki_client::admin::NodeStatus;
use kontiki_client::dial::{Activity, TcpDial};
use kontiki_client::rpc::request::{self, AdvanceClock, OpenSession, Response, TransferLeader};
use kontiki_client::rpc::{Answer, Answers, Contact, Delivery, EmbeddedNode, Endpoint, Variant};
use kontiki_client::{Client, ClientOptions};
use kontiki_proto::error::from_status;
use kontiki_proto::v1::cluster_client::ClusterClient;
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_proto::{convert, v1};
use kontiki_types::command::Route;
use kontiki_types::limits::MESSAGE_BYTES_MAX;
use kontiki_types::read::{Changes, ReadData, Scan};
use kontiki_types::txn::{Branch, ReadRange, TurnRequest, Txn};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    Bytes, CallError, ClusterId, Descriptor, NodeId, NodeInfo, PartitionId, PartitionMap, Read,
    ReadLevel, ReadReply, SessionId, Version, WriteReply, key, pinned,
};
use tonic::Request;
use tonic::transport::Channel;

/// Which node is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The leader of the partition.
    Leader,
    /// A node that is not the leader.
    Follower,
}

/// An endpoint that sends unrouted calls to the real nodes.
pub struct Unrouted {
    shared: Arc<Shared>,
}

struct Shared {
    role: Role,
    nodes: Vec<(u64, Channel)>,
    leaders: BTreeMap<u64, u64>,
    map: PartitionMap,
}

/// The id of the imaginary node that holds all partitions in the client's map.
const EVERYTHING: NodeId = NodeId(1);

impl Unrouted {
    /// Returns a client that sends all calls without a route to nodes with this role. `addrs` is
    /// ordered by node id, from 1.
    pub async fn client(
        real: &PartitionMap,
        addrs: &[String],
        leaders: &BTreeMap<u64, u64>,
        role: Role,
    ) -> Client {
        let mut nodes = Vec::new();
        for (id, addr) in (1..).zip(addrs) {
            nodes.push((id, connect(addr).await));
        }
        let partitions = real.partitions.iter().map(|partition| Descriptor {
            epoch: partition.epoch,
            clock: partition.clock,
            ..Descriptor::new(partition.id, partition.range.clone(), &[EVERYTHING])
        });
        let this = NodeInfo { id: EVERYTHING, addr: addrs[0].clone(), ..NodeInfo::default() };
        let map = PartitionMap {
            level: real.level,
            ..PartitionMap::new(partitions.collect(), vec![this])
        };
        let shared = Arc::new(Shared { role, nodes, leaders: leaders.clone(), map });
        kontiki_client::rpc::embedded_client(
            EVERYTHING,
            Arc::new(Self { shared }),
            Arc::new(TcpDial),
            ClientOptions::default(),
        )
    }
}

/// A channel to a node.
pub async fn connect(addr: &str) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{addr}")).expect("an address");
    endpoint.connect().await.expect("the node answers")
}

/// Returns a `Kv` client on a channel. Its response size limit is gRPC's default.
pub fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_encoding_message_size(2 * MESSAGE_BYTES_MAX)
}

fn timed<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

impl Shared {
    fn channel(&self, partition: PartitionId) -> Channel {
        let leader = self.leaders.get(&partition.0);
        let fits = |id: &u64| (Some(id) == leader) == (self.role == Role::Leader);
        let chosen = self.nodes.iter().find(|(id, _)| fits(id)).or(self.nodes.first());
        chosen.map(|(_, channel)| channel.clone()).expect("there are nodes")
    }

    fn kv(&self, partition: PartitionId) -> KvClient<Channel> {
        kv(self.channel(partition))
    }

    /// Returns the first user key of a partition. A call that names no partition is routed by its
    /// key.
    fn first_key(&self, partition: PartitionId) -> Bytes {
        let start = self
            .map
            .get(partition)
            .map(|descriptor| descriptor.range.start.clone())
            .unwrap_or_default();
        key::split_internal(&start)
            .map_or_else(Bytes::new, |(_, user)| Bytes::copy_from_slice(user))
    }

    async fn read(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        timeout: Duration,
    ) -> Result<ReadReply, CallError> {
        let failed = |status: tonic::Status| from_status(&status, false);
        let mut kv = self.kv(route.partition);
        match read {
            Read::Get { keys } if keys.len() == 1 => {
                let request = v1::GetRequest {
                    route: None,
                    ..convert::get_request(route, &level, &keys[0])?
                };
                convert::reply_of_get(
                    kv.get(timed(request, timeout)).await.map_err(failed)?.into_inner(),
                )
            }
            Read::Get { keys } => {
                let request = v1::BatchGetRequest {
                    route: None,
                    ..convert::batch_get_request(route, &level, &keys)?
                };
                convert::reply_of_batch_get(
                    kv.batch_get(timed(request, timeout)).await.map_err(failed)?.into_inner(),
                )
            }
            Read::Clock => {
                let key = self.first_key(route.partition);
                let request = v1::ClockRequest {
                    route: None,
                    key,
                    ..convert::clock_request(route, &level, Version::ZERO)
                };
                convert::reply_of_clock(
                    kv.clock(timed(request, timeout)).await.map_err(failed)?.into_inner(),
                )
            }
            Read::Scan(scan) => self.page(route, &level, scan, timeout).await,
            Read::Count(scan) => self.count(route, &level, scan, timeout).await,
            Read::Changes(changes) => self.changes(route, &level, changes, timeout).await,
        }
    }

    /// Counts through an unrouted stream. A count that reaches the page's limit does not say where
    /// it has stopped, so that page is scanned.
    async fn count(
        &self,
        route: Route,
        level: &ReadLevel,
        scan: Scan,
        timeout: Duration,
    ) -> Result<ReadReply, CallError> {
        let failed = |status: tonic::Status| from_status(&status, false);
        let request = v1::ScanRequest {
            route: None,
            count_only: true,
            ..convert::scan_request(route, level, &scan)?
        };
        let mut kv = self.kv(route.partition);
        let mut pages = kv.scan(timed(request, timeout)).await.map_err(failed)?.into_inner();
        let mut rows = 0;
        let mut clock = Version::ZERO;
        let mut age_ms = 0;
        while let Some(page) = pages.message().await.map_err(failed)? {
            assert!(page.rows.is_empty(), "a count sends no keys");
            rows += page.count.expect("a count is asked for");
            let one = convert::reply_of_scan(page)?;
            clock = clock.max(one.clock);
            age_ms = age_ms.max(one.age_ms);
        }
        if rows == u64::from(scan.rows_max) {
            return self.page(route, level, scan, timeout).await;
        }
        Ok(ReadReply {
            clock,
            age_ms,
            is_settled: false,
            data: ReadData::Count { rows, resume: None },
        })
    }

    /// Reads changes through an unrouted stream, and returns all of them as one page.
    async fn changes(
        &self,
        route: Route,
        level: &ReadLevel,
        asked: Changes,
        time: Duration,
    ) -> Result<ReadReply, CallError> {
        let failed = |status: tonic::Status| from_status(&status, false);
        let ReadLevel::Snapshot(at) = level else {
            return Err(CallError::unavailable("changes are read at a version"));
        };
        let request =
            v1::ChangesRequest { route: None, ..convert::changes_request(route, *at, &asked)? };
        let mut pages = self
            .kv(route.partition)
            .changes(timed(request, time))
            .await
            .map_err(failed)?
            .into_inner();
        let mut changes = Vec::new();
        let mut clock = Version::ZERO;
        while let Some(page) = pages.message().await.map_err(failed)? {
            let one = convert::reply_of_changes(page)?;
            clock = clock.max(one.clock);
            let ReadData::Changes { changes: more, .. } = one.data else {
                unreachable!("changes are asked for")
            };
            changes.extend(more);
        }
        Ok(ReadReply {
            clock,
            age_ms: 0,
            is_settled: false,
            data: ReadData::Changes { changes, resume: None },
        })
    }

    /// Emulates a request for one page by running a complete scan with the page's row limit. Scans
    /// that name no partition have no paging, and stream rows until their limit.
    async fn page(
        &self,
        route: Route,
        level: &ReadLevel,
        scan: Scan,
        timeout: Duration,
    ) -> Result<ReadReply, CallError> {
        let failed = |status: tonic::Status| from_status(&status, false);
        let request =
            v1::ScanRequest { route: None, ..convert::scan_request(route, level, &scan)? };
        let mut pages = self
            .kv(route.partition)
            .scan(timed(request, timeout))
            .await
            .map_err(failed)?
            .into_inner();
        let mut rows = Vec::new();
        let mut clock = Version::ZERO;
        let mut age_ms = 0;
        while let Some(page) = pages.message().await.map_err(failed)? {
            let one = convert::reply_of_scan(page)?;
            clock = clock.max(one.clock);
            age_ms = age_ms.max(one.age_ms);
            let ReadData::Page { rows: more, .. } = one.data else {
                unreachable!("a scan gives pages")
            };
            rows.extend(more);
        }
        let full = rows.len() >= scan.rows_max as usize;
        let last = rows.last().filter(|_| full).map(|row| row.key.clone());
        let resume = last.map(|last| if scan.reverse { last } else { key::successor(&last) });
        Ok(ReadReply { clock, age_ms, is_settled: false, data: ReadData::Page { rows, resume } })
    }
}

fn unsupported<T: Send + 'static>() -> Answer<T> {
    std::future::ready(Err(CallError::unavailable("this node does not support the call"))).boxed()
}

impl Unrouted {
    fn open_session(&self, route: Route, timeout: Duration) -> Answer<SessionId> {
        let shared = Arc::clone(&self.shared);
        async move {
            let request = v1::OpenSessionRequest {
                key: shared.first_key(route.partition),
                route: None,
                ..Default::default()
            };
            let answer = shared.kv(route.partition).open_session(timed(request, timeout)).await;
            let session =
                answer.map_err(|status| from_status(&status, false))?.into_inner().session;
            let session = convert::session(session)?;
            assert_eq!(
                session.partition, route.partition,
                "a session is opened where its key lies"
            );
            Ok(session)
        }
        .boxed()
    }

    fn advance_clock(&self, route: Route, to: Version, timeout: Duration) -> Answer<Version> {
        let shared = Arc::clone(&self.shared);
        async move {
            let key = shared.first_key(route.partition);
            let request = v1::ClockRequest {
                route: None,
                key,
                ..convert::clock_request(route, &ReadLevel::Linearizable, to)
            };
            let answer = shared.kv(route.partition).clock(timed(request, timeout)).await;
            let answer = answer.map_err(|status| from_status(&status, false))?.into_inner();
            Ok(convert::reply_of_clock(answer)?.clock)
        }
        .boxed()
    }

    fn status(&self, timeout: Duration) -> Answer<NodeStatus> {
        let shared = Arc::clone(&self.shared);
        async move {
            let mut cluster = ClusterClient::new(shared.channel(PartitionId::SYSTEM));
            let answer = cluster.status(timed(v1::StatusRequest {}, timeout)).await;
            let status = answer.map_err(|status| from_status(&status, false))?.into_inner().status;
            NodeStatus::try_from(status.expect("a status"))
        }
        .boxed()
    }

    fn transfer_leader(&self, partition: PartitionId, to: NodeId, timeout: Duration) -> Answer<()> {
        let shared = Arc::clone(&self.shared);
        async move {
            let request = v1::TransferLeaderRequest {
                partition_id: partition.0,
                to_node_id: to.0,
                local_only: false,
            };
            let answer = ClusterClient::new(shared.channel(partition))
                .transfer_leader(timed(request, timeout))
                .await;
            answer.map(|_| ()).map_err(|status| from_status(&status, false))
        }
        .boxed()
    }
}

impl Endpoint for Unrouted {
    fn commit(
        &self,
        route: Route,
        txn: Txn,
        _: Vec<PartitionId>,
        timeout: Duration,
    ) -> Answer<(Branch, WriteReply)> {
        let shared = Arc::clone(&self.shared);
        async move {
            let request = v1::WriteRequest { route: None, ..convert::txn_request(route, &txn)? };
            let answer = shared.kv(route.partition).write(timed(request, timeout)).await;
            let answer = answer.map_err(|status| from_status(&status, true))?.into_inner();
            Ok((
                if answer.took_else { Branch::Else } else { Branch::Then },
                convert::write_reply(answer)?,
            ))
        }
        .boxed()
    }

    fn validate(
        &self,
        route: Route,
        reads: Vec<ReadRange>,
        _at_least: Option<Version>,
        timeout: Duration,
    ) -> Answer<Option<Version>> {
        let shared = Arc::clone(&self.shared);
        async move {
            let request =
                v1::ValidateRequest { route: None, ..convert::validate_request(route, &reads)? };
            let answer = shared.kv(route.partition).validate(timed(request, timeout)).await;
            let unchanged =
                answer.map_err(|status| from_status(&status, false))?.into_inner().unchanged;
            Ok(reads.iter().map(|read| read.since).min().filter(|_| unchanged))
        }
        .boxed()
    }

    fn read(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        timeout: Duration,
    ) -> Answer<ReadReply> {
        let shared = Arc::clone(&self.shared);
        async move { shared.read(route, level, read, timeout).await }.boxed()
    }

    fn handle(&self, request: request::Request, timeout: Duration) -> Answer<Response> {
        match request {
            request::Request::GetMap(_) => {
                std::future::ready(Ok(Response::GetMap(self.shared.map.clone()))).boxed()
            }
            request::Request::GetStatus(_) => {
                self.status(timeout).map_ok(Response::GetStatus).boxed()
            }
            request::Request::OpenSession(OpenSession { route }) => {
                self.open_session(route, timeout).map_ok(Response::OpenSession).boxed()
            }
            request::Request::AdvanceClock(AdvanceClock { route, to }) => {
                self.advance_clock(route, to, timeout).map_ok(Response::AdvanceClock).boxed()
            }
            request::Request::TransferLeader(TransferLeader { partition, to }) => self
                .transfer_leader(partition, to, timeout)
                .map_ok(Response::TransferLeader)
                .boxed(),
            request::Request::CheckWrite(_) => {
                std::future::ready(Ok(Response::CheckWrite(()))).boxed()
            }
            _ => unsupported(),
        }
    }

    fn read_in_turn(
        &self,
        route: Route,
        level: ReadLevel,
        read: Read,
        _: TurnRequest,
        timeout: Duration,
    ) -> Answer<(ReadReply, Vec<u32>)> {
        self.read(route, level, read, timeout).map(|reply| Ok((reply?, Vec::new()))).boxed()
    }

    fn watch(&self, _: Route, _: Subscription, _: Duration) -> Answer<Answers<Delivery>> {
        unsupported()
    }

    fn pinned(&self, _: Route, _: pinned::Call, _: Duration) -> Answer<pinned::Answer> {
        unsupported()
    }

    fn variant(&self, _: Variant<'_>) -> Option<Arc<dyn Endpoint>> {
        None
    }

    fn cluster(&self) -> Option<ClusterId> {
        None
    }

    fn contact(&self) -> Contact {
        Contact::Answers
    }

    fn is_reachable(&self) -> bool {
        true
    }

    fn activity(&self) -> Option<&Activity> {
        None
    }

    fn embedded(&self) -> Option<&dyn EmbeddedNode> {
        None
    }
}
