//! The final reads, after all faults are healed: every object in the history, and then all
//! registers in one scan. A lost acknowledged write shows up here at the latest.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use kontiki_client::{Client, ScanOptions};
use kontiki_workload::object::{self, Kind};
use kontiki_workload::{Caller as _, scan};
use tokio::time::Instant;

use super::{Caller, Load, Scene, followers, loops};
use crate::record::Record;

/// The number of concurrent readers.
const READERS: usize = 8;

/// Reads all objects and records the calls.
///
/// # Errors
/// If an object cannot be read in time.
pub async fn read_everything(
    client: &Client,
    load: &Load,
    record: &Record,
    within: Duration,
) -> Result<(), String> {
    let operations = record.operations();
    let from_process = operations.iter().map(|operation| operation.process).max().unwrap_or(0) + 1;
    let objects = object::all(&operations);
    let scene = Arc::new(Scene {
        record: record.clone(),
        load: load.clone(),
        seed: 0,
        stopping: AtomicBool::new(false),
        next_process: AtomicU64::new(from_process),
        tally: followers::Tally::default(),
    });

    let until = Instant::now() + within;
    let read = |part: Vec<(String, Kind)>| {
        let caller = Caller::new(&scene, client.clone());
        async move {
            for (key, kind) in &part {
                while !object::read(&caller, key, *kind).await {
                    if Instant::now() > until {
                        return Err(format!(
                            "`{key}` cannot be read, although everything was repaired {within:?} \
                             ago"
                        ));
                    }
                    caller.breathe().await;
                }
            }
            Ok(())
        }
    };

    let parts = (0..READERS).map(|at| objects.iter().skip(at).step_by(READERS).cloned().collect());
    futures::future::try_join_all(parts.map(read)).await?;

    let caller = Caller::new(&scene, client.clone());
    while !scan::snapshot(&caller, "", ScanOptions::all(), loops::is_register).await {
        if Instant::now() > until {
            return Err(format!(
                "the whole store cannot be scanned, although everything was repaired {within:?} ago"
            ));
        }
        caller.breathe().await;
    }
    Ok(())
}
