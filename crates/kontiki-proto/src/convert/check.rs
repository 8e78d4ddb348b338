//! Converts the results of replica checks to and from protobuf.

use kontiki_types::PartitionId;
use kontiki_types::check::{CheckedSpan, Finding};

use super::map::{replica, replica_to};
use crate::v1;

impl From<Finding> for v1::Finding {
    fn from(Finding { at_ms, detail, span, replaced, diverged, .. }: Finding) -> Self {
        let [replaced, diverged] = [replaced, diverged]
            .map(|replicas| replicas.iter().map(replica_to).collect::<Vec<_>>());
        Self { at_ms, detail, span, replaced, diverged }
    }
}

impl From<v1::Finding> for Finding {
    fn from(wire: v1::Finding) -> Self {
        let mut finding = Self::default();
        finding.at_ms = wire.at_ms;
        finding.detail = wire.detail;
        finding.span = wire.span;
        finding.replaced = wire.replaced.into_iter().map(replica).collect();
        finding.diverged = wire.diverged.into_iter().map(replica).collect();
        finding
    }
}

impl From<CheckedSpan> for v1::CheckSpanResponse {
    fn from(
        CheckedSpan { partition, replicas, records, bytes, finding, next, .. }: CheckedSpan,
    ) -> Self {
        Self {
            partition_id: partition.0,
            replicas,
            records,
            bytes,
            finding: finding.map(Into::into),
            next,
        }
    }
}

impl From<v1::CheckSpanResponse> for CheckedSpan {
    fn from(wire: v1::CheckSpanResponse) -> Self {
        let mut span = Self::default();
        span.partition = PartitionId(wire.partition_id);
        span.replicas = wire.replicas;
        span.next = wire.next;
        span.records = wire.records;
        span.bytes = wire.bytes;
        span.finding = wire.finding.map(Into::into);
        span
    }
}
