//! Samples whose nodes were killed before they had flushed, so that a later program must replay
//! their whole history. A folder `logged-COMMIT` has the files `three.tar.gz` and `left.json`, and
//! the module `open` checks it like the others.

use std::collections::{BTreeMap, BTreeSet};

use kontiki::{Client, ErrorKind, WriteBatch};
use kontiki_server::env::Env;
use kontiki_server::offline::Survivor;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE, Server};
use kontiki_tests::progress;
use kontiki_types::{Bytes, Command, Epoch, Op, Role, Write, encoding, key};

use super::left::{self, CUTS, Left};
use super::sample::{self, Release};
use super::{pinned, released};

/// The key of the write that the limits below cluster level 17 rejected.
const REJECTED: &str = "b/rejected";

/// Lists the commands. A new one does not compile until it is listed, and then needs a sample.
macro_rules! commands {
    ($($name:ident),*) => {
        const COMMANDS: &[&str] = &[$(stringify!($name)),*];

        fn name_of(command: &Command<&[u8]>) -> &'static str {
            match command {
                $(Command::$name { .. } => stringify!($name)),*
            }
        }
    };
}

commands!(
    Writes,
    OpenSession,
    AdvanceClock,
    SetDescriptor,
    AdvanceHorizon,
    Steps,
    Reshape,
    Led,
    TrackEvictions,
    AdoptSession,
    Check,
    Raised,
    Strict
);

/// Returns the encoded commands that the nodes of a sample apply when they start.
fn unapplied(release: &Release) -> Vec<Bytes> {
    let mut commands = Vec::new();
    for node in 1..=3 {
        let stopped = Survivor::open(&Env::production(), &release.data(node)).expect("it opens");
        for partition in stopped.partitions().expect("listed") {
            commands.extend(stopped.unapplied(partition).expect("the log can be read"));
        }
    }
    commands
}

#[test]
fn the_samples_replay_every_command() {
    let mut missing: BTreeSet<&str> = COMMANDS.iter().copied().collect();
    let mut has_rejected_write = false;
    for release in Release::all("three.tar.gz") {
        let commands = unapplied(&release);
        let names: BTreeSet<_> = commands
            .iter()
            .map(|bytes| name_of(&encoding::decode(bytes).expect("a command")))
            .collect();
        println!("{} replays {} commands: {names:?}", release.name, commands.len());
        missing.retain(|name| !names.contains(name));
        has_rejected_write |=
            commands.iter().any(|bytes| memchr::memmem::find(bytes, REJECTED.as_bytes()).is_some());
    }
    assert!(missing.is_empty(), "no sample replays {missing:?}");
    assert!(has_rejected_write, "no sample replays a write that the lower limits rejected");
}

#[test]
fn the_roles_in_a_descriptor_keep_their_bytes() {
    let roles = [Role::Joining, Role::Voter, Role::Leaving, Role::Learner];
    assert_eq!(encoding::encode(&roles), [encoding::FORMAT, 0, 1, 2, 3]);
}

/// Makes the writes whose outcome depends on a limit of 4,096 keys, which a replay must apply as
/// the old program did.
async fn exceed_limits(client: &Client) {
    for part in 0..2 {
        let batch = (0..2050)
            .fold(WriteBatch::new(), |batch, at| batch.put(format!("b/many/{part}{at:04}"), ""));
        client.write(batch).await.expect("written");
    }

    left::raised_limits(client).await;

    let batch = WriteBatch::new().delete_prefix("b/many/").put("b/erased", "never");
    assert_eq!(client.write(batch).await.expect_err("too many keys").kind(), ErrorKind::Invalid);

    // A page of a paged delete leaves four of these keys.
    let [start, end] =
        ["b/many/", "b/many0"].map(|user| key::internal(client.namespace_id(), user.as_bytes()));
    let page = Write {
        epoch: Epoch::default(),
        request: None,
        conditions: vec![],
        ops: vec![Op::DeleteRange { start, end }],
    };
    client.rpc().commit_or_page(page.into()).await.expect("written");
}

/// Uses each feature. It makes no merge, because a merge flushes.
async fn fill(client: &Client, addrs: Vec<String>) -> Left {
    left::namespaces(client).await;
    pinned::begin(client).await;
    pinned::end(client).await;
    exceed_limits(client).await;

    let mut counted = Vec::new();
    for half in left::HALVES {
        left::ends(client, half).await;
        counted.push(left::counters(client, half).await);
    }

    left::strict(client).await;

    let adopted = left::adopted(client).await;
    pinned::logins(client).await;

    let mut left = left::end(client, addrs, sample::now_ms()).await;
    left.requests.push(adopted);
    left::check(client, 3).await;
    assert!(client.split_at("a/d").await.expect("split").changed);
    kontiki_tests::abandoned::prepare(client, "a/last", "c/last", "never").await.expect("prepared");

    Left {
        has_ends: true,
        has_namespaces: true,
        has_pinned: true,
        has_logins: true,
        counted,
        ..left
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes test data with an older program: docs/internals/formats/README.md"]
async fn keep() {
    let as_released = |mut server: Server| {
        server.run_by(&released());
        server
    };

    // The cluster grows from one node, so that its logs have changes of membership.
    let cuts = Cuts::At(CUTS.map(str::to_owned).to_vec());
    let mut cluster = Cluster::of(|folder| vec![as_released(Server::alone_with(folder, &cuts))]);
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    left::begin(&client).await;
    progress::level_risen(&client, DEADLINE).await.expect("the level rises");
    for id in 2..=3 {
        let server = as_released(Server::joining(cluster.folder(), id, &cluster.addrs()));
        cluster.add(server).await;
    }

    let left = fill(&client, cluster.addrs()).await;
    cluster.kill_all().await;

    let to = sample::new_folder();
    sample::pack(&to.join("three.tar.gz"), cluster.folder(), &["node-1", "node-2", "node-3"]);
    sample::describe(&to, &BTreeMap::from([("three", left)]));
}
