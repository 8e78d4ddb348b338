//! Replica checks, which compare the replicas of a partition span by span
//! (`docs/internals/design/checks.md`).
//!
//! A *position* is a key of the storage engine, and is opaque outside `kontiki-storage`. As the
//! start of a span, the empty position means the start of the partition. As the end of a span, it
//! means the end of the partition.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::id::{PartitionId, ReplicaId};
use crate::partition::{Descriptor, Epoch, Replica, Role};

/// The value of [`CheckState::done_ppm`] for a complete round.
pub const ROUND_PPM: u32 = 1_000_000;

/// How a diverged replica answers a check. The fault in its status contains the same words. Nodes
/// of 0.1.14 recognise divergence by them, so they must not change.
pub const DIVERGED: &str = "it has diverged from the majority";
/// How the encoding of [`Unreadable::MalformedRecord`] begins.
const MALFORMED_RECORD: &str = "a record is wrong; ";

/// The log entries of a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "`Command` holds it in a box")]
pub enum CheckCommand {
    /// Makes each replica keep an engine snapshot of its state as of this entry. The reply is
    /// `Reply::CheckBegun`. Rejected while a replica that an earlier check found to differ is still
    /// waiting to be removed.
    Begin,
    /// Stores the result, and releases the engine snapshots that `Begin` took. The replicas listed
    /// in `Finding::replaced` stop. Rejected if another check has begun, or if the descriptor has
    /// changed.
    End {
        /// The epoch of the descriptor whose replicas were compared.
        epoch: Epoch,
        /// The check's progress and result, to be stored.
        state: CheckState,
    },
}

/// The progress and the result of a partition's checks. It is replicated, so a new leader continues
/// where the last one stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CheckState {
    /// The log index of the newest [`CheckCommand::Begin`].
    pub begun: u64,
    /// The position at which the current round continues. A round covers the whole partition once.
    pub next: Bytes,
    /// The estimated share of the round that is done, in parts per million.
    pub done_ppm: u32,
    /// When the current round started, in ms since the Unix epoch.
    pub started_ms: u64,
    /// When the last complete round started, or 0 if there was none.
    pub completed_ms: u64,
    /// The newest finding (a difference or damage that a check found), and the position at which
    /// its span begins. The finding is kept until the replicas that it stopped have been replaced
    /// and a later check finds no problem at that position.
    pub finding: Option<(Finding, Bytes)>,
}

impl CheckState {
    /// Returns whether a check has stopped this replica so that it can be replaced.
    pub fn stops(&self, replica: ReplicaId) -> bool {
        self.finding.as_ref().is_some_and(|(finding, _)| {
            finding.replaced.iter().any(|replaced| replaced.id == replica)
        })
    }

    /// Returns the replicas that a check has stopped, and whose removal has not begun yet.
    pub fn to_remove(&self, descriptor: &Descriptor) -> Vec<ReplicaId> {
        let voters = descriptor.replicas.iter().filter(|replica| replica.role == Role::Voter);
        voters.map(|replica| replica.id).filter(|id| self.stops(*id)).collect()
    }
}

/// A difference between the replicas of a partition, or damage to one of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Finding {
    /// When it was found, in ms since the Unix epoch, or 0 if that is not known.
    pub at_ms: u64,
    /// A description of the problem. It contains no keys and no values.
    pub detail: String,
    /// A description of the span in which the problem was found. It may contain keys.
    pub span: String,
    /// The replicas that were stopped in order to be replaced. Empty if no majority agrees, or if
    /// one has diverged.
    pub replaced: Vec<Replica>,
    /// The replicas that differ from a majority, and may hold the only copy of some writes. They
    /// stay stopped with their data until a check is told to discard it. Such a finding is returned
    /// to the caller, but never stored.
    #[serde(skip)]
    pub diverged: Vec<Replica>,
}

/// The result of comparing the replicas of a partition in one span of its keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckedSpan {
    /// The partition.
    pub partition: PartitionId,
    /// The number of replicas that were compared. If there is only one, its data is just read,
    /// which verifies its checksums.
    pub replicas: u32,
    /// The number of records that were equal on all replicas, including old versions and metadata.
    pub records: u64,
    /// The uncompressed size of the records counted in `records`, in bytes.
    pub bytes: u64,
    /// What is wrong at the end of the span, if anything.
    pub finding: Option<Finding>,
    /// The position of the partition's next span. Empty after its last span.
    pub next: Bytes,
}

