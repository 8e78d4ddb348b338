//! etcd's messages, generated from `proto/etcd` (`make generate`).

#![allow(missing_docs, clippy::all, reason = "generated; etcd documents them")]

pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
}

pub mod mvccpb {
    include!("generated/mvccpb.rs");
}

pub mod v3electionpb {
    include!("generated/v3electionpb.rs");
}

pub mod v3lockpb {
    include!("generated/v3lockpb.rs");
}

/// The descriptors of these messages, and of the implemented methods.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/etcd.bin");
