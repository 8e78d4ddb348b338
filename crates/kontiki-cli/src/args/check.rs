//! The arguments of `check`.

use clap::Args;
use kontiki::admin::PartitionId;

use crate::values;

/// Arguments of `check`.
#[derive(Debug, Args)]
#[command(after_help = "\
    The cluster serves meanwhile. A replica that differs from a majority is stopped, and keeps its \
    data. One that cannot be read is replaced. All namespaces are checked, and every voter of a \
    partition must answer. The exit code is 0 if nothing is wrong, 1 if a difference or damage was \
    found, and 3 if nothing was found but a partition could not be checked.")]
pub struct CheckArgs {
    /// Check only this partition, such as 3 or p3 [default: all]
    #[arg(long, value_name = "ID", value_parser = values::partition)]
    pub partition: Option<PartitionId>,
    /// Replace the replicas that differ from a majority, and so delete the writes that only they
    /// hold
    #[arg(long)]
    pub discard_diverged: bool,
}
