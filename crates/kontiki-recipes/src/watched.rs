//! Typed configuration: one key with JSON, kept in memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_client::{Client, WatchOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind, Reject, Version, key};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use crate::live::Live;
use crate::mirror::Rows;

/// Rounds of one update, each lost to another writer.
const UPDATE_ROUNDS_MAX: u32 = 64;
/// The pause after a lost round, times its number.
const UPDATE_PAUSE: Duration = Duration::from_millis(2);

/// What is known of the key.
#[derive(Debug)]
struct Known<T> {
    /// The last good value, and its version.
    good: Arc<T>,
    version: Version,
    /// What is wrong with the key now.
    problem: Option<Error>,
    /// The version of the row as it is now.
    seen: Version,
}

impl<T> Clone for Known<T> {
    fn clone(&self) -> Self {
        Self { good: Arc::clone(&self.good), problem: self.problem.clone(), ..*self }
    }
}

impl<T> PartialEq for Known<T> {
    fn eq(&self, other: &Self) -> bool {
        self.seen == other.seen
    }
}

/// The JSON of one key, as a value in memory. If the key is deleted or stops to parse, the last good value stays.
///
/// ```no_run
/// # async fn example(client: kontiki_client::Client) -> Result<(), kontiki_types::Error> {
/// use kontiki_recipes::Watched;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Limits {
///     per_minute: u32,
/// }
///
/// let mut limits = Watched::or_insert(&client, "config/limits", &Limits { per_minute: 60 }).await?;
/// println!("{} a minute", limits.get().per_minute); // Memory only.
/// limits.update(|limits| limits.per_minute *= 2).await?;
/// println!("{} a minute", limits.changed().await?.per_minute);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Watched<T> {
    client: Client,
    key: Bytes,
    known: Live<Known<T>>,
    /// The version of the value that `changed` has last returned.
    told: Version,
}

impl<T> Clone for Watched<T> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), key: self.key.clone(), known: self.known.clone(), told: self.told }
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> Watched<T> {
    /// Reads the key, and follows it. `ErrorKind::Invalid` if it is absent or does not parse.
    pub async fn new(client: &Client, key: impl AsRef<[u8]>) -> Result<Self, Error> {
        let key = Bytes::copy_from_slice(key.as_ref());
        let watched = key.clone();
        let known = Live::begin(client, WatchOptions::key(key.clone()), move |rows, old| know(&watched, rows, old)).await?;
        Ok(Self { client: client.clone(), key, told: known.now().version, known })
    }

    /// As [`Watched::new`], but first writes a value if the key is absent.
    pub async fn or_insert(client: &Client, key: impl AsRef<[u8]>, first: &T) -> Result<Self, Error>
    where
        T: Serialize,
    {
        let key = Bytes::copy_from_slice(key.as_ref());
        match client.write(WriteBatch::new().if_absent(key.clone()).put(key.clone(), print(&key, first)?)).await {
            Err(error) if error.kind() != ErrorKind::ConditionFailed => Err(error),
            _ => Self::new(client, key).await,
        }
    }

    /// The last good value, from memory.
    pub fn get(&self) -> Arc<T> {
        self.known.now().good
    }

    /// Why [`Watched::get`] is not what the key holds, if so. It is logged, too.
    pub fn problem(&self) -> Option<Error> {
        self.known.now().problem
    }

    /// Waits for another good value. Fails as [`Live::changed`] does.
    pub async fn changed(&mut self) -> Result<Arc<T>, Error> {
        loop {
            let Known { good, version, .. } = self.known.changed().await?;
            if std::mem::replace(&mut self.told, version) != version {
                return Ok(good);
            }
        }
    }

    /// As [`Live::age`].
    pub fn age(&self) -> Duration {
        self.known.age()
    }

    /// Reads the key, changes the value, and writes it if the key is unchanged; else again. Returns what it has written, which
    /// [`Watched::get`] shows a moment later. Fields of the JSON that `T` does not keep are lost.
    ///
    /// `ErrorKind::Invalid` if the key is absent or does not parse, `Conflict` if others have won 64 times.
    pub async fn update(&self, mut change: impl FnMut(&mut T)) -> Result<T, Error>
    where
        T: Serialize,
    {
        for round in 0..UPDATE_ROUNDS_MAX {
            let row = self.client.get(self.key.clone()).await?.ok_or_else(|| absent(&self.key))?;
            let mut value = parse(&self.key, &row.value)?;
            change(&mut value);
            let batch = WriteBatch::new().if_version(row.key, row.version).put(self.key.clone(), print(&self.key, &value)?);
            match self.client.write(batch).await {
                Err(error) if error.kind() == ErrorKind::ConditionFailed => sleep(UPDATE_PAUSE * round).await,
                written => return written.map(|_| value),
            }
        }
        let why = format!("others have changed `{}` first, {UPDATE_ROUNDS_MAX} times; try again", key::display(&self.key));
        Err(Error::new(ErrorKind::Conflict, why))
    }
}

fn know<T: DeserializeOwned>(key: &[u8], rows: &Rows, old: Option<&Known<T>>) -> Result<Known<T>, Error> {
    let (parsed, seen) = rows.get(key).map_or_else(|| (Err(absent(key)), Version::ZERO), |(json, at)| (parse(key, json), *at));
    match (parsed, old) {
        (Ok(value), _) => Ok(Known { good: Arc::new(value), version: seen, problem: None, seen }),
        (Err(error), None) => Err(error),
        (Err(error), Some(old)) => {
            tracing::error!(%error, "the last good value stays");
            Ok(Known { problem: Some(error), seen, ..old.clone() })
        }
    }
}

fn parse<T: DeserializeOwned>(key: &[u8], json: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(json).map_err(|error| {
        let why = format!("`{}` is not the JSON that is expected: {error}; put a correct value", key::display(key));
        Error::with_source(ErrorKind::Invalid, why, error)
    })
}

/// The JSON of a value. Refuses one that could not be read again, such as a float that is not finite.
fn print<T: Serialize + DeserializeOwned>(key: &[u8], value: &T) -> Result<Vec<u8>, Error> {
    let json = serde_json::to_vec(value).and_then(|json| serde_json::from_slice::<T>(&json).map(|_| json));
    json.map_err(|error| {
        let why =
            format!("the value for `{}` has no JSON that can be read again: {error}; nothing is written", key::display(key));
        Error::with_source(ErrorKind::Invalid, why, error)
    })
}

fn absent(key: &[u8]) -> Error {
    Reject::invalid(format!("`{}` has no value; put its JSON there, or use `Watched::or_insert`", key::display(key))).into()
}
