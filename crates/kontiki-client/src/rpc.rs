//! The layer below [`Client`](crate::Client), with which Kontiki's nodes and tools call each other.
//! **Applications need none of it, and it may change in any release.**
//!
//! An [`Endpoint`] is one node, [`request`] defines the calls to it, and [`Rpc`] routes them
//! through a client.

pub use kontiki_types::command::Route;
pub use kontiki_types::pinned;

pub use crate::client::batch::batch_of;
pub use crate::client::changes::changes_options;
pub use crate::client::health;
pub use crate::client::rpc::{Rpc, embedded_client};
pub use crate::client::scan::scan_options;
pub use crate::client::watch::options::watch_options;
pub use crate::endpoint::cluster_change::{ClusterChange, Join, Joined};
pub use crate::endpoint::delivery::Delivery;
pub use crate::endpoint::interceptor::Interceptor;
pub use crate::endpoint::terms::{Destination, Terms};
pub use crate::endpoint::{
    Answer, Answers, Contact, EmbeddedNode, Endpoint, EndpointExt, Variant, request,
};
pub use crate::remote::Remote;
