//! `table`: lists tables, reads their rows with decoded keys, and drops them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki::admin::key;
use kontiki::{Client, Error, Row, ScanOptions, Version};
use kontiki_backup::shared::lifetimes;
use kontiki_recipes::inspect::{
    IndexInfo, Kind, RowSelection, TableRow, TableSchema, TableView, UpgradeProgress, format_tuple,
};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::export::Sink;
use super::names::Names;
use super::time_left::TimeLeft;
use crate::args::recipes::{RowArgs, TableCommand, Tuple};
use crate::args::{OutputFormat, Target};
use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::log::note;
use crate::output::{self, Listing, Output, Stop};
use crate::signals::Signals;
use crate::text::for_shell;
use crate::values::{show_rows, wall_ms};

const READS_AT_ONCE: usize = 32;
/// An export reads the TTLs of this many rows at a time.
const PAGE_ROWS: usize = 256;

pub async fn run(client: &Client, output: Output, command: TableCommand) -> Result<(), Stop> {
    let output = Output { encoding: Encoding::Text, ..output };
    match command {
        TableCommand::List { prefix } => list(client, output, &prefix.unwrap_or_default()).await,
        TableCommand::Show { table } => show(&TableView::new(client, &table)?, output).await,
        TableCommand::Scan { rows, limit } => {
            let (table, selection) = select(client, rows)?;
            if scan(&table, output, selection, limit).await? == 0 {
                check_exists(&table).await?;
            }
            Ok(())
        }
        TableCommand::Get { table, key: Tuple(key), index } => {
            get(&TableView::new(client, &table)?, output, key, index).await
        }
        TableCommand::Export { rows, file } => {
            let (table, selection) = select(client, rows)?;
            export(client, &table, output, selection, file).await
        }
        TableCommand::Drop { table } => {
            let table = TableView::new(client, &table)?;
            check_exists(&table).await?;
            let rows = table.drop_all().await?;
            output.confirm(
                format!("dropped the table `{}`, with {}", name_of(&table), show_rows(rows)),
                json!({ "table": table.name(), "rows": rows }),
            )
        }
    }
}

fn select(client: &Client, rows: RowArgs) -> Result<(TableView, RowSelection), Error> {
    let RowArgs { table, index, prefix, after, reverse } = rows;
    let prefix = prefix.map_or_default(|prefix| prefix.0);
    let selection = RowSelection {
        index,
        prefix,
        after: after.map(|after| after.0),
        reverse,
        expected_rows: None,
    };
    Ok((TableView::new(client, &table)?, selection))
}

fn name_of(table: &TableView) -> String {
    key::escape(table.name().as_bytes())
}

async fn check_exists(table: &TableView) -> Result<(), Stop> {
    if table.exists().await? {
        return Ok(());
    }
    Err(Failure::not_found(format!(
        "there is no table `{}`; see `kontiki table list`",
        name_of(table)
    ))
    .into())
}

async fn list(client: &Client, output: Output, prefix: &[u8]) -> Result<(), Stop> {
    let mut listing = Listing::new(output, &["TABLE", "VERSION", "INDEXES"]);
    let mut names = Names::new(client, output, Kind::Table, prefix);
    while let Some(names) = names.next().await? {
        let reads = stream::iter(names).map(|name| async move {
            let table = TableView::new(client, &String::from_utf8_lossy(&name))?;
            let schema = table.schema().await;
            Ok::<_, Error>((table, schema))
        });

        let mut reads = std::pin::pin!(reads.buffered(READS_AT_ONCE));
        while let Some((table, schema)) = listing.checked(reads.next().await)? {
            // One record that cannot be read must not hide the other tables.
            let cells = || match &schema {
                Ok(None) => vec![name_of(&table), "plain".to_owned()],
                Ok(Some(schema)) => {
                    vec![name_of(&table), schema.version.to_string(), show_indexes(schema)]
                }
                Err(error) => vec![name_of(&table), "?".to_owned(), error.to_string()],
            };
            listing.push(cells, || match &schema {
                Ok(schema) => described(&table, schema.as_ref()),
                Err(error) => json!({ "table": table.name(), "error": error.to_string() }),
            })?;
        }
    }
    listing.finish("there is no table")
}

fn show_indexes(schema: &TableSchema) -> String {
    let show = |index: &IndexInfo| {
        let name = key::escape(index.name.as_bytes());
        match (index.is_unique, index.is_finished) {
            (false, true) => name,
            (true, true) => format!("{name} (unique)"),
            (false, false) => format!("{name} (unfinished)"),
            (true, false) => format!("{name} (unique, unfinished)"),
        }
    };
    schema.indexes.iter().map(show).collect::<Vec<_>>().join(", ")
}

