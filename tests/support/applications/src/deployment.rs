//! Runs instances of one application beside each other, and checks their answers and data against
//! its model.
//!
//! Each transaction also writes its answer to a journal. The journal therefore shows which requests
//! were applied, also of those whose callers never learned it, and its versions give their order.
//! Replaying them in that order must give the same answers and the same data.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use kontiki_client::{Client, Error, Key, Row, ScanOptions};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;

use crate::application::{Answer, Application, Clock, Contents, Size};

/// The callers of one instance.
const CALLERS: u64 = 8;
/// A caller pauses for up to this long before each request.
const PAUSE_MS_MAX: u64 = 480;
/// The timeout of the calls that fill and check the store.
const BULK_TIMEOUT: Duration = Duration::from_secs(120);

/// What the callers of one instance have seen.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// The requests that succeeded.
    pub commits: u64,
    /// The runs of all transactions.
    pub runs: u64,
    /// The time that all requests have taken.
    pub total: Duration,
    /// The longest that a request has taken, or that background work has waited.
    pub slowest: Duration,
    /// The errors of the other requests.
    pub errors: Vec<Error>,
}

/// What a caller knows about its request.
#[derive(Clone, Debug)]
enum Outcome {
    /// The call was ambiguous, or its process has died.
    Unknown,
    Committed(Answer),
    Failed,
}

/// All instances of an application, and the requests that they have served.
pub struct Deployment<A: Application> {
    size: Size,
    clock: Clock,
    next_seed: AtomicU64,
    /// The index of a request is its id.
    requests: Mutex<Vec<(A::Request, Outcome)>>,
    is_stopping: AtomicBool,
    starts_next_release: AtomicBool,
}

impl<A: Application> Deployment<A> {
    /// Creates the application's initial data.
    pub async fn install(
        client: &Client,
        size: Size,
        clock: Clock,
        seed: u64,
    ) -> Result<Arc<Self>, Error> {
        let next_seed = AtomicU64::new(seed << 32);
        let deployment = Self {
            size,
            clock,
            next_seed,
            requests: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            starts_next_release: AtomicBool::new(false),
        };

        let client = client.with_timeout(BULK_TIMEOUT);
        let application = deployment.open(&client)?;
        for request in application.initial_requests() {
            deployment.call(&client, &application, request, &Mutex::default()).await?;
        }
        Ok(Arc::new(deployment))
    }

    /// Runs an instance until [`Deployment::stop`]. It fails at an error that no fault of the
    /// cluster can explain.
    pub async fn serve(self: Arc<Self>, client: Client) -> Result<Figures, Error> {
        let application = self.open(&client)?;
        let figures = Arc::new(Mutex::new(Figures::default()));
        let shared = Arc::clone(&figures);
        let waited = move |time| {
            let mut figures = shared.lock();
            figures.slowest = figures.slowest.max(time);
        };

        let callers =
            (0..CALLERS).map(|caller| self.keep_calling(&client, &application, caller, &figures));
        tokio::select! {
            biased;
            ended = try_join_all(callers) => drop(ended?),
            ended = application.work(Arc::new(waited)) => ended?,
        }
        Ok(figures.lock().clone())
    }

    /// Lets each caller finish its request, and then ends the instances.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Makes the instances that start from now on run the next release.
    pub fn deploy_next_release(&self) {
        self.starts_next_release.store(true, Ordering::Relaxed);
    }

    /// Upgrades the tables. No instance of the first release may still run.
    pub async fn upgrade(&self, client: &Client) -> Result<(), Error> {
        self.open(&client.with_timeout(BULK_TIMEOUT))?.upgrade().await
    }

    /// Compares the data and the indexes of a restored copy with the model. Call it after
    /// [`Deployment::check`].
    pub async fn check_copy(&self, original: &Client, copy: &Client) -> Result<(), Error> {
        let application = self.open(&copy.with_timeout(BULK_TIMEOUT))?;
        let journal = original
            .with_timeout(BULK_TIMEOUT)
            .scan(ScanOptions::prefix(Self::journal()))
            .fetch()
            .await?;
        let model = self.replay(&application, &journal).map_err(Error::other)?;

        compare(&application.stored(&model).await?, &application.expected(&model))
            .map_err(Error::other)?;
        application.check_indexes().await
    }

