//! The messages between the sender and the receiver of a snapshot. The header is the envelope's
//! payload, and the rows of a chunk are its attachment. The payload's first byte is the encoding's
//! format.

use bytes::Bytes;
use kontiki_types::encoding;
use serde::{Deserialize, Serialize};

use crate::base::codec::{self, WireLogId, WireVote};
use crate::base::transport::TransportError;

/// What errors call these messages.
pub(crate) const MESSAGE: &str = "a message about a snapshot";

/// Identifies the transfer of one snapshot of a replica to a target. The sender chooses the id,
/// which is only compared for equality.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct TransferId {
    /// Distinguishes the starts (incarnations) of the sender's node.
    pub(crate) start: u64,
    /// `term`, `leader` and `index` form the snapshot's log position. Two snapshots of a replica
    /// have the same position only if they hold the same state.
    pub(crate) term: u64,
    pub(crate) leader: u64,
    pub(crate) index: u64,
    /// The sender's sequence number for the engine snapshot that it reads from.
    pub(crate) view: u64,
}

/// A message from the sender.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Up {
    /// Offers a snapshot.
    Offer {
        id: TransferId,
        vote: WireVote,
        last: WireLogId,
        /// As `codec::encode_stored_membership` encodes it.
        membership: Bytes,
        header: Bytes,
        must_restart: bool,
    },
    /// All rows of a sub-range. The rows are sent as the attachment.
    Chunk { number: u64, from: Bytes, to: Bytes, crc: u32 },
    /// All chunks have been sent.
    Finish { totals: Totals },
}

/// A message from the receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Down {
    /// The sender should continue with chunk `next`, which begins at `from`.
    Accept { next: u64, from: Bytes },
    /// The snapshot is not needed, because its entries are already applied or in the receiver's
    /// log.
    Have { vote: WireVote },
    /// The sender is no longer the leader.
    HigherVote { vote: WireVote },
    /// Too many transfers are already running. The sender should retry later.
    Busy,
    /// The snapshot is refused for the given reason.
    Refused { why: String },
    /// The receiver has verified and stored the chunk.
    Ack { number: u64 },
    /// All chunks have arrived, and the installation is in progress.
    Installing,
    /// The snapshot is installed.
    Installed { vote: WireVote },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) chunks: u64,
    pub(crate) rows: u64,
    /// The total size of the chunks in bytes.
    pub(crate) bytes: u64,
    /// A CRC over the CRCs of the chunks, in order.
    pub(crate) digest: u32,
}

impl Totals {
    /// Returns the totals with one more chunk added.
    pub(crate) fn plus(self, rows: u64, bytes: u64, crc: u32) -> Self {
        let mut digest = crc32fast::Hasher::new_with_initial(self.digest);
        digest.update(&crc.to_le_bytes());
        Self {
            chunks: self.chunks + 1,
            rows: self.rows + rows,
            bytes: self.bytes + bytes,
            digest: digest.finalize(),
        }
    }
}

/// Returns the CRC of a chunk. It covers the chunk's number, key range and rows, so that none of
/// them can be swapped undetected.
pub(crate) fn chunk_crc(number: u64, from: &[u8], to: &[u8], rows: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&number.to_le_bytes());
    for bound in [from, to] {
        crc.update(&(bound.len() as u64).to_le_bytes());
        crc.update(bound);
    }
    crc.update(rows);
    crc.finalize()
}

impl Up {
    pub(crate) fn encode(&self) -> Bytes {
        encoding::encode(self).into()
    }

    pub(crate) fn decode(payload: &[u8]) -> Result<Self, TransportError> {
        codec::parse(MESSAGE, payload)
    }
}

impl Down {
    pub(crate) fn encode(&self) -> Bytes {
        encoding::encode(self).into()
    }

    pub(crate) fn decode(payload: &[u8]) -> Result<Self, TransportError> {
        codec::parse(MESSAGE, payload)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::type_config::{LeaderId, LogId, StoredMembership, Vote};

    #[test]
    fn messages_round_trip_and_junk_is_refused() {
        let leader_id = LeaderId { term: 3, node_id: 2 };
        let vote = WireVote::from(&Vote { leader_id, committed: true });
        let last = LogId { leader_id, index: 9 };
        let id = TransferId { start: 1, term: 3, leader: 2, index: 9, view: 4 };
        let membership =
            StoredMembership::new(Some(last), crate::base::type_config::Membership::default());
        let (last, membership) =
            (WireLogId::from(&last), codec::encode_stored_membership(&membership));
        let totals = Totals::default().plus(3, 100, 7).plus(1, 10, 8);
        let ups = [
            Up::Offer { id, vote, last, membership, header: "header".into(), must_restart: true },
            Up::Chunk { number: 5, from: "a".into(), to: "b".into(), crc: 77 },
            Up::Finish { totals },
        ];

        for up in ups {
            assert_eq!(Up::decode(&up.encode()), Ok(up));
        }

        let downs = [
            Down::Accept { next: 5, from: "a".into() },
            Down::Have { vote },
            Down::HigherVote { vote },
            Down::Busy,
            Down::Refused { why: "full".into() },
            Down::Ack { number: 5 },
            Down::Installing,
            Down::Installed { vote },
        ];

        for down in downs {
            assert_eq!(Down::decode(&down.encode()), Ok(down));
        }

        assert!(Up::decode(b"\x01junk").is_err() && Down::decode(b"").is_err());
        assert_eq!((totals.chunks, totals.rows, totals.bytes), (2, 4, 110));
        assert_ne!(
            totals.digest,
            Totals::default().plus(1, 10, 8).plus(3, 100, 7).digest,
            "order counts"
        );
    }

    #[test]
    fn a_chunks_crc_covers_its_place_too() {
        let good = chunk_crc(1, b"a", b"b", b"rows");
        for other in [
            chunk_crc(2, b"a", b"b", b"rows"),
            chunk_crc(1, b"ab", b"", b"rows"),
            chunk_crc(1, b"a", b"b", b"rowz"),
        ] {
            assert_ne!(good, other);
        }
    }
}
