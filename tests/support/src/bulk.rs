//! Bulk data that a test writes in addition to its regular load, so that sending a snapshot takes a
//! while.

use kontiki_client::Client;
use kontiki_types::PartitionId;

use crate::load::groups;

/// The size of each value, in bytes.
pub const VALUE_BYTES: u64 = 1024 * 1024;

/// Large values in the first user partition, under keys that the regular load does not use.
#[derive(Clone, Copy, Debug)]
pub struct Bulk {
    values: u64,
}

impl Bulk {
    /// Writes `values` values.
    ///
    /// # Panics
    ///
    /// If a put fails.
    pub async fn put(client: &Client, values: u64) -> Self {
        for at in 0..values {
            client.put(key(at), noise(at + 1)).await.expect("put");
        }
        Self { values }
    }

    /// Returns the total size of the values.
    pub fn bytes(self) -> u64 {
        self.values * VALUE_BYTES
    }

    /// Returns the partition that holds the values.
    pub fn partition(self) -> PartitionId {
        PartitionId(groups()[0].partition)
    }

    /// Checks that all values are intact, and deletes them because the load's checker does not know
    /// them.
    ///
    /// # Panics
    ///
    /// If a value is missing or differs from what was written.
    pub async fn check_and_remove(self, client: &Client) {
        for at in 0..self.values {
            let found = client.get(key(at)).await.expect("get");
            assert!(
                found.is_some_and(|found| found.value == noise(at + 1)),
                "{} is not what was put",
                key(at)
            );
            client.delete(key(at)).await.expect("delete");
        }
    }
}

fn key(at: u64) -> String {
    format!("a/bulk/{at:03}")
}

/// Returns incompressible bytes (Marsaglia's xorshift).
fn noise(seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    // This crate is not optimised, and a chain of iterators would be much slower.
    let mut bytes = Vec::with_capacity(VALUE_BYTES as usize);
    while bytes.len() < VALUE_BYTES as usize {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes
}
