//! Reads full and incremental copies of the default namespace the way `kontiki backup` does. Each
//! backup advances the partitions' clocks to the present and chooses one version. It then scans at
//! that version, or reads the changes since the previous backup, and continues from the last page
//! after a failed call. After each backup, the copy must equal a scan at that version.

use std::collections::BTreeMap;

use futures::TryStreamExt as _;
use kontiki_client::ScanOptions;
use kontiki_client::admin::ChangesOptions;
use kontiki_types::{Bytes, Error, ErrorKind, ReadLevel, Row, Version};
use kontiki_workload::Caller as _;

use super::Caller;
use crate::clock;
use crate::faults::Kind;

/// The byte limit of a page, large enough that the row limit always applies first.
const PAGE_BYTES: u32 = 64 * 1024;

/// The version of a backup.
#[derive(Clone, Copy)]
struct Point {
    version: Version,
    /// When the version was requested, or `None` if the partitions' clocks could not be advanced to
    /// that time. The version stays readable for one retention period after the request.
    asked_us: Option<u64>,
}

/// The rows that a chain of backups would restore.
#[derive(Default)]
struct Chain {
    rows: BTreeMap<Bytes, Row>,
    newest: Option<Point>,
}

/// Makes backups until the clients stop.
pub(super) async fn run(mut caller: Caller) {
    let mut chain = Chain::default();
    while caller.turn().await {
        if caller.chance(1, 8) {
            chain = Chain::default();
        }
        let Ok(point) = choose_version(&caller).await else {
            caller.breathe().await;
            continue;
        };
        // The oldest version that this backup needs.
        let oldest = chain.newest.unwrap_or(point);
        match back_up(&mut caller, &mut chain, point).await {
            Ok(()) => continue,
            Err(error) if is_transient(&error) => {}
            Err(error)
                if error.kind() == ErrorKind::Version && may_be_collected(&caller, oldest) => {}
            Err(error) => caller.violated(format!(
                "backups: one from {} to {} fails: {error}",
                oldest.version, point.version
            )),
        }
        chain = Chain::default();
    }
}

async fn choose_version(caller: &Caller) -> Result<Point, Error> {
    let client = &caller.client;
    let before_us = clock::now_us();
    let now = Version::from_ms(client.users().await?.now_ms);
    let asked_us = client.rpc().advance_clock("", now).await.is_ok().then_some(before_us);
    Ok(Point { version: client.snapshot_version().await?, asked_us })
}

fn is_transient(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::Ambiguous)
}

fn may_be_collected(caller: &Caller, point: Point) -> bool {
    let plan = &caller.shared.plan;
    // Allow 10 ms of slack, because clocks count whole milliseconds and advance in simulation
    // steps.
    let is_old =
        |asked_us: u64| (clock::now_us() - asked_us) / 1000 + 10 >= plan.history.retention_ms;
    point.asked_us.is_none_or(is_old)
        || plan.kinds.contains(&Kind::ClockJump)
        || plan.kinds.contains(&Kind::ClockDrift)
}

/// Adds a backup at the version of `point` to the chain, and compares the resulting rows with a
/// scan.
async fn back_up(caller: &mut Caller, chain: &mut Chain, point: Point) -> Result<(), Error> {
    let mut from = Bytes::new();
    let at = point.version;
    while let Err(error) = copy(caller, chain, &mut from, at).await {
        if !is_transient(&error) || !caller.turn().await {
            return Err(error);
        }
    }
    let base = chain.newest.replace(point).map(|base| base.version);
    let rows: Vec<Row> = match caller
        .client
        .scan(ScanOptions::all().level(ReadLevel::Snapshot(at)))
        .try_collect()
        .await
    {
        Err(error) if is_transient(&error) => return Ok(()),
        rows => rows?,
    };
    let held: BTreeMap<Bytes, Row> = rows.into_iter().map(|row| (row.key.clone(), row)).collect();
    if let Some(key) =
        held.keys().chain(chain.rows.keys()).find(|key| held.get(*key) != chain.rows.get(*key))
    {
        let copied = chain.rows.get(key);
        let held = held.get(key);
        caller.violated(format!(
            "backups: the one of {at} after {base:?} has {copied:?}, and a scan at that version \
             {held:?}"
        ));
        *chain = Chain::default();
    }
    caller.shared.ledger().backups += 1;
    Ok(())
}

/// Copies the backup's rows into `chain` page by page, starting at the key `from`. `from` advances
/// with each page, so that the next call continues there.
async fn copy(
    caller: &mut Caller,
    chain: &mut Chain,
    from: &mut Bytes,
    at: Version,
) -> Result<(), Error> {
    let rows_max = *caller.dice.pick(&[3, 50, 1000]);
    let Some(base) = chain.newest else {
        let options = ScanOptions::range(from.clone(), "")
            .level(ReadLevel::Snapshot(at))
            .page(rows_max, PAGE_BYTES);
        let mut pages = caller.client.scan_pages(options);
        while let Some(page) = pages.try_next().await? {
            chain.rows.extend(page.rows.into_iter().map(|row| (row.key.clone(), row)));
            *from = page.resume.unwrap_or_default();
        }
        return Ok(());
    };
    let options = ChangesOptions::after(base.version)
        .at(at)
        .range(from.clone(), "")
        .page(rows_max, PAGE_BYTES);
    let mut pages = caller.client.changes(options);
    while let Some(page) = pages.try_next().await? {
        for change in page.changes {
            match change.value {
                Some(value) => chain.rows.insert(
                    change.key.clone(),
                    Row { key: change.key, value, version: change.version },
                ),
                None => chain.rows.remove(&change.key),
            };
        }
        *from = page.resume.unwrap_or_default();
    }
    Ok(())
}