impl CheckedSpan {
    /// Returns the result for a partition that is checked no further, because some of its
    /// `replicas` have diverged.
    pub fn of_diverged(
        partition: PartitionId,
        replicas: usize,
        diverged: Vec<Replica>,
        at_ms: u64,
    ) -> Self {
        let details: Vec<_> = diverged
            .iter()
            .map(|one| format!("replica {} on {} has diverged from the majority", one.id, one.node))
            .collect();
        let span = "of the whole partition".to_owned();
        let finding =
            Finding { at_ms, detail: details.join("; "), span, replaced: Vec::new(), diverged };
        Self { partition, replicas: replicas as u32, finding: Some(finding), ..Self::default() }
    }

    /// Returns whether this is the partition's last span.
    pub fn is_last(&self) -> bool {
        self.next.is_empty()
    }
}

/// A request for the checksum of one page of the engine snapshot that a replica keeps for a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageRequest {
    /// The partition.
    pub partition: PartitionId,
    /// The replica that must answer.
    pub replica: ReplicaId,
    /// The log index of the [`CheckCommand::Begin`] at which the engine snapshot was taken.
    pub begun: u64,
    /// The position at which the page begins.
    pub from: Bytes,
    /// The position at which the page ends.
    pub to: Bytes,
    /// The page ends early once this many bytes have been read.
    pub bytes_max: u32,
    /// Whether the replica also saves the page's records in a file, for inspection.
    pub saves: bool,
    /// Whether the replica stops as diverged, and keeps its data. It is sent beside the encoded
    /// request, where older nodes ignore it.
    #[serde(skip)]
    pub stops: bool,
    /// Whether a diverged replica may be deleted once it is removed. It is sent like `stops`.
    #[serde(skip)]
    pub releases: bool,
}

/// The checksum of a page. It is equal on all healthy replicas that end the page at the same
/// position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Digest {
    /// The position at which the page ends.
    pub to: Bytes,
    /// The CRC-32 of the page's records.
    pub checksum: u32,
    /// The number of records in the page.
    pub records: u64,
    /// The size of the page's records, in bytes.
    pub bytes: u64,
}

/// The digest of a page, or what keeps the replica from reading it.
pub type PageReply = Result<Digest, Unreadable>;

/// Why a replica has no digest. It is encoded as its text, which nodes of every release read and
/// send. A diverged replica that was taken for a damaged one would be replaced, and lose its data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
#[serde(from = "String", into = "String")]
pub enum Unreadable {
    /// Its history differs from that of the majority.
    #[error("{DIVERGED}")]
    Diverged,
    /// Its files are intact, but contain a malformed record. The text says where to learn more.
    #[error("{MALFORMED_RECORD}{0}")]
    MalformedRecord(String),
    /// Its files are damaged, as the text describes.
    #[error("{0}")]
    Damaged(String),
}

impl From<String> for Unreadable {
    fn from(encoded: String) -> Self {
        match encoded.strip_prefix(MALFORMED_RECORD) {
            Some(hint) => Self::MalformedRecord(hint.to_owned()),
            None if encoded == DIVERGED => Self::Diverged,
            None => Self::Damaged(encoded),
        }
    }
}

impl From<Unreadable> for String {
    fn from(cause: Unreadable) -> Self {
        cause.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, NodeId, encoding};

    #[test]
    fn the_causes_of_an_unreadable_page_have_their_released_encodings() {
        for (cause, text) in [
            (Unreadable::Diverged, "it has diverged from the majority"),
            (Unreadable::MalformedRecord("see n1".into()), "a record is wrong; see n1"),
            (Unreadable::Damaged("7.sst is corrupt".into()), "7.sst is corrupt"),
        ] {
            let released = encoding::encode(&Err::<Digest, _>(text));
            assert_eq!(encoding::encode(&PageReply::Err(cause.clone())), released);
            assert_eq!(encoding::decode::<PageReply>(&released), Ok(Err(cause)));
        }
    }

    #[test]
    fn golden_commands() {
        let replaced = vec![Replica { id: ReplicaId(3), node: NodeId(4), role: Role::Voter }];
        let finding = Some((
            Finding {
                at_ms: 9,
                detail: "d".into(),
                span: "s".into(),
                replaced,
                diverged: Vec::new(),
            },
            "f".into(),
        ));
        let state = CheckState {
            begun: 5,
            next: "n".into(),
            done_ppm: 6,
            started_ms: 7,
            completed_ms: 8,
            finding,
        };
        let end = CheckCommand::End { epoch: Epoch { conf: 1, bounds: 2 }, state };
        let encoded = |command| encoding::encode(&Command::<Bytes>::Check(Box::new(command)));
        assert_eq!(encoded(CheckCommand::Begin), b"\x01\x0a\x00");
        assert_eq!(
            encoded(end),
            b"\x01\x0a\x01\x01\x02\x05\x01n\x06\x07\x08\x01\x09\x01d\x01s\x01\x03\x04\x01\x01f"
        );
    }
}
