//! A common interface to every measured system. Each caller of a run has one connection.
//!
//! ```text
//!   Library   kontiki-client: over gRPC, or as function calls to the node in this process
//!   Grpc      the code that tonic generates from Kontiki's proto files, one HTTP/2 connection
//!   Routed    the same, with one connection to each node that leads; a call goes to the leader of
//!             its key
//!   Etcd      the code that tonic generates from etcd's proto files, one HTTP/2 connection
//!   ZooKeeper one session, for puts only
//! ```
//!
//! **Invariant:** plain gRPC and etcd are called through the same library with the same settings,
//! so only the server differs.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki::admin::{NamespaceId, PartitionId, PartitionMap, key};
use kontiki_client::{Client, ScanOptions, WriteBatch};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::processes::Members;
use crate::zookeeper::Session;
use crate::{Failure, leaders};

/// Code generated from Kontiki's proto files, as any user would generate it.
#[allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    reason = "generated; documented in the proto files"
)]
pub mod kontiki_v1 {
    tonic::include_proto!("kontiki.v1");
}

/// Code generated from etcd's proto files.
#[allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    reason = "generated; documented in the proto files"
)]
pub mod etcd_v3 {
    pub use etcdserverpb::*;
    pub use mvccpb::*;
    pub use v3lockpb::*;

    mod etcdserverpb {
        tonic::include_proto!("etcdserverpb");
    }
    mod mvccpb {
        tonic::include_proto!("mvccpb");
    }
    mod v3lockpb {
        tonic::include_proto!("v3lockpb");
    }

    impl PutRequest {
        pub fn new(key: bytes::Bytes, value: bytes::Bytes) -> Self {
            Self { key, value, ..Self::default() }
        }
    }

    impl From<request_op::Request> for RequestOp {
        fn from(request: request_op::Request) -> Self {
            Self { request: Some(request) }
        }
    }
}

use etcd_v3::kv_client::KvClient as EtcdClient;
use kontiki_v1::kv_client::KvClient;

/// The maximum response size, which fits a scan of 100 large rows.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;

const ZOOKEEPER_READS: &str =
    "ZooKeeper's reads are not measured, because they are not linearizable";

/// A connection to a store.
#[derive(Clone)]
pub enum Connection {
    /// Kontiki's own client library.
    Library(Client),
    /// Kontiki, over plain gRPC.
    Grpc(KvClient<Channel>),
    /// Kontiki, over plain gRPC, where several nodes lead.
    Routed(Arc<Routes>),
    /// etcd.
    Etcd(EtcdClient<Channel>),
    /// ZooKeeper.
    ZooKeeper(Session),
}

/// A plain gRPC connection to the leader of each partition.
pub struct Routes {
    map: Arc<PartitionMap>,
    leaders: BTreeMap<PartitionId, Connection>,
}

impl Routes {
    fn leader_of(&self, user_key: &[u8]) -> Result<Connection, String> {
        let partition = self.map.lookup(&key::internal(NamespaceId::DEFAULT, user_key));
        let leader = partition.and_then(|partition| self.leaders.get(&partition.id));
        leader
            .cloned()
            .ok_or_else(|| "a partition had no leader when the connections were opened".to_owned())
    }
}

/// Opens one HTTP/2 connection.
pub async fn channel(addr: &str) -> Result<Channel, Failure> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))
        .map_err(Failure::doing(format!("reading the address {addr}")))?;
    endpoint
        .tcp_nodelay(true)
        .connect()
        .await
        .map_err(Failure::doing(format!("connecting to {addr}")))
}

impl Connection {
    /// Opens a dedicated connection to a Kontiki node.
    pub async fn grpc(addr: &str) -> Result<Self, Failure> {
        Ok(Self::Grpc(
            KvClient::new(channel(addr).await?).max_decoding_message_size(ANSWER_BYTES_MAX),
        ))
    }

    /// Opens a dedicated connection to each Kontiki node that leads a user partition, so that no
    /// call needs forwarding.
    pub async fn grpc_at_leaders(client: &Client, members: &Members) -> Result<Self, Failure> {
        let led_by = leaders::by_partition(client).await?;
        let mut leaders = BTreeMap::new();
        for (node, addr) in members.all() {
            let led: Vec<PartitionId> =
                led_by.keys().copied().filter(|partition| led_by[partition] == *node).collect();
            if led.is_empty() {
                continue;
            }

            let connection = Self::grpc(addr).await?;
            if led.len() == led_by.len() {
                return Ok(connection);
            }
            leaders.extend(led.into_iter().map(|partition| (partition, connection.clone())));
        }

        let map =
            client.refresh_map().await.map_err(Failure::doing("asking for the partitions"))?;
        Ok(Self::Routed(Arc::new(Routes { map, leaders })))
    }

