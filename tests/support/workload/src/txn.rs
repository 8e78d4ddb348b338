//! Transactions over several partitions, in three workloads:
//!
//! - Lists: the history, which includes plain gets and single-key writes, must be strictly
//!   serializable. Every run of a closure must see one state.
//! - Accounts: every snapshot, batch get and transaction must see balances that sum to 0.
//! - Duties: a caller goes "on duty" by inserting a key, but only if all the scanned ranges are
//!   empty. At most one caller may succeed, which rules out write skew and phantoms.

use std::collections::BTreeSet;

use futures::TryStreamExt as _;
use kontiki_checker::history::{Fate, ListOp, Outcome};
use kontiki_client::{ScanOptions, Transaction, WriteBatch};
use kontiki_types::{Bytes, Error, ReadLevel, Row};

use crate::{Caller, failed_write};

/// The number of accounts in each partition.
const ACCOUNTS: u64 = 2;

/// Runs the workloads in random order.
pub async fn run(mut caller: impl Caller) {
    while caller.turn().await {
        let done = match caller.below(10) {
            0..5 => lists(&mut caller).await,
            5 => read_slowly(&mut caller).await,
            6 | 7 => transfer(&mut caller).await,
            8 => audit(&mut caller).await,
            _ => duty(&mut caller).await,
        };
        if done.is_err() {
            caller.breathe().await;
        }
    }
}

fn text(row: Option<&Row>) -> String {
    row.map(|row| String::from_utf8_lossy(&row.value).into_owned()).unwrap_or_default()
}

fn elements_of(list: &str) -> Vec<String> {
    list.split_whitespace().map(str::to_owned).collect()
}

async fn lists(caller: &mut impl Caller) -> Result<(), Error> {
    let keys: Vec<_> = (0..=caller.below(3)).map(|_| caller.key('l')).collect();
    let mut ops = Vec::new();
    for key in &keys {
        if caller.chance(1, 2) {
            ops.push(ListOp::Append(key.clone(), caller.value()));
        }
        ops.push(ListOp::Read(key.clone(), vec![]));
    }
    on_lists(caller, ops, false).await?;
    // Read again at once, so that the read may reach a partition that has not yet learned of the
    // commit.
    on_lists(
        caller,
        keys.into_iter().max().map(|key| ListOp::Read(key, vec![])).into_iter().collect(),
        false,
    )
    .await
}

/// Reads lists in descending order, with pauses in which other transactions commit. A commit takes
/// effect at its smallest key first, so a later read may see it while an earlier key is still
/// locked.
async fn read_slowly(caller: &mut impl Caller) -> Result<(), Error> {
    let keys: BTreeSet<_> = (0..4).map(|_| caller.key('l')).collect();
    on_lists(caller, keys.into_iter().rev().map(|key| ListOp::Read(key, vec![])).collect(), true)
        .await
}

async fn on_lists(caller: &impl Caller, ops: Vec<ListOp>, pauses: bool) -> Result<(), Error> {
    let index = caller.record(|record, now_us| record.begin_transaction(ops.clone(), now_us));
    let mut done = ops.clone();
    let done = caller
        .client()
        .transact(async move |tx| {
            let mut view = Vec::new();
            for op in &mut done {
                if pauses && !view.is_empty() {
                    caller.breathe().await;
                }

                let (ListOp::Append(key, _) | ListOp::Read(key, _)) = op;
                let list = text(tx.get(key.clone()).await?.as_ref());

                // Only the first read of a key shows the store without this run's own appends.
                if !view.iter().any(|read| matches!(read, ListOp::Read(known, _) if known == key)) {
                    view.push(ListOp::Read(key.clone(), elements_of(&list)));
                    if view.len() > 1 {
                        caller.record_view(&view);
                    }
                }

                match op {
                    ListOp::Append(key, element) => {
                        tx.put(key.clone(), format!("{list} {element}"))
                    }
                    ListOp::Read(_, elements) => *elements = elements_of(&list),
                }
            }

            Ok(done)
        })
        .await;

    let fate = match done.as_ref().map_err(failed_write) {
        Ok(_) => Fate::Committed,
        Err(Outcome::Unknown { .. }) => Fate::Unknown,
        Err(_) => Fate::Failed,
    };
    caller.record(|record, now_us| {
        record.end_transaction(index, done.clone().unwrap_or(ops), fate, now_us)
    });
    done.map(drop)
}

