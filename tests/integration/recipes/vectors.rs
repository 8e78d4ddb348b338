//! Holds keys, jobs and tables to the vectors that the Python client's tests use too.

use std::time::{Duration, UNIX_EPOCH};

use kontiki::testing::Cluster;
use kontiki::{Key, WriteBatch};
use kontiki_recipes::{Queue, Table};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{rows, text};

type User = (String, u64, Vec<String>);

fn vectors(name: &str) -> Vec<Value> {
    let all: Value =
        serde_json::from_str(include_str!("../../conformance/vectors.json")).expect("it is JSON");
    all[name].as_array().expect("a list of vectors").clone()
}

fn string(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn unhex(value: &Value) -> Vec<u8> {
    let digits = string(value);
    (0..digits.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal digits"))
        .collect()
}

fn with_element(key: Key, element: &Value) -> Key {
    match element {
        Value::Null => key.with(None::<u8>),
        Value::Bool(flag) => key.with(flag),
        Value::String(text) => key.with(text),
        _ if element["bytes"].is_string() => key.with(unhex(&element["bytes"])),
        _ if element["uuid"].is_string() => {
            key.with(Uuid::parse_str(string(&element["uuid"])).expect("a UUID"))
        }
        _ => match string(&element["int"]).parse::<i128>() {
            Ok(number) => key.with(number),
            Err(_) => key.with(string(&element["int"]).parse::<u128>().expect("an integer")),
        },
    }
}

#[test]
fn keys_have_the_shared_bytes() {
    for vector in vectors("keys") {
        let key = vector["elements"].as_array().unwrap().iter().fold(Key::default(), with_element);
        assert_eq!(key, Key::new(unhex(&vector["hex"])), "{vector}");
    }
}

#[test]
fn jobs_and_tables_have_the_shared_bytes() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        for job in vectors("jobs") {
            let (order_key, body) = (string(&job["order_key"]), string(&job["body"]));
            let batch = match (job["delay_ms"].as_u64(), job["at_ms"].as_u64()) {
                (Some(ms), _) => mail.pushing_after(Duration::from_millis(ms), order_key, body)?,
                (_, Some(ms)) => {
                    mail.pushing_at(UNIX_EPOCH + Duration::from_millis(ms), order_key, body)?
                }
                _ => mail.pushing(order_key, body)?,
            };
            assert_eq!(
                batch,
                WriteBatch::new()
                    .append(string(&job["prefix"]), unhex(&job["hex"]))
                    .only_in(client.namespace_id()),
                "{job}"
            );
        }

        let users = Table::<u64, User>::new(&client, "users")?.version(1);
        users.unique_index("name", |user| user.0.clone())?;
        users.index("age", |user| user.1)?;
        users.multi_index("tag", |user| user.2.clone())?;
        for row in vectors("rows") {
            let (key, user): (u64, User) = serde_json::from_value(row)?;
            users.put(&key, &user).await?;
        }

        // Only writers use the keys that follow the schema record.
        let stored = rows(&client, "users/")
            .await?
            .into_iter()
            .filter(|row| !row.key.starts_with(b"users/.schema-"));
        assert_eq!(
            Vec::from_iter(stored.map(|row| json!([text(&row.key), text(&row.value)]))),
            vectors("stored_table")
        );
        Ok(())
    });
}
