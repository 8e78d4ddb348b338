//! A setting with its source, so that an error names both.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use super::file::{self, SettingList, SettingsFile};
use super::flags::ServerArgs;
use crate::failure::Failure;
use crate::text::secrets::{NOT_SHOWN, may_hold_credential};
use crate::text::{is_blank, lookalike};
use crate::values::{addresses, amounts};

/// The source of a setting, in ascending order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    File,
    Environment,
    /// On the command line.
    Typed,
}

/// A setting that the user specified, with its value and source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Given {
    /// Its name, as in the settings file.
    pub name: &'static str,
    pub source: Source,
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
        let hint = lookalike(&line).map_or_default(|found| format!(" (it has {found})"));
        Failure::config(format!("{self} is `{line}`: {why}{hint}"))
    }
}

/// Selects each setting from the command line, the environment or the settings file. An empty value
/// counts as unset, because Compose, systemd and CI systems pass absent settings that way.
/// `args::empty` refuses it where that would do harm.
pub struct Sources<'a> {
    pub file: &'a Path,
    given: BTreeMap<&'static str, Option<Given>>,
}

impl<'a> Sources<'a> {
    pub fn new(args: &ServerArgs, file: &SettingsFile, path: &'a Path) -> Self {
        let mut selected = BTreeMap::new();
        for (name, _) in file::known() {
            let is_variable = args.from_environment.iter().any(|variable| variable == name);
            let source = if is_variable { Source::Environment } else { Source::Typed };
            let given =
                |source, lines| Given { name, source, lines, file: path.display().to_string() };

            let typed =
                args.get(name).map(|typed| SettingList::Joined(typed.display().to_string()));
            let typed = typed.map(|lines| given(source, lines));
            let in_file = file.values.get(name).map(|lines| given(Source::File, lines.clone()));
            let is_there = |given: &Given| !is_blank(&given.line());
            selected.insert(name, typed.filter(is_there).or(in_file.filter(is_there)));
        }
        Self { file: path, given: selected }
    }

    /// Returns a setting, if it is given.
    pub fn get(&self, name: &str) -> Option<Given> {
        self.given.get(name).expect("invariant: `flags` declares the setting").clone()
    }

    /// Parses a setting, if it is given.
    pub fn read<T>(
        &self,
        name: &str,
        parser: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Failure> {
        self.get(name).map(|given| given.parse(parser)).transpose()
    }

    /// Parses a boolean setting, which is off unless it is given.
    pub fn is_on(&self, name: &str) -> Result<bool, Failure> {
        Ok(self.read(name, amounts::switch)? == Some(true))
    }

    /// Returns whether an address in one of these settings asks for TLS.
    pub fn asks_for_tls(&self, names: &[&str]) -> bool {
        let mut given = names.iter().filter_map(|name| self.get(name));
        given.any(|given| addresses::asks_for_tls(&given.line()))
    }

    /// Resolves two mutually exclusive settings by keeping the one whose source takes precedence.
    /// Fails if they have the same source.
    pub fn keep_one_of(&mut self, names: [&'static str; 2]) -> Result<(), Failure> {
        let [Some(a), Some(b)] = names.map(|name| self.get(name)) else { return Ok(()) };
        if a.source == b.source {
            return Err(Failure::config(format!(
                "{a} and {b} are both given, but are mutually exclusive; leave one of them out"
            )));
        }
        self.given.insert(if a.source > b.source { b.name } else { a.name }, None);
        Ok(())
    }
}
