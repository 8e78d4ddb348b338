//! The result of a chaos test, as values and as text.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use serde::{Deserialize, Serialize};

use super::fault::Fault;
use super::timeline::{Kind, Trace};

/// The text shows this many lines from each end of a long timeline, and only the faults in between.
const LINES_AT_EACH_END: usize = 30;

/// What happened in a chaos test that passed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Summary {
    test: String,
    seeds: u64,
    succeeded: u64,
    failed: u64,
    faults: BTreeMap<Fault, u64>,
}

impl Summary {
    pub(super) fn new(test: &str, allowed: &[Fault]) -> Self {
        let faults = allowed.iter().map(|fault| (*fault, 0)).collect();
        Self { test: test.to_owned(), seeds: 0, succeeded: 0, failed: 0, faults }
    }

    pub(super) fn add(&mut self, trace: &Trace) {
        self.seeds += 1;
        for event in &trace.events {
            match event.kind {
                Kind::Fault(_, fault) => *self.faults.entry(fault).or_default() += 1,
                Kind::Success => self.succeeded += 1,
                Kind::FailedOperation => self.failed += 1,
                _ => {}
            }
        }
    }

    /// The number of seeds that ran.
    pub fn seeds(&self) -> u64 {
        self.seeds
    }

    /// The number of operations that succeeded, in all seeds.
    pub fn succeeded(&self) -> u64 {
        self.succeeded
    }

    /// How often a fault really happened, in all seeds.
    pub fn count(&self, fault: Fault) -> u64 {
        self.faults.get(&fault).copied().unwrap_or(0)
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { test, seeds, succeeded, failed, faults } = self;
        write!(f, "{test}: {} passed; {succeeded} of {} operations succeeded", counted(*seeds, "seed"), succeeded + failed)?;

        let happened: Vec<_> =
            faults.iter().filter(|(_, count)| **count > 0).map(|(fault, count)| format!("{fault} {count}")).collect();
        write!(f, "\n  faults: {}", if happened.is_empty() { "none".to_owned() } else { happened.join(", ") })?;

        let missing: Vec<_> = faults.iter().filter(|(_, count)| **count == 0).map(|(fault, _)| fault.to_string()).collect();
        if !missing.is_empty() {
            write!(f, "\n  never happened, so not tested: {}", missing.join(", "))?;
        }
        Ok(())
    }
}

/// A failed run, ready to be shown.
pub(super) struct Finding {
    pub(super) test: String,
    pub(super) headline: String,
    pub(super) command: String,
    pub(super) trace: Trace,
}

impl Finding {
    pub(super) fn why(&self) -> &str {
        self.trace.failure.as_deref().unwrap_or_default()
    }

    fn timeline(&self) -> String {
        let omitted = |count: usize| format!("{:>10}  {count} more", "...");
        let mut lines = Vec::new();
        for (is_routine, events) in self.trace.stretches() {
            if is_routine {
                lines.push((false, omitted(events.len())));
            } else {
                lines.extend(events.iter().map(|event| (event.fault().is_some(), event.to_string())));
            }
        }

        let middle = LINES_AT_EACH_END..lines.len().saturating_sub(LINES_AT_EACH_END);
        let gap = format!("{:>10}  more on the page", "...");
        let shown =
            lines.iter().enumerate().map(|(at, (is_fault, line))| if middle.contains(&at) && !is_fault { &gap } else { line });
        let mut shown: Vec<_> = shown.map(String::as_str).collect();
        shown.dedup_by(|line, previous| *line == gap && *previous == gap);
        shown.join("\n")
    }
}

/// Why a chaos test failed. Its text has the reason, the timeline of the shrunk run, and the command that replays it.
#[derive(Clone, Serialize, Deserialize)]
pub struct Report {
    text: String,
    why: String,
    faults: Vec<Fault>,
    command: Option<String>,
    page: Option<String>,
}

impl Report {
    pub(super) fn new(finding: &Finding, page: io::Result<PathBuf>) -> Self {
        let Finding { headline, command, trace, .. } = finding;
        let page = page.map(|path| path.display().to_string());
        let location = page.as_ref().map_or_else(|error| format!("cannot be saved: {error}"), String::clone);
        Self {
            text: format!("{headline}\n{}\n\n{}\n\nreplay: {command}\npage:   {location}", finding.why(), finding.timeline()),
            why: finding.why().to_owned(),
            faults: trace.faults().map(|(_, fault)| fault).collect(),
            command: Some(command.clone()),
            page: page.ok(),
        }
    }

    /// The report of a test that could not run.
    pub(super) fn plain(why: &str) -> Self {
        Self { text: why.to_owned(), why: why.to_owned(), faults: Vec::new(), command: None, page: None }
    }

    /// The reason: an error with its sources, or the text of a panic.
    pub fn why(&self) -> &str {
        &self.why
    }

    /// The faults that were left after shrinking, in order.
    pub fn faults(&self) -> &[Fault] {
        &self.faults
    }

    /// The shell command that replays the failure, unless the test could not run.
    pub fn command(&self) -> Option<&str> {
        self.command.as_deref()
    }

    /// The HTML file with the timeline, if one was saved.
    pub fn page(&self) -> Option<&Path> {
        self.page.as_deref().map(Path::new)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The same as `Display`, because `unwrap` and a test that returns an error print this form.
impl fmt::Debug for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Report {}

pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
