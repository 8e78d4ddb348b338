//! Today's workers share a queue with workers of the released library (`programs/queue-worker.rs`),
//! and replace them in a rolling deploy. The queue has waiting, delayed, failing and dead jobs, and
//! producers of both versions go on pushing.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use kontiki::recipes::{JobState, Queue};
use kontiki::{Client, Error, Level, Node, ScanOptions, WriteBatch};
use kontiki_launcher::{ASK_EVERY, ensure, until};
use kontiki_tests::processes::DEADLINE;
use kontiki_tests::program;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use tokio::task::JoinHandle;

use super::released;

const WAITING_KEYS: [&str; 4] = ["anna", "bo", "cy", "dana"];
const DELAY_MS: u64 = 1000;
const DAY_MS: u64 = 24 * 3600 * 1000;

/// A process with the released library. Dropping it kills it.
struct Released {
    child: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Released {
    fn start(node: &Node, attempts: u32) -> Self {
        let path = PathBuf::from(format!("{}-queue-worker", released().display()));
        let mut command = program::command_of(&path, [node.addr(), &attempts.to_string()]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("`make upgrade` builds it");
        let answers = BufReader::new(child.stdout.take().expect("piped")).lines();
        Self { child, answers }
    }

    async fn push(&mut self, pushed: &mut Pushed, order_key: &str, delay_ms: u64) {
        let line = format!("{order_key} {} {delay_ms}\n", pushed.next(order_key));
        self.child
            .stdin
            .as_mut()
            .expect("piped")
            .write_all(line.as_bytes())
            .await
            .expect("it reads");
        self.answers.next_line().await.expect("it writes").expect("it has pushed the job");
    }
}

/// The number of jobs by order key. A job's body is its position in its order key.
#[derive(Default)]
struct Pushed(BTreeMap<String, usize>);

impl Pushed {
    fn next(&mut self, order_key: &str) -> String {
        let count = self.0.entry(order_key.to_owned()).or_default();
        *count += 1;
        (*count - 1).to_string()
    }

    /// Pushes jobs of every kind with both libraries.
    async fn round(&mut self, released: &mut Released, mail: &Queue) {
        for order_key in WAITING_KEYS.repeat(5).into_iter().chain(["failing", "dead"]) {
            released.push(self, order_key, 0).await;
            mail.push(order_key, self.next(order_key)).await.expect("pushed");
        }
        for _ in 0..5 {
            released.push(self, "delayed", DELAY_MS).await;
            mail.push_after(Duration::from_millis(DELAY_MS), "later", self.next("later"))
                .await
                .expect("pushed");
        }
    }
}

fn start_worker(client: &Client) -> JoinHandle<Result<(), Error>> {
    let mail = Queue::new(client, "mail");
    tokio::spawn(async move {
        let work = mail.work(4, async |job| {
            let worker = format!("current-{}", job.failures.min(1));
            Ok(WriteBatch::new()
                .append("done/", [&job.order_key[..], &job.body, worker.as_bytes()].join(&b' ')))
        });
        work.await
    })
}

/// Waits until a prefix has this many rows or more, and returns their values.
async fn until_rows(client: &Client, prefix: &'static str, count: usize) -> Vec<String> {
    let found = async || {
        let rows = client.scan(ScanOptions::prefix(prefix)).fetch().await.expect("read");
        let values: Vec<_> =
            rows.iter().map(|row| String::from_utf8_lossy(&row.value).into_owned()).collect();
        if values.len() >= count {
            Ok(values)
        } else {
            Err(format!("`{prefix}` has {values:?}, and not {count} rows"))
        }
    };
    until(DEADLINE, ASK_EVERY, found).await.unwrap_or_else(|why| panic!("{why}"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs a program with the released library: make upgrade"]
async fn no_job_is_lost_repeated_or_reordered() {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder(folder.path())
        .listen("127.0.0.1:0")
        .level_max(Level::OLDEST)
        .start()
        .await
        .expect("it starts");
    node.ready(DEADLINE).await.expect("ready");
    let client = node.client().with_timeout(DEADLINE);
    let mail = Queue::new(&client, "mail");
    let mut pushed = Pushed::default();

    let mut impatient = Released::start(&node, 1);
    impatient.push(&mut pushed, "dead", 0).await;
    until_rows(&client, "mail/.queue/dead/", 1).await;
    drop(impatient);

    let mut first = Released::start(&node, 100);
    let mut second = Released::start(&node, 100);
    let mut producer = Released::start(&node, 0);
    first.push(&mut Pushed::default(), "tomorrow", DAY_MS).await;
    pushed.round(&mut first, &mail).await;
    let has_failed = async || {
        let delayed = mail.jobs(JobState::Delayed, None, 100).await.expect("listed");
        ensure(delayed.iter().any(|delayed| delayed.job.failures > 0), "a job has failed")
    };
    until(DEADLINE, ASK_EVERY, has_failed).await.unwrap_or_else(|why| panic!("{why}"));

    // A released worker runs a delayed job of today's library, so a later push cannot overtake it.
    mail.push_after(Duration::from_millis(DELAY_MS), "mixed", pushed.next("mixed"))
        .await
        .expect("pushed");
    let has_run = async || {
        let done = until_rows(&client, "done/", 0).await;
        ensure(done.iter().any(|done| done == "mixed 0 released"), "the delayed job has run")
    };
    until(DEADLINE, ASK_EVERY, has_run).await.unwrap_or_else(|why| panic!("{why}"));
    mail.push("mixed", pushed.next("mixed")).await.expect("pushed");

    // Each released worker is killed while it has a backlog.
    let mut workers = vec![start_worker(&client)];
    pushed.round(&mut second, &mail).await;
    drop(first);
    workers.push(start_worker(&client));
    until_rows(&client, "done/", 60).await;
    pushed.round(&mut second, &mail).await;
    drop(second);
    pushed.round(&mut producer, &mail).await;

    // A released worker returns, as in a rollback.
    until_rows(&client, "done/", pushed.0.values().sum::<usize>() - 1).await;
    let mut returned = Released::start(&node, 100);
    for order_key in WAITING_KEYS.repeat(10) {
        returned.push(&mut pushed, order_key, 0).await;
    }
    let done = until_rows(&client, "done/", pushed.0.values().sum::<usize>() - 1).await;

    for (order_key, count) in &pushed.0 {
        let bodies = done.iter().filter_map(|done| {
            done.strip_prefix(&format!("{order_key} "))?.split(' ').next()?.parse().ok()
        });
        assert_eq!(
            bodies.collect::<Vec<usize>>(),
            Vec::from_iter(usize::from(order_key == "dead")..*count),
            "{order_key}"
        );
    }
    assert!(done.contains(&"failing 0 current-1".to_owned()), "its failures are kept: {done:?}");
    let stats = mail.stats().await.expect("counted");
    assert_eq!([stats.due, stats.delayed, stats.running, stats.dead], [0, 1, 0, 1]);

    for worker in workers {
        worker.abort();
        assert!(worker.await.is_err_and(|error| error.is_cancelled()), "no worker has ended");
    }
    node.stop().await;
}
