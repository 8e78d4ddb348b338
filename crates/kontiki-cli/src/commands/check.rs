//! `check`: compares the replicas of each partition now. A partition that cannot be checked does
//! not keep the others from being checked.

use bytes::Bytes;
use indicatif::ProgressBar;
use kontiki::admin::{CheckedSpan, Finding, PartitionId, Role};
use kontiki::{Client, Error, ErrorKind, NodeId};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::findings;
use super::import::bar;
use crate::args::OutputFormat;
use crate::args::check::CheckArgs;
use crate::encoding::show_text;
use crate::failure::{Exit, Failure};
use crate::output::{self, Output, Stop};
use crate::values::{counted, show_bytes};

/// The maximum number of partitions that the final error names.
const NAMED_MAX: usize = 8;

/// Checks one partition or all of them. Exits with 1 if a check found a problem, and otherwise with
/// 3 if a partition could not be checked.
pub async fn run(client: &Client, output: Output, asked: CheckArgs) -> Result<(), Stop> {
    let started = Instant::now();
    let down = down_nodes(client).await;
    let mut check = Check {
        client,
        discard_diverged: asked.discard_diverged,
        format: output.format,
        bar: bar(None),
        down,
        outcomes: Vec::new(),
        printed: Ok(()),
    };
    let ended = match asked.partition {
        Some(partition) => check.partition(partition).await.map(drop),
        None => check.all().await,
    };

    let Check { bar, outcomes, printed, .. } = check;
    bar.finish_and_clear();
    ended?;
    let took = started.elapsed();
    let bytes = outcomes.iter().map(|outcome| outcome.bytes).sum();
    let passed =
        outcomes.iter().filter(|one| one.findings.is_empty() && one.error.is_none()).count();
    let all = counted(outcomes.len() as u64, "partition");
    let seconds = took.as_secs_f64();
    let human =
        format!("{passed} of {all} passed; checked {} in {seconds:.1} s", show_bytes(bytes));

    let partitions: Value = outcomes.iter().map(Outcome::to_json).collect();
    let object =
        json!({ "partitions": partitions, "bytes": bytes, "took_ms": took.as_millis() as u64 });
    let printed = printed.and_then(|()| output.print(human, object));
    // A closed pipe (`| head -1`) must not hide a finding.
    verdict(&outcomes).map_err(Stop::from).and(printed)
}

/// Returns the members that do not answer.
async fn down_nodes(client: &Client) -> Vec<NodeId> {
    let statuses = client.status().await.unwrap_or_default();
    let down = statuses.iter().filter(|(_, status)| {
        status.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unavailable)
    });
    down.map(|(node, _)| node.id).collect()
}

struct Check<'a> {
    client: &'a Client,
    discard_diverged: bool,
    format: OutputFormat,
    bar: ProgressBar,
    /// The nodes that are down. Partitions with a voter on one of them are skipped, because their
    /// checks would only time out.
    down: Vec<NodeId>,
    outcomes: Vec<Outcome>,
    /// The first error from printing a partition's result, if any.
    printed: Result<(), Stop>,
}

