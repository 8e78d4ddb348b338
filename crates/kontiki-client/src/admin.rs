//! The types for inspecting and changing a cluster's nodes, partitions and settings. The calls that
//! use them are methods of [`Client`](crate::Client).

pub use kontiki_observe::TRACE_TARGET;
pub use kontiki_tls::{Credentials, Issued};
pub use kontiki_types::check::{CheckedSpan, Finding};
pub use kontiki_types::lease::{Expiring, Listing};
pub use kontiki_types::namespace::{NamespaceChange, QuotaChange, Quotas};
pub use kontiki_types::partitioning::{
    BoundaryReason, Capacity, Figures, Hot, PartitionSettings, ReplicaReport, SettingsChange,
    SplitLimit,
};
pub use kontiki_types::problem::{Problem, Severity};
pub use kontiki_types::replication::Replication;
pub use kontiki_types::report::{CallReport, Millis, Stage, StageTime};
pub use kontiki_types::reshape::{Reshaped, Seal};
pub use kontiki_types::txn::TxnStatus;
pub use kontiki_types::{
    Change, ClusterId, Descriptor, Epoch, Incarnation, KeyRange, NamespaceId, NodeInfo, NodeState,
    PartitionId, PartitionMap, Replica, ReplicaId, Role, StoreId, key,
};

pub use crate::client::access::AccessChanged;
pub use crate::client::can_stop::StopCheck;
pub use crate::client::changes::{ChangesOptions, ChangesPage};
pub use crate::client::check::ReplicaCheck;
pub use crate::endpoint::status::{NodeStatus, PartitionStatus};
