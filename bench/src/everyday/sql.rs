//! PostgreSQL's side of the benchmark: the same data, and a pgbench script or a statement for each
//! call.

use super::Plan;
use super::calls::{Call, KEYS, VALUE_BYTES};
use super::jobs::BACKLOG_PER_SECOND;
use super::users::{AGES, GAP_BITS};
use crate::Failure;
use crate::postgres::PostgresServers;

/// pgbench's time limit includes opening its connections, which its rate leaves out. More callers
/// than this get a further second.
const QUICK_CALLERS_MAX: u32 = 16;

const TABLES: &str = "create table kv (k int primary key, v text);
    create table users (id bigint primary key, mail text unique, age int, logins bigint, note text);
    create index on users (age);
    create sequence added;
    create table jobs (id bigserial primary key, body text)";

pub(super) struct Sql<'a> {
    servers: PostgresServers,
    plan: &'a Plan,
}

impl<'a> Sql<'a> {
    pub(super) async fn load(servers: PostgresServers, plan: &'a Plan) -> Result<Self, Failure> {
        servers.query(TABLES).await?;
        servers
            .query(&format!(
                "insert into kv select n, repeat('x', {VALUE_BYTES}) from generate_series(0, \
                 {KEYS} - 1) n"
            ))
            .await?;

        let sql = Self { servers, plan };
        sql.load_users().await?;
        Ok(sql)
    }

    async fn load_users(&self) -> Result<(), Failure> {
        let insert = format!(
            "insert into users select n << {GAP_BITS}, md5((n << {GAP_BITS})::text), n % {AGES}, \
             0, repeat('x', 100) from generate_series(0::bigint, {} - 1) n",
            self.plan.rows
        );
        self.servers.query(&insert).await?;
        self.servers.query("vacuum analyze").await.map(drop)
    }

    /// Returns the calls per second, or the rows per second of a call on the whole table. Returns
    /// `None` if there is no such call.
    pub(super) async fn turn(&self, call: Call, callers: u32) -> Result<Option<f64>, Failure> {
        let Some(text) = self.text(call) else { return Ok(None) };
        if call.is_whole_table() {
            let took = self.servers.time(&text).await?;
            if call == Call::Delete {
                self.load_users().await?;
            }
            return Ok(Some(self.plan.rows as f64 / took.as_secs_f64()));
        }

        let seconds = self.plan.seconds + u64::from(callers > QUICK_CALLERS_MAX);
        if call == Call::Run {
            let missing = format!("{} - (select count(*) from jobs)", BACKLOG_PER_SECOND * seconds);
            self.servers
                .query(&format!(
                    "insert into jobs (body) select repeat('x', 100) from generate_series(1, \
                     {missing})"
                ))
                .await?;
            self.servers.query("vacuum analyze jobs").await?;
        }
        self.servers.runs_per_second(&text, callers, seconds).await.map(Some)
    }

    fn text(&self, call: Call) -> Option<String> {
        let Plan { rows, partitions, .. } = self.plan;
        let of_row = |sql: &str| format!("\\set id random(0, {rows} - 1) << {GAP_BITS}\n{sql};");
        let change = |keys: u64| {
            format!(
                "\\set k random(0, {keys} - 1)\n\
                 begin;\nselect v from kv where k = :k for update;\n\
                 update kv set v = repeat('y', {VALUE_BYTES}) where k = :k;\n\
                 commit;"
            )
        };

        Some(match call {
            Call::Get => of_row("select * from users where id = :id"),
            Call::Unique => of_row("select * from users where mail = md5(:id::text)"),
            Call::Ten => format!(
                "\\set age random(0, {AGES} - 1)\nselect * from users where age = :age limit 10;"
            ),
            Call::Count => "select count(*) from users".to_owned(),
            Call::Update => of_row("update users set logins = logins + 1 where id = :id"),
            Call::Upgrade => "update users set logins = logins + 1".to_owned(),
            Call::Delete => "delete from users where age >= 0".to_owned(),
            Call::Insert | Call::PutNew => format!(
                "\\set last (random(1, {partitions}) * {rows} / {partitions} - 1) << {GAP_BITS}\n\
                 insert into users select n, md5(n::text), n % {AGES}, 0, repeat('x', 100) from \
                 (select :last::bigint + nextval('added') as n) as fresh;"
            ),
            Call::PutKey => format!(
                "\\set k random(0, {KEYS} - 1)\n\
                 insert into kv values (:k, repeat('x', {VALUE_BYTES})) on conflict (k) do update \
                 set v = excluded.v;"
            ),
            Call::UpdateKey => change(KEYS),
            Call::UpdateBusy => change(1),
            Call::Push => "insert into jobs (body) values (repeat('x', 100));".to_owned(),
            Call::Run => {
                "begin;\ndelete from jobs where id = (select id from jobs order by id for update \
                 skip locked limit 1) returning body;\n\
                 commit;"
                    .to_owned()
            }
            Call::CountIndex | Call::InsertMany | Call::PutTtl | Call::Lock => return None,
        })
    }
}
