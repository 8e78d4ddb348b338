//! Runs concurrent writers and an index rebuild during splits and node kills. Afterwards the stored
//! indexes must equal those that this test computes from the stored rows, independently of the
//! `Table` implementation.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use kontiki::testing::dice::Dice;
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, Error, ErrorKind};
use tokio::time::sleep;

use super::index::{Schema, User, schema, swap, user};
use super::{SECOND, rows};

/// The number of rows at the start. Writers change only the first half, so only the rebuild can
/// index the others.
const ROWS: u64 = 24;
const SPLIT_KEYS: [&[u8]; 4] = [
    b"users/.rows/",
    b"users/.index/mail/\x02m2",
    b"users/.rows/\x15\x06",
    b"users/.index/age/\x15\x03",
];

/// Converts the errors that faults and contention can cause to `None`.
fn tolerate<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    use ErrorKind::{Ambiguous, ConditionFailed, Conflict, Overloaded, Unavailable};
    match result {
        Err(error)
            if matches!(
                error.kind(),
                Ambiguous | ConditionFailed | Conflict | Overloaded | Unavailable
            ) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Writes until `done`, and returns the number of acknowledged calls.
async fn write(cluster: &Cluster, name: &str, done: &Cell<bool>) -> Outcome<usize> {
    let client = cluster.client().await?;
    let users = schema(&client)?.users;
    let mut dice = Dice::of(cluster.seed(), name);
    let mut acknowledged = 0;
    while !done.get() {
        let id = dice.below(ROWS / 2);
        let other = dice.below(ROWS / 2);
        let result = match dice.below(6) {
            0 => users.delete(&id).await.map(drop),
            1 => client.transact(async |tx| swap(tx, &users, id, other).await).await,
            _ => {
                users
                    .put(&id, &user(&format!("m{}", dice.below(16)), 1 + dice.below(5) as u8))
                    .await
            }
        };
        acknowledged += usize::from(tolerate(result)?.is_some());
        sleep(SECOND / 20).await;
    }
    Ok(acknowledged)
}

/// Builds the index by age, and then checks both indexes until `done`.
async fn rebuild_and_read(client: &Client, done: &Cell<bool>) -> Outcome<()> {
    let Schema { users, by_mail, by_age } = schema(client)?;
    while tolerate(by_age.rebuild().await)?.is_none() {}
    while tolerate(users.upgrade(|_, user| Ok(user)).await)?.is_none() {}
    while !done.get() {
        assert_eq!(tolerate(by_mail.check().await)?.unwrap_or_default(), []);
        assert_eq!(tolerate(by_age.check().await)?.unwrap_or_default(), []);
        let found = tolerate(by_age.range(..).fetch().await)?.unwrap_or_default();
        assert!(found.is_sorted_by_key(|(id, user)| (user.age, *id)), "{found:?}");
        assert_eq!(
            found.iter().map(|(_, user)| &user.mail).collect::<BTreeSet<_>>().len(),
            found.len(),
            "{found:?}"
        );
        sleep(SECOND / 4).await;
    }
    Ok(())
}

async fn split_and_kill(cluster: &Cluster, client: &Client, done: &Cell<bool>) -> Outcome<()> {
    let mut dice = Dice::of(cluster.seed(), "faults");
    for key in SPLIT_KEYS {
        while tolerate(client.split_at(key).await)?.is_none() {}
        sleep(SECOND * dice.below(500) as u32 / 1000).await;
        let leader = cluster.leader_of(key).await?;
        if dice.chance(1, 2) {
            cluster.crash(leader).await?;
        } else {
            cluster.power_cut(leader).await?;
        }
        sleep(2 * SECOND).await;
        cluster.restart(leader).await?;
        cluster.ready().await?;
        sleep(SECOND).await;
    }
    done.set(true);
    Ok(())
}

async fn scenario(cluster: Cluster) -> Outcome<()> {
    let client = cluster.client().await?;
    let before = schema(&client)?.users;
    for id in 0..ROWS {
        before.put(&id, &user(&format!("old{id}"), 1)).await?;
    }
    client.delete_range("users/.index/age/", "users/.index/age0").await?;
    client.delete("users/.schema").await?;
    let mut mirror = before.mirror().await?;
    let done = Cell::new(false);
    let writers = try_join_all(["a", "b", "c", "d"].map(|name| write(&cluster, name, &done)));
    let (acknowledged, (), ()) = futures::try_join!(
        writers,
        rebuild_and_read(&client, &done),
        split_and_kill(&cluster, &client, &done)
    )?;
    assert!(acknowledged.iter().sum::<usize>() >= 40, "{acknowledged:?}");

    let mut stored = BTreeMap::new();
    let mut expected = BTreeMap::new();
    for row in rows(&client, "users/")
        .await?
        .into_iter()
        .filter(|row| !row.key.starts_with(b"users/.schema") && row.value != "witnesses")
    {
        let Some(id) = row.key.strip_prefix(b"users/.rows/") else {
            stored.insert(row.key.to_vec(), row.value.to_vec());
            continue;
        };
        let User { mail, age } = serde_json::from_slice(&row.value)?;
        expected.insert([&b"users/.index/age/\x15"[..], &[age], id].concat(), id.to_vec());
        let other =
            expected.insert(format!("users/.index/mail/\x02{mail}\0").into_bytes(), id.to_vec());
        assert_eq!(other, None, "two rows have the address {mail}");
    }
    assert!(expected.len() as u64 >= ROWS);
    assert_eq!(stored, expected);
    while mirror.range(..)? != before.range(..).fetch().await? {
        mirror.changed().await?;
    }
    Ok(())
}

#[test]
fn indexes_equal_their_rows_after_splits_and_kills() {
    Cluster::builder().seed(1).run(scenario);
}
