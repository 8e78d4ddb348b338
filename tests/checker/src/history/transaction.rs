//! Transactions that read and append to lists, and their export to Elle's `list-append` checker.

use std::io::{self, Write};

use serde::{Deserialize, Serialize};

use super::edn::{string, strings};

/// One operation of a transaction, with the key of its list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListOp {
    /// Appends an element that no other operation appends.
    Append(String, String),
    /// Reads the whole list. The elements are meaningful only if the transaction committed.
    Read(String, Vec<String>),
}

/// The outcome of a transaction, as far as its caller knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fate {
    /// It took effect between its start and its end.
    Committed,
    /// It never takes effect.
    Failed,
    /// It may take effect at any time after its start.
    Unknown,
}

/// One transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// Its operations, in order.
    pub ops: Vec<ListOp>,
    /// Its outcome.
    pub fate: Fate,
    /// When it began.
    pub start_us: u64,
    /// When its caller stopped waiting, or `start_us` if the caller never did.
    pub end_us: u64,
}

impl Transaction {
    /// Formats its operations in EDN. Read results are included only if `answered` is set.
    pub(crate) fn edn(&self, answered: bool) -> String {
        let ops = self.ops.iter().map(|op| match op {
            ListOp::Append(key, element) => {
                format!("[:append {} {}]", string(key), string(element))
            }
            ListOp::Read(key, elements) if answered => {
                format!("[:r {} [{}]]", string(key), strings(elements))
            }
            ListOp::Read(key, _) => format!("[:r {} nil]", string(key)),
        });
        format!("[{}]", ops.collect::<Vec<_>>().join(" "))
    }
}

/// Writes a history for Elle, one event per line. Each transaction is a separate process, because
/// real time already orders the transactions of one caller.
///
/// # Errors
/// If writing fails.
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
        writeln!(
            to,
            "{{:index {index}, :time {}, :type :{kind}, :process {process}, :f :txn, :value \
             {value}}}",
            at_us * 1000
        )?;
    }
    to.flush()
}
