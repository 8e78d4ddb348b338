//! The result of a chaos test that failed, as values and as text.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use serde::{Deserialize, Serialize};

use super::fault::Fault;
use super::finding::Finding;

/// Why a chaos test failed. Its text has the reason, the timeline of the shrunk run, and the
/// command that replays it.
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
        let Finding { headline, advice, command, trace, .. } = finding;
        let page = page.map(|path| path.display().to_string());
        let location =
            page.as_ref().map_or_else(|error| format!("cannot be saved: {error}"), String::clone);
        let advice: String = advice.iter().map(|paragraph| format!("{paragraph}\n\n")).collect();
        Self {
            text: format!(
                "{headline}\n\
                 {}\n\n{advice}{}\n\n\
                 replay: {command}\n\
                 page:   {location}",
                finding.why(),
                finding.timeline()
            ),
            why: finding.why().to_owned(),
            faults: trace.faults().map(|(_, fault)| fault).collect(),
            command: Some(command.clone()),
            page: page.ok(),
        }
    }

    /// The report of a test that could not run.
    pub(super) fn plain(why: &str) -> Self {
        Self {
            text: why.to_owned(),
            why: why.to_owned(),
            faults: Vec::new(),
            command: None,
            page: None,
        }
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
