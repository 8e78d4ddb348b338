//! Defines every call to a node that is not a method of [`Endpoint`](super::Endpoint): its
//! arguments, its reply and its [`Terms`].
//!
//! A new call needs an entry here, an arm in the client's `remote/requests.rs`, an arm in the
//! server's `local/requests.rs`, and the method of its gRPC service. These types are never sent
//! themselves.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_types::access::{AccessChange, AuditRow, Fingerprint, Refusals, Users};
use kontiki_types::check::{CheckedSpan, PageReply, PageRequest};
use kontiki_types::command::Route;
use kontiki_types::lease::{LeaseRef, LeaseStatus, Lifetimes, Listing, Ttl};
use kontiki_types::logins::{LoginChange, Logins};
use kontiki_types::namespace::{NamespaceChange, NamespaceList, Selection, UsageQuery, Usages};
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::problem::NodeProblems;
use kontiki_types::replication::Replication;
use kontiki_types::report::CallReport;
use kontiki_types::reshape::{Bound, ReshapeStep, Reshaped};
use kontiki_types::txn::{StepReply, TurnRequest, TxnStatus, TxnStep};
use kontiki_types::{
    Bytes, CallError, Fault, KeyRange, NamespaceId, NodeId, PartitionId, PartitionMap, Reply,
    SessionId, Version,
};

use super::Answers;
use super::cluster_change::{ClusterChange, Joined};
use super::status::NodeStatus;
use super::terms::Destination::{self, Leader, Near, Node, Routed};
use super::terms::Terms;

/// The leader of the system partition.
const SYSTEM: Destination = Leader(PartitionId::SYSTEM);

/// Extra time for an attempt to split or merge, which takes about a dozen round trips between
/// nodes. A retry would find the work done, and report that it has changed nothing.
const REPARTITION_ALLOWANCE: Duration = Duration::from_secs(4);

/// A request that knows the type of its reply.
pub trait TypedRequest: Into<Request> + 'static {
    /// What the node answers.
    type Reply: Send + 'static;

    /// Extracts the reply, or fails if the response belongs to another kind of request.
    fn reply(response: Response) -> Result<Self::Reply, CallError>;
}

