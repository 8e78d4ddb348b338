//! The arguments of `watch`, `lock` and `lease`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use kontiki::error::Reject;
use kontiki::{LeaseId, Mark, limits};

use super::shared::RangeArgs;
use crate::text::bare;
use crate::values::{amounts, millis};

/// Arguments of `watch`.
#[derive(Debug, Args)]
#[command(after_help = "\
    Without a key or a range, watches all keys. Prints a line for each write: its version, put, \
    deleted or expired, the key and the value. Ctrl-C prints the mark (resume token) for --after. \
    With --output json, a line of the type mark follows the writes that it covers.")]
pub struct WatchArgs {
    /// Only this key
    #[arg(conflicts_with_all = ["prefix", "start", "end"])]
    pub key: Option<String>,
    #[command(flatten)]
    pub range: RangeArgs,
    /// Print an initial snapshot of all rows, and a new one if the watch falls behind the retained
    /// history
    #[arg(long)]
    pub rows: bool,
    /// Resume after this mark (resume token) from an earlier watch of the same keys
    #[arg(long, value_name = "MARK", value_parser = mark)]
    pub after: Option<Mark>,
    /// Print no values
    #[arg(long)]
    pub keys_only: bool,
    /// Print in version order across all partitions, with whole transactions, as by default
    #[arg(long, conflicts_with = "unordered")]
    pub in_order: bool,
    /// Print each partition's writes without waiting for the others; only those of one key are in
    /// order
    #[arg(long)]
    pub unordered: bool,
}

/// Arguments of `lock`.
#[derive(Debug, Args)]
#[command(after_help = "\
    Exits with the command's exit code. The command finds the fencing token in \
    KONTIKI_LOCK_NUMBER; it increases from holder to holder. If the lock may be lost, the command \
    gets SIGTERM, then SIGKILL after --kill-after, and the exit code is 75. These signals reach \
    all processes that the command has started, and the lock is held until all of them have ended. \
    It is also held while kontiki is suspended. If kontiki is killed, the command is stopped in \
    the same way.")]
pub struct LockArgs {
    /// The name of the lock; its keys are stored under NAME/.lock/
    pub name: String,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
    /// How `kontiki locks` names this holder [default: HOST[PID]]
    #[arg(long, value_name = "TEXT")]
    pub label: Option<String>,
    /// TTL of the lock: how long it counts as held while the cluster does not answer
    #[arg(long, default_value = "10s", value_parser = ttl, value_name = "TIME")]
    pub ttl: Duration,
    /// Time between SIGTERM and SIGKILL; the next holder of a lost lock waits this much longer
    #[arg(long, default_value = "5s", value_parser = amounts::duration, value_name = "TIME")]
    pub kill_after: Duration,
    /// Give up after waiting this long, with exit code 1 [default: no limit]
    #[arg(long, value_parser = amounts::duration, value_name = "TIME")]
    pub wait: Option<Duration>,
    /// Give up at once if the lock is held, with exit code 1
    #[arg(long, conflicts_with = "wait")]
    pub no_wait: bool,
    /// Release the lock when the command itself ends, and leave the processes that it has started
    /// running
    #[arg(long)]
    pub only_command: bool,
}

/// What `lease` does.
#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// List the leases with their home key, TTL, remaining time and number of keys
    List,
    /// Show one lease with its keys
    Show {
        /// The lease, as lease list shows it
        #[arg(value_parser = lease)]
        id: LeaseId,
    },
    /// Revoke a lease now, and delete its keys; its holder finds out at its next renewal
    End {
        /// The lease, as lease list shows it
        #[arg(value_parser = lease)]
        id: LeaseId,
    },
}

/// Returns the reason for a rejection, without the surrounding text that describes it as an invalid
/// request.
pub(super) fn reason(reject: Reject) -> String {
    match reject {
        Reject::Invalid { reason } => reason,
        other => other.to_string(),
    }
}

fn mark(typed: &str) -> Result<Mark, String> {
    bare(typed).parse().map_err(reason)
}

fn lease(typed: &str) -> Result<LeaseId, String> {
    bare(typed).parse().map_err(reason)
}

/// Parses the TTL of a key or a lease.
pub fn ttl(typed: &str) -> Result<Duration, String> {
    let ttl = amounts::duration(typed)?;
    limits::check_ttl(millis(ttl)).map_err(reason)?;
    Ok(ttl)
}
