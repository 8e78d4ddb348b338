//! `--explain`: prints on standard error where the calls of a command spent their time.

use kontiki::Explanation;
use serde_json::{Value, json};

use super::reports;
use crate::args::OutputFormat;
use crate::log::say;

const NO_REPORT: &str = "no node has sent a report: the call was refused before it reached a \
                         partition, or no node answered in time";

/// The output format for `--explain`, or `None` if that option was not given.
#[derive(Clone, Copy)]
pub struct Explain(pub Option<OutputFormat>);

impl Explain {
    /// Runs a command, and with `--explain` prints where its calls spent their time, even if it
    /// fails. The command must not make its calls in other tasks.
    pub async fn run<F: Future>(self, command: F) -> F::Output {
        let Some(format) = self.0 else { return command.await };
        let (ended, explanation) = kontiki::explained(command).await;
        say(&describe(explanation, format));
        ended
    }
}

fn describe(mut explanation: Explanation, format: OutputFormat) -> String {
    let note = explanation.reports.is_empty().then_some(NO_REPORT);
    if format == OutputFormat::Json {
        let reports: Value = explanation.reports.iter().map(reports::to_json).collect();
        let took_us = reports::micros(explanation.took);
        return json!({ "explanation": { "took_us": took_us, "reports": reports, "note": note } })
            .to_string();
    }
    explanation.reports.iter_mut().for_each(reports::escape);
    note.map_or_else(|| explanation.to_string(), |note| format!("{explanation}\n  {note}"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kontiki::admin::CallReport;

    use super::*;

    #[test]
    fn missing_reports_are_explained_and_text_from_a_node_is_escaped() {
        let mut explanation = Explanation::default();
        for format in [OutputFormat::Table, OutputFormat::Json] {
            assert!(
                describe(explanation.clone(), format).contains("no node has sent a report"),
                "{format:?}"
            );
        }
        explanation.reports.push(CallReport::new("re\nad", Duration::from_millis(12)));
        assert_eq!(
            describe(explanation, OutputFormat::Table),
            "took 0.00 ms in all\n  client: re\\x0aad took 12 ms"
        );
    }
}