impl Check<'_> {
    /// Checks all partitions. Iterates over the key space instead of a list of partitions, so that
    /// a concurrent split or merge cannot cause keys to be missed.
    async fn all(&mut self) -> Result<(), Error> {
        let mut next = Bytes::new();
        loop {
            let map = self.client.map();
            let at = map
                .partitions
                .iter()
                .position(|one| one.range.end.is_empty() || one.range.end > next);
            let at = at.ok_or_else(|| {
                Error::new(ErrorKind::Unavailable, "the partition map is incomplete; try again")
            })?;
            let partition = map.partitions[at].id;
            self.bar.set_message(format!(
                "{partition}, partition {} of {}",
                at + 1,
                map.partitions.len()
            ));
            match self.partition(partition).await {
                Ok(end) if end.is_empty() => return Ok(()),
                Ok(end) => next = end,
                // The partition was merged into its neighbour, which now holds the next keys.
                Err(error)
                    if error.kind() == ErrorKind::Invalid
                        && self.client.map().get(partition).is_none() => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Checks the keys of one partition, and returns the end key of its range. Fails only if the
    /// partition does not exist, or on an error that would affect every partition, such as a
    /// missing permission. Other errors are recorded in the partition's result.
    async fn partition(&mut self, partition: PartitionId) -> Result<Bytes, Error> {
        let client = self.client;
        let range_end =
            || client.map().get(partition).map(|descriptor| descriptor.range.end.clone());
        let mut outcome = Outcome { partition, ..Outcome::default() };
        let mut end = range_end();
        outcome.error = self.missing_voters(partition);

        if outcome.error.is_none() {
            let compared = async {
                let mut check = client.check_partition(partition).await?;
                if self.discard_diverged {
                    check = check.discard_diverged();
                }

                // Read the range's end again, because `check_partition` has refreshed the partition
                // map.
                end = range_end().or(end.take());
                while let Some(span) = check.next().await? {
                    if span.partition != outcome.partition {
                        // A split or a merge has given the remaining keys to another partition.
                        let next = Outcome { partition: span.partition, ..Outcome::default() };
                        self.record(std::mem::replace(&mut outcome, next));
                    }
                    self.bar.inc(span.bytes);
                    outcome.add(span);
                }

                Ok::<_, Error>(())
            };

            if let Err(error) = compared.await {
                if matches!(error.kind(), ErrorKind::Denied | ErrorKind::Invalid) {
                    return Err(error);
                }
                self.down = down_nodes(client).await;
                outcome.error = self.missing_voters(partition).or_else(|| Some(error.to_string()));
            }
        }

        self.record(outcome);
        Ok(end.unwrap_or_default())
    }

    /// Names the nodes that are down and hold a voter of the partition, if there are any.
    fn missing_voters(&self, partition: PartitionId) -> Option<String> {
        let map = self.client.map();
        let voters =
            map.get(partition)?.replicas.iter().filter(|replica| replica.role == Role::Voter);
        let down: Vec<_> = voters
            .filter(|voter| self.down.contains(&voter.node))
            .map(|voter| voter.node.to_string())
            .collect();
        let verb = if down.len() == 1 { "does" } else { "do" };
        (!down.is_empty()).then(|| format!("{} {verb} not answer", down.join(" and ")))
    }

    fn record(&mut self, outcome: Outcome) {
        if outcome.replicas.is_none() && outcome.error.is_none() {
            // Nothing was compared, because the partition was merged into its neighbour before its
            // first key range was checked.
            return;
        }
        if self.format == OutputFormat::Table && self.printed.is_ok() {
            self.printed = self.bar.suspend(|| output::line(&outcome.to_text()));
        }
        self.outcomes.push(outcome);
    }
}

/// The result for one partition.
#[derive(Default)]
struct Outcome {
    partition: PartitionId,
    /// The lowest number of replicas that were compared in any of the partition's key ranges
    /// (spans).
    replicas: Option<u32>,
    records: u64,
    bytes: u64,
    findings: Vec<Finding>,
    /// Why the check is incomplete.
    error: Option<String>,
}

impl Outcome {
    fn add(&mut self, span: CheckedSpan) {
        self.replicas =
            Some(self.replicas.map_or(span.replicas, |fewest| fewest.min(span.replicas)));
        self.records += span.records;
        self.bytes += span.bytes;
        self.findings.extend(span.finding);
    }

    fn to_text(&self) -> String {
        let partition = self.partition;
        let mut lines = Vec::new();
        for finding in &self.findings {
            let [detail, span, outcome] = findings::describe(finding);
            lines.push(format!("{partition}: FAILED: {detail}"));
            if finding.diverged.is_empty() {
                lines.extend([span, outcome].map(|line| format!("    {line}")));
                lines.extend(
                    finding
                        .replaced
                        .is_empty()
                        .then(|| "    any keys after this span were not checked".to_owned()),
                );
            } else {
                lines.push(format!("    {outcome}"));
            }
            lines.push(format!("    what to do: {}", findings::advice(partition, finding)));
        }
        let amount = format!("{}, {}", counted(self.records, "record"), show_bytes(self.bytes));
        match (self.error.as_ref().map(show_text), self.replicas) {
            (Some(why), None) => lines.push(format!("{partition}: not checked: {why}")),
            (Some(why), Some(_)) => {
                lines.push(format!("{partition}: not checked to its end: {why}"))
            }
            (None, _) if !self.findings.is_empty() => {}
            (None, Some(replicas @ 2..)) => {
                lines.push(format!("{partition}: {replicas} replicas are equal ({amount})"))
            }
            (None, _) => lines.push(format!(
                "{partition}: its only replica was read without errors, but not compared ({amount})"
            )),
        }
        lines.join("\n")
    }

    fn to_json(&self) -> Value {
        let result = match self.replicas {
            _ if !self.findings.is_empty() => "failed",
            _ if self.error.is_some() => "incomplete",
            Some(2..) => "equal",
            _ => "readable",
        };
        json!({
            "partition": self.partition.0,
            "result": result,
            "replicas": self.replicas,
            "records": self.records,
            "bytes": self.bytes,
            "findings": self.findings.iter().map(findings::to_json).collect::<Value>(),
            "error": self.error,
        })
    }
}

/// Fails unless all partitions have passed. A finding determines the exit code even if other
/// partitions were not checked.
fn verdict(outcomes: &[Outcome]) -> Result<(), Failure> {
    let named = |is_affected: fn(&Outcome) -> bool| {
        let ids: Vec<_> = outcomes
            .iter()
            .filter(|one| is_affected(one))
            .map(|one| one.partition.to_string())
            .collect();
        match ids.len() {
            0 => None,
            1..=NAMED_MAX => Some(ids.join(", ")),
            count => {
                Some(format!("{} and {} more", ids[..NAMED_MAX].join(", "), count - NAMED_MAX))
            }
        }
    };
    let found = named(|outcome| !outcome.findings.is_empty())
        .map(|ids| format!("a difference or damage was found in {ids}"));
    let incomplete = named(|outcome| outcome.error.is_some()).map(|ids| {
        format!(
            "{ids} could not be checked; every voter must answer, so run the check again once \
             `kontiki status` succeeds"
        )
    });
    let (exit, kind) = match (&found, &incomplete) {
        (Some(_), _) => (Exit::NotFound, "finding"),
        (None, Some(_)) => (Exit::Unavailable, "unavailable"),
        (None, None) => return Ok(()),
    };
    Err(Failure {
        exit,
        kind,
        message: found.into_iter().chain(incomplete).collect::<Vec<_>>().join("; "),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_is_told_apart_from_a_partition_that_could_not_be_checked() {
        let mut finding = Finding::default();
        finding.detail = "the replicas on n1, n2 differ".into();
        finding.span = "from key `\u{7}` to its end".into();
        let outcomes = [
            Outcome {
                partition: PartitionId(1),
                replicas: Some(2),
                records: 1,
                bytes: 9,
                ..Outcome::default()
            },
            Outcome {
                partition: PartitionId(2),
                error: Some("no\nanswer".into()),
                ..Outcome::default()
            },
            Outcome {
                partition: PartitionId(3),
                replicas: Some(2),
                findings: vec![finding],
                ..Outcome::default()
            },
        ];
        assert_eq!(
            [1, 2, 3].map(|count| verdict(&outcomes[..count]).err().map(|failure| failure.code())),
            [None, Some(3), Some(1)]
        );
        assert_eq!(
            outcomes.each_ref().map(|outcome| outcome.to_json()["result"].clone()),
            ["equal", "incomplete", "failed"]
        );
        let [equal, incomplete, failed] = outcomes.each_ref().map(Outcome::to_text);
        assert_eq!(equal, "p1: 2 replicas are equal (1 record, 9 B)");
        assert_eq!(incomplete, r"p2: not checked: no\x0aanswer");
        let start = "p3: FAILED: the replicas on n1, n2 differ\n    in the span from key `\\x07` \
                     to its end\n    no majority agrees";
        assert!(failed.starts_with(start) && failed.contains("were not checked"), "{failed}");
    }
}
