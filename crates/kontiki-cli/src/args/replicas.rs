//! The command `replicas`.

use clap::Subcommand;

use crate::failure::Failure;
use crate::values::amounts;

/// How to change the number of replicas.
#[derive(Debug, Subcommand)]
pub enum ReplicasCommand {
    /// Set the number of replicas of the cluster, or with --namespace of one namespace; the cluster
    /// serves meanwhile
    Set {
        /// 1, 3, 5 or 7. With fewer nodes, the missing replicas are added when nodes join
        #[arg(value_parser = amounts::count::<u32>, value_name = "N")]
        replicas: u32,
        /// Wait until the partitions have that many replicas, however long that takes
        #[arg(long)]
        wait: bool,
    },
    /// Return the namespace of --namespace to the cluster's number of replicas
    Inherit {
        /// Wait until the partitions have that many replicas, however long that takes
        #[arg(long)]
        wait: bool,
    },
}

/// A validated change of the number of replicas.
#[derive(Debug, PartialEq, Eq)]
pub struct ReplicasChange {
    /// The new number of replicas, or `None` to inherit the cluster's number.
    pub replicas: Option<u32>,
    /// Whether to wait until the partitions have that many replicas.
    pub wait: bool,
}

impl ReplicasCommand {
    /// Validates the command against the namespace that was named, if any.
    pub fn checked(self, namespace: Option<&str>) -> Result<ReplicasChange, Failure> {
        match self {
            Self::Set { replicas, wait } => Ok(ReplicasChange { replicas: Some(replicas), wait }),
            Self::Inherit { wait } if namespace.is_some() => {
                Ok(ReplicasChange { replicas: None, wait })
            }
            Self::Inherit { .. } => Err(Failure::usage(
                "only a namespace inherits the number of replicas; give --namespace NAME",
            )),
        }
    }
}
