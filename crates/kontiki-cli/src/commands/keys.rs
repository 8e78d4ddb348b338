//! `get`, `put`, `add`, `ttl`, `touch`, `delete`, `scan`: one call each.

use std::error::Error as _;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use kontiki::admin::KeyRange;
use kontiki::error::{CallError, Reject};
use kontiki::{AddRefusal, Error, Increment, OpResult, ReadLevel, Ttl, limits};
use kontiki_client::{Client, ScanOptions, Seen, WriteBatch, WriteReply};
use kontiki_recipes::inspect::delete_with_tables;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::table_guard;
use crate::args::low::ScanArgs;
use crate::args::{Expiry, Guarded, OutputFormat, Source};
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

pub async fn put(
    client: &Client,
    output: Output,
    to: Guarded,
    value: Source,
    expiry: Expiry,
) -> Result<(), Stop> {
    let key = new_key(&to)?;
    let value = read_value(value).await?;
    let seen = write(client, to, |batch| match expiry {
        Expiry::Never => batch.put(key.clone(), value),
        Expiry::After(ttl) => batch.put_for(ttl, key.clone(), value),
        Expiry::Kept => batch.put_keeping_ttl(key.clone(), value),
    })
    .await?;

    let version = seen.value.version;
    let mut human = format!("put `{}` at version {version}", output.key(&key));
    if let Expiry::After(ttl) = expiry {
        human += &format!(", for {}", values::show_duration(ttl));
    }
    output.confirm(human, written_json(output, &key, &seen))
}

/// Adds to a counter, and prints its new value.
pub async fn add(
    client: &Client,
    output: Output,
    to: Guarded,
    increment: Increment,
) -> Result<(), Stop> {
    let key = new_key(&to)?;
    let seen = write(client, to, |batch| batch.add(key.clone(), increment)).await?;
    let value = seen.value.results.first().and_then(OpResult::number);
    let value = value
        .ok_or_else(|| Failure::internal("the node answered an add with another kind of result"))?;
    let value = value.to_string();
    let object = output.with_field(written_json(output, &key, &seen), "value", value.as_bytes());
    output.confirm(value, object)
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
    let object = json!({ "left_ms": left_ms, "lease": lease });
    output.print(human, output.with_field(object, "key", &key))
}

/// Gives a key a new TTL. Fails with exit code 1 if the key does not exist.
pub async fn touch(
    client: &Client,
    output: Output,
    key: Bytes,
    ttl: Duration,
    force: bool,
) -> Result<(), Stop> {
    let touch = WriteBatch::new().if_exists(&key).touch(&key, ttl);
    match client.write(touch.and(table_guard::guard_key(client, &key, force).await?)).await {
        Err(error) if matches!(error.reject(), Some(Reject::ConditionFailed { index: 0, .. })) => {
            return Err(missing(output, &key).into());
        }
        touched => touched?,
    };
    output.confirm(
        format!("`{}` expires in {}", output.key(&key), values::show_duration(ttl)),
        output.with_field(json!({ "left_ms": ttl.as_millis() as u64 }), "key", &key),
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

/// Returns the key of a write that may create it.
fn new_key(to: &Guarded) -> Result<Bytes, Error> {
    if !to.force {
        table_guard::check_is_tuple(&to.key)?;
    }
    Ok(to.key.clone())
}

/// Applies an operation, if the conditions hold and it harms no table.
async fn write(
    client: &Client,
    Guarded { key, conditions, options, force }: Guarded,
    operation: impl FnOnce(WriteBatch) -> WriteBatch,
) -> Result<Seen<WriteReply>, Failure> {
    let batch = operation(conditions).and(table_guard::guard_key(client, &key, force).await?);
    client.write_with(batch, None).await.map_err(|error| refused(error, &options))
}

fn written_json(output: Output, key: &[u8], seen: &Seen<WriteReply>) -> Value {
    let version = output::version(seen.value.version);
    let token = values::show_token(&seen.token);
    output.with_field(json!({ "version": version, "token": token }), "key", key)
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
pub async fn delete(client: &Client, output: Output, to: Guarded) -> Result<(), Stop> {
    let key = to.key.clone();
    let seen = write(client, to, |batch| batch.delete(key.clone())).await?;
    let existed = matches!(seen.value.results.first(), Some(OpResult::Deleted { existed: true }));

    let human = if existed {
        format!("deleted `{}` at version {}", output.key(&key), seen.value.version)
    } else {
        format!("`{}` was not there", output.key(&key))
    };
    let mut object = written_json(output, &key, &seen);
    object["existed"] = existed.into();
    output.confirm(human, object)
}

pub async fn delete_range(
    client: &Client,
    output: Output,
    span: KeyRange,
    force: bool,
) -> Result<(), Stop> {
    table_guard::guard_range(client, &span, force).await?;
    let count = delete_with_tables(client, &span.start, &span.end).await?;
    output
        .confirm(format!("deleted {}", values::counted(count, "key")), json!({ "deleted": count }))
}

/// Prints rows as they arrive.
pub async fn scan(
    client: &Client,
    output: Output,
    span: KeyRange,
    scan: ScanArgs,
) -> Result<(), Stop> {
    let mut options = ScanOptions::range(span.start, span.end).level(scan.level.level);
    if scan.reverse {
        options = options.reverse();
    }
    if scan.keys_only {
        options = options.keys_only();
    }
    if scan.limit > 0 {
        options = options.limit(scan.limit).not_resumable();
    }

    if scan.count {
        let count = client.count(options).await?;
        return output.print(count.to_string(), json!({ "count": count }));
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
