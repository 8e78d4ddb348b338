//! The arguments of `add`.

use std::time::Duration;

use clap::Args;
use kontiki::Increment;

use super::shared::ConditionArgs;
use crate::failure::Failure;
use crate::text::bare;

/// Arguments of `add`.
#[derive(Debug, Args)]
#[command(after_help = "\
    A counter is a signed 64-bit integer, stored as decimal text. An absent key counts as 0. The \
    exit code is 1 if the result would be below --min or above --max, and 2 if it would overflow \
    or the key holds something else. Nothing is written in these cases.")]
pub struct AddArgs {
    /// The key
    pub key: String,
    /// The amount to add, which may be negative
    #[arg(default_value = "1", value_parser = integer)]
    pub amount: i64,
    /// Refuse if the result would be below this number
    #[arg(long, value_name = "NUMBER", value_parser = integer, allow_negative_numbers = true)]
    pub min: Option<i64>,
    /// Refuse if the result would be above this number
    #[arg(long, value_name = "NUMBER", value_parser = integer, allow_negative_numbers = true)]
    pub max: Option<i64>,
    /// The TTL of the key if this add creates it: 500ms to 366d. An existing key keeps its TTL or
    /// lease
    #[arg(long, value_name = "TIME", value_parser = super::coordination::ttl)]
    pub ttl: Option<Duration>,
    /// Write even to part of a typed table with indexes, whose lookups then fail until the
    /// application upgrades it
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub conditions: ConditionArgs,
}

impl AddArgs {
    pub(super) fn increment(&self) -> Result<Increment, Failure> {
        if let Some((min, max)) = self.min.zip(self.max).filter(|(min, max)| min > max) {
            return Err(Failure::usage(format!(
                "--min {min} is above --max {max}; swap or change them"
            )));
        }
        let mut increment = Increment::by(self.amount);
        increment.min = self.min;
        increment.max = self.max;
        Ok(self.ttl.map_or(increment, |ttl| increment.ttl(ttl)))
    }
}

fn integer(typed: &str) -> Result<i64, String> {
    bare(typed)
        .parse()
        .map_err(|_| format!("give a whole number from {} to {}", i64::MIN, i64::MAX))
}
