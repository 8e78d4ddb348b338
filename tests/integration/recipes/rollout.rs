//! Rolls a second version of a program out, back and out again by killing its processes, and kills
//! them during the upgrade too. Each increment of a field also goes to a plain counter, which
//! proves at the end that no field was lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

use kontiki::testing::dice::Dice;
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, Error, Key, Node, WriteBatch};
use kontiki_recipes::{SchemaError, Table, UniqueViolation};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{SECOND, rows, text};

const ROWS: u64 = 1200;
/// The programs write to every row whose id is a multiple of this.
const SPACING: u64 = 100;

#[derive(Serialize, Deserialize)]
struct First {
    mail: u64,
    logins: u64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Second {
    mail: u64,
    logins: u64,
    credits: u64,
    nick: Option<u64>,
    upgrades: u64,
}

/// What a process finds when it starts, and the errors that processes have met.
#[derive(Default)]
struct Deployment {
    /// The version on each node. With 0, no program runs.
    versions: [AtomicU32; 3],
    upgrades: AtomicBool,
    starts: AtomicU32,
    outdated: AtomicBool,
    unfinished: AtomicBool,
}

fn count(field: &str, id: u64) -> WriteBatch {
    WriteBatch::new().add(format!("count/{field}/{id}"), 1)
}

fn first_table(client: &Client) -> Result<Table<u64, First>, Error> {
    let users = Table::<u64, First>::new(client, "users")?.version(1);
    users.unique_index("mail", |user| user.mail)?;
    Ok(users)
}

async fn log_in(client: &Client, id: u64, mail: u64) -> Result<(), Error> {
    let users = first_table(client)?;
    let written = client.transact(async |tx| {
        let logins = users.get_in(tx, &id).await?.expect("no row is deleted").logins + 1;
        tx.also(count("logins", id));
        users.put_in(tx, &id, &First { mail, logins }).await
    });
    written.await
}

/// Credits a user and looks that user up, or upgrades the table if no user is given.
async fn second(client: &Client, id_and_nick: Option<(u64, u64)>) -> Result<(), Error> {
    let users = Table::<u64, Second>::new(client, "users")?.version(2);
    users.unique_index("mail", |user| user.mail)?;
    users.unique_multi_index("nick", |user| user.nick)?;
    let by_logins = users.index("logins", |user| (user.logins, user.mail))?;
    let Some((id, nick)) = id_and_nick else {
        let upgraded = users.upgrade(|id, user| {
            Ok(Second { nick: user.nick.or(Some(*id)), upgrades: user.upgrades + 1, ..user })
        });
        return upgraded.await.map(drop);
    };
    let written = client.transact(async |tx| {
        let user = users.get_in(tx, &id).await?.expect("no row is deleted");
        tx.also(count("credits", id));
        users.put_in(tx, &id, &Second { credits: user.credits + 1, nick: Some(nick), ..user }).await
    });
    written.await?;
    let untouched = by_logins.find(&(0, id + 1)).fetch().await?;
    assert_eq!(untouched.len(), 1, "a lookup has missed a row");
    Ok(())
}

async fn program(node: Arc<Node>, deployment: Arc<Deployment>, seed: u64) {
    let client = node.client();
    let deployed = &deployment.versions[node.id().0 as usize - 1];
    let mut dice = Dice::of(seed, &deployment.starts.fetch_add(1, Relaxed).to_string());
    let write = async {
        loop {
            let id = dice.below(ROWS / SPACING) * SPACING;
            let name = ROWS + dice.below(60);
            let version = deployed.load(Relaxed);
            let result = match version {
                1 => log_in(&client, id, name).await,
                2 => second(&client, Some((id, name))).await,
                _ => Ok(()),
            };

            match result.map_err(|error| (SchemaError::of(&error), error)) {
                Err((Some(SchemaError::Outdated), _)) if version == 1 => {
                    deployment.outdated.store(true, Relaxed)
                }
                Err((Some(SchemaError::UnfinishedIndex), _)) => {
                    deployment.unfinished.store(true, Relaxed)
                }
                Err((_, error)) => assert!(
                    error.is_transient() || UniqueViolation::of(&error).is_some(),
                    "{error}"
                ),
                Ok(()) => {}
            }
            sleep(SECOND / 10).await;
        }
    };

    let upgrade = async {
        while !deployment.upgrades.load(Relaxed) || deployed.load(Relaxed) != 2 {
            sleep(SECOND / 10).await;
        }
        second(&client, None).await.expect("an upgrade outlasts outages");
    };
    futures::future::join(write, upgrade).await;
}

/// Kills nodes together, and starts them with a version.
async fn deploy(
    cluster: &Cluster,
    deployment: &Deployment,
    nodes: &[u64],
    version: u32,
) -> Outcome {
    for node in nodes {
        cluster.power_cut(*node).await?;
        deployment.versions[*node as usize - 1].store(version, Relaxed);
    }
    futures::future::try_join_all(nodes.iter().map(|node| cluster.restart(*node))).await?;
    Ok(())
}

async fn scenario(cluster: Cluster, deployment: Arc<Deployment>) -> Outcome {
    let client = cluster.client().await?.with_timeout(60 * SECOND);
    let users = first_table(&client)?;
    let row = |id| format!(r#"{{"mail":{id},"logins":0}}"#);
    client
        .write(
            (0..ROWS)
                .fold(WriteBatch::new(), |batch, id| batch.put(users.stored_key(&id), row(id))),
        )
        .await?;
    users.upgrade(|_, user| Ok(user)).await?;
    deployment.versions.iter().for_each(|version| version.store(1, Relaxed));
    for (node, version) in [(1, 2), (2, 2), (3, 2), (3, 1), (2, 1), (1, 1), (1, 2), (2, 2)] {
        deploy(&cluster, &deployment, &[node], version).await?;
        cluster.ready().await?;
        sleep(SECOND).await;
    }
    assert!(deployment.unfinished.load(Relaxed) && !deployment.outdated.load(Relaxed));

    // Node 3 still runs the first version.
    deployment.upgrades.store(true, Relaxed);
    let position = async || client.get("users/.upgrade").await.map(|row| row.map(|row| row.value));
    for split_key in [users.stored_key(&(ROWS / 2)), Key::new("users/.index/mail/")] {
        for _ in 0..2 {
            let before = position().await?;
            while position().await? == before {}
        }
        deploy(&cluster, &deployment, &[1, 2], 2).await?;
        assert!(position().await?.is_some(), "the kill has missed the upgrade");
        client.split_at(split_key).await?;
    }
    second(&client, None).await?;
    sleep(SECOND).await;
    assert!(deployment.outdated.load(Relaxed));
    check(&client).await
}

/// Compares one snapshot of the rows with the counters, and with indexes that are computed here.
async fn check(client: &Client) -> Outcome {
    let all: BTreeMap<_, _> = rows(client, "")
        .await?
        .into_iter()
        .map(|row| (Key::new(row.key), Key::new(row.value)))
        .collect();
    let mut expected = BTreeMap::new();
    let mut changed_by_both = 0;
    for id in 0..ROWS {
        let user: Second =
            serde_json::from_slice(all[&Key::new("users/.rows/").with(id)].as_ref())?;
        let counted = |field| {
            all.get(&Key::new(format!("count/{field}/{id}")))
                .map_or(Ok(0), |count| text(count.as_ref()).parse())
        };
        assert_eq!(
            (user.logins, user.credits, user.upgrades),
            (counted("logins")?, counted("credits")?, 1),
            "row {id}"
        );
        changed_by_both += u64::from(user.logins > 1 && user.credits > 1);
        let index = |name| Key::new(format!("users/.index/{name}/"));
        for entry in [
            index("mail").with(user.mail),
            index("nick").with(user.nick),
            index("logins").with((user.logins, user.mail, id)),
        ] {
            assert_eq!(expected.insert(entry, Key::tuple(id)), None, "row {id} is a duplicate");
        }
    }
    assert!(changed_by_both >= ROWS / SPACING / 2, "{changed_by_both}");
    for (entry, target) in
        all.into_iter().filter(|(key, _)| key.as_ref().starts_with(b"users/.index/"))
    {
        assert_eq!(expected.remove(&entry), Some(target), "{entry}");
    }
    assert_eq!(expected.first_key_value(), None, "an entry is missing");
    Ok(())
}

fn run(seed: u64) {
    let deployment = Arc::new(Deployment::default());
    let deployed = Arc::clone(&deployment);
    let builder = Cluster::builder()
        .seed(seed)
        .service(move |node| program(node, Arc::clone(&deployed), seed));
    builder.run(move |cluster| scenario(cluster, deployment));
}

#[test]
fn no_field_or_index_entry_is_lost() {
    run(1);
}

#[test]
#[ignore = "repeats the test above with more seeds: scripts/drill table-rollout"]
fn other_seeds() {
    (2..12).for_each(run);
}