    /// Compares all answers and data with the model. Call it once the instances have ended.
    pub async fn check(&self, client: &Client) -> Result<(), Error> {
        let client = client.with_timeout(BULK_TIMEOUT);
        let application = self.open(&client)?;
        let read_journal = || client.scan(ScanOptions::prefix(Self::journal())).fetch();

        loop {
            let journal = read_journal().await?;
            let model = self.replay(&application, &journal).map_err(Error::other)?;
            let stored = application.stored(&model).await?;

            // An ambiguous request may commit late.
            if read_journal().await?.len() == journal.len() {
                return compare(&stored, &application.expected(&model)).map_err(Error::other);
            }
        }
    }

    fn open(&self, client: &Client) -> Result<A, Error> {
        let open =
            if self.starts_next_release.load(Ordering::Relaxed) { A::open_next } else { A::open };
        open(client, self.size, Arc::clone(&self.clock))
    }

    fn journal() -> Key {
        Key::new(format!("{}/journal/", A::NAME))
    }

    async fn keep_calling(
        &self,
        client: &Client,
        application: &A,
        caller: u64,
        figures: &Mutex<Figures>,
    ) -> Result<(), Error> {
        let mut random = SmallRng::seed_from_u64(self.next_seed.fetch_add(1, Ordering::Relaxed));
        loop {
            sleep(Duration::from_millis(random.random_range(0..=PAUSE_MS_MAX))).await;
            if self.is_stopping.load(Ordering::Relaxed) {
                return Ok(());
            }

            let request = application.draw(caller, &mut random);
            match self.call(client, application, request, figures).await {
                Ok(()) => {}
                Err(error) if error.is_transient() => figures.lock().errors.push(error),
                Err(error) => return Err(error),
            }
        }
    }

    async fn call(
        &self,
        client: &Client,
        application: &A,
        request: A::Request,
        figures: &Mutex<Figures>,
    ) -> Result<(), Error> {
        let id = {
            let mut requests = self.requests.lock();
            requests.push((request.clone(), Outcome::Unknown));
            requests.len() - 1
        };

        let began = (self.clock)();
        let result = client
            .transact(async |tx| {
                figures.lock().runs += 1;
                let answer = application.run(tx, id as u64, &request).await?;
                tx.put(
                    Self::journal().with(id),
                    serde_json::to_vec(&answer).map_err(Error::other)?,
                );
                Ok(answer)
            })
            .await;

        self.requests.lock()[id].1 = match &result {
            Ok(answer) => Outcome::Committed(answer.clone()),
            Err(error) if error.may_have_applied() => Outcome::Unknown,
            Err(_) => Outcome::Failed,
        };

        let mut figures = figures.lock();
        figures.commits += u64::from(result.is_ok());
        let took = (self.clock)() - began;
        figures.total += took;
        figures.slowest = figures.slowest.max(took);
        result.map(drop)
    }

    fn replay(&self, application: &A, journal: &[Row]) -> Result<A::Model, String> {
        let requests = self.requests.lock();
        let mut is_applied = vec![false; requests.len()];
        let mut in_order: Vec<&Row> = journal.iter().collect();
        in_order.sort_by_key(|row| row.version);

        let mut model = A::Model::default();
        for row in in_order {
            let id: usize =
                Self::journal().decode_suffix(&row.key).map_err(|error| error.to_string())?;
            let given: Answer =
                serde_json::from_slice(&row.value).map_err(|error| error.to_string())?;
            let (request, outcome) = &requests[id];
            is_applied[id] = true;

            match outcome {
                Outcome::Unknown => {}
                Outcome::Committed(answer) if *answer == given => {}
                _ => {
                    return Err(format!(
                        "request {id}, {request:?}, was applied with {given:?}, but its caller saw \
                         {outcome:?}"
                    ));
                }
            }
            let expected = application.apply(&mut model, id as u64, request, &given);
            if given != expected {
                return Err(format!(
                    "request {id}, {request:?}, returned {given:?} at {}, not {expected:?}",
                    row.version
                ));
            }
        }

        match (0..requests.len())
            .find(|id| !is_applied[*id] && matches!(requests[*id].1, Outcome::Committed(_)))
        {
            Some(id) => {
                Err(format!("request {id}, {:?}, was acknowledged and is lost", requests[id].0))
            }
            None => Ok(model),
        }
    }
}

fn compare(stored: &Contents, expected: &Contents) -> Result<(), String> {
    match stored.keys().chain(expected.keys()).find(|name| stored.get(*name) != expected.get(*name))
    {
        Some(name) => Err(format!(
            "{name} is {:?} in the store, and {:?} in the model",
            stored.get(name),
            expected.get(name)
        )),
        None => Ok(()),
    }
}