fn accounts(caller: &impl Caller) -> Vec<Bytes> {
    caller
        .prefixes('a')
        .iter()
        .flat_map(|prefix| (0..ACCOUNTS).map(move |number| format!("{prefix}{number}").into()))
        .collect()
}

fn balance(row: Option<&Row>) -> i64 {
    text(row).parse().unwrap_or(0)
}

/// Moves a small amount or a whole balance. An empty account is deleted, so a commit must notice
/// that a scanned row is gone.
async fn transfer(caller: &mut impl Caller) -> Result<(), Error> {
    let all = accounts(caller);
    let from = all[caller.below(all.len() as u64) as usize].clone();
    let to = all[caller.below(all.len() as u64) as usize].clone();
    let amount = caller.chance(2, 3).then(|| 1 + caller.below(3).cast_signed());
    let scans = caller.chance(1, 2);

    caller
        .client()
        .transact(async move |tx| {
            let available = read_balance(tx, from.clone(), scans).await?;
            let amount = amount.unwrap_or(available);
            write_balance(tx, from, available - amount);

            let present = read_balance(tx, to.clone(), scans).await?;
            write_balance(tx, to, present + amount);
            Ok(())
        })
        .await
}

async fn read_balance(tx: &mut Transaction, account: Bytes, scans: bool) -> Result<i64, Error> {
    let row = if scans {
        tx.scan(ScanOptions::prefix(account)).await?.pop()
    } else {
        tx.get(account).await?
    };
    Ok(balance(row.as_ref()))
}

fn write_balance(tx: &mut Transaction, account: Bytes, balance: i64) {
    match balance {
        0 => tx.delete(account),
        _ => tx.put(account, balance.to_string()),
    }
}

fn check_sum(caller: &impl Caller, how: &str, rows: &[Row]) {
    let sum: i64 = rows.iter().map(Some).map(balance).sum();
    if sum != 0 {
        caller.violated(format!(
            "{how} sees half of a transfer: the accounts add up to {sum}, not 0: {rows:?}"
        ));
    }
}

async fn audit(caller: &mut impl Caller) -> Result<(), Error> {
    let way = caller.below(3);
    let caller = &*caller;
    let client = caller.client();
    let mut rows = Vec::new();
    if way == 0 {
        rows.extend(
            client
                .batch_get(accounts(caller), ReadLevel::Linearizable)
                .await?
                .into_iter()
                .flatten(),
        );
        check_sum(caller, "a batch get", &rows);
    } else if way == 1 {
        let at = ReadLevel::Snapshot(client.snapshot_version().await?);
        for prefix in caller.prefixes('a') {
            rows.extend(
                client
                    .scan(ScanOptions::prefix(prefix).level(at.clone()))
                    .try_collect::<Vec<_>>()
                    .await?,
            );
        }
        check_sum(caller, "a snapshot", &rows);
    } else {
        client
            .transact(async move |tx| {
                for prefix in caller.prefixes('a') {
                    rows.extend(tx.scan(ScanOptions::prefix(prefix)).await?);
                }
                // Even an attempt that is later retried must see a consistent state.
                check_sum(caller, "a transaction", &rows);
                Ok(())
            })
            .await?;
    }

    Ok(())
}

async fn duty(caller: &mut impl Caller) -> Result<(), Error> {
    let mut prefixes = caller.prefixes('d');
    prefixes.truncate(2);

    let own =
        format!("{}{}", prefixes[caller.below(prefixes.len() as u64) as usize], caller.process());
    let taken = caller
        .client()
        .transact(async |tx| {
            let mut taken = Vec::new();
            for prefix in prefixes.clone() {
                taken.extend(tx.scan(ScanOptions::prefix(prefix)).await?);
            }
            if taken.is_empty() {
                tx.put(own.clone(), "on duty");
            }
            Ok(taken)
        })
        .await?;

    match &taken[..] {
        [] => {}
        // Replace the one on-duty key with this caller's. If that write's conditions fail, delete
        // all on-duty keys instead.
        [one] => {
            let take = WriteBatch::new()
                .if_version(one.key.clone(), one.version)
                .if_absent(own.clone())
                .delete(one.key.clone())
                .put(own, "on duty");
            let free = prefixes.iter().fold(WriteBatch::new(), |batch, prefix| {
                batch.delete_range(prefix.clone(), format!("{prefix}~"))
            });
            caller.client().write_or_else(take, free).await?;
        }
        _ => caller.violated(format!("write skew: several callers are on duty: {taken:?}")),
    }
    Ok(())
}
