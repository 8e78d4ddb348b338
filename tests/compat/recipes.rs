//! Tables, a queue and a watched value of a release, in a data directory, a backup and an export.
//! The library decides their formats, so `keep` must be compiled at that release. The keys and
//! values below must never change.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kontiki::env::Env;
use kontiki::recipes::{Index, Queue, SchemaError, Table, UniqueIndex, Watched};
use kontiki::{Client, ErrorKind, Node, WriteBatch};
use kontiki_launcher::{ASK_EVERY, ensure, until};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE, Server};
use kontiki_tests::program;
use kontiki_types::Version;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::{released, sample};

const ARCHIVE: &str = "recipes.tar.gz";
const USERS: u64 = 600;
/// The row at which the upgrade of the table `drafts` has stopped.
const STOPPED_AT: u64 = 500;
const SHORT_DELAY: Duration = Duration::from_secs(5);
const LONG_DELAY: Duration = Duration::from_secs(300 * 24 * 3600);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct User {
    mail: String,
    tags: Vec<String>,
}

fn user(id: u64) -> User {
    User {
        mail: format!("{id}@example.com"),
        tags: vec![format!("group {}", id % 3), "all".to_owned()],
    }
}

struct Users {
    table: Table<u64, User>,
    by_mail: UniqueIndex<String, u64, User>,
    by_tag: Index<String, u64, User>,
}

fn users(client: &Client, name: &str, version: u32) -> Users {
    let table = Table::<u64, User>::new(client, name).expect("a name").version(version);
    let by_mail = table.unique_index("mail", |user| user.mail.clone()).expect("declared");
    let by_tag = table.multi_index("tag", |user| user.tags.clone()).expect("declared");
    Users { table, by_mail, by_tag }
}

fn cache(client: &Client) -> Table<(String, u32), String> {
    Table::new(client, "cache").expect("a name").plain()
}

/// Writes a table with indexes, one whose upgrade is unfinished, one without a version, and a
/// watched value.
async fn write_tables(client: &Client) {
    let first_drafts = Table::<u64, User>::new(client, "drafts").expect("a name").version(1);
    let indexed = users(client, "users", 1);
    for id in 0..USERS {
        indexed.table.put(&id, &user(id)).await.expect("put");
        first_drafts.put(&id, &user(id)).await.expect("put");
    }

    // The rehearsal passes, and the upgrade itself stops.
    let is_rehearsed = AtomicBool::new(false);
    let stop = |id: &u64, user| {
        let stops = *id == STOPPED_AT && is_rehearsed.swap(true, Ordering::Relaxed);
        if stops { Err("interrupted".into()) } else { Ok(user) }
    };
    users(client, "drafts", 2).table.upgrade(stop).await.expect_err("it is interrupted");

    cache(client).put(&("anna".to_owned(), 7), &"cached".to_owned()).await.expect("put");
    Watched::or_insert(client, "settings", &user(1)).await.expect("inserted");
}

async fn has_tables(client: &Client) {
    let drafts = users(client, "drafts", 2);
    let unfinished =
        drafts.by_mail.get("7@example.com").await.expect_err("the upgrade has stopped");
    assert_eq!(SchemaError::of(&unfinished), Some(SchemaError::UnfinishedIndex));
    drafts.table.upgrade(|_, user| Ok(user)).await.expect("it resumes");

    for Users { table, by_mail, by_tag } in [users(client, "users", 1), drafts] {
        assert_eq!(
            table.range(..).fetch().await.expect("read"),
            Vec::from_iter((0..USERS).map(|id| (id, user(id))))
        );
        assert_eq!(by_mail.get("7@example.com").await.expect("read"), Some((7, user(7))));
        assert_eq!(by_tag.find("group 1").count().await.expect("counted"), USERS / 3);
        assert!(
            by_mail.check().await.expect("checked").is_empty()
                && by_tag.check().await.expect("checked").is_empty()
        );
        assert_eq!(
            table.put(&USERS, &user(7)).await.expect_err("a duplicate").kind(),
            ErrorKind::ConditionFailed
        );
    }

    assert_eq!(
        cache(client).get(&("anna".to_owned(), 7)).await.expect("read").as_deref(),
        Some("cached")
    );
    assert_eq!(*Watched::<User>::new(client, "settings").await.expect("read").get(), user(1));
}

