//! Kontiki's side of the ledger: three instances of a service in this process, each with an
//! embedded node and its own callers.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use kontiki::{Client, ErrorKind, Node, Transaction, WriteBatch};
use kontiki_recipes::Table;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{Turn, speed};
use crate::{Outcome, leaders};

const INSTANCES: usize = 3;
/// The names of the instances' shares of the commits, as if all had equally many callers. The
/// instance whose node leads the most partitions comes first.
const SHARES: [&str; INSTANCES] = [
    "share of the leader's instance",
    "share of a follower's instance",
    "share of the other follower's",
];
/// pgbench's numbers of tellers and accounts for each branch.
const TELLERS: u64 = 10;
const ACCOUNTS: u64 = 100_000;
/// The amount of every transfer, so that the balances count the transfers.
const AMOUNT: i64 = 5;
/// The number of accounts that one write creates.
const BATCH_ROWS: u64 = 2000;

type Balances = Table<u64, i64>;

/// How a transfer is written.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Method {
    Transaction,
    Counters,
}

/// What one caller has done in a turn.
#[derive(Default)]
struct Counts {
    in_time: u32,
    /// The commits, including one that was still under way at the end of the turn.
    committed: u32,
    starved: u32,
    /// The time of each transfer, including those that starved.
    times: Vec<Duration>,
}

/// One instance of the service.
struct Instance {
    client: Client,
    scale: u64,
    accounts: Balances,
    tellers: Balances,
    branches: Balances,
}

impl Instance {
    fn new(client: Client, scale: u64) -> Result<Self, kontiki::Error> {
        let accounts = Table::new(&client, "accounts")?.plain();
        let tellers = Table::new(&client, "tellers")?.plain();
        let branches = Table::new(&client, "branches")?.plain();
        Ok(Self { client, scale, accounts, tellers, branches })
    }

    async fn transfer(&self, method: Method, dice: &mut SmallRng) -> Result<(), kontiki::Error> {
        let account = dice.random_range(0..self.scale * ACCOUNTS);
        let teller = dice.random_range(0..self.scale * TELLERS);
        let branch = dice.random_range(0..self.scale);
        let history = || {
            WriteBatch::new().append("history/", format!("{account} {teller} {branch} {AMOUNT}"))
        };

        match method {
            Method::Transaction => {
                let transfer = async |tx: &mut Transaction| {
                    deposit(tx, &self.accounts, account).await?;
                    deposit(tx, &self.tellers, teller).await?;
                    deposit(tx, &self.branches, branch).await?;
                    tx.also(history());
                    Ok(())
                };
                self.client.transact(transfer).await
            }
            // A counter is stored as decimal text, which is also the JSON of a balance.
            Method::Counters => {
                let transfer = history()
                    .add(self.accounts.stored_key(&account), AMOUNT)
                    .add(self.tellers.stored_key(&teller), AMOUNT)
                    .add(self.branches.stored_key(&branch), AMOUNT);
                self.client.write(transfer).await.map(drop)
            }
        }
    }

    async fn transfer_until(
        self: Arc<Self>,
        method: Method,
        end: Instant,
    ) -> Result<Counts, kontiki::Error> {
        let mut dice = rand::make_rng::<SmallRng>();
        let mut counts = Counts::default();
        while Instant::now() < end {
            let began = Instant::now();
            let transferred = self.transfer(method, &mut dice).await;
            counts.times.push(began.elapsed());
            match transferred {
                Ok(()) => {
                    counts.committed += 1;
                    counts.in_time += u32::from(Instant::now() < end);
                }
                Err(error) if error.kind() == ErrorKind::Conflict => counts.starved += 1,
                Err(error) => return Err(error),
            }
        }
        Ok(counts)
    }

    /// Returns the total balance of the tellers, and that of the branches.
    async fn totals(&self) -> Result<[i64; 2], kontiki::Error> {
        let total = |rows: Vec<(u64, i64)>| rows.iter().map(|(_, balance)| balance).sum::<i64>();
        Ok([
            total(self.tellers.range(..).fetch().await?),
            total(self.branches.range(..).fetch().await?),
        ])
    }
}

async fn deposit(tx: &mut Transaction, table: &Balances, id: u64) -> Result<(), kontiki::Error> {
    let balance = table.get_in(tx, &id).await?.unwrap_or(0);
    table.put_in(tx, &id, &(balance + AMOUNT)).await
}

/// The three instances, in the order of their node ids.
pub(super) struct Bank {
    instances: Vec<Arc<Instance>>,
}

impl Bank {
    /// Creates the accounts.
    pub(super) async fn load(nodes: &[Node], scale: u64) -> Outcome<Self> {
        let mut instances = Vec::new();
        for node in nodes {
            instances.push(Arc::new(Instance::new(node.client(), scale)?));
        }

        let Instance { client, accounts, .. } = &*instances[0];
        for first in (0..scale * ACCOUNTS).step_by(BATCH_ROWS as usize) {
            let rows = (first..first + BATCH_ROWS)
                .fold(WriteBatch::new(), |batch, id| batch.put(accounts.stored_key(&id), "0"));
            client.write(rows).await?;
        }
        Ok(Self { instances })
    }

    /// Lets the callers, who are spread over the instances, transfer for `window`. Fails unless
    /// each commit was applied once.
    pub(super) async fn turn(
        &self,
        method: Method,
        callers: u32,
        window: Duration,
    ) -> Outcome<Turn> {
        let first = &self.instances[0];
        let before = first.totals().await?;

        let end = Instant::now() + window;
        let mut tasks = JoinSet::new();
        for at in (0..INSTANCES).cycle().take(callers as usize) {
            let transfers = Arc::clone(&self.instances[at]).transfer_until(method, end);
            tasks.spawn(async move { (at, transfers.await) });
        }

        let mut by_instance = [0; INSTANCES];
        let mut callers_at = [0_u32; INSTANCES];
        let mut all = Counts::default();
        for (at, counts) in tasks.join_all().await {
            let counts = counts?;
            by_instance[at] += counts.in_time;
            callers_at[at] += 1;
            all.in_time += counts.in_time;
            all.committed += counts.committed;
            all.starved += counts.starved;
            all.times.extend(counts.times);
        }

        let expected = before.map(|total| total + AMOUNT * i64::from(all.committed));
        let found = first.totals().await?;
        if found != expected {
            return Err(format!(
                "the tellers and the branches add up to {found:?}, not {expected:?}"
            )
            .into());
        }

        let leaders = leaders::of_user_partitions(&first.client).await?;
        let mut order: [usize; INSTANCES] = std::array::from_fn(|at| at);
        order.sort_by_key(|at| {
            Reverse(leaders.iter().filter(|node| **node == *at as u64 + 1).count())
        });
        let per_caller = order.map(|at| f64::from(by_instance[at]) / f64::from(callers_at[at]));
        let total = per_caller.iter().sum::<f64>().max(f64::MIN_POSITIVE);

        let mut turn = speed(f64::from(all.in_time) / window.as_secs_f64(), all.times);
        for (name, commits) in SHARES.into_iter().zip(per_caller) {
            turn.push((name, 100.0 * commits / total, "%"));
        }
        turn.push(("conflicted until the timeout", f64::from(all.starved), "transfers"));
        Ok(turn)
    }
}
