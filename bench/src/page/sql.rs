//! PostgreSQL's side of the benchmark: the same data, and one statement for each call.

use super::blog::{ARTICLES_PER_TAG, ARTICLES_PER_USER, NAME_BYTES, PAGE_ARTICLES, TEXT_BYTES};
use super::calls::Baseline;
use crate::Failure;
use crate::postgres::PostgresServers;

pub(super) struct Sql {
    servers: PostgresServers,
    users: u64,
    tags: u64,
}

impl Sql {
    pub(super) async fn load(servers: PostgresServers, rows: u64) -> Result<Self, Failure> {
        let users = rows / ARTICLES_PER_USER;
        let tags = rows / ARTICLES_PER_TAG;
        let numbers = format!("generate_series(0::bigint, {rows} - 1) n");
        let tables = format!(
            "create table kv (k int primary key, v text);
            create table users (id int primary key, name text);
            create table articles (id int primary key, author int, tag int, body text);
            create table follows (reader int, author int, primary key (reader, author));
            create table likes (reader int, article int, primary key (reader, article));
            insert into users select n, repeat('x', {NAME_BYTES}) from {numbers} where n < {users};
            insert into articles select n, n * 7 % {users}, n % {tags}, repeat('x', {TEXT_BYTES})
                from {numbers};
            insert into follows select n % {users}, n / {ARTICLES_PER_USER} from {numbers};
            insert into likes select n % {users}, n * 13 % {rows} from {numbers}
                on conflict do nothing;
            create index on articles (tag, id)"
        );
        servers.query(&tables).await?;
        servers.query("vacuum analyze").await?;
        Ok(Self { servers, users, tags })
    }

    /// Returns the mean time of a call in microseconds, or `None` if it is not PostgreSQL's.
    pub(super) async fn time_us(&self, baseline: Baseline) -> Result<Option<f64>, Failure> {
        let statement = match baseline {
            Baseline::SqlPage => format!(
                "select a.*, u.name,
                    exists (select from follows f where f.reader = :reader and f.author = a.author),
                    exists (select from likes l where l.reader = :reader and l.article = a.id)
                from articles a join users u on u.id = a.author
                where a.tag = :tag order by a.id desc limit {PAGE_ARTICLES}"
            ),
            Baseline::SqlRow => "select * from users where id = :reader".to_owned(),
            Baseline::SqlPut => "insert into kv values (:reader, 'x')
                on conflict (k) do update set v = excluded.v"
                .to_owned(),
            Baseline::Tcp | Baseline::OwnPut => return Ok(None),
        };

        let Self { servers, users, tags } = self;
        let script = format!(
            "\\set reader random(0, {users} - 1)\n\\set tag random(0, {tags} - 1)\n{statement};"
        );
        Ok(Some(1e6 / servers.runs_per_second(&script, 1, 1).await?))
    }
}