fn described(table: &TableView, schema: Option<&TableSchema>) -> Value {
    let index = |index: &IndexInfo| {
        json!({
            "name": index.name,
            "unique": index.is_unique,
            "finished": index.is_finished,
        })
    };
    json!({
        "table": table.name(),
        "version": schema.map(|schema| schema.version),
        "min_version": schema.map(|schema| schema.min_version),
        "indexes":
            schema.into_iter().flat_map(|schema| &schema.indexes).map(index).collect::<Value>(),
    })
}

fn show_progress(progress: &UpgradeProgress) -> String {
    let step = if progress.is_sweeping {
        "all rows are done, and stale index entries are being deleted".to_owned()
    } else {
        format!("rows done: {}", progress.rows_done)
    };
    format!("started, and not finished; {step}; if it has stopped, call `Table::upgrade` again")
}

async fn show(table: &TableView, output: Output) -> Result<(), Stop> {
    check_exists(table).await?;
    let (schema, progress, closed, count) = tokio::try_join!(
        table.schema(),
        table.upgrade_progress(u64::MAX),
        table.closed_indexes(),
        table.count(u64::MAX)
    )?;

    let mut facts = vec![("table", name_of(table)), ("rows", count.to_string())];
    match &schema {
        None => facts.push(("version", "none: the table is plain".to_owned())),
        Some(schema) => facts.extend([
            ("version", schema.version.to_string()),
            ("writers", format!("version {} and higher", schema.min_version.max(1))),
            ("upgrade", progress.as_ref().map_or("none under way".to_owned(), show_progress)),
            (
                "indexes",
                match (schema.indexes.is_empty(), closed.is_empty()) {
                    (false, _) => show_indexes(schema),
                    (true, true) => "none".to_owned(),
                    (true, false) => "none open".to_owned(),
                },
            ),
        ]),
    }
    if !closed.is_empty() {
        let names: Vec<_> = closed.iter().map(|name| key::escape(name.as_bytes())).collect();
        let why = format!(
            "{}: a forced write or a program without the index has changed rows, so lookups fail \
             until the application calls `Table::upgrade`; if no release needs the index, delete \
             the keys under `{}/.index/INDEX/`",
            names.join(", "),
            name_of(table)
        );
        facts.push(("closed", why));
    }

    let mut object = described(table, schema.as_ref());
    object["closed_indexes"] = closed.into();
    object["upgrading"] = progress.is_some().into();
    object["upgraded_rows"] = progress.map(|progress| progress.rows_done).into();
    object["rows"] = count.into();
    output.print(output::facts(facts), object)
}

/// Prints up to `limit` rows, or all for 0, and returns their number.
async fn scan(
    table: &TableView,
    output: Output,
    selection: RowSelection,
    limit: u64,
) -> Result<u64, Stop> {
    let header: &[&str] =
        if selection.index.is_some() { &["INDEXED", "KEY", "VALUE"] } else { &["KEY", "VALUE"] };
    let mut listing = Listing::new(output, header);
    let expected_rows = u32::try_from(limit).ok().filter(|limit| *limit > 0);
    let mut rows = table.rows(RowSelection { expected_rows, ..selection }).await?;

    while let Some(row) = listing.checked(rows.next().await)? {
        let tuples = row.indexed.iter().chain([&row.key]).map(|tuple| format_tuple(tuple));
        listing.push(
            || tuples.chain([output.cell(&row.stored.value)]).collect(),
            || row_json(table, &row, None),
        )?;

        if listing.count == limit {
            listing.flush()?;
            if output.format == OutputFormat::Table && rows.try_next().await?.is_some() {
                note(&format!(
                    "for further rows, add --after={}",
                    for_shell(&format_tuple(&row.position))
                ));
            }
            break;
        }
    }
    Ok(listing.count)
}

