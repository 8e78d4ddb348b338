//! Scans that read many registers at one version.

use std::collections::BTreeMap;

use futures::TryStreamExt as _;
use kontiki_checker::history::{Call, Outcome, Reply};
use kontiki_client::ScanOptions;
use kontiki_types::Error;

use crate::{Caller, failed_read};

/// Key, value and version of each row.
type Rows = BTreeMap<String, (String, u64)>;

/// Reads the registers with this prefix at one version. Returns `false` on an error.
pub async fn snapshot(
    caller: &impl Caller,
    prefix: &str,
    options: ScanOptions,
    is_register: fn(&str) -> bool,
) -> bool {
    let ticket = caller.invoke(prefix, Call::Snapshot, |operation| operation.group = None);
    let result = rows(caller, options, is_register).await;
    let fine = result.is_ok();
    let outcome = match result {
        Ok((rows, version)) => Outcome::Ok { reply: Reply::Rows(rows), version },
        Err(error) => failed_read(&error),
    };
    caller.end(ticket, outcome);
    fine
}

async fn rows(
    caller: &impl Caller,
    options: ScanOptions,
    is_register: fn(&str) -> bool,
) -> Result<(Rows, Option<u64>), Error> {
    let mut scan = caller.client().scan(options);
    let mut rows = Rows::new();
    while let Some(row) = scan.try_next().await? {
        let key = String::from_utf8_lossy(&row.key).into_owned();
        if is_register(&key) {
            rows.insert(key, (String::from_utf8_lossy(&row.value).into_owned(), row.version.0));
        }
    }
    Ok((rows, scan.version().map(|version| version.0)))
}
