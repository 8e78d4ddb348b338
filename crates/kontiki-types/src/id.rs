//! Identifiers. Each has its own type, so that they cannot be mixed up. No identifier is ever
//! reused.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident, $inner:ty, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl From<$inner> for $name {
            fn from(value: $inner) -> Self {
                Self(value)
            }
        }
    };
}

number_id!(
    /// Identifies a node, which is one process with one data directory. The cluster assigns ids
    /// from 1 and never reuses them.
    NodeId,
    u64,
    "n"
);
number_id!(
    /// Identifies a partition and the Raft group that replicates it. Ids start at 1, the system
    /// partition, and are never reused.
    PartitionId,
    u64,
    "p"
);
number_id!(
    /// Identifies a replica within its Raft group, and serves as openraft's node id. It is
    /// allocated from a counter in the partition's descriptor and never reused, even when a
    /// partition moves back to a node that it left. With reused ids, an old membership could form a
    /// second quorum.
    ReplicaId,
    u64,
    "r"
);
number_id!(
    /// Identifies a namespace, which is a named key space. 0 is the system namespace and 1 is
    /// `default`.
    NamespaceId,
    u32,
    "ns"
);

impl PartitionId {
    /// The partition that holds the partition map, the nodes and the cluster settings.
    pub const SYSTEM: Self = Self(1);
}

impl NamespaceId {
    /// The namespace of Kontiki's own keys: the partition map, the nodes and the settings. Users
    /// cannot address keys in it.
    pub const SYSTEM: Self = Self(0);
    /// The namespace that exists from the start.
    pub const DEFAULT: Self = Self(1);
}

macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub [u8; 16]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                // Formatted by hand for speed, because every response to a gRPC client contains
                // such an id.
                let mut text = [b'-'; 36];
                let places = (0..36).filter(|at| ![8, 13, 18, 23].contains(at));
                let digits = self.0.iter().flat_map(|byte| [byte >> 4, byte & 15]);
                for (at, digit) in places.zip(digits) {
                    text[at] = b"0123456789abcdef"[usize::from(digit)];
                }
                f.write_str(std::str::from_utf8(&text).map_err(|_| fmt::Error)?)
            }
        }

        impl $name {
            /// Parses the printed form: 32 hexadecimal digits, with optional dashes.
            pub fn parse(text: &str) -> Option<Self> {
                let digits: Vec<u32> = text.chars().filter(|c| *c != '-').map(|c| c.to_digit(16)).collect::<Option<_>>()?;
                let (pairs, rest) = digits.as_chunks::<2>();
                let bytes: Vec<u8> = pairs.iter().map(|[high, low]| (high << 4 | low) as u8).collect();
                if rest.is_empty() { bytes.try_into().ok().map(Self) } else { None }
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

uuid_id!(
    /// Identifies a cluster. Every peer message and every data directory carries this id, and a
    /// mismatch is rejected.
    ClusterId
);
uuid_id!(
    /// Identifies a data directory. The id is random, and is written when the directory is created.
    /// A wiped disk is a new store, and therefore a new node.
    StoreId
);

impl NodeId {
    /// Returns a threshold between 50% and 100% of `most`, derived from the node's id so that it
    /// differs between nodes. Replicas apply the same writes at the same time, so with equal
    /// thresholds all nodes would flush and compact at once, and a majority would be slow together.
    pub fn staggered(self, most: u64) -> u64 {
        // Fractional parts of multiples of the golden ratio stay far apart (Knuth, "Sorting and
        // Searching", 6.4).
        let part = self.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let half = most / 2;
        most - half + u64::try_from((u128::from(half) * u128::from(part)) >> 32).unwrap_or(half)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_print_with_their_prefix_and_uuid_shape() {
        assert_eq!(NodeId(3).to_string(), "n3");
        assert_eq!(PartitionId::SYSTEM.to_string(), "p1");
        let id = ClusterId([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]);
        assert_eq!(id.to_string(), "00010203-0405-0607-0809-0a0b0c0d0e0f");
        assert_eq!(ClusterId::parse(&id.to_string()), Some(id));
        for bad in [
            "",
            "0",
            "00010203-0405-0607-0809-0a0b0c0d0e0",
            "00010203-0405-0607-0809-0a0b0c0d0e0f0f",
            "x0010203-0405-0607-0809-0a0b0c0d0e0f",
        ] {
            assert_eq!(ClusterId::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn staggered_bounds_of_the_first_nodes_are_far_apart_and_within_their_half() {
        for most in [0, 1, 2, 1000, u64::MAX] {
            assert!(
                (1..100)
                    .all(|node| (most - most / 2..=most).contains(&NodeId(node).staggered(most))),
                "{most}"
            );
        }
        let mut bounds: Vec<u64> = (1..=5).map(|node| NodeId(node).staggered(1000)).collect();
        bounds.sort_unstable();
        assert!(bounds.windows(2).all(|two| two[1] - two[0] > 50), "{bounds:?}");
    }
}
