//! What an application must define to be run and checked.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kontiki_client::{Client, DecodeKey, EncodeKey, Error, Transaction};
use kontiki_recipes::{Index, Table};
use rand::rngs::SmallRng;

/// Returns the time since the test began. It agrees on all instances, which `tokio::time` does not
/// in a simulation.
pub type Clock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// Receives the time for which a piece of background work has waited.
pub(crate) type Waited = Arc<dyn Fn(Duration) + Send + Sync>;

/// The numbers that a request returns to its caller.
pub(crate) type Answer = Vec<u64>;

/// The rows and index entries of an application as text, by a name for each.
pub(crate) type Contents = BTreeMap<String, String>;

/// How much data an application has.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Multiplies the number of rows. 1 is small enough for CI.
    pub scale: u64,
    /// The most ranges that one transaction reads. A cluster below level 17 allows 16.
    pub ranges_max: u64,
}

/// One instance of an application, which holds its tables.
pub trait Application: Sized + Send + Sync + 'static {
    /// A call of one of the application's users.
    type Request: Clone + Debug + Send + Sync;
    /// All data, in plain collections.
    type Model: Default + Send;

    /// Starts the keys of the application's journal.
    const NAME: &'static str;

    /// Declares the tables.
    fn open(client: &Client, size: Size, clock: Clock) -> Result<Self, Error>;

    /// Like [`Application::open`], for the next release, which shares the tables with the first.
    fn open_next(client: &Client, size: Size, clock: Clock) -> Result<Self, Error> {
        Self::open(client, size, clock)
    }

    /// Upgrades the tables, once only the next release runs.
    fn upgrade(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns the requests that create the initial data.
    fn initial_requests(&self) -> Vec<Self::Request>;

    /// Draws a request. A caller always draws the same kind of request, so that a starving kind
    /// does not slow its rivals.
    fn draw(&self, caller: u64, random: &mut SmallRng) -> Self::Request;

    /// Runs a request in the store. `id` is unique among all requests.
    fn run<'a>(
        &'a self,
        tx: &'a mut Transaction,
        id: u64,
        request: &'a Self::Request,
    ) -> BoxFuture<'a, Result<Answer, Error>>;

    /// Runs a request on the model, and returns the answer that it must have had. `given` is the
    /// answer that it had, for a model that allows several.
    fn apply(
        &self,
        model: &mut Self::Model,
        id: u64,
        request: &Self::Request,
        given: &[u64],
    ) -> Answer;

    /// Does the work that no user asks for. It returns only with an error.
    fn work(&self, _: Waited) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(std::future::pending())
    }

    /// Finishes that work once the requests have ended, and reads all data.
    fn stored<'a>(&'a self, model: &'a Self::Model) -> BoxFuture<'a, Result<Contents, Error>>;

    /// Compares each index with its rows, once nothing writes to them.
    fn check_indexes(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns what [`Application::stored`] must find.
    fn expected(&self, model: &Self::Model) -> Contents;
}

/// Adds rows to `contents`, each under the name of its table or index.
pub(crate) fn list<K: Debug, V: Debug>(
    contents: &mut Contents,
    name: &str,
    rows: impl IntoIterator<Item = (K, V)>,
) {
    contents.extend(
        rows.into_iter().map(|(key, value)| (format!("{name} {key:?}"), format!("{value:?}"))),
    );
}

/// Returns a row that the application has written before, or an error that names it.
pub(crate) fn present<V>(row: Option<V>, name: &str) -> Result<V, Error> {
    row.ok_or_else(|| Error::other(format!("the {name} is missing")))
}

/// Fails unless an index with one value for each row has exactly the entries of its table's rows.
pub(crate) async fn check_index<I, K, V>(
    index: &Index<I, K, V>,
    table: &Table<K, V>,
) -> Result<(), Error>
where
    I: EncodeKey,
    K: EncodeKey + DecodeKey + Debug + 'static,
    V: 'static,
{
    let mismatches = index.check().await?;
    let counts = [index.range(..).count().await?, table.range(..).count().await?];
    if mismatches.is_empty() && counts[0] == counts[1] {
        return Ok(());
    }
    Err(Error::other(format!(
        "{index:?} and its table have {counts:?} rows, and differ in {mismatches:?}"
    )))
}
