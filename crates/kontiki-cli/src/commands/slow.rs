//! `slow`: lists the recent slow calls of all members.

use kontiki::Client;
use kontiki::admin::{CallReport, Millis};
use serde_json::{Value, json};

use super::cluster::gathered;
use super::reports;
use crate::encoding::show_text;
use crate::log::note;
use crate::output::{self, Output, Stop, or_dash};
use crate::values::show_time;

/// Prints one row for each slow call, the newest last.
pub async fn list(client: &Client, output: Output) -> Result<(), Stop> {
    let mut calls = gathered(client.slow_calls().await?, |node, error| {
        let why = show_text(error.to_string());
        note(&format!("the slow calls of {} are missing: {why}", node.id));
    })?;
    calls.sort_by_key(|call| call.ended_ms);
    output.print(
        table(&calls),
        json!({ "slow_calls": calls.iter().map(reports::to_json).collect::<Value>() }),
    )
}

fn table(calls: &[CallReport]) -> String {
    if calls.is_empty() {
        return "no slow calls are recorded; `kontiki server --slow-call` sets how long a call must \
                take"
            .to_owned();
    }
    let rows = calls.iter().cloned().map(|mut call| {
        reports::escape(&mut call);
        vec![
            show_time(call.ended_ms),
            or_dash(call.node),
            call.operation.clone(),
            or_dash(call.partition),
            Millis::from(call.took).to_string(),
            or_dash(call.error.clone()),
            call.summary(),
        ]
    });
    output::table(&["TIME", "NODE", "OPERATION", "PARTITION", "TOOK", "ERROR", "STAGES"], rows)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kontiki::NodeId;
    use kontiki::admin::{Stage, StageTime};

    use super::*;

    #[test]
    fn whatever_a_node_reports_stays_on_one_line() {
        let took = Duration::from_millis(321);
        let mut call = CallReport::new("write\n", took);
        call.node = Some(NodeId(2));
        call.ended_ms = u64::MAX;
        call.error = Some("\t".to_owned());
        call.add(StageTime::new(Stage::Commit, took, "\u{1b}[2J"));
        let expected = [
            r"TIME                      NODE  OPERATION  PARTITION  TOOK    ERROR  STAGES",
            r"9999-12-30T22:00:00.999Z  n2    write\x0a  -          321 ms  \x09   commit 321 ms (\x1b[2J)",
        ];
        assert_eq!(table(&[call]), expected.join("\n"));
    }
}
