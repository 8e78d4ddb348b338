//! Measures transactions: one caller's latency compared with a put, and transfers between accounts
//! compared with etcd or with another Kontiki program.
//!
//! A transfer on etcd makes the fewest calls that its STM allows, as with `WithPrefetch`: one `Txn`
//! reads both accounts, and a second compares their revisions and puts. On both stores, a scan
//! checks the sum four times a second.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki::{Bytes, Client, ErrorKind, ScanOptions, WriteBatch};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use crate::cluster::{Cluster, System};
use crate::connection::etcd_v3::compare::{CompareTarget, TargetUnion};
use crate::connection::etcd_v3::kv_client::KvClient;
use crate::connection::etcd_v3::request_op::Request;
use crate::connection::etcd_v3::response_op::Response;
use crate::connection::etcd_v3::{Compare, PutRequest, RangeRequest, TxnRequest};
use crate::connection::{Connection, channel};
use crate::etcd::HOW_TO_INSTALL;
use crate::processes::Layout;
use crate::rounds::{Series, Spread, in_turns};
use crate::workload::{key, mix};
use crate::{Failure, Harness, Outcome, leaders};

/// The number of accounts.
const ACCOUNTS: u64 = 10_000;
const BALANCE: i64 = 1000;
const CALLERS: u64 = 64;
const WINDOW: Duration = Duration::from_secs(4);
const SCAN_EVERY: Duration = Duration::from_millis(250);
/// The number of writes per round for the single caller.
const WRITES: u64 = 1000;

/// The options of `bench txn`.
#[derive(Debug, Args)]
pub struct Plan {
    /// How many times each configuration is measured
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Partitions that the accounts are spread over
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(2..=256))]
    partitions: u32,
    /// How many of the accounts take part in transfers; with fewer, more transfers conflict
    #[arg(
        long,
        default_value_t = ACCOUNTS,
        value_parser = clap::value_parser!(u64).range(2..=ACCOUNTS)
    )]
    accounts: u64,
}

#[derive(Clone)]
enum Bank {
    Kontiki(Client),
    Etcd(KvClient<Channel>),
}

/// The result of one turn of transfers.
#[derive(Default)]
struct Transfers {
    committed: u32,
    /// The transfers that conflicted until their timeout.
    starved: u32,
}

impl Transfers {
    fn per_second(&self) -> f64 {
        f64::from(self.committed) / WINDOW.as_secs_f64()
    }
}

/// Returns the key of an account. Accounts are spread over all partitions, between the keys of
/// other workloads.
fn account_key(account: u64) -> Bytes {
    key(!account)
}

fn balance(value: &[u8]) -> i64 {
    value.try_into().map_or(0, i64::from_be_bytes)
}

fn plus(value: &[u8], amount: i64) -> Bytes {
    Bytes::copy_from_slice(&(balance(value) + amount).to_be_bytes())
}

impl Bank {
    async fn fill(&self) -> Outcome<()> {
        let connection = match self.clone() {
            Self::Kontiki(client) => Connection::Library(client),
            Self::Etcd(etcd) => Connection::Etcd(etcd),
        };
        let puts = stream::iter(0..ACCOUNTS).map(async |account| {
            connection.clone().put(account_key(account), plus(&[], BALANCE)).await
        });
        Ok(puts.buffer_unordered(CALLERS as usize).try_collect().await?)
    }

