//! Kontiki's side of the benchmark: three instances of a service in this process, each with a node
//! and its own callers.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kontiki::admin::{SettingsChange, SplitLimit};
use kontiki::{Client, WriteBatch};
use kontiki_recipes::Lock;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::calls::{Call, KEYS, VALUE_BYTES};
use super::jobs::{BACKLOG_PER_SECOND, Jobs};
use super::users::{AGES, GAP_BITS, Users, mail, user};
use super::{Outcome, Plan};
use crate::cluster::Cluster;
use crate::leaders;

const BATCH_KEYS: u64 = 5000;
const TTL: Duration = Duration::from_secs(3600);
/// A node delays the writes of a load while its compactions catch up.
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);

/// One instance of the service.
#[derive(Clone)]
struct Instance {
    at: usize,
    client: Client,
    users: Users,
    jobs: Arc<Jobs>,
    /// The number of rows that all instances have added.
    added: Arc<AtomicU64>,
    rows: u64,
    partitions: u64,
}

fn expect(found: u64, expected: u64) -> Outcome<()> {
    if found == expected {
        Ok(())
    } else {
        Err(format!("the call has met {found} rows, not {expected}").into())
    }
}

impl Instance {
    /// Returns an unused id at the end of one of the table's equal parts.
    fn new_id(&self, dice: u64) -> u64 {
        let last_of_part = (dice % self.partitions + 1) * self.rows / self.partitions - 1;
        (last_of_part << GAP_BITS) + self.added.fetch_add(1, Relaxed) + 1
    }

    async fn call(&self, call: Call, dice: u64) -> Outcome<()> {
        let Self { client, users: Users { table, by_mail, by_age }, .. } = self;
        let id = (dice % self.rows) << GAP_BITS;
        let key = |prefix: &str| format!("{prefix}/{}", dice % KEYS);
        let value = || vec![7_u8; VALUE_BYTES];

        match call {
            Call::Get => expect(table.get(&id).await?.is_some().into(), 1)?,
            Call::Unique => expect(by_mail.get(&mail(id)).await?.is_some().into(), 1)?,
            Call::Ten => {
                expect(by_age.find(&(dice % AGES)).limit(10).fetch().await?.len() as u64, 10)?
            }
            Call::Count => expect(table.range(..).count().await?, self.rows)?,
            Call::CountIndex => expect(by_age.range(..).count().await?, self.rows)?,
            Call::Update => {
                expect(table.update(&id, |user| user.2 += 1).await?.is_some().into(), 1)?
            }
            Call::Upgrade => expect(
                table.upgrade(|_, user| Ok((user.0, user.1, user.2 + 1, user.3))).await?,
                self.rows,
            )?,
            Call::Delete => expect(by_age.range(..).delete().await?, self.rows)?,
            Call::Insert => {
                let id = self.new_id(dice);
                table.insert(&id, &user(id)).await?;
            }
            Call::PutNew => {
                let id = self.new_id(dice);
                table.put(&id, &user(id)).await?;
            }
            Call::InsertMany => {
                let ids = (0..self.rows).map(|number| self.new_id(number));
                expect(table.insert_many(ids.map(|id| (id, user(id)))).await?, self.rows)?
            }
            Call::PutKey => client.put(key("key"), value()).await.map(drop)?,
            Call::PutTtl => client
                .write(WriteBatch::new().put_for(TTL, key("session"), value()))
                .await
                .map(drop)?,
            Call::UpdateKey => {
                client.update(key("key"), |_| Ok(Some(vec![8_u8; VALUE_BYTES]))).await.map(drop)?
            }
            Call::UpdateBusy => {
                client.update("busy", |_| Ok(Some(vec![8_u8; VALUE_BYTES]))).await.map(drop)?
            }
            Call::Lock => {
                Lock::new(client, format!("locks/{dice}")).acquire().await?.release().await?
            }
            Call::Push => self.jobs.push(self.at).await?,
            Call::Run => unreachable!("workers run the jobs"),
        }
        Ok(())
    }