/// Runs a worker whose jobs all fail, until one has been started for the second time or has died.
async fn fail_jobs(client: &Client, queue: &Queue) {
    let dead_before = queue.dead_letters(10).await.expect("listed").len();
    let retried = Notify::new();
    let work = queue.work(4, async |job| {
        if job.failures == 0 {
            return Err("the receiver is down".into());
        }
        retried.notify_one();
        std::future::pending().await
    });
    let has_died = async || {
        ensure(queue.dead_letters(10).await.expect("listed").len() > dead_before, "a job has died")
    };
    tokio::select! {
        ended = work => panic!("the worker has ended: {ended:?}"),
        () = retried.notified() => {}
        died = until(DEADLINE, ASK_EVERY, has_died) => died.expect("a job fails"),
    }

    let has_left =
        async || ensure(client.leases().await.expect("listed").is_empty(), "the worker has left");
    until(DEADLINE, ASK_EVERY, has_left).await.expect("its lease ends");
}

/// Leaves a dead job, a failing one, waiting ones and delayed ones. Returns the numbers of the
/// undelayed jobs by their bodies.
async fn write_jobs(client: &Client) -> BTreeMap<String, u128> {
    let queue = Queue::new(client, "mail");
    let mut numbers = BTreeMap::new();
    let mut push = async |order_key: &str, body: &str| {
        numbers.insert(body.to_owned(), queue.push(order_key, body).await.expect("pushed"));
    };

    push("anna", "dead").await;
    fail_jobs(client, &Queue::new(client, "mail").attempts(1).skip_dead_jobs()).await;
    push("bo", "failing").await;
    fail_jobs(client, &queue).await;
    for (order_key, body) in
        [("anna", "first"), ("bo", "blocked"), ("anna", "second"), ("anna", "third")]
    {
        push(order_key, body).await;
    }

    queue.push_after(SHORT_DELAY, "cy", "soon").await.expect("pushed");
    queue.push_after(LONG_DELAY, "cy", "next year").await.expect("pushed");
    numbers
}

async fn has_jobs(client: &Client, numbers: &BTreeMap<String, u128>) {
    let queue = Queue::new(client, "mail");
    let started = Mutex::new(BTreeMap::<String, Vec<_>>::new());
    let work = queue.work(4, async |job| {
        let [order_key, body] =
            [&job.order_key, &job.body].map(|text| String::from_utf8_lossy(text).into_owned());
        assert!(
            numbers.get(&body).is_none_or(|number| *number == job.number),
            "{body} has another number"
        );
        started
            .lock()
            .expect("not poisoned")
            .entry(order_key)
            .or_default()
            .push((body, job.failures));
        Ok(WriteBatch::new().add("done", 1))
    });
    let are_done = async || {
        ensure(
            client.get("done").await.expect("read").is_some_and(|row| row.value == "6"),
            "six are done",
        )
    };
    tokio::select! {
        ended = work => panic!("the worker has ended: {ended:?}"),
        done = until(DEADLINE, ASK_EVERY, are_done) => {
            done.unwrap_or_else(|why| panic!("{why}: {started:?}"))
        }
    }

    let jobs = |jobs: &[(&str, u32)]| {
        Vec::from_iter(jobs.iter().map(|(body, failures)| ((*body).to_owned(), *failures)))
    };
    let started = started.into_inner().expect("not poisoned");
    assert_eq!(started["anna"], jobs(&[("first", 0), ("second", 0), ("third", 0)]));
    assert_eq!(started["bo"], jobs(&[("failing", 1), ("blocked", 0)]));
    assert_eq!(started["cy"], jobs(&[("soon", 0)]));

    let dead = queue.dead_letters(10).await.expect("listed");
    let dead: Vec<_> = dead
        .iter()
        .map(|letter| (letter.job.number, &letter.job.body[..], letter.error.as_str()))
        .collect();
    assert_eq!(dead, [(numbers["dead"], &b"dead"[..], "the receiver is down")]);
}

