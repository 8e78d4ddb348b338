//! The command `namespace`, and the names and quotas that it accepts.

use clap::{Args, Subcommand};
use kontiki::admin::{NamespaceChange, QuotaChange, Quotas};
use kontiki::limits;
use kontiki::namespace::check_name;

use super::coordination::reason;
use crate::values::amounts;

/// What to do with namespaces.
#[derive(Debug, Subcommand)]
pub enum NamespaceCommand {
    /// Show the namespaces with their usage and quotas
    List,
    /// Create an empty namespace
    Create {
        #[command(flatten)]
        args: QuotaArgs,
        /// Create an etcd-compatible namespace, in a single partition; set its quotas afterwards
        #[arg(long, conflicts_with_all = ["bytes", "total_bytes", "reads", "writes", "weight"])]
        pinned: bool,
    },
    /// Change the quotas of a namespace
    Set(QuotaArgs),
    /// Rename a namespace; running clients are unaffected, except for etcd clients
    Rename {
        /// The namespace
        #[arg(value_parser = name)]
        name: String,
        /// Its new name: a-z 0-9 . _ -
        #[arg(value_parser = name)]
        to: String,
        /// Keep its former names as aliases
        #[arg(long)]
        keep: bool,
    },
    /// Refuse the callers of a namespace at once, and delete its keys after 24 hours
    Delete {
        /// The namespace
        #[arg(value_parser = name)]
        name: String,
        /// Delete its keys now, and free its name; this cannot be undone
        #[arg(long)]
        now: bool,
    },
    /// Undo the deletion of a namespace, within 24 hours
    Undelete {
        /// The namespace
        #[arg(value_parser = name)]
        name: String,
    },
}

/// Arguments of `namespace create` and `namespace set`.
#[derive(Debug, Args)]
pub struct QuotaArgs {
    /// The name: a-z 0-9 . _ -
    #[arg(value_parser = name)]
    name: String,
    /// Total size of keys and values at which puts are refused, such as 20GiB; or unlimited
    #[arg(long, value_name = "SIZE", value_parser = |typed: &str| limit(typed, amounts::bytes))]
    bytes: Option<u64>,
    /// For an etcd-compatible namespace: size of keys and values with their uncompacted history at
    /// which puts are refused, such as 8GiB; or unlimited
    #[arg(long, value_name = "SIZE", value_parser = |typed: &str| limit(typed, amounts::bytes))]
    total_bytes: Option<u64>,
    /// Reads per second in the whole cluster, or unlimited; a read counts once for each 4 KiB that
    /// it returns
    #[arg(long, value_name = "N", value_parser = rate)]
    reads: Option<u64>,
    /// Writes per second in the whole cluster, or unlimited; a write counts once for each KiB
    #[arg(long, value_name = "N", value_parser = rate)]
    writes: Option<u64>,
    /// The namespace's share of a busy node, relative to other namespaces; a new namespace has 1
    #[arg(
        long,
        value_name = "N",
        value_parser = amounts::within::<1, { limits::NAMESPACE_WEIGHT_MAX }>
    )]
    weight: Option<u32>,
}

/// Parses the name of a namespace.
pub fn name(typed: &str) -> Result<String, String> {
    check_name(typed.trim()).map_err(reason)?;
    Ok(typed.trim().to_owned())
}

fn limit(typed: &str, amount: fn(&str) -> Result<u64, String>) -> Result<u64, String> {
    if ["unlimited", "none", "off"].iter().any(|word| typed.trim().eq_ignore_ascii_case(word)) {
        return Ok(Quotas::UNLIMITED);
    }
    amount(typed).map_err(|why| format!("{why}, or unlimited"))
}

fn rate(typed: &str) -> Result<u64, String> {
    limit(typed, |typed| amounts::count(typed.trim().trim_end_matches("/s")))
}

impl QuotaArgs {
    fn quotas(&self) -> QuotaChange {
        let mut change = QuotaChange::default();
        change.bytes = self.bytes;
        change.reads = self.reads;
        change.writes = self.writes;
        change.weight = self.weight;
        change.total_bytes = self.total_bytes;
        change
    }
}

impl NamespaceCommand {
    /// Returns the change that the command requests, or `None` for `list`.
    pub fn change(self) -> Option<NamespaceChange> {
        Some(match self {
            Self::List => return None,
            Self::Create { args, pinned: true } => NamespaceChange::Pin { name: args.name },
            Self::Create { args, pinned: false } => {
                NamespaceChange::Create { quotas: args.quotas(), name: args.name }
            }
            Self::Set(args) => {
                NamespaceChange::SetQuotas { quotas: args.quotas(), name: args.name }
            }
            Self::Rename { name, to, keep } => NamespaceChange::Rename { name, to, keep },
            Self::Delete { name, now } => NamespaceChange::Delete { name, now },
            Self::Undelete { name } => NamespaceChange::Undelete { name },
        })
    }
}