    async fn transfer(&mut self, accounts: [Bytes; 2]) -> Outcome<()> {
        match self {
            Self::Kontiki(client) => Ok(client
                .transact(async |tx| {
                    for (row, amount) in
                        tx.batch_get(accounts.iter()).await?.into_iter().flatten().zip([-1, 1])
                    {
                        tx.put(row.key, plus(&row.value, amount));
                    }
                    Ok(())
                })
                .await?),
            Self::Etcd(etcd) => loop {
                let get =
                    |key| Request::RequestRange(RangeRequest { key, ..Default::default() }).into();
                let read = etcd
                    .txn(TxnRequest {
                        success: accounts.clone().map(get).into(),
                        ..Default::default()
                    })
                    .await?
                    .into_inner();
                let mut write = TxnRequest::default();
                let rows = read.responses.into_iter().filter_map(|one| match one.response? {
                    Response::ResponseRange(mut range) => range.kvs.pop(),
                    _ => None,
                });

                for (row, amount) in rows.zip([-1, 1]) {
                    let target = CompareTarget::Mod.into();
                    let target_union = Some(TargetUnion::ModRevision(row.mod_revision));
                    write.compare.push(Compare {
                        target,
                        key: row.key.clone(),
                        target_union,
                        ..Default::default()
                    });
                    write.success.push(
                        Request::RequestPut(PutRequest::new(row.key, plus(&row.value, amount)))
                            .into(),
                    );
                }

                if etcd.txn(write).await?.into_inner().succeeded {
                    return Ok(());
                }
            },
        }
    }

    async fn check_sum(&self) -> Outcome<()> {
        let balances: Vec<i64> = match self.clone() {
            Self::Kontiki(client) => {
                client
                    .scan(ScanOptions::all())
                    .map_ok(|row| balance(&row.value))
                    .try_collect()
                    .await?
            }
            Self::Etcd(mut etcd) => {
                let all =
                    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
                etcd.range(all)
                    .await?
                    .into_inner()
                    .kvs
                    .iter()
                    .map(|row| balance(&row.value))
                    .collect()
            }
        };
        check_total(balances.iter().sum())
    }

    /// Runs one turn of transfers, and checks the total balance meanwhile. The store must hold no
    /// keys other than the accounts.
    async fn transfers(&self, round: u64, accounts: u64) -> Outcome<Transfers> {
        let until = Instant::now() + WINDOW;
        let caller = |number: u64| {
            let mut bank = self.clone();
            tokio::spawn(async move {
                let mut dice = mix(round * CALLERS + number);
                let mut done = Transfers::default();
                while Instant::now() < until {
                    dice = mix(dice);
                    let from = dice % accounts;
                    let distance = 1 + (dice >> 32) % (accounts - 1);
                    match bank.transfer([from, (from + distance) % accounts].map(account_key)).await
                    {
                        Ok(()) => done.committed += u32::from(Instant::now() < until),
                        Err(error)
                            if error.downcast_ref().map(kontiki::Error::kind)
                                == Some(ErrorKind::Conflict) =>
                        {
                            done.starved += 1
                        }
                        Err(error) => return Err(error),
                    }
                }
                Outcome::Ok(done)
            })
        };
        let callers: Vec<_> = (0..CALLERS).map(caller).collect();
        while Instant::now() < until {
            tokio::join!(self.check_sum(), sleep(SCAN_EVERY)).0?;
        }

        let mut all = Transfers::default();
        for done in try_join_all(callers).await? {
            let done = done?;
            all.committed += done.committed;
            all.starved += done.starved;
        }
        Ok(all)
    }
}

fn check_total(sum: i64) -> Outcome<()> {
    let expected = BALANCE * ACCOUNTS.cast_signed();
    if sum == expected {
        Ok(())
    } else {
        Err(format!("the accounts add up to {sum}, not {expected}").into())
    }
}

/// Returns the median latency, in microseconds, of writes that put one key for each byte in
/// `firsts`. Each key begins with its byte.
async fn latency_us(client: &Client, firsts: &[u8]) -> Outcome<f64> {
    let mut took = Vec::new();
    for number in 0..WRITES {
        let batch = firsts.iter().fold(WriteBatch::new(), |batch, first| {
            batch.put(vec![*first, number as u8], plus(&[], 0))
        });
        let since = Instant::now();
        client.write(batch).await?;
        took.push(since.elapsed().as_secs_f64() * 1e6);
    }
    Ok(Spread::of(&took).median)
}

