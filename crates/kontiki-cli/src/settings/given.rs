//! A setting with its source, so that an error names both.

use std::fmt;
use std::path::Path;

use super::file::{SettingList, SettingValue};
use crate::failure::Failure;
use crate::text::secrets::{NOT_SHOWN, may_hold_credential};
use crate::text::{is_blank, lookalike};

/// The source of a setting, in ascending order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// In the settings file.
    File,
    /// In a variable.
    Environment,
    /// On the command line.
    Typed,
}

/// A setting that the user specified, with its value and source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Given {
    /// Its name, as in the settings file.
    pub name: &'static str,
    /// Where it is from.
    pub source: Source,
    /// Its value.
    pub lines: SettingList,
    /// The name of the settings file.
    file: String,
}

impl fmt::Display for Given {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.source {
            Source::Typed => write!(f, "--{}", self.name.replace('_', "-")),
            Source::Environment => write!(f, "the variable KONTIKI_{}", self.name.to_uppercase()),
            Source::File => write!(f, "{} in {}", self.name, self.file),
        }
    }
}

impl Given {
    /// Returns the value as one string.
    pub fn line(&self) -> String {
        self.lines.line()
    }

    /// Parses the value. An error names the setting and its source.
    pub fn parse<T>(&self, parser: impl Fn(&str) -> Result<T, String>) -> Result<T, Failure> {
        parser(&self.line()).map_err(|why| self.refused(&why))
    }

    /// Returns the error for rejecting this value, with the reason `why`.
    pub fn refused(&self, why: &str) -> Failure {
        let line = self.line();
        if may_hold_credential(&line) {
            return Failure::config(format!("{self} {NOT_SHOWN}"));
        }
        let hint = lookalike(&line).map(|found| format!(" (it has {found})")).unwrap_or_default();
        Failure::config(format!("{self} is `{line}`: {why}{hint}"))
    }
}

/// Selects each setting from the command line, the environment or the settings file. An empty value
/// counts as unset, because Compose, systemd and CI systems pass absent settings that way.
/// `args::empty` refuses it where that would do harm.
pub struct Sources<'a> {
    /// The names of the arguments whose values clap took from environment variables.
    pub from_environment: &'a [String],
    /// The settings file.
    pub file: &'a Path,
}

impl Sources<'_> {
    /// Selects a setting that has a single value.
    pub fn one(
        &self,
        name: &'static str,
        typed: Option<String>,
        file: Option<SettingValue>,
    ) -> Option<Given> {
        self.several(
            name,
            typed.into_iter().collect(),
            file.map(|SettingValue(line)| SettingList::Joined(line)),
        )
    }

    /// Selects a setting that has several values. Repeated flags are combined.
    pub fn several(
        &self,
        name: &'static str,
        typed: Vec<String>,
        file: Option<SettingList>,
    ) -> Option<Given> {
        let typed_source = if self.from_environment.iter().any(|variable| variable == name) {
            Source::Environment
        } else {
            Source::Typed
        };
        let given =
            |source, lines| Given { name, source, lines, file: self.file.display().to_string() };
        let typed = given(typed_source, SettingList::Joined(typed.join(",")));
        let file = file.map(|lines| given(Source::File, lines));
        let is_there = |given: &Given| !is_blank(&given.line());
        Some(typed).filter(is_there).or(file.filter(is_there))
    }
}

/// Resolves two mutually exclusive settings by keeping the one whose source takes precedence. Fails
/// if they have the same source.
pub fn one_of(
    a: Option<Given>,
    b: Option<Given>,
) -> Result<(Option<Given>, Option<Given>), Failure> {
    match (a, b) {
        (Some(a), Some(b)) if a.source == b.source => Err(Failure::config(format!(
            "{a} and {b} are both given, but are mutually exclusive; leave one of them out"
        ))),
        (Some(a), Some(b)) => {
            Ok(if a.source > b.source { (Some(a), None) } else { (None, Some(b)) })
        }
        either => Ok(either),
    }
}
