//! The requests and responses of [`Endpoint::handle`](super::Endpoint::handle). A new kind of call
//! needs a variant in the request enum and in the response enum, and a match arm in `Remote` and in
//! the server's `Local`. Neither enum is sent over the network: `Remote` maps each variant to a
//! gRPC call.

use kontiki_types::check::{CheckCall, CheckReply};
use kontiki_types::logins::{LoginChange, Logins};
use kontiki_types::problem::NodeProblems;
use kontiki_types::replication::Replication;
use kontiki_types::report::CallReport;
use kontiki_types::{CallError, Fault, NodeId};

/// A request to one node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum NodeRequest {
    /// A request of a replica check.
    Check(CheckCall),
    /// Asks for the node's most recent slow calls.
    SlowCalls,
    /// Asks for the problems that only the node itself can see.
    Problems,
    /// Asks whether the node is ready. It needs no permission.
    Health,
    /// Readmits the former member at this address. Only the system partition's leader serves this
    /// and the following requests.
    Readmit(String),
    /// Asks for the readmitted addresses.
    Readmissions,
    /// Asks for the replication factors.
    Replication,
    /// Changes a replication factor.
    SetReplicas {
        /// The name of the namespace, or `None` for the cluster.
        namespace: Option<String>,
        /// The new factor, or `None` to let the namespace inherit the cluster's factor.
        replicas: Option<u32>,
    },
    /// Asks for etcd's accounts and roles.
    Logins,
    /// Changes etcd's accounts and roles, unless the same change was made after the given version
    /// of the access rules.
    ChangeLogins(Box<LoginChange>, u64),
}

/// The response to the [`NodeRequest`] of the same name.
#[derive(Debug)]
#[non_exhaustive]
pub enum NodeResponse {
    /// The reply to a request of a replica check.
    Check(CheckReply),
    /// The id of the node that responds, and its most recent slow calls.
    SlowCalls(NodeId, Vec<CallReport>),
    /// The node's own problems.
    Problems(NodeProblems),
    /// Whether the node is ready.
    Health(bool),
    /// The readmitted addresses at which no node has joined yet.
    Readmissions(Vec<String>),
    /// The replication factors.
    Replication(Replication),
    /// etcd's accounts and roles, as far as the caller may see them.
    Logins(Box<Logins>),
    /// The version of the access rules that contains the change.
    ChangeLogins(u64),
    /// The response to a request that only changes something.
    Done,
}

impl NodeRequest {
    /// Returns the error of an endpoint that does not implement this request.
    pub fn unsupported(&self) -> CallError {
        CallError::unavailable(match self {
            Self::Check(_) => "this node does not support replica checks",
            Self::SlowCalls => "this node records no slow calls",
            Self::Problems => "this node lists no problems",
            Self::Health => "this node does not report its health",
            Self::Readmit(_) | Self::Readmissions => "this node does not support readmission",
            Self::Replication | Self::SetReplicas { .. } => {
                "this node cannot change the number of replicas"
            }
            Self::Logins | Self::ChangeLogins(..) => {
                "this node does not support etcd's users and roles"
            }
        })
    }
}

impl NodeResponse {
    /// Returns the error for a response that belongs to another kind of request.
    pub(crate) fn unexpected(&self) -> CallError {
        Fault::Invariant(format!("the response type does not match the request: {self:?}")).into()
    }
}
