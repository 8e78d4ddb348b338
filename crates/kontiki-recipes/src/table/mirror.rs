//! An in-memory copy of a table. `Live` derives its whole value again after each change, whereas
//! this copy is changed in place, so an update costs little even in a large table.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_client::admin::ChangesOptions;
use kontiki_client::{EncodeKey, Update, Watch};
use kontiki_types::{Error, ErrorKind, Token, Version};
use tokio::sync::watch;
use tokio::time::Instant;

use super::codec::Typed;
use super::key_like::{KeyLike, PrefixLike, RangeLike};
use super::layout::{Boxed, RawTable, Span};
use crate::mirror::{Rows, apply, back_off, next_update};

/// The most changes that `wait_for` reads in one call, only to learn their versions.
const CHANGES_AT_ONCE: u32 = 16;

/// An in-memory copy of a whole table, which a watch keeps up to date. It is always a snapshot, so
/// it never shows part of a transaction. It may lag behind the store, even behind the writes of
/// this process: see [`TableMirror::wait_for`].
///
/// During an outage it keeps its rows. If the watch fails, for example with `ErrorKind::Denied`,
/// reads return that error until a new watch has loaded the rows again. It is cheap to clone, and
/// the watch is cancelled when the last clone is dropped.
pub struct TableMirror<K, V> {
    table: Arc<Typed<K, V>>,
    state: watch::Receiver<State>,
    /// The copy has all writes up to this version. It rises after the rows have changed, and also
    /// without a change. A failure of the watch notifies its receivers too.
    reached: watch::Receiver<Version>,
}

impl<K, V> Clone for TableMirror<K, V> {
    fn clone(&self) -> Self {
        Self {
            table: Arc::clone(&self.table),
            state: self.state.clone(),
            reached: self.reached.clone(),
        }
    }
}

impl<K, V> fmt::Debug for TableMirror<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TableMirror").field(&self.table.raw.rows).finish()
    }
}

impl<K: EncodeKey, V: 'static> TableMirror<K, V> {
    pub(super) async fn load(table: &Arc<Typed<K, V>>) -> Result<Self, Error> {
        let (progress, reached) = watch::channel(Version::ZERO);
        Ok(Self { state: start(&table.raw, progress).await?, reached, table: Arc::clone(table) })
    }

    /// Decodes a row from memory.
    pub fn get<Q: KeyLike<K> + ?Sized>(&self, key: &Q) -> Result<Option<V>, Error> {
        let key = self.table.raw.rows.with(key);
        let row = self.state.borrow().rows()?.get(key.as_ref()).cloned();
        row.map(|(value, _)| self.table.value(key.as_ref(), &value)).transpose()
    }

    /// Decodes the rows whose keys are in a range, in key order.
    pub fn range(&self, keys: impl RangeLike<K>) -> Result<Vec<(K, V)>, Error> {
        self.decode(Span::range(&self.table.raw.rows, &keys))
    }

    /// Decodes the rows whose tuple keys start with the given elements, in key order, as
    /// [`Table::prefix`](crate::Table::prefix) selects them.
    pub fn prefix<Length>(
        &self,
        elements: impl PrefixLike<K, Length>,
    ) -> Result<Vec<(K, V)>, Error> {
        self.decode(Span::elements(&self.table.raw.rows, elements)?)
    }

    /// Waits until the copy has changed since this method last returned. This is cancel safe.
    pub async fn changed(&mut self) -> Result<(), Error> {
        let changed = self.state.changed().await;
        self.state.borrow().rows()?;
        changed.map_err(|_| stopped())
    }

    /// Waits until the copy has every write that a read token covers. After
    /// `wait_for(&client.token())`, it shows the client's own writes.
    ///
    /// Fails with `ErrorKind::Unavailable` if the store is unreachable, and with `HistoryChanged`
    /// for a token of another cluster.
    #[doc(alias = "read_your_writes")]
    pub async fn wait_for(&self, token: &Token) -> Result<(), Error> {
        let table = &self.table.raw;
        table.client.token().merge(token)?;

        // The token may cover other partitions, whose versions those of an idle table never reach.
        let newest = token.seen.values().max().copied().unwrap_or_default();
        let all_acknowledged = async {
            let version = table.current_version().await?;
            tokio::select! {
                biased;
                reached = self.reach(version) => reached,
                Ok(()) = self.await_changes(version) => Ok(()),
            }
        };
        tokio::select! {
            biased;
            reached = self.reach(newest) => reached,
            reached = all_acknowledged => reached,
        }
    }

    /// Waits until the copy has the table's changes up to a version. Without a change, the watch
    /// would report that version only with its next periodic update.
    fn await_changes(&self, version: Version) -> Boxed<'static, ()> {
        let table = Arc::clone(&self.table.raw);
        let mut reached = self.reached.clone();
        Box::pin(async move {
            loop {
                let (start, end) = table.rows.range();
                let after = version.min(*reached.borrow());
                let missing = ChangesOptions::after(after).range(start, end).at(version);
                let mut pages = table.client.changes(missing.page(CHANGES_AT_ONCE, u32::MAX));

                let mut newest = None;
                while newest.is_none() {
                    let Some(page) = pages.try_next().await? else { return Ok(()) };
                    newest = page.changes.iter().map(|change| change.version).max();
                }
                let is_reached = |reached: &Version| Some(*reached) >= newest;
                reached.wait_for(is_reached).await.map_err(|_| stopped())?;
            }
        })
    }

    async fn reach(&self, version: Version) -> Result<(), Error> {
        let mut reached = self.reached.clone();
        loop {
            let is_reached = *reached.borrow_and_update() >= version;
            self.state.borrow().rows()?;
            if is_reached {
                return Ok(());
            }
            reached.changed().await.map_err(|_| stopped())?;
        }
    }

    /// Returns an upper bound on the staleness of the copy: it reflects every write acknowledged
    /// longer ago than this.
    pub fn age(&self) -> Duration {
        let (at, age) = self.state.borrow().updated;
        age + at.elapsed()
    }

    fn decode(&self, span: Span) -> Result<Vec<(K, V)>, Error> {
        let copy = |(key, (value, _)): (&Bytes, &(Bytes, Version))| (key.clone(), value.clone());
        let rows: Vec<_> =
            self.state.borrow().rows()?.range(span.start..span.end).map(copy).collect();
        rows.iter().map(|(key, value)| self.table.row(key, value)).collect()
    }
}

