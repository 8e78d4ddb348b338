//! Tests the service registry, and the gRPC channel that balances calls over the registered
//! instances. Each node's process is an instance of a real gRPC service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::server::conn::http2::Builder;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use kontiki::env::Listen as _;
use kontiki::testing::{Cluster, Machine, Outcome, SimulatedDial, SimulatedListen};
use kontiki::{Node, NodeId};
use kontiki_client::Dial;
use kontiki_client::dial::Io;
use kontiki_recipes::{Channel, Instance, Registry};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tower::ServiceExt as _;

use super::{SECOND, TTL, assert_invalid, rows, until_rows};

/// Serves tonic's health service, with the node's id in each response. Node 3 is in zone `b`. The
/// registration's lease outlasts every test.
async fn search(node: Arc<Node>) {
    let mut port = SimulatedListen.listen("0.0.0.0:9000".into()).await.expect("a free port");
    let NodeId(id) = node.id();
    let instance = Instance::at(format!("node-{id}:9000")).zone(if id == 3 { "b" } else { "a" });
    let registry = Registry::new(&node.client()).ttl(300 * SECOND);
    let mut registered = None;
    while registered.is_none() {
        registered = registry.register("search", instance.clone()).await.ok();
    }
    let (_reporter, health) = tonic_health::server::health_reporter();
    while let Ok(accepted) = port.accept().await {
        let signed = health
            .clone()
            .map_request(|request: http::Request<hyper::body::Incoming>| request)
            .map_response(move |mut answer| {
                answer.headers_mut().insert("node", id.into());
                answer
            });
        tokio::spawn(
            Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(accepted.io), TowerToHyperService::new(signed)),
        );
    }
}

/// Makes a call, and returns the id of the node that served it.
async fn ask(channel: Channel) -> Result<u64, Status> {
    let answer = HealthClient::new(channel).check(HealthCheckRequest::default()).await?;
    Ok(answer
        .metadata()
        .get("node")
        .and_then(|node| node.to_str().ok()?.parse().ok())
        .expect("answers are signed"))
}

/// Makes 30 calls, and returns how many of them each node answered.
async fn shares(channel: &Channel) -> Outcome<Vec<(u64, usize)>> {
    let mut shares = BTreeMap::new();
    for _ in 0..30 {
        *shares.entry(ask(channel.clone()).await?).or_default() += 1;
    }
    Ok(shares.into_iter().collect())
}

async fn registry(cluster: &Cluster) -> Outcome<Registry> {
    let client = cluster.client().await?;
    until_rows(&client, "svc/search/", 3).await?;
    Ok(Registry::new(&client).dial(Arc::new(SimulatedDial)))
}

#[test]
fn the_channel_leaves_a_dead_instance_within_a_second_and_takes_it_back() {
    Cluster::builder().service(search).run(|cluster| async move {
        let channel = registry(&cluster).await?.channel("search").await?;
        sleep(SECOND).await;
        assert_eq!(shares(&channel).await?, [(1, 10), (2, 10), (3, 10)]);

        cluster.power_cut(2).await?;
        let died = Instant::now();
        let mut calls = Vec::new();
        for _ in 0..300 {
            let call = ask(channel.clone());
            calls.push(tokio::spawn(async move { (call.await, died.elapsed()) }));
            sleep(SECOND / 100).await;
        }
        let ended = futures::future::try_join_all(calls).await?;
        let failed: Vec<_> = ended
            .iter()
            .filter_map(|(answer, at)| Some((answer.as_ref().err()?.code(), *at)))
            .collect();
        let left_after = SECOND + Duration::from_millis(50);
        assert!(
            failed.iter().all(|(code, at)| *code == Code::Unavailable && *at < left_after),
            "{failed:?}"
        );
        assert!(
            (1..=3).contains(&failed.len()),
            "an instance with a call that hangs is the busier one: {failed:?}"
        );
        assert_eq!(shares(&channel).await?, [(1, 15), (3, 15)]);

        cluster.restart(2).await?;
        sleep(5 * SECOND).await;
        assert_eq!(
            shares(&channel).await?,
            [(1, 10), (2, 10), (3, 10)],
            "two registrations at one address count once"
        );
        Ok(())
    });
}

