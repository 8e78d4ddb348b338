//! The client library's part of a call: routing, sequence numbers and timers. The node behind it is
//! a stub that responds immediately.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_bench::{Failure, workload};
use kontiki_client::dial::{Activity, TcpDial};
use kontiki_client::rpc::request::{OpenSession, Request, Response};
use kontiki_client::rpc::{Answer, Answers, Contact, Delivery, EmbeddedNode, Endpoint, Variant};
use kontiki_client::{Client, ClientOptions};
use kontiki_types::command::Route;
use kontiki_types::partition::{even_boundaries, initial_partitions};
use kontiki_types::read::ReadData;
use kontiki_types::txn::{Branch, ReadRange, TurnRequest, Txn};
use kontiki_types::watch::Subscription;
use kontiki_types::{
    Bytes, CallError, ClusterId, Level, NodeId, OpResult, PartitionId, PartitionMap, Read,
    ReadLevel, ReadReply, Row, SessionId, Version, WriteReply, pinned,
};
use tokio::runtime::Runtime;

use super::{Operation, SEED, source};

const NODE: NodeId = NodeId(1);
const PARTITIONS: u32 = 64;
const VERSION: Version = Version(1 << 40);

/// A stub node that has every key and accepts every write.
struct Willing {
    map: PartitionMap,
    value: Bytes,
}

fn now<T: Send + 'static>(answer: Result<T, CallError>) -> Answer<T> {
    std::future::ready(answer).boxed()
}

fn not_asked<T: Send + 'static>() -> Answer<T> {
    now(Err(CallError::unavailable("nobody asks this here")))
}

impl Endpoint for Willing {
    fn commit(
        &self,
        _route: Route,
        txn: Txn,
        _others: Vec<PartitionId>,
        _timeout: Duration,
    ) -> Answer<(Branch, WriteReply)> {
        now(Ok((
            Branch::Then,
            WriteReply { version: VERSION, results: vec![OpResult::Put; txn.write.ops.len()] },
        )))
    }

    fn read(
        &self,
        _route: Route,
        _level: ReadLevel,
        read: Read,
        _timeout: Duration,
    ) -> Answer<ReadReply> {
        let Read::Get { keys } = read else { return not_asked() };
        let row = |key| Some(Row { key, value: self.value.clone(), version: VERSION });
        now(Ok(ReadReply {
            clock: VERSION,
            age_ms: 0,
            is_settled: true,
            data: ReadData::Values(keys.into_iter().map(row).collect()),
        }))
    }

    fn handle(&self, request: Request, _timeout: Duration) -> Answer<Response> {
        match request {
            Request::GetMap(_) => now(Ok(Response::GetMap(self.map.clone()))),
            Request::OpenSession(OpenSession { route }) => {
                now(Ok(Response::OpenSession(SessionId {
                    partition: route.partition,
                    opened: VERSION,
                })))
            }
            _ => not_asked(),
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

    fn validate(
        &self,
        _: Route,
        _: Vec<ReadRange>,
        _: Option<Version>,
        _: Duration,
    ) -> Answer<Option<Version>> {
        std::future::ready(Ok(None)).boxed()
    }

    fn watch(&self, _: Route, _: Subscription, _: Duration) -> Answer<Answers<Delivery>> {
        not_asked()
    }

    fn pinned(&self, _: Route, _: pinned::Call, _: Duration) -> Answer<pinned::Answer> {
        not_asked()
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

/// The client, with its runtime and data.
struct Caller {
    runtime: Runtime,
    client: Client,
    keys: Vec<Bytes>,
    value: Bytes,
    turn: usize,
}

impl Caller {
    /// Creates the client and writes to every partition, so that the map and the sessions are
    /// ready.
    fn new() -> Result<Self, Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(Failure::doing("starting the runtime"))?;
        let value = source().value();
        let map =
            PartitionMap::new(initial_partitions(&even_boundaries(PARTITIONS), &[NODE]), vec![]);
        let map = PartitionMap { level: Level::NEWEST, ..map };
        let options = ClientOptions { seed: Some(SEED), ..ClientOptions::default() };
        let node = Arc::new(Willing { map, value: value.clone() });
        let client = runtime.block_on(async {
            kontiki_client::rpc::embedded_client(NODE, node, Arc::new(TcpDial), options)
        });
        let mut caller =
            Self { runtime, client, keys: (0..1024).map(workload::key).collect(), value, turn: 0 };
        for _ in 0..caller.keys.len() {
            caller.put()?;
        }
        Ok(caller)
    }

    fn next_turn(&mut self) -> usize {
        self.turn = (self.turn + 1) % self.keys.len();
        self.turn
    }

    fn get(&mut self) -> Result<(), Failure> {
        let turn = self.next_turn();
        let key = &self.keys[turn][..];
        let row = self.runtime.block_on(self.client.get(key)).map_err(Failure::doing("a get"))?;
        black_box(row.ok_or_else(|| Failure::new("the key was not there"))?);
        Ok(())
    }

    fn put(&mut self) -> Result<(), Failure> {
        let turn = self.next_turn();
        let key = &self.keys[turn][..];
        let value = self.value.clone();
        black_box(
            self.runtime.block_on(self.client.put(key, value)).map_err(Failure::doing("a put"))?,
        );
        Ok(())
    }
}

pub(super) fn get() -> Result<Box<dyn Operation>, Failure> {
    let mut caller = Caller::new()?;
    Ok(Box::new(move || caller.get()))
}

pub(super) fn put() -> Result<Box<dyn Operation>, Failure> {
    let mut caller = Caller::new()?;
    Ok(Box::new(move || caller.put()))
}
