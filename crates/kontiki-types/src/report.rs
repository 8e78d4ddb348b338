//! Reports on where a call has spent its time. They contain no keys and no values.

use std::fmt;
use std::time::Duration;

use crate::id::{NodeId, PartitionId};

/// A stage in the processing of a call, classified by what the call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stage {
    /// The client looks for the node that can serve the call, or the node waits for an election, a
    /// split or a merge.
    Routing,
    /// The call waits for its namespace's share of the node.
    Admission,
    /// A transaction holds a key that the call needs.
    Lock,
    /// The participants of a transaction lock their keys and vote.
    Prepare,
    /// The partition that decides a transaction records the outcome.
    Decide,
    /// The write waits for earlier Raft log entries.
    Queue,
    /// A majority stores the write's log entry.
    Commit,
    /// The leader applies the entry to its storage engine.
    Apply,
    /// The write is done, but the caller's task has not run yet.
    Reply,
    /// A majority confirms the leader, so that a read is linearizable.
    Confirm,
    /// The storage engine reads data that is not in its cache.
    Engine,
    /// The read waits for a version that its caller has asked for.
    Version,
    /// Anything else, including the processor time of a call that never waits.
    Other,
}

impl Stage {
    const ALL: [Self; 13] = [
        Self::Routing,
        Self::Admission,
        Self::Lock,
        Self::Prepare,
        Self::Decide,
        Self::Queue,
        Self::Commit,
        Self::Apply,
        Self::Reply,
        Self::Confirm,
        Self::Engine,
        Self::Version,
        Self::Other,
    ];

    /// The name in logs and on the wire, such as `commit`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Routing => "routing",
            Self::Admission => "admission",
            Self::Lock => "lock",
            Self::Prepare => "prepare",
            Self::Decide => "decide",
            Self::Queue => "queue",
            Self::Commit => "commit",
            Self::Apply => "apply",
            Self::Reply => "reply",
            Self::Confirm => "confirm",
            Self::Engine => "engine",
            Self::Version => "version",
            Self::Other => "other",
        }
    }

    /// Returns the stage with this name. A stage that only a later release knows counts as
    /// [`Stage::Other`].
    pub fn named(name: &str) -> Self {
        Self::ALL.into_iter().find(|stage| stage.name() == name).unwrap_or(Self::Other)
    }
}

/// The time that a call has spent in one stage.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StageTime {
    /// The stage.
    pub stage: Stage,
    /// The total time spent in the stage.
    pub took: Duration,
    /// A description of the peer, disk or lock that the call waited for. Empty if that is not
    /// known.
    pub cause: String,
}

impl StageTime {
    /// Creates the record of the time spent in a stage.
    pub fn new(stage: Stage, took: Duration, cause: impl Into<String>) -> Self {
        Self { stage, took, cause: cause.into() }
    }
}

impl fmt::Display for StageTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.stage.name(), Millis(self.took))?;
        if self.cause.is_empty() { Ok(()) } else { write!(f, " ({})", self.cause) }
    }
}

/// Where one call has spent its time on one node, or in a client's retries.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CallReport {
    /// The kind of call, such as `write` or `scan`.
    pub operation: String,
    /// The node that has made the report, or `None` for a remote client.
    pub node: Option<NodeId>,
    /// The partition that the call was for.
    pub partition: Option<PartitionId>,
    /// When the call ended by the node's clock, in ms since the Unix epoch. It is 0 in the report
    /// of a remote client.
    pub ended_ms: u64,
    /// The duration of the call.
    pub took: Duration,
    /// Its stages, the longest first.
    pub stages: Vec<StageTime>,
    /// If the call failed, the name of its `ErrorKind`, or `cancelled` if its caller stopped
    /// waiting.
    pub error: Option<String>,
}

impl CallReport {
    /// Creates a report without details.
    pub fn new(operation: impl Into<String>, took: Duration) -> Self {
        Self {
            operation: operation.into(),
            node: None,
            partition: None,
            ended_ms: 0,
            took,
            stages: Vec::new(),
            error: None,
        }
    }

    /// Adds time to a stage, and keeps the stages sorted with the longest first. A stage without
    /// any time is left out.
    pub fn add(&mut self, time: StageTime) {
        match self.stages.iter_mut().find(|known| known.stage == time.stage) {
            Some(known) => known.took = known.took.saturating_add(time.took),
            None if time.took.is_zero() => {}
            None => self.stages.push(time),
        }
        self.stages.sort_by_key(|time| std::cmp::Reverse(time.took));
    }

    /// Describes the stages in one line. Stages that took less than 1% of the call's duration are
    /// left out.
    pub fn summary(&self) -> String {
        self.notable_stages().map(StageTime::to_string).collect::<Vec<_>>().join(", ")
    }

    /// Returns the stages that took at least 1% of the call's time.
    pub fn notable_stages(&self) -> impl Iterator<Item = &StageTime> {
        self.stages.iter().filter(|time| time.took >= self.took / 100)
    }
}

impl fmt::Display for CallReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.operation)?;
        self.partition.iter().try_for_each(|partition| write!(f, " on {partition}"))?;
        match &self.error {
            Some(kind) => write!(f, " failed ({kind}) after {}", Millis(self.took))?,
            None => write!(f, " took {}", Millis(self.took))?,
        }
        if self.stages.is_empty() { Ok(()) } else { write!(f, ": {}", self.summary()) }
    }
}

/// Displays a duration in milliseconds, with at least two significant digits if it is 0.1 ms or
/// longer.
#[derive(Clone, Copy, Debug)]
pub struct Millis(Duration);

impl From<Duration> for Millis {
    fn from(time: Duration) -> Self {
        Self(time)
    }
}

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.0.as_secs_f64() * 1000.0;
        let decimals = usize::from(ms < 10.0) + usize::from(ms < 1.0);
        write!(f, "{ms:.decimals$} ms")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_reads_as_one_line_with_the_longest_stage_first() {
        let us = Duration::from_micros;
        let mut report =
            CallReport { partition: Some(PartitionId(2)), ..CallReport::new("write", us(321_400)) };
        report.add(StageTime::new(Stage::Queue, us(4_240), ""));
        report.add(StageTime::new(Stage::Commit, us(17_000), "n3 answered after 317 ms"));
        report.add(StageTime::new(Stage::Commit, us(300_000), ""));
        report.add(StageTime::new(Stage::Apply, us(160), ""));
        assert_eq!(
            report.to_string(),
            "write on p2 took 321 ms: commit 317 ms (n3 answered after 317 ms), queue 4.2 ms"
        );
        let failed = CallReport {
            error: Some("unavailable".to_owned()),
            ..CallReport::new("read", us(160))
        };
        assert_eq!(failed.to_string(), "read failed (unavailable) after 0.16 ms");
    }

    #[test]
    fn stages_keep_their_names() {
        assert!(Stage::ALL.into_iter().all(|stage| Stage::named(stage.name()) == stage));
        assert_eq!(Stage::named("of a later release"), Stage::Other);
    }
}
