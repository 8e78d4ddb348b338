//! Measures transactions: one caller's latency compared with a put, and transfers between accounts
//! compared with etcd or with another Kontiki program.
//!
//! A transfer on etcd makes the fewest calls that its STM allows, as with `WithPrefetch`: one `Txn`
//! reads both accounts, and a second compares their revisions and puts. On both stores, a scan
//! checks the sum four times a second.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki::{Bytes, Client, ClientOptions, ErrorKind, ScanOptions, WriteBatch};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use crate::connection::etcd_v3::compare::{CompareTarget, TargetUnion};
use crate::connection::etcd_v3::kv_client::KvClient;
use crate::connection::etcd_v3::request_op::Request;
use crate::connection::etcd_v3::response_op::Response;
use crate::connection::etcd_v3::{Compare, PutRequest, RangeRequest, TxnRequest};
use crate::connection::{Connection, channel};
use crate::etcd::{Etcd, EtcdServers, HOW_TO_INSTALL};
use crate::figure::Spread;
use crate::processes::{self, ClusterSettings, Members, Servers};
use crate::workload::{key, mix};
use crate::{Failure, leaders};

/// The number of accounts.
pub const ACCOUNTS: u64 = 10_000;
const BALANCE: i64 = 1000;
const CALLERS: u64 = 64;
const WINDOW: Duration = Duration::from_secs(4);
const SCAN_EVERY: Duration = Duration::from_millis(250);
/// The number of writes per round for the single caller.
const WRITES: u64 = 1000;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// What to measure.
pub struct Plan {
    /// The path of the `kontiki` binary.
    pub server: PathBuf,
    /// The parent directory for the data.
    pub directory: PathBuf,
    /// The etcd to compare with, if any.
    pub etcd: Option<Etcd>,
    /// Another Kontiki program. If it is given, only transfers are measured, and compared with it
    /// instead of etcd.
    pub baseline: Option<PathBuf>,
    /// How many of the accounts take part in transfers, at least two.
    pub accounts: u64,
    /// The number of rounds for each benchmark configuration.
    pub rounds: u64,
    /// The number of Kontiki partitions, at least two.
    pub partitions: u32,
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

/// Starts etcd and creates the bank accounts in it.
async fn etcd_bank(etcd: &Etcd, directory: &Path) -> Outcome<(EtcdServers, Bank)> {
    let mut nodes = etcd.start(directory)?;
    let leader = nodes.leader().await?;
    let bank =
        Bank::Etcd(KvClient::new(channel(&nodes.members().addrs()[leader as usize - 1]).await?));
    bank.fill().await?;
    Ok((nodes, bank))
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

/// Returns the medians of the pairs' first and second values, and the median and range of their
/// ratios as text.
fn compared(pairs: &[(f64, f64)]) -> (f64, f64, String) {
    let of =
        |figure: fn(&(f64, f64)) -> f64| Spread::of(&pairs.iter().map(figure).collect::<Vec<_>>());
    let Spread { median, least, most } = of(|pair| pair.0 / pair.1);
    (
        of(|pair| pair.0).median,
        of(|pair| pair.1).median,
        format!("{median:.2} ({least:.2} to {most:.2})"),
    )
}

/// Runs the benchmark, and passes each line of the result to `say`.
pub async fn run(plan: &Plan, say: &dyn Fn(&str)) -> Result<(), Failure> {
    measure(plan, say).await.map_err(Failure::doing("measuring transactions"))
}

async fn start(
    program: &Path,
    name: &str,
    partitions: u32,
    directory: &Path,
) -> Outcome<(Servers, Client)> {
    let members = Members::on_loopback(3)?;
    let addrs = members.addrs();
    let settings = ClusterSettings {
        binary: program.to_owned(),
        directory: directory.to_owned(),
        name: name.to_owned(),
        members,
        partitions,
        http: None,
        flags: vec![],
    };

    let mut servers = Servers::start(settings, &[1, 2, 3])?;
    let client = processes::connect(&mut servers, &addrs, &ClientOptions::default()).await?;
    processes::wait_until_served(&mut servers, &client, addrs.len()).await?;
    leaders::wait_until_placed(&client, servers.settings()).await?;
    Ok((servers, client))
}

/// Measures the transfers of two stores in turns, and describes the result.
async fn compare_transfers(
    plan: &Plan,
    ours: &Bank,
    theirs: &Bank,
    their_name: &str,
) -> Outcome<String> {
    let Plan { accounts, partitions, .. } = *plan;
    let mut pairs = Vec::new();
    let mut starved = [0, 0];
    for round in 0..plan.rounds {
        let our_turn = ours.transfers(round, accounts).await?;
        let their_turn =
            theirs.transfers(round, accounts).await.map_err(Failure::doing(their_name))?;
        pairs.push((our_turn.per_second(), their_turn.per_second()));
        starved[0] += our_turn.starved;
        starved[1] += their_turn.starved;
    }

    let (ours, theirs, ratio) = compared(&pairs);
    let case = format!("{CALLERS} callers, {accounts} accounts, {partitions} partitions");
    let starved = format!("{} and {} conflicted until their timeout", starved[0], starved[1]);
    Ok(format!(
        "{case}: {ours:.0} transfers per second, {their_name} {theirs:.0}: {ratio}; {starved}"
    ))
}

async fn measure(plan: &Plan, say: &dyn Fn(&str)) -> Outcome<()> {
    let directory =
        tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(&plan.directory)?;
    let (_servers, client) = start(&plan.server, "txn", plan.partitions, directory.path()).await?;
    let ours = Bank::Kontiki(client.clone());

    if let Some(program) = &plan.baseline {
        let (_servers, client) =
            start(program, "baseline", plan.partitions, directory.path()).await?;
        let theirs = Bank::Kontiki(client);
        tokio::try_join!(ours.fill(), theirs.fill())?;
        say(&compare_transfers(plan, &ours, &theirs, "baseline").await?);
        return Ok(());
    }

    let mut pairs = Vec::new();
    for _ in 0..plan.rounds {
        pairs.push((latency_us(&client, &[0, u8::MAX]).await?, latency_us(&client, &[0]).await?));
    }
    let (txn, put, ratio) = compared(&pairs);
    say(&format!(
        "one caller: a write over two partitions {txn:.0} us, a put {put:.0} us: {ratio}; target \
         under 2.5"
    ));
    client.delete_all().await?;

    ours.fill().await?;
    let Some(etcd) = &plan.etcd else {
        let turn = ours.transfers(0, plan.accounts).await?;
        say(&format!(
            "{:.0} transfers per second, and {} timeouts; {HOW_TO_INSTALL}",
            turn.per_second(),
            turn.starved
        ));
        return Ok(());
    };
    let (_nodes, theirs) = etcd_bank(etcd, directory.path()).await?;
    say(&compare_transfers(plan, &ours, &theirs, &format!("etcd {}", etcd.version)).await?);
    Ok(())
}