/// Returns an environment whose wall clock starts a minute after a sample's last push, so that the
/// long delay never ends.
fn env_after(numbers: &BTreeMap<String, u128>) -> Env {
    // A job's number begins with the version of its push.
    let pushed = Version((numbers.values().max().expect("there are jobs") >> 24) as u64);
    let mut env = Env::production();
    let wall_ms = env.wall_ms.clone();
    let began_ms = wall_ms();
    env.wall_ms = Arc::new(move || pushed.ms() + 60_000 + wall_ms().saturating_sub(began_ms));
    env
}

/// Unpacks each sample, lets `open` start a node with its data, and checks that data.
async fn check_each(open: impl AsyncFn(&Path, Env) -> Node) {
    for folder in sample::folders_with(ARCHIVE) {
        let scratch = tempfile::tempdir().expect("a folder");
        sample::unpack(&folder.join(ARCHIVE), scratch.path());
        let numbers = std::fs::read(scratch.path().join("jobs.json")).expect("readable");
        let numbers: BTreeMap<String, u128> =
            serde_json::from_slice(&numbers).expect("as it was written");

        let node = open(scratch.path(), env_after(&numbers)).await;
        let client = node.client().with_timeout(DEADLINE);
        has_tables(&client).await;
        has_jobs(&client, &numbers).await;
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_has_its_tables_and_jobs() {
    check_each(async |sample, env| {
        Node::builder(sample.join("node-1")).start_in(env).await.expect("it opens")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_has_its_tables_and_jobs() {
    check_each(async |sample, env| {
        let data = sample.join("restored");
        kontiki_backup::Restore::new(sample.join("backup"))
            .into_directory(&data)
            .run()
            .await
            .expect("restored");
        Node::builder(data).start_in(env).await.expect("it opens")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_has_its_tables_and_jobs() {
    check_each(async |sample, env| {
        let node = Node::builder(sample.join("imported"))
            .listen("127.0.0.1:0")
            .start_in(env)
            .await
            .expect("it starts");
        node.ready(DEADLINE).await.expect("ready");
        let file = sample.join("export.jsonl").display().to_string();
        program::run(["--endpoints", node.addr(), "import", &file]).await.expect_ok();
        node
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes test data with the library of this tree: docs/internals/formats/README.md"]
async fn keep() {
    // The rows of `users` lie apart from its schema record, and so get a witness.
    let cuts = Cuts::At(["n", "users/.s"].map(str::to_owned).to_vec());
    let mut cluster = Cluster::of(|folder| vec![Server::alone_with(folder, &cuts)]);
    cluster.node(1).run_by(&released());
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(DEADLINE);

    write_tables(&client).await;
    let numbers = write_jobs(&client).await;

    let path = |name: &str| cluster.folder().join(name).display().to_string();
    std::fs::write(path("jobs.json"), serde_json::to_vec(&numbers).expect("plain data"))
        .expect("written");
    for command in [["backup", "--to", &path("backup")], ["export", "--", &path("export.jsonl")]] {
        let endpoints = ["--endpoints", cluster.nodes()[0].addr()];
        program::end(program::command_of(&released(), endpoints.into_iter().chain(command)))
            .await
            .expect_ok();
    }

    cluster.kill_all().await;
    sample::pack(
        &sample::new_folder().join(ARCHIVE),
        cluster.folder(),
        &["node-1", "backup", "export.jsonl", "jobs.json"],
    );
}
