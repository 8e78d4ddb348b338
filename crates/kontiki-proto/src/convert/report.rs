//! Converts the timing reports of calls to and from protobuf. An explanation is a list of such
//! reports, sent in gRPC metadata.

use std::time::Duration;

use kontiki_types::report::{CallReport, Stage, StageTime};
use kontiki_types::{NodeId, PartitionId};
use prost::Message as _;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::{EXPLANATION_METADATA, v1};

/// The maximum size of an encoded explanation. Some gRPC libraries accept only 8 KiB of metadata,
/// and that limit applies to the base64 form.
const EXPLANATION_BYTES_MAX: usize = 4096;

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl From<CallReport> for v1::CallReport {
    fn from(report: CallReport) -> Self {
        let stage = |time: StageTime| v1::StageTime {
            stage: time.stage.name().to_owned(),
            took_us: micros(time.took),
            cause: time.cause,
        };
        Self {
            operation: report.operation,
            node_id: report.node.map(|node| node.0),
            partition_id: report.partition.map(|partition| partition.0),
            ended_ms: report.ended_ms,
            took_us: micros(report.took),
            stages: report.stages.into_iter().map(stage).collect(),
            error: report.error,
        }
    }
}

impl From<v1::CallReport> for CallReport {
    fn from(message: v1::CallReport) -> Self {
        let mut report = Self::new(message.operation, Duration::from_micros(message.took_us));
        report.node = message.node_id.map(NodeId);
        report.partition = message.partition_id.map(PartitionId);
        report.ended_ms = message.ended_ms;
        report.error = message.error;
        for time in message.stages {
            report.add(StageTime::new(
                Stage::named(&time.stage),
                Duration::from_micros(time.took_us),
                time.cause,
            ));
        }
        report
    }
}

/// Adds an explanation to the metadata of a response. If the explanation is too large, the reports
/// with the shortest durations are left out.
pub fn attach_explanation(metadata: &mut MetadataMap, reports: Vec<CallReport>) {
    let mut message = v1::Explanation { reports: reports.into_iter().map(Into::into).collect() };
    while message.encoded_len() > EXPLANATION_BYTES_MAX
        && let Some(quickest) =
            (0..message.reports.len()).min_by_key(|at| message.reports[*at].took_us)
    {
        message.reports.remove(quickest);
    }
    metadata.insert_bin(EXPLANATION_METADATA, MetadataValue::from_bytes(&message.encode_to_vec()));
}

/// Returns the reports in the metadata of a response, or none if it has no readable explanation.
pub fn explanation(metadata: &MetadataMap) -> Vec<CallReport> {
    let message = metadata
        .get_bin(EXPLANATION_METADATA)
        .and_then(|value| v1::Explanation::decode(value.to_bytes().ok()?).ok());
    message.unwrap_or_default().reports.into_iter().map(Into::into).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_explanation_arrives_whole_or_without_its_quickest_reports() {
        let report = |took_us| {
            let mut report = CallReport::new("write", Duration::from_micros(took_us));
            report.node = Some(NodeId(1));
            report.partition = Some(PartitionId(2));
            report.error = Some("unavailable".into());
            report.add(StageTime::new(Stage::Commit, report.took, "x".repeat(1000)));
            report
        };
        let mut metadata = MetadataMap::new();
        assert_eq!(explanation(&metadata), []);
        attach_explanation(&mut metadata, [5, 1, 4, 2, 3].map(report).into());
        assert_eq!(explanation(&metadata), [5, 4, 3].map(report));
    }
}
