//! Writes the rows of the audit log. A change to the system partition is written atomically with
//! its audit row. The row for a change to another partition is written afterwards, because a repair
//! must not wait for the system partition.

use std::sync::Arc;
use std::time::Duration;

use kontiki_raft::Group;
use kontiki_storage::system::access::{append_audit, last_audit_row};
use kontiki_types::access::AuditRow;
use kontiki_types::{Bytes, CallError, Condition, Op, PartitionId};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::cluster::system::system_write;
use crate::state::this_node::ThisNode;
use crate::transport::Peers;

/// The maximum number of audit rows that wait to be written to the system partition.
pub(crate) const WAITING_MAX: usize = 1024;
/// The timeout of one attempt to write a row.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between rounds of attempts.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// How often the row of a completed change may lose its number to a concurrent change.
const CONFLICTS_MAX: usize = 100;

/// Writes an administrative change made by `user`, together with its audit row. If a condition
/// fails, or a concurrent change takes the row's number, the error is transient, so that the caller
/// decides again.
pub(crate) async fn write(
    this: &ThisNode,
    system: &Group,
    row: (&str, &str),
    conditions: Vec<Condition<Bytes>>,
    ops: Vec<Op<Bytes>>,
) -> Result<(), CallError> {
    write_if(this, system, row, conditions, ops)
        .await?
        .then_some(())
        .ok_or_else(system_write::conflict)
}

/// Like [`write()`], for a change that has already taken effect. It takes the next number after a
/// conflict, because a caller that started again would find nothing left to change or to record.
pub(crate) async fn write_completed(
    this: &ThisNode,
    system: &Group,
    row: (&str, &str),
    ops: Vec<Op<Bytes>>,
) -> Result<(), CallError> {
    for _ in 0..CONFLICTS_MAX {
        if write_if(this, system, row, Vec::new(), ops.clone()).await? {
            return Ok(());
        }
    }
    Err(system_write::conflict())
}

async fn write_if(
    this: &ThisNode,
    system: &Group,
    (user, change): (&str, &str),
    mut conditions: Vec<Condition<Bytes>>,
    mut ops: Vec<Op<Bytes>>,
) -> Result<bool, CallError> {
    let reader = system.reader().clone();
    let number = this.disk.blocking(move || last_audit_row(&reader)).await?? + 1;
    let (is_next, row) = append_audit(&AuditRow {
        number,
        at_ms: this.wall_ms(),
        user: user.into(),
        change: change.into(),
    });
    conditions.push(is_next);
    ops.extend(row);

    let is_written = system_write::write_if(system, conditions, ops).await?;
    if is_written {
        tracing::info!(target: "kontiki::audit", user, "{change}");
    }
    Ok(is_written)
}

/// Writes an audit row without an accompanying change. This node must lead the system partition.
pub(crate) async fn record(this: &ThisNode, user: &str, change: &str) -> Result<(), CallError> {
    write_completed(
        this,
        &system_write::leading(&this.replicas, PartitionId::SYSTEM)?,
        (user, change),
        Vec::new(),
    )
    .await
}

/// Sends this node's queued audit rows to the system partition until the node stops. A row is
/// written twice if its acknowledgement is lost.
pub(crate) async fn run(
    this: ThisNode,
    peers: Arc<Peers>,
    mut rows: mpsc::Receiver<(String, String)>,
) {
    while let Some(row) = rows.recv().await {
        while !deliver(&this, &peers, &row).await {
            sleep(RETRY_AFTER).await;
        }
    }
}

async fn deliver(this: &ThisNode, peers: &Peers, row: &(String, String)) -> bool {
    if matches!(timeout(RECORD_TIMEOUT, record(this, &row.0, &row.1)).await, Ok(Ok(()))) {
        return true;
    }
    let holders = this.map.current().get(PartitionId::SYSTEM).map(|system| system.replicas.clone());
    for holder in holders.unwrap_or_default() {
        if holder.node != this.node
            && peers
                .record(this.own.identity(), holder.node, row.clone(), RECORD_TIMEOUT)
                .await
                .is_ok()
        {
            return true;
        }
    }
    false
}