/// Defines a struct for each entry `Name { arguments } -> Reply = terms;`, and the variants of that
/// name in `Request` and `Response`.
macro_rules! requests {
    (@struct $(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Debug)]
        pub struct $name;
    };
    (@struct $(#[$doc:meta])* $name:ident { $($field:ident: $type:ty),+ }) => {
        $(#[$doc])*
        #[derive(Clone, Debug)]
        #[allow(missing_docs, reason = "the request's own comment explains its arguments")]
        pub struct $name { $(pub $field: $type),+ }
    };
    ($(
        $(#[$doc:meta])*
        $name:ident $({ $($field:ident: $type:ty),+ })? -> $reply:ty = $terms:expr;
    )+) => {
        /// Any request.
        #[derive(Clone, Debug)]
        #[allow(clippy::large_enum_variant, reason = "requests are rare, and never stored")]
        pub enum Request { $($(#[$doc])* $name($name),)+ }

        /// The response to the [`Request`] of the same name.
        #[allow(clippy::large_enum_variant, reason = "responses are rare, and never stored")]
        pub enum Response { $($(#[$doc])* $name($reply),)+ }

        impl Request {
            /// Returns where the request goes, what it is called, and whether it may be applied.
            #[allow(unused_variables, reason = "the terms may use any argument")]
            pub fn terms(&self) -> Terms {
                match self { $(Self::$name($name { $($($field),+)? }) => $terms,)+ }
            }
        }

        $(
            requests!(@struct $(#[$doc])* $name $({ $($field: $type),+ })?);

            impl From<$name> for Request {
                fn from(request: $name) -> Self {
                    Self::$name(request)
                }
            }

            impl TypedRequest for $name {
                type Reply = $reply;

                fn reply(response: Response) -> Result<$reply, CallError> {
                    match response {
                        Response::$name(reply) => Ok(reply),
                        _ => Err(mismatch(stringify!($name))),
                    }
                }
            }
        )+
    };
}

fn mismatch(request: &str) -> CallError {
    Fault::Invariant(format!("{request} was answered with another kind of response")).into()
}

requests! {
    // What a node knows.

    /// Returns the node's copy of the partition map. It is empty while the cluster is being
    /// created.
    GetMap -> PartitionMap = Terms::immediate(Node);

    /// Streams the node's copy of the partition map, immediately and after each change.
    FollowMap -> Answers<PartitionMap> = Terms::immediate(Node);

    /// Returns the node's current status.
    GetStatus -> NodeStatus = Terms::immediate(Node);

    /// Returns whether the node is ready. It needs no permission.
    GetHealth -> bool = Terms::immediate(Node);

    /// Returns the problems that only the node itself can see.
    GetProblems -> NodeProblems = Terms::immediate(Node);

    /// Returns the id of the node that responds, and its most recent slow calls.
    GetSlowCalls -> (NodeId, Vec<CallReport>) = Terms::immediate(Node);

    // Sessions, clocks and transactions.

    /// Opens a session in the partition. A retry is harmless, because it only opens another
    /// session.
    OpenSession { route: Route } -> SessionId = Terms::repeatable("open_session", Routed(*route));

    /// Advances the partition's clock to at least `to`, and returns the clock (leader only).
    AdvanceClock { route: Route, to: Version } -> Version
        = Terms::repeatable("advance_clock", Routed(*route));

    /// Applies one step of a two-phase commit for another node (leader only). With `waits`, the
    /// step may wait for locks.
    ApplyTxnStep { route: Route, step: TxnStep, waits: bool } -> StepReply
        = Terms::applying("txn_step", Routed(*route));

    /// Ends the turns that one run of a transaction holds on the keys.
    EndTurns { route: Route, keys: Vec<Bytes>, turn: TurnRequest } -> ()
        = Terms::immediate(Routed(*route));

    /// Lists the transactions in progress in the partitions that the node leads.
    ListTransactions -> Vec<TxnStatus> = Terms::immediate(Node);

    // Leases and TTLs.

    /// Renews leases, or with `only_look` just queries them. Returns the TTL of each in ms, or 0 if
    /// the lease no longer exists (leader only).
    RenewLeases { route: Route, leases: Vec<LeaseRef>, only_look: bool } -> Vec<u64>
        = Terms::repeatable("renew", Routed(*route));

    /// Returns one page of a namespace's leases that the partition knows, with user keys.
    ListLeases { route: Route, namespace: NamespaceId, listing: Listing } -> Vec<LeaseStatus>
        = Terms::repeatable("leases", Leader(route.partition));

    /// Returns when an internal key expires, or `None` if it does not exist (leader only).
    GetTtl { route: Route, key: Bytes } -> Option<Ttl> = Terms::repeatable("read", Routed(*route));

    /// Returns one page of the keys that have a TTL or a lease at version `at`, as user keys.
    ListLifetimes { route: Route, range: KeyRange, at: Version } -> Lifetimes
        = Terms::repeatable("scan", Routed(*route));

    // Members and replicas.

    /// Transfers the leadership of a partition to another node.
    TransferLeader { partition: PartitionId, to: NodeId } -> ()
        = Terms::repeatable("transfer_leader", Leader(*partition));

    /// Changes the nodes of the cluster or the replicas of a partition. Only a join returns a
    /// value. It is served below the floor, which a cluster reaches only once its dead members are
    /// removed and those that have moved are found.
    ChangeCluster { change: ClusterChange } -> Option<Joined>
        = Terms::repeatable("change_cluster", Leader(change.partition()))
            .below_floor()
            .ending_at_rejection();

    /// Readmits the former member at this address.
    Readmit { addr: String } -> () = Terms::applying("membership", SYSTEM);

    /// Returns the readmitted addresses at which no node has joined yet.
    ListReadmissions -> Vec<String> = Terms::repeatable("membership", SYSTEM);

    /// Returns the replication factors.
    GetReplication -> Replication = Terms::repeatable("membership", SYSTEM);

    /// Changes the replication factor of a namespace, or of the cluster if none is named. Without
    /// `replicas`, the namespace inherits the cluster's factor.
    SetReplicas { namespace: Option<String>, replicas: Option<u32> } -> ()
        = Terms::applying("membership", SYSTEM);

    /// Compares the replicas of one span, which begins at the position `from`. With
    /// `discard_diverged`, those that differ from a majority are replaced.
    CheckSpan { route: Route, from: Bytes, discard_diverged: bool } -> CheckedSpan
        = Terms::repeatable("check", Leader(route.partition));

    /// Returns the digest of one page of a replica's data to the partition's leader.
    CheckPage { page: PageRequest } -> PageReply = Terms::repeatable("check", Node);

    // Splits and merges.

    /// Splits or merges partitions at a key. Does nothing if the boundaries are already as
    /// requested.
    ChangeBoundary { bound: Bound, at: Bytes } -> Reshaped
        = Terms::repeatable("reshape", SYSTEM).allowing(REPARTITION_ALLOWANCE);

    /// Changes the settings for automatic splits and merges, and returns the resulting settings.
    ChangeSettings { change: SettingsChange } -> PartitionSettings
        = Terms::repeatable("partition_settings", SYSTEM);

    /// Returns reports on the node's replicas. The leader of the system partition uses `settings`
    /// to pass the current settings to the node.
    GetReports { settings: Option<PartitionSettings> } -> Vec<ReplicaReport>
        = Terms::immediate(Node);

    /// Runs one step of a split or merge, at the request of the system partition's leader.
    ApplyReshapeStep { partition: PartitionId, step: ReshapeStep } -> Reply
        = Terms::applying("reshape_step", Leader(*partition)).ending_at_rejection();

    // Namespaces.

    /// Returns the current namespaces.
    ListNamespaces { selection: Selection } -> NamespaceList
        = Terms::repeatable("namespaces", SYSTEM);

    /// Like [`ChangeAccess`], but changes a namespace.
    ChangeNamespace { change: NamespaceChange, after: u64 } -> u64
        = Terms::applying("change_namespace", SYSTEM);

    /// Returns the resource usage of namespaces, as measured on the node.
    GetUsages { query: UsageQuery } -> Usages = Terms::repeatable("usages", Node);

    // Access control.

    /// Returns the current access rules.
    GetUsers { with_users: bool } -> Users = Terms::repeatable("users", SYSTEM);

    /// Changes the access rules, unless an identical change was made since their version `after`.
    /// Returns the version that contains the change.
    ChangeAccess { change: AccessChange, after: u64 } -> u64
        = Terms::applying("change_access", SYSTEM);

    /// Returns etcd's accounts and roles. A caller without the admin permission learns only whether
    /// etcd's authentication is enabled.
    GetLogins -> Logins = Terms::repeatable("users", SYSTEM);

    /// Like [`ChangeAccess`], but changes etcd's accounts and roles.
    ChangeLogins { change: LoginChange, after: u64 } -> u64
        = Terms::applying("change_access", SYSTEM);

    /// Waits until the node enforces the given version of the access rules, and would still do so
    /// after a restart.
    AwaitRules { version: u64 } -> () = Terms::repeatable("await_rules", Node);

    /// Checks that the caller may write every key of a range.
    CheckWrite { range: KeyRange } -> () = Terms::immediate(Near(range.start.clone()));

    /// Returns the fingerprints of the certificate keys that were revoked because their nodes were
    /// removed. Requires the admin permission.
    GetRevokedKeys -> BTreeMap<Fingerprint, NodeId> = Terms::repeatable("revoked_keys", SYSTEM);

    /// Returns the requests that the node has denied.
    GetRefusals -> Refusals = Terms::immediate(Node);

    /// Streams the audit log entries numbered above `after`. With `follow`, continues with new
    /// entries.
    ReadAudit { after: u64, follow: bool } -> Answers<AuditRow>
        = Terms::repeatable("audit", SYSTEM);
}
