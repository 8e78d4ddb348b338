//! Kontiki's side of the benchmark: four tables, and the calls on them.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki::admin::{SettingsChange, SplitLimit};
use kontiki::{Client, Error, Key, Transaction, WriteBatch};
use kontiki_recipes::{Index, Table};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use tokio::time::{Instant, sleep};

use super::Outcome;
use super::calls::Call;

pub(super) const ARTICLES_PER_USER: u64 = 10;
pub(super) const ARTICLES_PER_TAG: u64 = 100;
pub(super) const PAGE_ARTICLES: u64 = 20;
pub(super) const NAME_BYTES: usize = 100;
pub(super) const TEXT_BYTES: usize = 300;

const AGE_MAX: Duration = Duration::from_millis(500);
const WRITER_PAUSE: Duration = Duration::from_millis(2);
/// Each article takes up to five operations of a write.
const BATCH_ARTICLES: u64 = 1500;
const BATCHES_AT_ONCE: usize = 3;
/// A node delays the writes of a load while its compactions catch up.
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);

const BY_TAG: &str = "articles/.index/tag/";

/// Author, tag and text.
type Article = (u64, u64, String);

struct Tables {
    users: Table<u64, String>,
    articles: Table<u64, Article>,
    by_tag: Index<u64, u64, Article>,
    /// By reader and author.
    follows: Table<(u64, u64), bool>,
    /// By reader and article.
    likes: Table<(u64, u64), bool>,
}

impl Tables {
    fn open(client: &Client) -> Result<Arc<Self>, Error> {
        let articles = Table::<u64, Article>::new(client, "articles")?.version(1);
        Ok(Arc::new(Self {
            users: Table::new(client, "users")?.version(1),
            by_tag: articles.index("tag", |article| article.1)?,
            articles,
            follows: Table::new(client, "follows")?.version(1),
            likes: Table::new(client, "likes")?.version(1),
        }))
    }

    /// Returns the number of articles whose authors it has found.
    async fn page(&self, reader: u64, tag: u64) -> Result<u64, Error> {
        let mut found = 0;
        for (id, article) in self.by_tag.find(&tag).reverse().limit(PAGE_ARTICLES).fetch().await? {
            found += u64::from(self.users.get(&article.0).await?.is_some());
            self.follows.get(&(reader, article.0)).await?;
            self.likes.get(&(reader, id)).await?;
        }
        Ok(found)
    }

    /// Like [`Tables::page`], in a transaction.
    async fn page_in(&self, tx: &mut Transaction, reader: u64, tag: u64) -> Result<u64, Error> {
        let mut found = 0;
        let newest = self.by_tag.find(&tag).reverse().limit(PAGE_ARTICLES);
        for (id, article) in newest.fetch_in(tx).await? {
            found += u64::from(self.users.get_in(tx, &article.0).await?.is_some());
            self.follows.get_in(tx, &(reader, article.0)).await?;
            self.likes.get_in(tx, &(reader, id)).await?;
        }
        Ok(found)
    }
}

/// The tables of one client.
#[derive(Clone)]
pub(super) struct Blog {
    client: Client,
    latest: Arc<Tables>,
    stale: Arc<Tables>,
    rows: u64,
}

impl Blog {
    pub(super) fn open(client: &Client, rows: u64) -> Result<Self, Error> {
        let latest = Tables::open(client)?;
        let stale = Tables::open(&client.allow_stale(AGE_MAX))?;
        Ok(Self { client: client.clone(), latest, stale, rows })
    }

    fn users(&self) -> u64 {
        self.rows / ARTICLES_PER_USER
    }

    fn tags(&self) -> u64 {
        self.rows / ARTICLES_PER_TAG
    }

    fn article(&self, id: u64) -> Article {
        (id * 7 % self.users(), id % self.tags(), "x".repeat(TEXT_BYTES))
    }

