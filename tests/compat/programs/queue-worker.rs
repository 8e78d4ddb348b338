//! A service that uses the queue `mail`. `scripts/build-release` compiles it with the libraries of
//! a release, and not of this tree.
//!
//! `queue-worker ADDRESS ATTEMPTS` runs a worker, unless `ATTEMPTS` is 0. For each line
//! `ORDER_KEY BODY DELAY_MS` of its input, it pushes a job and prints a line. It ends with its
//! input.

use std::time::Duration;

use kontiki_client::{Client, WriteBatch};
use kontiki_recipes::{Job, JobError, Queue};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};

async fn run(job: Job) -> Result<WriteBatch, JobError> {
    if job.order_key == "dead" && job.body == "0" || job.order_key == "failing" {
        return Err("the receiver is down".into());
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    Ok(WriteBatch::new().append("done/", [&job.order_key[..], &job.body, b"released"].join(&b' ')))
}

async fn push(mail: &Queue) -> Result<(), JobError> {
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let [order_key, body, delay_ms] = line.split(' ').collect::<Vec<_>>()[..] else {
            return Err(line.into());
        };
        match delay_ms.parse()? {
            0 => mail.push(order_key, body).await.map(drop)?,
            delay_ms => {
                mail.push_after(Duration::from_millis(delay_ms), order_key, body).await.map(drop)?
            }
        }
        println!("pushed");
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), JobError> {
    let [_, address, attempts] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("two arguments are needed".into());
    };
    let attempts = attempts.parse()?;
    let mail = Queue::new(&Client::connect([address]).await?, "mail")
        .ttl(Duration::from_secs(5))
        .attempts(attempts)
        .backoff(Duration::from_millis(500), Duration::from_secs(1))
        .skip_dead_jobs();
    tokio::select! {
        pushed = push(&mail) => pushed,
        worked = mail.work(4, run), if attempts > 0 => Ok(worked?),
    }
}