    /// Opens a dedicated connection to an etcd node.
    pub async fn etcd(addr: &str) -> Result<Self, Failure> {
        Ok(Self::Etcd(
            EtcdClient::new(channel(addr).await?).max_decoding_message_size(ANSWER_BYTES_MAX),
        ))
    }

    /// Sets a key, and returns once the write is durable on a quorum.
    pub async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), String> {
        match self {
            Self::Library(client) => {
                client.put(key, value).await.map(drop).map_err(|error| error.to_string())
            }
            Self::Grpc(client) => {
                let request = kontiki_v1::PutRequest { key, value, ..Default::default() };
                client.put(request).await.map(drop).map_err(refused)
            }
            Self::Routed(routes) => Box::pin(routes.leader_of(&key)?.put(key, value)).await,
            Self::ZooKeeper(session) => session.put(&key, &value).await,
            Self::Etcd(client) => {
                client.put(etcd_v3::PutRequest::new(key, value)).await.map(drop).map_err(refused)
            }
        }
    }

    /// Sets several keys in one call. Only the client library and etcd support this.
    pub async fn put_all(&mut self, rows: &[(Bytes, Bytes)]) -> Result<(), String> {
        let rows = rows.iter().cloned();
        match self {
            Self::Library(client) => {
                let batch =
                    rows.fold(WriteBatch::new(), |batch, (key, value)| batch.put(key, value));
                client.write(batch).await.map(drop).map_err(|error| error.to_string())
            }
            Self::Grpc(_) | Self::Routed(_) | Self::ZooKeeper(_) => {
                Err("batches are written through the client library".to_owned())
            }
            Self::Etcd(client) => {
                let puts = rows.map(|(key, value)| etcd_v3::PutRequest::new(key, value));
                let success =
                    puts.map(|put| etcd_v3::request_op::Request::RequestPut(put).into()).collect();
                client
                    .txn(etcd_v3::TxnRequest { success, ..Default::default() })
                    .await
                    .map(drop)
                    .map_err(refused)
            }
        }
    }

    /// Reads a key linearizably.
    pub async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, String> {
        match self {
            Self::Library(client) => client
                .get(key)
                .await
                .map(|row| row.map(|row| row.value))
                .map_err(|error| error.to_string()),
            Self::Grpc(client) => {
                let request = kontiki_v1::GetRequest { key, ..Default::default() };
                let answer = client.get(request).await.map_err(refused)?;
                Ok(answer.into_inner().row.map(|row| row.value))
            }
            Self::Routed(routes) => Box::pin(routes.leader_of(&key)?.get(key)).await,
            Self::ZooKeeper(_) => Err(ZOOKEEPER_READS.to_owned()),
            Self::Etcd(client) => {
                let request = etcd_v3::RangeRequest { key, ..Default::default() };
                let answer = client.range(request).await.map_err(refused)?;
                Ok(answer.into_inner().kvs.pop().map(|row| row.value))
            }
        }
    }

    /// Reads the next `limit` rows from `start` linearizably. Returns the number of rows and the
    /// total size of their values.
    ///
    /// `end` is the key after those rows. An application does not know it, so Kontiki is not told.
    /// etcd is, because it counts all keys of a range regardless of the limit, and its result would
    /// otherwise depend mainly on the size of the store.
    pub async fn scan(
        &mut self,
        (start, end): (Bytes, Bytes),
        limit: u32,
    ) -> Result<(usize, usize), String> {
        let mut values: Vec<Bytes> = Vec::with_capacity(limit as usize);
        match self {
            Self::Library(client) => {
                let mut rows = client.scan(
                    ScanOptions::range(start, Bytes::new()).limit(limit.into()).not_resumable(),
                );
                while let Some(row) = rows.try_next().await.map_err(|error| error.to_string())? {
                    values.push(row.value);
                }
            }
            Self::Grpc(client) => {
                let request = kontiki_v1::ScanRequest {
                    start,
                    limit: limit.into(),
                    not_resumable: true,
                    ..Default::default()
                };
                let mut pages = client.scan(request).await.map_err(refused)?.into_inner();
                while let Some(page) = pages.message().await.map_err(refused)? {
                    values.extend(page.rows.into_iter().map(|row| row.value));
                }
            }
            Self::Routed(routes) => {
                return Box::pin(routes.leader_of(&start)?.scan((start, end), limit)).await;
            }
            Self::ZooKeeper(_) => return Err(ZOOKEEPER_READS.to_owned()),
            Self::Etcd(client) => {
                let request = etcd_v3::RangeRequest {
                    key: start,
                    range_end: end,
                    limit: limit.into(),
                    ..Default::default()
                };
                let answer = client.range(request).await.map_err(refused)?;
                values.extend(answer.into_inner().kvs.into_iter().map(|row| row.value));
            }
        }

        Ok((values.len(), values.iter().map(Bytes::len).sum()))
    }
}

fn refused(status: Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}
