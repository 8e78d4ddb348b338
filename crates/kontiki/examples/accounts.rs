//! Accounts in a typed table, with a unique index on the mail address and an index on the balance.
//!
//!     cargo run --example accounts --features recipes

use kontiki::recipes::Table;
use kontiki::{Client, Error, ErrorKind, Node};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Account {
    mail: String,
    balance: u64,
}

/// Moves money, and returns `false` if that is not possible. Both rows and their index entries
/// change atomically.
async fn transfer(
    client: &Client,
    accounts: &Table<u64, Account>,
    from: u64,
    to: u64,
    amount: u64,
) -> Result<bool, Error> {
    client
        .transact(async |tx| {
            let Some(mut payer) = accounts.get_in(tx, &from).await? else { return Ok(false) };
            let Some(mut payee) = accounts.get_in(tx, &to).await? else { return Ok(false) };
            if from == to || payer.balance < amount {
                return Ok(false);
            }
            payer.balance -= amount;
            payee.balance += amount;
            accounts.put_in(tx, &from, &payer).await?;
            accounts.put_in(tx, &to, &payee).await?;
            Ok(true)
        })
        .await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let scratch = tempfile::tempdir()?;
    let node = Node::open(scratch.path()).await?;
    let client = node.client();
    let accounts = Table::<u64, Account>::new(&client, "accounts")?.version(1);
    let by_mail = accounts.unique_index("mail", |account| account.mail.clone())?;
    let by_balance = accounts.index("balance", |account| account.balance)?;

    accounts.insert(&1, &Account { mail: "anna@example.com".into(), balance: 100 }).await?;
    accounts.insert(&2, &Account { mail: "bo@example.com".into(), balance: 0 }).await?;
    let duplicate =
        accounts.insert(&3, &Account { mail: "bo@example.com".into(), balance: 0 }).await;
    assert_eq!(duplicate.map_err(|error| error.kind()), Err(ErrorKind::ConditionFailed));

    let (first, second) = tokio::try_join!(
        transfer(&client, &accounts, 1, 2, 70),
        transfer(&client, &accounts, 1, 2, 70)
    )?;
    assert_ne!(first, second, "the balance covers only one transfer");

    let richest = by_balance.range(..).reverse().limit(1).fetch().await?;
    assert!(matches!(richest[..], [(2, Account { balance: 70, .. })]));
    let (_, anna) = by_mail.get("anna@example.com").await?.ok_or("the account is missing")?;
    println!("{} has {}", anna.mail, anna.balance);
    node.stop().await;
    Ok(())
}
