//! Register readers that send a linearizable `Kv.Get` over plain gRPC to a random node. That node
//! serves the get from its own replica even if it is a follower. The readers bypass `Client`,
//! because a remote client hardly ever picks a follower. The gets are part of the history.
//!
//! A response does not prove that a follower served it, so follower reads are counted by sampling
//! the nodes' metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::future::join_all;
use kontiki_checker::history::{Call, Outcome, Reply};
use kontiki_tests::{processes, progress};
use kontiki_workload::Caller as _;
use prost::Message;
use tokio::time::{sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response};
use tonic_prost::ProstCodec;

use super::{Caller, PATIENCE, Scene};
use crate::operator::Operator;
use crate::scenarios::Testimony;

/// How long to wait for a get before trying another node.
const GET_WITHIN: Duration = Duration::from_millis(1_500);
/// The mean number of gets before a reader switches to another random node.
const GETS_PER_NODE: u64 = 10;
/// The pause between two samples of the metrics, and the time limit for each.
const SAMPLE_EVERY: Duration = Duration::from_millis(500);
/// In a run with at least this many gets, followers must have served some reads. Fewer gets may all
/// miss the followers by chance.
const GETS_MIN: u64 = 200;

/// The fields of `kontiki.v1.GetRequest` that are needed. The default read level is linearizable.
#[derive(Message)]
struct GetRequest {
    #[prost(string, tag = "1")]
    key: String,
}

#[derive(Message)]
struct GetResponse {
    #[prost(message, optional, tag = "2")]
    row: Option<Row>,
}

#[derive(Message)]
struct Row {
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
    #[prost(uint64, tag = "3")]
    version: u64,
}

/// The numbers of gets, summed over all readers.
#[derive(Debug, Default)]
pub(super) struct Tally {
    sent: AtomicU64,
    answered: AtomicU64,
    /// The number of reads that followers served to any client. The count omits the reads that a
    /// killed process served after its last metrics sample.
    by_followers: AtomicU64,
}

impl Tally {
    /// Reports the counts, or `None` if no get was sent or the cluster has no followers that could
    /// serve one.
    pub(super) async fn testimony(&self, operator: &Operator) -> Option<Testimony> {
        let [sent, answered, by_followers] =
            [&self.sent, &self.answered, &self.by_followers].map(|count| count.load(Relaxed));
        let judged = format!(
            "{answered} of {sent} plain gets answered, at least {by_followers} reads served by \
             followers"
        );
        let mut wrongs = Vec::new();
        if sent >= GETS_MIN && answered == 0 {
            wrongs.push("no plain get was answered: the history has their errors".to_owned());
        } else if by_followers == 0 && !followers_may_serve(operator).await {
            return None;
        } else if sent >= GETS_MIN && by_followers == 0 {
            wrongs.push(
                "no node's metrics show a read served by a follower: this run shows nothing about \
                 them"
                    .to_owned(),
            );
        }
        let is_vacuous = answered == 0 || by_followers == 0;
        (sent > 0).then(|| Testimony {
            promise: "Followers serve linearizable reads".to_owned(),
            judged,
            is_vacuous,
            wrongs,
        })
    }
}

/// Returns whether the cluster has followers.
async fn followers_may_serve(operator: &Operator) -> bool {
    let statuses =
        progress::statuses(&operator.client().with_timeout(PATIENCE)).await.unwrap_or_default();
    statuses.len() > 1
}

/// Reads registers from the client machine `machine` until the workload ends.
pub(super) async fn read(mut caller: Caller, operator: Operator, machine: u64) {
    let mut kept = None;
    while caller.turn().await {
        let channel = match kept.take().filter(|_| !caller.chance(1, GETS_PER_NODE)) {
            Some(channel) => channel,
            None => {
                let cluster = operator.cluster().await;
                match cluster.channel(machine, caller.dice.pick(&cluster.addrs()).clone()) {
                    Ok(channel) => channel,
                    Err(why) => return caller.violated(why),
                }
            }
        };

        let key = caller.recent_register();
        let ticket = caller.invoke(&key, Call::Get, |_| {});
        caller.scene.tally.sent.fetch_add(1, Relaxed);
        match timeout(GET_WITHIN, get(channel.clone(), key))
            .await
            .unwrap_or_else(|late| Err(late.to_string()))
        {
            Ok(row) => {
                let value =
                    row.as_ref().map(|row| String::from_utf8_lossy(&row.value).into_owned());
                caller.end(
                    ticket,
                    Outcome::Ok { reply: Reply::Value(value), version: row.map(|row| row.version) },
                );
                caller.scene.tally.answered.fetch_add(1, Relaxed);
                kept = Some(channel);
            }
            Err(error) => {
                caller.end(ticket, Outcome::Failed { error });
                caller.breathe().await;
            }
        }
    }
}

async fn get(channel: Channel, key: String) -> Result<Option<Row>, String> {
    let mut grpc = Grpc::new(channel);
    let method = PathAndQuery::from_static("/kontiki.v1.Kv/Get");
    grpc.ready().await.map_err(|error| error.to_string())?;
    let answer = grpc.unary(Request::new(GetRequest { key }), method, ProstCodec::default()).await;
    answer
        .map(|answer: Response<GetResponse>| answer.into_inner().row)
        .map_err(|status| status.to_string())
}

/// Adds up the nodes' counters of follower reads until the workload ends.
pub(super) async fn sample(scene: Arc<Scene>, operator: Operator) {
    let mut last = BTreeMap::new();
    while !scene.stopping.load(Relaxed) {
        let addrs: Vec<String> =
            operator.cluster().await.nodes.values().map(|node| node.http.clone()).collect();
        let answers = join_all(
            addrs.iter().map(|addr| timeout(SAMPLE_EVERY, processes::get(addr, "/metrics"))),
        )
        .await;
        for (addr, answer) in addrs.into_iter().zip(answers) {
            let Ok(Ok((200, metrics))) = answer else { continue };
            let count = processes::figure(&metrics, "kontiki_follower_reads_total");
            let before = last.insert(addr, count).unwrap_or(0);
            // A restarted node counts from zero.
            scene.tally.by_followers.fetch_add(count.checked_sub(before).unwrap_or(count), Relaxed);
        }
        sleep(SAMPLE_EVERY).await;
    }
}