    /// Fills the empty tables, and fixes the partitions. It writes the documented keys directly,
    /// which is several times quicker than a put for each row.
    pub(super) async fn load(&self, splits: bool) -> Outcome<()> {
        let fixed = SettingsChange::default()
            .split_size(SplitLimit::Off)
            .split_load(SplitLimit::Off)
            .merge(false);
        self.client.change_partition_settings(fixed).await?;

        // The first put creates the record, in which the index of an empty table is finished.
        self.latest.articles.put(&0, &self.article(0)).await?;
        let client = &self.client.with_timeout(LOAD_TIMEOUT);
        let writes = (0..self.rows).step_by(BATCH_ARTICLES as usize).map(|first| async move {
            let batch = self.batch(first, self.rows.min(first + BATCH_ARTICLES))?;
            client.write(batch).await?;
            Outcome::Ok(())
        });
        stream::iter(writes).buffer_unordered(BATCHES_AT_ONCE).try_collect::<()>().await?;

        if splits {
            for boundary in ["articles/.rows/", "follows/", "likes/", "users/"] {
                client.split_at(boundary).await?;
            }
        }
        Ok(())
    }

    fn batch(&self, first: u64, end: u64) -> Outcome<WriteBatch> {
        let Tables { users, articles, follows, likes, .. } = &*self.latest;
        let mut batch = WriteBatch::new();
        for id in first..end {
            let article = self.article(id);
            let reader = id % self.users();
            batch = batch
                .put(Key::new(BY_TAG).with((article.1, id)), Key::tuple(id))
                .put(articles.stored_key(&id), serde_json::to_vec(&article)?)
                .put(follows.stored_key(&(reader, id / ARTICLES_PER_USER)), "true")
                .put(likes.stored_key(&(reader, id * 13 % self.rows)), "true");
            if id < self.users() {
                let name = serde_json::to_vec(&"x".repeat(NAME_BYTES))?;
                batch = batch.put(users.stored_key(&id), name);
            }
        }
        Ok(batch)
    }

    async fn call(&self, call: Call, reader: u64, tag: u64) -> Outcome<()> {
        let Self { client, latest, stale, .. } = self;
        // The key lies in the partition of the users, so a later read of them must reflect it.
        let put = || client.put(format!("visits/{reader}"), "x");
        let is_complete = match call {
            Call::StalePage => stale.page(reader, tag).await? == PAGE_ARTICLES,
            Call::Transaction => {
                let page = async |tx: &mut Transaction| latest.page_in(tx, reader, tag).await;
                client.transact(page).await? == PAGE_ARTICLES
            }
            Call::Page => latest.page(reader, tag).await? == PAGE_ARTICLES,
            Call::StaleRow => stale.users.get(&reader).await?.is_some(),
            Call::Row => latest.users.get(&reader).await?.is_some(),
            Call::Put => put().await.map(|_| true)?,
            Call::PutAndStaleRow => {
                put().await?;
                stale.users.get(&reader).await?.is_some()
            }
        };
        if is_complete { Ok(()) } else { Err(format!("{}: a row is missing", call.name()).into()) }
    }

    /// Returns the mean time of a call in microseconds, after a quarter of the window to warm up.
    pub(super) async fn time_us(self, call: Call, window: Duration) -> Outcome<f64> {
        self.repeat(call, window / 4).await?;
        self.repeat(call, window).await
    }

    async fn repeat(&self, call: Call, window: Duration) -> Outcome<f64> {
        let mut dice = rand::make_rng::<SmallRng>();
        let began = Instant::now();
        let mut calls = 0;
        while began.elapsed() < window {
            let reader = dice.random_range(..self.users());
            let tag = dice.random_range(..self.tags());
            self.call(call, reader, tag).await?;
            calls += 1;
        }
        Ok(began.elapsed().as_secs_f64() * 1e6 / f64::from(calls))
    }

    /// Adds likes until it fails.
    pub(super) async fn keep_writing(self) -> Result<(), Error> {
        let mut dice = rand::make_rng::<SmallRng>();
        loop {
            let like = (dice.random_range(..self.users()), dice.random_range(..self.rows));
            self.client.put(self.latest.likes.stored_key(&like), "true").await?;
            sleep(WRITER_PAUSE).await;
        }
    }
}
