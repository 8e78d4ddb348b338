//! A job runner with the access patterns of apalis. Requests submit jobs, and each job changes its
//! customer's row in an indexed table. Quick jobs share the queue with one customer's backlog, with
//! failing jobs and with delayed ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_client::{Client, Error, ScanOptions, Transaction, WriteBatch};
use kontiki_recipes::{Index, Job, JobError, Queue, Table};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::application::{Answer, Application, Clock, Contents, Size, Waited, list};

const QUEUE: &str = "jobs/mail";
const CONCURRENCY: usize = 8;
const LEASE: Duration = Duration::from_secs(2);
/// The customers with quick jobs, at scale 1.
const CUSTOMERS: u64 = 200;
/// The jobs of the backlog at scale 1, which are more than a worker keeps of one lane.
const BACKLOG: u64 = 600;
const DELAY: Duration = Duration::from_secs(3);
/// The longest that the last worker takes to finish the queue, at scale 1.
const DRAIN_WITHIN: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Kind {
    /// Nothing should hold it up, so its waiting time is measured.
    Quick,
    Backlog,
    /// Its first attempt fails, after it has written.
    Flaky,
    Delayed,
}

/// Submits `count` jobs.
#[derive(Clone, Debug)]
pub struct Request {
    kind: Kind,
    customer: u64,
    count: u64,
}

#[derive(Serialize, Deserialize)]
struct Body {
    kind: Kind,
    customer: u64,
    number: u64,
    submitted: Duration,
}

/// The jobs that have run for one order key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Account {
    jobs: u64,
    digest: u64,
    ran_early: u64,
}

impl Account {
    /// The digest depends on the order of the jobs, except for delayed ones, which join their order
    /// key when they are due.
    fn add(&mut self, kind: Kind, number: u64) {
        let factor = if kind == Kind::Delayed { 1 } else { 31 };
        self.digest = self.digest.wrapping_mul(factor).wrapping_add(number);
        self.jobs += 1;
    }
}

/// The queue and the table of a job runner. An account's key is its order key.
#[derive(Clone)]
pub struct Jobs {
    scale: u64,
    clock: Clock,
    client: Client,
    queue: Queue,
    accounts: Table<String, Account>,
    by_jobs: Index<u64, String, Account>,
}

fn order_key(kind: Kind, customer: u64) -> String {
    format!("{kind:?}-{customer}")
}

/// Numbers the jobs of a request.
fn numbers(id: u64, request: &Request) -> impl Iterator<Item = u64> + use<> {
    (0..request.count).map(move |position| id * BACKLOG + position)
}

impl Jobs {
    fn submit(&self, tx: &mut Transaction, id: u64, request: &Request) -> Result<Answer, Error> {
        let Request { kind, customer, .. } = *request;
        let key = order_key(kind, customer);

        for number in numbers(id, request) {
            let body = Body { kind, customer, number, submitted: (self.clock)() };
            let body = serde_json::to_vec(&body).map_err(Error::other)?;
            tx.also(match kind {
                Kind::Delayed => self.queue.pushing_after(DELAY, &key, body)?,
                _ => self.queue.pushing(&key, body)?,
            });
        }
        Ok(vec![])
    }

    /// Returns the job's kind, and the time since it was submitted.
    async fn complete(&self, tx: &mut Transaction, job: &Job) -> Result<(Kind, Duration), Error> {
        let Body { kind, customer, number, submitted } =
            serde_json::from_slice(&job.body).map_err(Error::other)?;
        let age = (self.clock)().saturating_sub(submitted);
        let key = order_key(kind, customer);

        let mut account = self.accounts.get_in(tx, &key).await?.unwrap_or_default();
        account.add(kind, number);
        account.ran_early += u64::from(kind == Kind::Delayed && age < DELAY);
        self.accounts.put_in(tx, &key, &account).await?;
        job.complete_in(tx)?;

        if kind == Kind::Flaky && job.failures == 0 {
            return Err(Error::other("the receiver is down"));
        }
        Ok((kind, age))
    }

