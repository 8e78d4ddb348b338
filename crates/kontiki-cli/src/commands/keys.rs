//! `get`, `put`, `add`, `ttl`, `touch`, `delete`, `scan`: one call each.

use std::error::Error as _;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use kontiki::error::{CallError, Reject};
use kontiki::{AddRefusal, Error, Increment, OpResult, ReadLevel, Row, Ttl, limits};
use kontiki_client::{Client, ScanOptions, WriteBatch};
use serde_json::{Map, Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::table_guard;
use crate::args::{Condition, Expiry, KeySpan, OutputFormat, Scan, Source};
use crate::failure::{Exit, Failure};
use crate::output::{self, Listing, Output, Stop};
use crate::values;

/// Prints a key's value. Fails with exit code 1 if the key does not exist.
pub async fn get(
    client: &Client,
    output: Output,
    key: Bytes,
    raw: bool,
    level: ReadLevel,
) -> Result<(), Stop> {
    let seen = client.get_with(key.clone(), level).await?;
    let row = seen.value.ok_or_else(|| missing(output, &key))?;
    match output.format {
        _ if raw => output::bytes(&row.value),
        OutputFormat::Table => {
            let what = format!("the value of `{}`", output.key(&key));
            output::value(&output.encoding.exact(&what, &row.value)?)
        }
        OutputFormat::Json => {
            let mut object = output.row(&row, true);
            object["age_ms"] = seen.age_ms.into();
            object["token"] = values::show_token(&seen.token).into();
            output::line(&object.to_string())
        }
    }
}

/// Sets a key.
pub async fn put(
    client: &Client,
    output: Output,
    key: Bytes,
    value: Source,
    expiry: Expiry,
    conditions: Vec<Condition>,
    force: bool,
) -> Result<(), Stop> {
    let value = read_value(value).await?;
    let options: Vec<_> = conditions.iter().map(Condition::option).collect();
    let batch = conditional(&key, conditions);
    let (batch, ends) = match expiry {
        Expiry::Never => (batch.put(key.clone(), value), String::new()),
        Expiry::After(ttl) => (
            batch.put_for(ttl, key.clone(), value),
            format!(", for {}", values::show_duration(ttl)),
        ),
        Expiry::Kept => (batch.put_keeping_ttl(key.clone(), value), String::new()),
    };

    let batch = batch.and(table_guard::guard_key(client, &key, force).await?);
    let seen = client.write_with(batch, None).await.map_err(|error| refused(error, &options))?;
    let version = seen.value.version;
    output.confirm(
        || format!("put `{}` at version {version}{ends}", output.key(&key)),
        || {
            let mut object = Map::new();
            output.encoding.add_field(&mut object, "key", &key);
            object.insert("version".to_owned(), output::version(version));
            object.insert("token".to_owned(), values::show_token(&seen.token).into());
            Value::Object(object)
        },
    )
}

/// Adds to a counter, and prints its new value.
pub async fn add(
    client: &Client,
    output: Output,
    key: Bytes,
    increment: Increment,
    conditions: Vec<Condition>,
    force: bool,
) -> Result<(), Stop> {
    let options: Vec<_> = conditions.iter().map(Condition::option).collect();
    let batch = conditional(&key, conditions).add(key.clone(), increment);
    let batch = batch.and(table_guard::guard_key(client, &key, force).await?);
    let seen = client.write_with(batch, None).await.map_err(|error| refused(error, &options))?;
    let value = seen.value.results.first().and_then(OpResult::number);
    let value = value
        .ok_or_else(|| Failure::internal("the node answered an add with another kind of result"))?;
    let row = Row { key, value: value.to_string().into(), version: seen.value.version };
    output.confirm(
        || value.to_string(),
        || {
            let mut object = output.row(&row, true);
            object["token"] = values::show_token(&seen.token).into();
            object
        },
    )
}

/// Prints when a key expires. Fails with exit code 1 if the key does not exist.
pub async fn ttl(client: &Client, output: Output, key: Bytes) -> Result<(), Stop> {
    let (human, left_ms, lease) =
        match client.ttl(key.clone()).await?.ok_or_else(|| missing(output, &key))? {
            Ttl::Remaining(left) => {
                (format!("{:.1} s", left.as_secs_f64()), Some(left.as_millis() as u64), None)
            }
            Ttl::Leased(lease) => (format!("lease {lease}"), None, Some(lease.to_string())),
            _ => ("none".to_owned(), None, None),
        };
    let mut object = Map::new();
    output.encoding.add_field(&mut object, "key", &key);
    object.insert("left_ms".to_owned(), left_ms.into());
    object.insert("lease".to_owned(), lease.into());
    output.print(|| human, || Value::Object(object))
}

/// Gives a key a new TTL. Fails with exit code 1 if the key does not exist.
pub async fn touch(client: &Client, output: Output, key: Bytes, ttl: Duration) -> Result<(), Stop> {
    if !client.touch(key.clone(), ttl).await? {
        return Err(missing(output, &key).into());
    }
    output.confirm(
        || format!("`{}` expires in {}", output.key(&key), values::show_duration(ttl)),
        || {
            let mut object = Map::new();
            output.encoding.add_field(&mut object, "key", &key);
            object.insert("left_ms".to_owned(), (ttl.as_millis() as u64).into());
            Value::Object(object)
        },
    )
}

fn missing(output: Output, key: &[u8]) -> Failure {
    Failure::not_found(format!("the key `{}` is not there", output.key(key)))
}

/// Reads a value, and stops one byte past the limit, because the input may be endless.
pub async fn read_value(source: Source) -> Result<Bytes, Failure> {
    let failed =
        |name: &str, error| Failure::file(format!("reading the value from {name}"), &error);
    let (name, input): (_, Box<dyn AsyncRead + Send + Unpin>) = match source {
        Source::Given(value) => return Ok(value),
        Source::Stdin => ("standard input".to_owned(), Box::new(tokio::io::stdin())),
        Source::File(path) => {
            let name = path.display().to_string();
            let file = tokio::fs::File::open(&path).await.map_err(|error| failed(&name, error))?;
            (name, Box::new(file))
        }
    };

    let limit = limits::VALUE_BYTES_MAX;
    let mut value = Vec::new();
    input
        .take(limit as u64 + 1)
        .read_to_end(&mut value)
        .await
        .map_err(|error| failed(&name, error))?;
    if value.len() > limit {
        return Err(Failure::usage(format!(
            "{name} is too large for a value: the limit is {limit} bytes; store it in parts"
        )));
    }
    Ok(value.into())
}

fn conditional(key: &Bytes, conditions: Vec<Condition>) -> WriteBatch {
    conditions.into_iter().fold(WriteBatch::new(), |batch, condition| match condition {
        Condition::Absent => batch.if_absent(key.clone()),
        Condition::Exists => batch.if_exists(key.clone()),
        Condition::Version(version) => batch.if_version(key.clone(), version),
        Condition::Value(value) => batch.if_value(key.clone(), value),
    })
}

/// Converts a write error into a failure, naming a failed condition by its command-line option.
fn refused(error: Error, options: &[&str]) -> Failure {
    if let Some(add) = error.refused_add() {
        let exit = if add.reason == AddRefusal::OutOfBounds { Exit::NotFound } else { Exit::Usage };
        return Failure { exit, kind: add.reason.name(), message: add.to_string() };
    }
    let told = match error.source().and_then(|source| source.downcast_ref()) {
        Some(CallError::Reject(Reject::ConditionFailed { index, version, .. })) => {
            let found = version.map_or_else(
                || "is not there".to_owned(),
                |version| format!("has version {version}"),
            );
            options.get(*index as usize).map(|option| {
                format!("nothing was written: {option} does not hold, the key {found}")
            })
        }
        _ => None,
    };
    let failure = Failure::from(error);
    Failure { message: told.unwrap_or(failure.message), ..failure }
}

/// Deletes a key. A missing key is not a failure.
pub async fn delete(
    client: &Client,
    output: Output,
    key: Bytes,
    conditions: Vec<Condition>,
    force: bool,
) -> Result<(), Stop> {
    let options: Vec<_> = conditions.iter().map(Condition::option).collect();
    let batch = conditional(&key, conditions).delete(key.clone());
    let batch = batch.and(table_guard::guard_key(client, &key, force).await?);
    let seen = client.write_with(batch, None).await.map_err(|error| refused(error, &options))?;
    let existed = matches!(seen.value.results.first(), Some(OpResult::Deleted { existed: true }));
    let version = seen.value.version;
    output.confirm(
        || {
            let key = output.key(&key);
            if existed {
                format!("deleted `{key}` at version {version}")
            } else {
                format!("`{key}` was not there")
            }
        },
        || {
            let mut object = Map::new();
            output.encoding.add_field(&mut object, "key", &key);
            object.insert("existed".to_owned(), existed.into());
            object.insert("version".to_owned(), output::version(version));
            object.insert("token".to_owned(), values::show_token(&seen.token).into());
            Value::Object(object)
        },
    )
}

/// Removes a range.
pub async fn delete_range(
    client: &Client,
    output: Output,
    span: KeySpan,
    force: bool,
) -> Result<(), Stop> {
    table_guard::guard_range(client, &span, force).await?;
    let count = client.rpc().delete_pages(span.start, span.end).await?.value;
    output.confirm(
        || format!("deleted {count} {}", if count == 1 { "key" } else { "keys" }),
        || json!({ "deleted": count }),
    )
}

/// Prints rows as they arrive.
pub async fn scan(client: &Client, output: Output, scan: Scan) -> Result<(), Stop> {
    let mut options = ScanOptions::range(scan.span.start, scan.span.end).level(scan.level);
    if scan.reverse {
        options = options.reverse();
    }
    if scan.keys_only {
        options = options.keys_only();
    }
    if let Some(limit) = scan.limit {
        options = options.limit(limit).not_resumable();
    }

    if scan.count {
        let count = client.count(options).await?;
        return output.print(|| count.to_string(), || json!({ "count": count }));
    }

    let header: &[&str] =
        if scan.keys_only { &["KEY", "VERSION"] } else { &["KEY", "VERSION", "VALUE"] };
    let mut rows = client.scan(options);
    let mut listing = Listing::new(output, header);
    while let Some(row) = listing.checked(rows.next().await)? {
        let cells = || {
            let value = (!scan.keys_only).then(|| output.cell(&row.value));
            [output.key(&row.key), row.version.to_string()].into_iter().chain(value).collect()
        };
        listing.push(cells, || output.row(&row, !scan.keys_only))?;
    }
    Ok(())
}