#[test]
fn the_channel_prefers_its_zone_and_calls_no_instance_that_has_never_answered() {
    Cluster::builder().service(search).run(|cluster| async move {
        let registry = registry(&cluster).await?.zone("b");
        let listen = cluster.on(1, |_| async {
            let mut port =
                SimulatedListen.listen("0.0.0.0:9001".into()).await.expect("a free port");
            tokio::spawn(async move {
                let mut accepted = Vec::new();
                loop {
                    accepted.push(port.accept().await);
                }
            });
        });
        listen.await?;

        let _silent = registry.register("search", Instance::at("node-1:9001").zone("b")).await?;
        let channel = registry.channel("search").await?;
        sleep(SECOND / 5).await;
        assert_eq!(shares(&channel).await?, [(3, 30)]);

        let meanwhile = async {
            sleep(SECOND + SECOND / 10).await;
            shares(&channel).await
        };
        let (frozen, meanwhile) = tokio::join!(cluster.freeze(3, 5 * SECOND), meanwhile);
        frozen?;
        assert_eq!(meanwhile?, [(1, 15), (2, 15)]);

        sleep(4 * SECOND).await;
        assert_eq!(shares(&channel).await?, [(3, 30)]);
        Ok(())
    });
}

#[test]
fn a_call_waits_for_an_instance_and_none_goes_to_one_that_has_left() {
    Cluster::builder().service(search).run(|cluster| async move {
        let registry = registry(&cluster).await?;
        let channel = registry.channel("late").await?;
        let register = async {
            sleep(SECOND).await;
            registry.register("late", Instance::at("node-2:9000")).await
        };
        let (answer, registration) = tokio::join!(ask(channel.clone()), register);
        assert_eq!(answer?, 2);
        let mut news = HealthClient::new(channel.clone())
            .watch(HealthCheckRequest::default())
            .await?
            .into_inner();
        news.message().await?;
        registration?.deregister().await?;
        assert!(timeout(SECOND, news.message()).await.is_err(), "a call under way goes on");
        let refused = ask(channel).await.expect_err("no instance is left");
        assert!(
            refused.code() == Code::Unavailable
                && refused.message().contains("no instance of `late`"),
            "{refused:?}"
        );
        Ok(())
    });
}

#[test]
fn an_instance_that_was_not_heard_registers_again_and_a_dropped_one_leaves() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let registry = Registry::new(&client).ttl(TTL);
        let here = Instance::at("here:1").zone("a");
        let mut instances = registry.resolve("search").await?;
        let registration = registry.register("search", here.clone()).await?;
        assert_eq!(instances.changed().await?, std::slice::from_ref(&here));
        let first = rows(&client, "svc/search/").await?.remove(0);
        assert_eq!(first.value, r#"{"address":"here:1","zone":"a"}"#);

        cluster.isolate(Machine::Test).await?;
        sleep(2 * TTL).await;
        assert!(
            cluster
                .on(1, |node| async move { rows(&node.client(), "svc/").await })
                .await??
                .is_empty()
        );
        assert_eq!(
            instances.now(),
            std::slice::from_ref(&here),
            "what is known stays while the store is away"
        );
        cluster.heal().await;
        until_rows(&client, "svc/search/", 1).await?;
        assert_ne!(rows(&client, "svc/search/").await?[0].key, first.key);

        client.put("svc/search/by-hand", "no JSON").await?;
        client.put("svc/search/newer", r#"{"address":"there:2","weight":3}"#).await?;
        drop(registration);
        sleep(SECOND).await;
        assert_eq!(instances.now(), [Instance::at("there:2")]);

        assert_invalid(registry.resolve("a/b").await, "`a/b` is not a valid service name");
        for address in ["", "here", "http://here:1", "here:0", "me@here:1", ":1", "here:70000"] {
            assert_invalid(
                registry.register("search", Instance::at(address)).await,
                "give host:port",
            );
        }
        Ok(())
    });
}

/// Dials connections on which each response byte takes 20 ms.
struct SlowAnswers;

impl Dial for SlowAnswers {
    fn dial(&self, addr: String) -> BoxFuture<'static, std::io::Result<Box<dyn Io>>> {
        Box::pin(async move {
            let (mut from_far, mut to_far) = tokio::io::split(SimulatedDial.dial(addr).await?);
            let (near, middle) = tokio::io::duplex(1024);
            let (mut from_near, mut to_near) = tokio::io::split(middle);
            tokio::spawn(async move { tokio::io::copy(&mut from_near, &mut to_far).await });
            tokio::spawn(async move {
                while let Ok(byte) = from_far.read_u8().await
                    && to_near.write_u8(byte).await.is_ok()
                {
                    sleep(SECOND / 50).await;
                }
            });
            Ok(Box::new(near) as Box<dyn Io>)
        })
    }
}

#[test]
fn the_channel_keeps_an_instance_whose_answers_to_pings_wait_behind_data() {
    Cluster::builder().service(search).run(|cluster| async move {
        let channel =
            registry(&cluster).await?.dial(Arc::new(SlowAnswers)).channel("search").await?;
        let since = Instant::now();
        ask(channel).await?;
        assert!(since.elapsed() > SECOND, "the answer takes longer than a ping may");
        Ok(())
    });
}