    async fn attempt(&self, job: Job, waited: &Waited) -> Result<WriteBatch, JobError> {
        let (kind, age) = self.client.transact(async |tx| self.complete(tx, &job).await).await?;
        if kind == Kind::Quick {
            waited(age);
        }
        Ok(WriteBatch::new())
    }

    /// Returns once the queue has no job left, or when that should long have happened.
    async fn drained(&self, jobs: u64) -> Result<(), Error> {
        let until = (self.clock)() + DRAIN_WITHIN * self.scale as u32;
        while (self.clock)() < until {
            let accounts = self.accounts.range(..).fetch().await?;
            let is_done = accounts.iter().map(|(_, account)| account.jobs).sum::<u64>() >= jobs;
            if is_done
                && self
                    .client
                    .scan(ScanOptions::prefix(format!("{QUEUE}/.queue/jobs/")).limit(1))
                    .fetch()
                    .await?
                    .is_empty()
            {
                break;
            }
            sleep(Duration::from_millis(500)).await;
        }
        Ok(())
    }

    async fn read_all(&self, model: &BTreeMap<String, Account>) -> Result<Contents, Error> {
        tokio::select! {
            biased;
            drained = self.drained(model.values().map(|account| account.jobs).sum()) => drained?,
            ended = self.work(Arc::new(drop)) => ended?,
        }

        let mut contents = Contents::new();
        list(&mut contents, "account", self.accounts.range(..).fetch().await?);
        list(&mut contents, "account by jobs", self.by_jobs.range(..).fetch().await?);
        list(
            &mut contents,
            "dead letter",
            self.queue.dead_letters(1).await?.into_iter().enumerate(),
        );
        Ok(contents)
    }
}

impl Application for Jobs {
    type Request = Request;
    type Model = BTreeMap<String, Account>;

    const NAME: &'static str = "jobs";

    fn open(client: &Client, size: Size, clock: Clock) -> Result<Self, Error> {
        let accounts = Table::<String, Account>::new(client, "jobs/accounts")?.version(1);
        let by_jobs = accounts.index("jobs", |account| account.jobs)?;
        let queue = Queue::new(client, QUEUE).ttl(LEASE);
        Ok(Self { scale: size.scale, clock, client: client.clone(), queue, accounts, by_jobs })
    }

    fn initial_requests(&self) -> Vec<Request> {
        (0..self.scale)
            .map(|_| Request { kind: Kind::Backlog, customer: 0, count: BACKLOG })
            .collect()
    }

    fn draw(&self, caller: u64, random: &mut SmallRng) -> Request {
        let kind = match caller {
            0 => Kind::Flaky,
            1 => Kind::Delayed,
            _ => Kind::Quick,
        };
        Request { kind, customer: random.random_range(0..CUSTOMERS * self.scale), count: 1 }
    }

    fn run<'a>(
        &'a self,
        tx: &'a mut Transaction,
        id: u64,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        std::future::ready(self.submit(tx, id, request)).boxed()
    }

    fn apply(&self, model: &mut Self::Model, id: u64, request: &Request, _: &[u64]) -> Answer {
        let account = model.entry(order_key(request.kind, request.customer)).or_default();
        for number in numbers(id, request) {
            account.add(request.kind, number);
        }
        vec![]
    }

    fn work(&self, waited: Waited) -> BoxFuture<'_, Result<(), Error>> {
        let worker = self.clone();
        self.queue.work(CONCURRENCY, async move |job| worker.attempt(job, &waited).await).boxed()
    }

    fn stored<'a>(&'a self, model: &'a Self::Model) -> BoxFuture<'a, Result<Contents, Error>> {
        self.read_all(model).boxed()
    }

    fn expected(&self, model: &Self::Model) -> Contents {
        let mut contents = Contents::new();
        list(&mut contents, "account", model);
        list(&mut contents, "account by jobs", model);
        contents
    }
}