/// Returns the medians of two series, and the median and range of their ratios as text.
fn compared(ours: &Series, theirs: &Series) -> (f64, f64, String) {
    let median = |series: &Series| series.spread().unwrap_or_default().median;
    let ratio = ours.times(theirs).unwrap_or_default();
    (median(ours), median(theirs), format!("{:.2} ({ratio})", ratio.median))
}

/// Runs the benchmark, and reports each line of the result as progress. With a `baseline`, which is
/// another Kontiki program, it measures only transfers, and compares them with its own.
pub async fn run(
    plan: &Plan,
    baseline: Option<&Path>,
    harness: &Harness<'_>,
) -> Result<(), Failure> {
    measure(plan, baseline, harness).await.map_err(Failure::doing("measuring transactions"))
}

async fn start(plan: &Plan, harness: &Harness<'_>, program: &Path) -> Outcome<(Cluster, Client)> {
    let layout = Layout { partitions: plan.partitions, ..Layout::of(program) };
    let mut cluster = Cluster::start(harness, System::Kontiki(layout)).await?;
    let client = cluster.client().await?;
    leaders::wait_until_gathered(&client).await?;
    Ok((cluster, client))
}

/// Measures the transfers of two stores in turns, and describes the result.
async fn compare_transfers(plan: &Plan, banks: [&Bank; 2], their_name: &str) -> Outcome<String> {
    let Plan { accounts, partitions, rounds } = *plan;
    let mut starved = [0, 0];
    let turn = async |round: u32, at: usize| {
        let done = banks[at].transfers(u64::from(round - 1), accounts).await;
        let done = done.map_err(Failure::doing(["Kontiki", their_name][at]))?;
        starved[at] += done.starved;
        Outcome::Ok(Some(done.per_second()))
    };
    let rates = in_turns(rounds, &[0, 1], turn).await?;

    let (ours, theirs, ratio) = compared(&rates.series(0), &rates.series(1));
    let case = format!("{CALLERS} callers, {accounts} accounts, {partitions} partitions");
    let starved = format!("{} and {} conflicted until their timeout", starved[0], starved[1]);
    Ok(format!(
        "{case}: {ours:.0} transfers per second, {their_name} {theirs:.0}: {ratio}; {starved}"
    ))
}

async fn measure(plan: &Plan, baseline: Option<&Path>, harness: &Harness<'_>) -> Outcome<()> {
    let (_cluster, client) = start(plan, harness, &harness.server).await?;
    let ours = Bank::Kontiki(client.clone());

    if let Some(program) = baseline {
        let (_cluster, client) = start(plan, harness, program).await?;
        let theirs = Bank::Kontiki(client);
        tokio::try_join!(ours.fill(), theirs.fill())?;
        harness.say(&compare_transfers(plan, [&ours, &theirs], "baseline").await?);
        return Ok(());
    }

    let writes: [&[u8]; 2] = [&[0, u8::MAX], &[0]];
    let turn = async |_, at: usize| latency_us(&client, writes[at]).await.map(Some);
    let times = in_turns(plan.rounds, &[0, 1], turn).await?;
    let (txn, put, ratio) = compared(&times.series(0), &times.series(1));
    harness.say(&format!(
        "one caller: a write over two partitions {txn:.0} us, a put {put:.0} us: {ratio}; target \
         under 2.5"
    ));
    client.delete_all().await?;

    ours.fill().await?;
    let Some(etcd) = &harness.etcd else {
        let turn = ours.transfers(0, plan.accounts).await?;
        harness.say(&format!(
            "{:.0} transfers per second, and {} timeouts; {HOW_TO_INSTALL}",
            turn.per_second(),
            turn.starved
        ));
        return Ok(());
    };

    let mut cluster = Cluster::start(harness, System::Etcd(etcd)).await?;
    let leader = cluster.leader().await?;
    let theirs = Bank::Etcd(KvClient::new(channel(cluster.members.addr(leader)).await?));
    theirs.fill().await?;
    let name = format!("etcd {}", etcd.version);
    harness.say(&compare_transfers(plan, [&ours, &theirs], &name).await?);
    Ok(())
}
