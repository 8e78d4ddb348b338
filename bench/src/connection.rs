//! A common interface to every measured system. Each caller of a run has one connection.
//!
//! ```text
//!   Library   kontiki-client: over gRPC, or as function calls to the node in this process
//!   Grpc      the code that tonic generates from Kontiki's proto files, one HTTP/2 connection
//!   Etcd      the same from etcd's
//! ```
//!
//! **Invariant:** plain gRPC and etcd are called through the same library with the same settings, so only the server
//! differs.

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, WriteBatch};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::Failure;

/// Code generated from Kontiki's proto files, as any user would generate it.
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated; documented in the proto files")]
pub mod kontiki_v1 {
    tonic::include_proto!("kontiki.v1");
}

/// Code generated from etcd's proto files.
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated; documented in the proto files")]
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

/// A connection to a store.
#[derive(Clone)]
pub enum Connection {
    /// Kontiki's own client library.
    Library(Client),
    /// Kontiki, over plain gRPC.
    Grpc(KvClient<Channel>),
    /// etcd.
    Etcd(EtcdClient<Channel>),
}

/// Opens one HTTP/2 connection.
pub async fn channel(addr: &str) -> Result<Channel, Failure> {
    let endpoint =
        Endpoint::from_shared(format!("http://{addr}")).map_err(Failure::doing(format!("reading the address {addr}")))?;
    endpoint.tcp_nodelay(true).connect().await.map_err(Failure::doing(format!("connecting to {addr}")))
}

impl Connection {
    /// Opens a dedicated connection to a Kontiki node.
    pub async fn grpc(addr: &str) -> Result<Self, Failure> {
        Ok(Self::Grpc(KvClient::new(channel(addr).await?).max_decoding_message_size(ANSWER_BYTES_MAX)))
    }

    /// Opens a dedicated connection to an etcd node.
    pub async fn etcd(addr: &str) -> Result<Self, Failure> {
        Ok(Self::Etcd(EtcdClient::new(channel(addr).await?).max_decoding_message_size(ANSWER_BYTES_MAX)))
    }

    /// Sets a key, and returns once the write is durable on a quorum.
    pub async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), String> {
        match self {
            Self::Library(client) => client.put(key, value).await.map(drop).map_err(|error| error.to_string()),
            Self::Grpc(client) => {
                let request = kontiki_v1::PutRequest { key, value, ..Default::default() };
                client.put(request).await.map(drop).map_err(refused)
            }
            Self::Etcd(client) => client.put(etcd_v3::PutRequest::new(key, value)).await.map(drop).map_err(refused),
        }
    }

    /// Sets several keys in one call. Not supported on plain gRPC connections.
    pub async fn put_all(&mut self, rows: &[(Bytes, Bytes)]) -> Result<(), String> {
        let rows = rows.iter().cloned();
        match self {
            Self::Library(client) => {
                let batch = rows.fold(WriteBatch::new(), |batch, (key, value)| batch.put(key, value));
                client.write(batch).await.map(drop).map_err(|error| error.to_string())
            }
            Self::Grpc(_) => Err("batches are written through the client library".to_owned()),
            Self::Etcd(client) => {
                let puts = rows.map(|(key, value)| etcd_v3::PutRequest::new(key, value));
                let success = puts.map(|put| etcd_v3::request_op::Request::RequestPut(put).into()).collect();
                client.txn(etcd_v3::TxnRequest { success, ..Default::default() }).await.map(drop).map_err(refused)
            }
        }
    }

    /// Reads a key linearizably.
    pub async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, String> {
        match self {
            Self::Library(client) => client.get(key).await.map(|row| row.map(|row| row.value)).map_err(|error| error.to_string()),
            Self::Grpc(client) => {
                let request = kontiki_v1::GetRequest { key, ..Default::default() };
                let answer = client.get(request).await.map_err(refused)?;
                Ok(answer.into_inner().row.map(|row| row.value))
            }
            Self::Etcd(client) => {
                let request = etcd_v3::RangeRequest { key, ..Default::default() };
                let answer = client.range(request).await.map_err(refused)?;
                Ok(answer.into_inner().kvs.pop().map(|row| row.value))
            }
        }
    }

    /// Scans up to `limit` rows of a range linearizably. Returns the number of rows and the total size of their values.
    pub async fn scan(&mut self, (start, end): (Bytes, Bytes), limit: u32) -> Result<(usize, usize), String> {
        let mut values: Vec<Bytes> = Vec::with_capacity(limit as usize);
        match self {
            Self::Library(client) => {
                let mut rows = client.scan(ScanOptions::range(start, end).limit(limit.into()));
                while let Some(row) = rows.try_next().await.map_err(|error| error.to_string())? {
                    values.push(row.value);
                }
            }
            Self::Grpc(client) => {
                let request = kontiki_v1::ScanRequest { start, end, limit: limit.into(), ..Default::default() };
                let mut pages = client.scan(request).await.map_err(refused)?.into_inner();
                while let Some(page) = pages.message().await.map_err(refused)? {
                    values.extend(page.rows.into_iter().map(|row| row.value));
                }
            }
            Self::Etcd(client) => {
                let request = etcd_v3::RangeRequest { key: start, range_end: end, limit: limit.into(), ..Default::default() };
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
