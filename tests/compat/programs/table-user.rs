//! A service that uses tables. `scripts/build-release` compiles it with the libraries of a release,
//! and not of this tree.
//!
//! `table-user ADDRESS` answers each line `TABLE VERSION INDEXES CALL NUMBER...` of its input with
//! a line. Version 0 is a plain handle. `INDEXES` may contain `n`, for a unique index on that
//! field, and `p`, for an index on its parity. The program ends with its input.

use std::collections::BTreeMap;

use kontiki_client::Client;
use kontiki_recipes::{Index, Table};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

#[derive(Serialize, Deserialize)]
struct Item {
    n: u8,
}

struct Handle {
    items: Table<u64, Item>,
    by_parity: Option<Index<u8, u64, Item>>,
}

fn open(client: &Client, name: &str, version: u32, indexes: &str) -> Outcome<Handle> {
    let items = Table::<u64, Item>::new(client, name)?;
    let items = if version == 0 { items.plain() } else { items.version(version) };
    if indexes.contains('n') {
        items.unique_index("n", |item| item.n)?;
    }
    let by_parity = indexes.contains('p').then(|| items.index("parity", |item| item.n % 2));
    Ok(Handle { by_parity: by_parity.transpose()?, items })
}

async fn call(Handle { items, by_parity }: &Handle, words: &[&str]) -> Outcome<String> {
    match words {
        ["put", id, n] => items.put(&id.parse::<u64>()?, &Item { n: n.parse()? }).await?,
        ["delete", id] => _ = items.delete(&id.parse::<u64>()?).await?,
        ["upgrade"] => _ = items.upgrade(|_, item| Ok(item)).await?,
        ["find", parity] => {
            let by_parity = by_parity.as_ref().ok_or("the index is not declared")?;
            let query = by_parity.find(&parity.parse::<u8>()?);
            let found = query.fetch().await?;
            return Ok(format!("{:?}", Vec::from_iter(found.into_iter().map(|(id, _)| id))));
        }
        _ => return Err("there is no such call".into()),
    }
    Ok("ok".into())
}

#[tokio::main]
async fn main() -> Outcome<()> {
    let address = std::env::args().nth(1).ok_or("an address is needed")?;
    let client = Client::connect([address]).await?;
    let mut handles = BTreeMap::new();
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let words: Vec<_> = line.split(' ').collect();
        let [name, version, indexes, words @ ..] = &words[..] else {
            return Err("a line has too few words".into());
        };
        let new = open(&client, name, version.parse()?, indexes)?;
        let handle = handles.entry(format!("{name} {version} {indexes}")).or_insert(new);
        println!("{}", call(handle, words).await.unwrap_or_else(|error| error.to_string()));
    }
    Ok(())
}
