//! The header of a replica's state: everything except its rows. On disk it is two records, the
//! replica's identity and its applied position. In a snapshot it is sent as one message, before the
//! rows.

use bytes::Bytes;
use kontiki_types::{Descriptor, Fault, PartitionId, ReplicaId, Version, encoding};
use serde::de::DeserializeOwned;

use crate::schema::{self, Key};

/// The metadata of a replica as of some entry of its log. It excludes sessions and data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// The current descriptor.
    pub descriptor: Descriptor,
    /// The index of the last entry applied; 0 before the first (then `position` is `None`).
    pub applied_index: u64,
    /// The partition's version clock.
    pub clock: Version,
    /// The oldest version that may be read. Of older records, only those visible at this version
    /// are kept.
    pub horizon: Version,
    /// The Raft log position of the last entry applied. Opaque to this crate.
    pub position: Option<Bytes>,
    /// The last Raft membership applied. Opaque to this crate.
    pub membership: Option<Bytes>,
    /// Whether the partition has ever had a lease or a key with a TTL. If so, its state includes
    /// two more ranges of engine keys: one for the keys' deadlines and one for their leases.
    pub has_ends: bool,
}

/// A function that reads a record, from an engine or from an engine snapshot.
pub(super) type Get<'a> = &'a dyn Fn(&[u8]) -> Result<Option<Bytes>, Fault>;

/// The stored form of the applied position: index, clock, position (`None` before the first entry),
/// membership and horizon.
pub(super) type AppliedRecord<B> = (u64, Version, Option<B>, Option<B>, Version);

/// Encodes the value of a replica record.
pub(super) fn replica_record(descriptor: &Descriptor, replica: ReplicaId, out: &mut Vec<u8>) {
    encoding::encode_into(&(descriptor, replica), out);
}

/// Reads the descriptor and the replica id that this engine stores for a partition. Returns `None`
/// if it has no such replica.
pub(super) fn load_replica(
    get: Get<'_>,
    partition: PartitionId,
) -> Result<Option<(Descriptor, ReplicaId)>, Fault> {
    let key = Key::<&[u8]>::Replica { partition }.encode();
    let Some(stored) = get(&key)? else { return Ok(None) };
    decode_replica(&key, &stored).map(Some)
}

/// Decodes the descriptor and the replica id from a `Key::Replica` record.
pub(super) fn decode_replica(key: &[u8], stored: &[u8]) -> Result<(Descriptor, ReplicaId), Fault> {
    let (descriptor, replica): (Descriptor, ReplicaId) = schema::decode(key, stored)?;
    match Key::decode(key)? {
        Key::Replica { partition } if partition != descriptor.id => {
            Err(schema::corrupt(key, format!("it describes {}, not {partition}", descriptor.id)))
        }
        _ => Ok((descriptor, replica)),
    }
}

/// Reads a replica's `Key::Replica` and `Key::Applied` records. Returns `None` if there is no
/// replica.
pub(super) fn load(
    get: Get<'_>,
    partition: PartitionId,
) -> Result<Option<(Header, ReplicaId)>, Fault> {
    let Some((descriptor, replica)) = load_replica(get, partition)? else { return Ok(None) };
    let key = Key::<&[u8]>::Applied { partition }.encode();
    let stored = get(&key)?.ok_or_else(|| {
        schema::corrupt(&key, format!("{partition} has a replica here but no applied record"))
    })?;
    let applied = schema::decode(&key, &stored)?;
    Ok(Some((Header::new(descriptor, applied, has_expiry(get, partition)?), replica)))
}

/// Reads [`Header::has_ends`].
pub(super) fn has_expiry(get: Get<'_>, partition: PartitionId) -> Result<bool, Fault> {
    Ok(get(&Key::<&[u8]>::Led { partition }.encode())?.is_some())
}

/// Reads a record that holds one value; `None` if it is not there.
pub(super) fn load_value<T: DeserializeOwned>(
    get: Get<'_>,
    key: &Key<&[u8]>,
) -> Result<Option<T>, Fault> {
    let key = key.encode();
    get(&key)?.map(|stored| schema::decode(&key, &stored)).transpose()
}

impl Header {
    fn new(descriptor: Descriptor, applied: AppliedRecord<Bytes>, has_ends: bool) -> Self {
        let (applied_index, clock, position, membership, horizon) = applied;
        Self { descriptor, applied_index, clock, horizon, position, membership, has_ends }
    }

    /// Returns the fields that are stored in the `Key::Applied` record.
    pub(super) fn applied(&self) -> AppliedRecord<&Bytes> {
        (
            self.applied_index,
            self.clock,
            self.position.as_ref(),
            self.membership.as_ref(),
            self.horizon,
        )
    }

    /// Encodes the header for sending. If `has_ends` is set, the byte 1 is appended. Nodes below
    /// cluster level 7 reject such a header.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = encoding::encode(&(&self.descriptor, self.applied()));
        bytes.extend(self.has_ends.then_some(1));
        bytes
    }

    /// Reads what [`Header::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Result<Self, Fault> {
        let (decoded, has_expiry): (Result<(Descriptor, AppliedRecord<Bytes>), _>, _) =
            match (encoding::decode(bytes), bytes) {
                (Err(encoding::DecodeError::Trailing(1)), [before @ .., 1]) => {
                    (encoding::decode(before), true)
                }
                (decoded, _) => (decoded, false),
            };
        let (descriptor, applied) = decoded
            .map_err(|error| Fault::corrupt("the header of a snapshot", error.to_string()))?;
        Ok(Self::new(descriptor, applied, has_expiry))
    }
}
