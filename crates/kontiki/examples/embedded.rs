//! A job registry inside one process: each job is submitted once, claimed by one worker, and
//! completed. An embedded Kontiki node stores the jobs in one partition (the default), so that each
//! state change of a job is one atomic write. With three nodes, workers in three processes share
//! the jobs in the same way.
//!
//!     cargo run --example embedded

use futures::StreamExt;
use kontiki::{Client, Error, ErrorKind, Node, ScanOptions, WriteBatch};

/// The jobs in the store: `open/<name>` is a waiting job, `claimed/<name>` is assigned to a worker,
/// and `done/<name>` holds the result.
#[derive(Clone)]
struct Jobs(Client);

impl Jobs {
    /// Submits a job. Returns `false` if a job of that name is already waiting.
    async fn submit(&self, name: &str, what: &str) -> Result<bool, Error> {
        let key = format!("open/{name}");
        held(self.0.write(WriteBatch::new().if_absent(&key).put(key, what.to_owned())).await)
    }

    /// Claims the first job that no other worker has claimed. The job moves from open to claimed
    /// atomically.
    async fn claim(&self, worker: &str) -> Result<Option<(String, String)>, Error> {
        let mut open = self.0.scan(ScanOptions::prefix("open/"));
        while let Some(row) = open.next().await.transpose()? {
            let name = row.key_str()?["open/".len()..].to_owned();
            let what = row.value_str()?.to_owned();
            let claimed = format!("claimed/{name}");
            let take = WriteBatch::new()
                .if_version(&row.key, row.version)
                .delete(row.key)
                .put(claimed, worker.to_owned());
            if held(self.0.write(take).await)? {
                return Ok(Some((name, what)));
            }
        }
        Ok(None)
    }

    /// Records the result of a job, if the job is still assigned to this worker.
    async fn finish(&self, worker: &str, name: &str, result: String) -> Result<bool, Error> {
        let claimed = format!("claimed/{name}");
        let done = WriteBatch::new()
            .if_value(&claimed, worker.to_owned())
            .delete(claimed)
            .put(format!("done/{name}"), result);
        held(self.0.write(done).await)
    }
}

/// Converts a failed condition to `false`, because it is an expected outcome here and not an error.
fn held<T>(written: Result<T, Error>) -> Result<bool, Error> {
    match written {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::ConditionFailed => Ok(false),
        Err(error) => Err(error),
    }
}

async fn work(jobs: Jobs, worker: String) -> Result<usize, Error> {
    let mut finished = 0;
    while let Some((name, what)) = jobs.claim(&worker).await? {
        finished += usize::from(jobs.finish(&worker, &name, what.to_uppercase()).await?);
    }
    Ok(finished)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let scratch = tempfile::tempdir()?; // a service of your own gives a directory that lasts
    let node = Node::builder(scratch.path()).start().await?;
    let jobs = Jobs(node.client());
    for number in 0..20 {
        jobs.submit(&format!("{number:02}"), &format!("shout number {number}")).await?;
    }
    assert!(!jobs.submit("07", "again").await?, "a job is submitted once");
    let workers = (1..=3).map(|worker| work(jobs.clone(), format!("worker-{worker}")));
    let finished = futures::future::try_join_all(workers).await?;
    let done = node.client().scan(ScanOptions::prefix("done/")).fetch().await?;
    assert_eq!((finished.iter().sum::<usize>(), done.len()), (20, 20), "each job is done once");
    println!(
        "{} jobs done, by worker {finished:?}; the last: {}",
        done.len(),
        done[19].value_str()?
    );
    node.stop().await;
    Ok(())
}