/// Formats a row as one line of JSON, which `import` reads. The key and the value are inserted as
/// text, because parsing them would round large numbers.
fn row_json(table: &TableView, row: &TableRow, ttl: Option<TimeLeft>) -> String {
    let stored = &row.stored.value;
    // The bytes of another codec may resemble a number beside white space, which would be lost.
    let is_json = |text: &&str| {
        (text.trim() == *text || text.starts_with(['{', '[']))
            && serde_json::from_str::<IgnoredAny>(text).is_ok()
    };
    let value = match str::from_utf8(stored).ok().filter(is_json) {
        // In JSON, a line break can only stand between tokens.
        Some(text) => format!(r#""value":{}"#, text.replace(['\n', '\r'], "")),
        None => format!(r#""value_base64":"{}""#, Encoding::Base64.show(stored)),
    };
    let indexed = row
        .indexed
        .as_ref()
        .map_or_default(|value| format!(r#""indexed":{},"#, format_tuple(value)));

    let name = Value::from(table.name());
    let key = format_tuple(&row.key);
    let version = row.stored.version;
    let ttl =
        ttl.iter().flat_map(TimeLeft::fields).map(|(field, ms)| format!(r#","{field}":{ms}"#));
    let ttl: String = ttl.collect();
    format!(r#"{{"table":{name},{indexed}"key":{key},{value},"version":"{version}"{ttl}}}"#)
}

async fn get(
    table: &TableView,
    output: Output,
    key: Vec<u8>,
    index: Option<String>,
) -> Result<(), Stop> {
    let shown = format_tuple(&key);
    if index.is_some() {
        if scan(
            table,
            output,
            RowSelection { index: index.clone(), prefix: key, ..RowSelection::default() },
            0,
        )
        .await?
            > 0
        {
            return Ok(());
        }
    } else if let Some(row) = table.get(&key).await? {
        return match (output.format, str::from_utf8(&row.stored.value)) {
            (OutputFormat::Json, _) => output::line(&row_json(table, &row, None)),
            (OutputFormat::Table, Ok(text)) => output::value(text),
            (OutputFormat::Table, Err(_)) => {
                Err(Failure::usage("the row's value is not UTF-8 text; add --output json").into())
            }
        };
    }

    // The usual mistake is a key of another type, such as 7 for "7".
    check_exists(table).await?;
    let what = if index.is_some() { "indexed value" } else { "key" };
    let first = table
        .rows(RowSelection { index, expected_rows: Some(1), ..RowSelection::default() })
        .await?
        .try_next()
        .await?;
    let example = first.map(|row| {
        format!("; the first {what} is {}", format_tuple(&row.indexed.unwrap_or(row.key)))
    });
    let message = format!(
        "the table `{}` has no row with the {what} {shown}{}",
        name_of(table),
        example.unwrap_or_default()
    );
    Err(Failure::not_found(message).into())
}

/// Formats rows with their TTLs. They must have been read at the version `least`, or later.
async fn with_ttls(
    client: &Client,
    table: &TableView,
    rows: &[TableRow],
    least: Version,
) -> Result<Vec<String>, Error> {
    // No row has changed between its own version and that of the read.
    let version = rows.iter().map(|row| row.stored.version).fold(least, Version::max);
    // The rows of an index are scattered over the table.
    let ranges = rows.chunk_by(|row, _| row.indexed.is_none()).map(|rows| {
        let mut keys: Vec<_> = rows.iter().map(|row| row.stored.key.clone()).collect();
        keys.sort();
        lifetimes(client, keys, version)
    });
    let lifetimes: BTreeMap<_, _> = try_join_all(ranges).await?.into_iter().flatten().collect();

    let read_ms = wall_ms();
    let ttl = |row: &Row| TimeLeft::of(lifetimes.get(&row.key)?, row, read_ms);
    Ok(rows.iter().map(|row| row_json(table, row, ttl(&row.stored))).collect())
}

async fn export(
    client: &Client,
    table: &TableView,
    output: Output,
    selection: RowSelection,
    file: Option<PathBuf>,
) -> Result<(), Stop> {
    check_exists(table).await?;
    // `snapshot_version` would need the right to read the whole namespace.
    let first = ScanOptions::prefix(table.stored_key(b"")).keys_only().limit(1);
    let least =
        client.scan_pages(first).try_next().await?.map_or(Version::ZERO, |page| page.version);
    let pages = table.rows(selection).await?.try_chunks(PAGE_ROWS).map_err(|failed| failed.1);
    let pages = pages.and_then(async |rows| with_ttls(client, table, &rows, least).await);
    let mut pages = std::pin::pin!(pages);
    let file = file.filter(|file| file != Path::new("-"));
    if let Some(file) = file.as_ref().filter(|file| file.exists()) {
        return Err(Failure::bad_file(format!(
            "{} already exists; remove it, or give another name",
            file.display()
        ))
        .into());
    }
    let mut sink = Sink::open(&file.clone().map_or(Target::Stdout, Target::New)).await?;

    let mut signals = Signals::listen_with_deadline();
    let ended = loop {
        tokio::select! {
            biased;
            _ = signals.next() => break Err(Failure::interrupted("interrupted")),
            page = pages.next() => match page {
                Some(Ok(lines)) => {
                    for line in lines {
                        sink.write_line(&line).await?;
                    }
                }
                Some(Err(error)) => break Err(Failure::from(error)),
                None => break Ok(()),
            },
        }
    };
    sink.flush().await?;
    ended.map_err(|failure| {
        failure.with_advice(format!("the export is incomplete, with {}", show_rows(sink.rows)))
    })?;

    let summary = format!("exported {}", show_rows(sink.rows));
    if file.is_none() {
        note(&summary);
        return Ok(());
    }
    output.confirm(summary, json!({ "rows": sink.rows }))
}
