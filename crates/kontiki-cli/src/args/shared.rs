//! Groups of arguments that several commands accept.

use clap::Args;

use crate::values::amounts;

/// Which keys: a prefix, or a range.
#[derive(Debug, Default, Args)]
pub struct RangeArgs {
    /// Only keys with this prefix
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["start", "end"])]
    pub prefix: Option<String>,
    /// First key (inclusive)
    #[arg(long, value_name = "KEY")]
    pub start: Option<String>,
    /// Last key (exclusive)
    #[arg(long, value_name = "KEY")]
    pub end: Option<String>,
}

/// Conditions of a write. All must hold, or nothing is written and the exit code is 1.
#[derive(Debug, Default, PartialEq, Eq, Args)]
#[command(
    next_help_heading = "Conditions (if one does not hold, nothing is written and the exit code is \
                         1)"
)]
pub struct ConditionArgs {
    /// Only if the key has no value
    #[arg(long, conflicts_with_all = ["if_exists", "if_version", "if_value"])]
    pub if_absent: bool,
    /// Only if the key has a value
    #[arg(long)]
    pub if_exists: bool,
    /// Only if the value was set by the write with this version
    #[arg(long, value_name = "VERSION", value_parser = amounts::count::<u64>)]
    pub if_version: Option<u64>,
    /// Only if the key has exactly this value
    // An option that is mistaken for the value only makes the condition fail.
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub if_value: Option<String>,
}
