//! Transactions that read and append to lists, and their form for Elle's `list-append` checker.

use std::io::{self, Write};

use serde::{Deserialize, Serialize};

use super::edn::{string, strings};

/// One operation of a transaction, with the key of its list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListOp {
    /// Appends an element that no other operation appends.
    Append(String, String),
    /// Reads the whole list. The elements count only if the transaction has committed.
    Read(String, Vec<String>),
}

/// How a transaction has ended, as far as its caller knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fate {
    /// It took effect between its start and its end.
    Committed,
    /// It never does.
    Failed,
    /// It may, at any time after its start.
    Unknown,
}

/// One transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// Its operations, in order.
    pub ops: Vec<ListOp>,
    /// How it has ended.
    pub fate: Fate,
    /// When it was called, us.
    pub start_us: u64,
    /// When its caller stopped waiting, us; the start, if it never has.
    pub end_us: u64,
}

impl Transaction {
    /// Its operations in EDN; with what was read only if `answered`.
    pub(crate) fn edn(&self, answered: bool) -> String {
        let ops = self.ops.iter().map(|op| match op {
            ListOp::Append(key, element) => format!("[:append {} {}]", string(key), string(element)),
            ListOp::Read(key, elements) if answered => format!("[:r {} [{}]]", string(key), strings(elements)),
            ListOp::Read(key, _) => format!("[:r {} nil]", string(key)),
        });
        format!("[{}]", ops.collect::<Vec<_>>().join(" "))
    }
}

/// Writes a history, one event per line. Each transaction is a process of its own: real time orders those of one caller.
///
/// # Errors
/// What the writer says.
pub fn write_elle(mut to: impl Write, history: &[Transaction]) -> io::Result<()> {
    let mut events = Vec::new();
    for (process, txn) in history.iter().enumerate() {
        let end = match txn.fate {
            Fate::Committed => "ok",
            Fate::Failed => "fail",
            Fate::Unknown => "info",
        };
        events.extend([(txn.start_us, process, "invoke"), (txn.end_us, process, end)]);
    }
    events.sort_by_key(|(at_us, ..)| *at_us);
    for (index, (at_us, process, kind)) in events.into_iter().enumerate() {
        let value = history[process].edn(kind == "ok");
        writeln!(to, "{{:index {index}, :time {}, :type :{kind}, :process {process}, :f :txn, :value {value}}}", at_us * 1000)?;
    }
    to.flush()
}