    /// Returns the number of calls that have ended in time.
    async fn call_until(self, call: Call, end: Instant) -> Outcome<u32> {
        let mut dice = rand::make_rng::<SmallRng>();
        let mut calls = 0;
        loop {
            self.call(call, dice.random()).await?;
            if Instant::now() >= end {
                return Ok(calls);
            }
            calls += 1;
        }
    }
}

/// The three instances.
pub(super) struct Service<'a> {
    plan: &'a Plan,
    instances: Vec<Instance>,
    /// The version of the table, which each upgrade raises.
    version: u32,
}

impl<'a> Service<'a> {
    pub(super) async fn open(cluster: &Cluster, plan: &'a Plan) -> Outcome<Self> {
        let mut clients = Vec::new();
        for node in &cluster.embedded {
            clients.push(if plan.remote {
                Client::connect(cluster.members.addrs()).await?
            } else {
                node.client()
            });
        }

        let version = 1;
        let jobs = Arc::new(Jobs::new(&clients));
        let added = Arc::default();
        let mut instances = Vec::new();
        for (at, client) in clients.into_iter().enumerate() {
            let users = Users::open(&client, version)?;
            let (jobs, added) = (Arc::clone(&jobs), Arc::clone(&added));
            instances.push(Instance {
                at,
                client,
                users,
                jobs,
                added,
                rows: plan.rows,
                partitions: plan.partitions,
            });
        }
        Ok(Self { plan, instances, version })
    }

    /// Fixes the partitions, writes the rows and keys, and completes the jobs.
    pub(super) async fn load(&self) -> Outcome<()> {
        let Instance { client, users, .. } = &self.instances[0];
        let fixed = SettingsChange::default()
            .split_size(SplitLimit::Off)
            .split_load(SplitLimit::Off)
            .merge(false);
        client.change_partition_settings(fixed).await?;
        for key in users.boundaries(self.plan.rows, self.plan.partitions) {
            client.split_at(key).await?;
        }
        leaders::wait_until_gathered(client).await?;

        for first in (0..KEYS).step_by(BATCH_KEYS as usize) {
            let keys = (first..first + BATCH_KEYS).map(|number| format!("key/{number}"));
            client
                .write(
                    keys.fold(WriteBatch::new(), |batch, key| {
                        batch.put(key, vec![7_u8; VALUE_BYTES])
                    }),
                )
                .await?;
        }
        self.instances[0].jobs.complete(self.plan.completed_jobs).await?;
        self.load_users().await
    }

    async fn load_users(&self) -> Outcome<()> {
        let users =
            Users::open(&self.instances[0].client.with_timeout(LOAD_TIMEOUT), self.version)?;
        let rows = (0..self.plan.rows).map(|number| number << GAP_BITS).map(|id| (id, user(id)));
        expect(users.table.insert_many(rows).await?, self.plan.rows)
    }

    /// Returns the calls per second, or the rows per second of a call on the whole table.
    pub(super) async fn turn(&mut self, call: Call, callers: u32) -> Outcome<f64> {
        if call.is_whole_table() {
            return self.on_whole_table(call).await;
        }

        let jobs = &self.instances[0].jobs;
        if call == Call::Run {
            jobs.fill(BACKLOG_PER_SECOND * self.plan.seconds).await?;
            return jobs.run(callers, self.plan.window()).await;
        }

        let end = Instant::now() + self.plan.window();
        let mut tasks = JoinSet::new();
        for instance in self.instances.iter().cycle().take(callers as usize) {
            tasks.spawn(instance.clone().call_until(call, end));
        }
        let calls = tasks.join_all().await.into_iter().sum::<Outcome<u32>>()?;
        Ok(f64::from(calls) / self.plan.window().as_secs_f64())
    }

    async fn on_whole_table(&mut self, call: Call) -> Outcome<f64> {
        if call == Call::Upgrade {
            self.version += 1;
            for instance in &mut self.instances {
                instance.users = Users::open(&instance.client, self.version)?;
            }
        }

        let began = Instant::now();
        self.instances[0].call(call, 0).await?;
        let rate = self.plan.rows as f64 / began.elapsed().as_secs_f64();

        if call == Call::Delete {
            self.load_users().await?;
        }
        Ok(rate)
    }
}