fn stopped() -> Error {
    Error::new(ErrorKind::Stopped, "the runtime of the mirror has stopped; create a new mirror")
}

struct State {
    /// The rows, or the error with which the watch has failed.
    rows: Result<Rows, Error>,
    /// When the last watch update arrived, and how stale it was at that time.
    updated: (Instant, Duration),
}

impl State {
    /// Reads a watch's initial snapshot of all rows, of which `update` is the first part. Also
    /// returns its version.
    async fn load(watch: &mut Watch, mut update: Update) -> Result<(Self, Version), Error> {
        let mut rows = Rows::new();
        loop {
            apply(&mut rows, &update);
            if let Some(age) = update.age {
                let state = Self { rows: Ok(rows), updated: (Instant::now(), age) };
                return Ok((state, update.mark.version()));
            }
            update = next_update(watch).await?;
        }
    }

    fn rows(&self) -> Result<&Rows, Error> {
        self.rows.as_ref().map_err(Error::clone)
    }
}

/// Loads the rows, and starts the task that updates them.
fn start(
    table: &RawTable,
    progress: watch::Sender<Version>,
) -> Boxed<'static, watch::Receiver<State>> {
    let client = table.client.clone();
    let options = table.watch_options().in_order_or_reload();
    let mut changes = client.watch(options.clone());
    Box::pin(async move {
        let first = next_update(&mut changes).await?;
        let (state, version) = State::load(&mut changes, first).await?;
        let (sender, receiver) = watch::channel(state);
        progress.send_replace(version);
        tokio::spawn(async move {
            let keep_following = async {
                let mut failures = 0;
                loop {
                    let Err(error) = follow(changes, &sender, &progress).await;
                    if sender.borrow().rows.is_ok() {
                        failures = 0;
                    }
                    sender.send_modify(|state| state.rows = Err(error.clone()));
                    progress.send_modify(|_| {});
                    back_off(&error, &mut failures).await;
                    changes = client.watch(options.clone());
                }
            };
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = keep_following => {}
            }
        });
        Ok(receiver)
    })
}

/// Applies updates until the watch fails.
async fn follow(
    mut changes: Watch,
    sender: &watch::Sender<State>,
    progress: &watch::Sender<Version>,
) -> Result<Infallible, Error> {
    loop {
        let update = next_update(&mut changes).await?;
        if update.restarts || sender.borrow().rows.is_err() {
            // Readers keep the old rows until the new snapshot is complete.
            let (state, version) = State::load(&mut changes, update).await?;
            sender.send_replace(state);
            progress.send_replace(version);
            continue;
        }
        sender.send_if_modified(|state| {
            if let Ok(rows) = &mut state.rows {
                apply(rows, &update);
            }
            state.updated = update.age.map_or(state.updated, |age| (Instant::now(), age));
            !update.events.is_empty()
        });
        progress.send_replace(update.mark.version());
    }
}
