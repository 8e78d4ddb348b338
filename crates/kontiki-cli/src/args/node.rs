//! The command `node`.

use clap::Subcommand;

use crate::values::{self, NodeName};

/// What to do with nodes.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Show the nodes of the cluster: their addresses, what they hold, their target state
    List,
    /// Check that every partition keeps a caught-up majority while these nodes are stopped
    #[command(after_help = "\
        The exit code is 0 if the nodes can be stopped, 1 if they cannot, 2 for an unknown or \
        replaced node, and 3 if the cluster does not answer. The check reserves nothing: let \
        only one operator or script stop nodes at a time.")]
    CanStop {
        /// The node, such as 4, n4 or 10.0.0.4:7601; several if they are to stop together
        #[arg(value_parser = values::node_name, required = true, value_name = "NODE")]
        nodes: Vec<NodeName>,
        /// Wait until the nodes can be stopped
        #[arg(long)]
        wait: bool,
    },
    /// Move all replicas off a node, so that it can be switched off; the cluster serves meanwhile
    #[command(after_help = "\
        The node serves its replicas until they have moved. Once `kontiki node list` shows it as \
        gone, it holds nothing: stop its process. Its number is never reused. Refused if the \
        other nodes could not hold its replicas: add a node first, or keep fewer replicas \
        (kontiki replicas set).")]
    Decommission {
        /// The node, such as 4, n4 or 10.0.0.4:7601
        #[arg(value_parser = values::node_name)]
        node: NodeName,
        /// Wait until the node holds nothing, however long that takes
        #[arg(long)]
        wait: bool,
    },
    /// Remove a node that does not answer and will not return: its replicas are rebuilt on other
    /// nodes
    #[command(after_help = "\
        The node is excluded from the cluster at once, even if it returns. To switch off a node \
        that works, use `kontiki node decommission`. Refused if a partition would lose its last \
        majority: --force does not override that.")]
    Remove {
        /// The node, such as 4, n4 or 10.0.0.4:7601
        #[arg(value_parser = values::node_name)]
        node: NodeName,
        /// Remove the node even if it still answers
        #[arg(long)]
        force: bool,
    },
    /// Let a node that was decommissioned or removed return as a new node
    #[command(after_help = "\
        The server at the address moves its old data into a subdirectory of its data directory, \
        and joins as a new node with a new id: at once if it is running, and otherwise when it \
        is next started. A readmission is used once; `kontiki node remove` withdraws it.")]
    Readmit {
        /// The address of the former member, such as 10.0.0.4:7601, or its id
        #[arg(value_parser = values::node_name, value_name = "ADDRESS")]
        node: NodeName,
    },
}
