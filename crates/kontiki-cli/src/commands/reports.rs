//! Prepares the timing reports of calls for output by `slow` and `--explain`.

use std::time::Duration;

use kontiki::admin::{CallReport, StageTime};
use serde_json::{Value, json};

use crate::encoding::show_text;

/// Escapes the control characters in the text of a report, because that text comes from a remote
/// node.
pub fn escape(report: &mut CallReport) {
    let causes = report.stages.iter_mut().map(|time| &mut time.cause);
    for text in causes.chain([&mut report.operation]).chain(&mut report.error) {
        *text = show_text(&*text);
    }
}

/// Converts a time to whole microseconds.
pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

pub fn to_json(report: &CallReport) -> Value {
    let stage = |time: &StageTime| {
        json!({
            "stage": time.stage.name(),
            "took_us": micros(time.took),
            "cause": time.cause,
        })
    };
    json!({
        "ended_ms": report.node.map(|_| report.ended_ms),
        "node": report.node.map(|node| node.0),
        "operation": report.operation,
        "partition": report.partition.map(|partition| partition.0),
        "took_us": micros(report.took),
        "error": report.error,
        "stages": report.stages.iter().map(stage).collect::<Value>(),
    })
}
