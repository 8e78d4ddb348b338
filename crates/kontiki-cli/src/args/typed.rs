//! Parses the command line into [`LowArgs`], allowing for conventions of other programs: empty environment variables,
//! `--switch=true`, and keys and values that begin with a dash. A long option with a single dash gets a hint.

use std::ffi::{OsStr, OsString};

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory as _, FromArgMatches as _};

use super::LowArgs;
use super::low::{Command as Task, Typed};
use crate::values::{addresses, amounts};

impl LowArgs {
    /// Parses the command line. Passing a client option to `server` is an error, because a server does not act as a client.
    /// The same option is tolerated in the environment, where it may be meant for other commands.
    pub fn parse_typed(typed: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Self, clap::Error> {
        let typed: Vec<OsString> = typed.into_iter().map(Into::into).collect();
        let command = without_empty_variables(Self::command());
        let takes_dashes = forgotten_value(&command, &typed).is_none();
        let command = with_dashed_values(command, takes_dashes);
        let matches = command.clone().try_get_matches_from(&typed);
        let matches = match matches {
            Err(error) if error.kind() == ErrorKind::TooManyValues => {
                with_values_of_switches(command.clone()).try_get_matches_from(&typed)
            }
            matches => matches,
        };

        let matches = matches.map_err(|error| with_tips(error, &command, &typed))?;
        let server = matches.subcommand_matches("server");
        let is_typed = |name: &&str| server.is_some_and(|server| server.value_source(name) == Some(ValueSource::CommandLine));
        if let Some(option) = ["endpoints", "namespace", "timeout", "token_file"].into_iter().find(is_typed) {
            let option = option.replace('_', "-");
            let message = format!(
                "--{option} is an option of the commands that talk to a cluster; a server does not: leave it out (--listen sets \
                 its address, --members lists the nodes)"
            );
            return Err(Self::command().error(ErrorKind::ArgumentConflict, message));
        }

        let mut low = Self::from_arg_matches(&matches)?;
        let was_typed = |name| matches.value_source(name) == Some(ValueSource::CommandLine);
        low.credentials.ignores_token = (was_typed("secret_file") || was_typed("tls_cert")) && !was_typed("token_file");
        low.credentials.needs_tls =
            matches.get_raw("endpoints").into_iter().flatten().any(|typed| addresses::asks_for_tls(&typed.to_string_lossy()));
        low.global.typed = typed_part(&command, &matches);
        if let Task::Status(args) = &mut low.command {
            args.has_endpoints = was_typed("endpoints");
        }

        if let (Task::Local(args), Some(local)) = (&mut low.command, matches.subcommand_matches("local")) {
            let is_typed = |name| local.value_source(name) == Some(ValueSource::CommandLine);
            let names = ["nodes", "partitions", "base_port", "program", "etcd", "forget_options", "write"];
            args.has_early_options = names.into_iter().any(is_typed);
        }

        if let (Task::Server(args), Some(server)) = (&mut low.command, server) {
            let own = command.find_subcommand("server").into_iter().flat_map(Command::get_arguments);
            let names = own.map(|arg| arg.get_id().as_str());
            let from_variables = names.filter(|name| server.value_source(name) == Some(ValueSource::EnvVariable));
            args.credentials = low.credentials.clone();
            args.from_environment = from_variables.map(str::to_owned).collect();
        }
        Ok(low)
    }
}

/// Collects the names of the command, and of the options on the command line.
fn typed_part(command: &Command, matches: &ArgMatches) -> Typed {
    let inner = matches.subcommand().and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
    let mut typed = inner.map_or_else(Typed::default, |(command, matches)| {
        let typed = typed_part(command, matches);
        Typed { command: format!("{} {}", command.get_name(), typed.command).trim_end().to_owned(), ..typed }
    });

    let given =
        command.get_arguments().filter(|arg| matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine));
    typed.options.extend(given.filter_map(Arg::get_long).map(str::to_owned));
    typed
}

/// Treats empty environment variables as unset, because Compose, systemd and CI systems pass absent settings that way.
fn without_empty_variables(command: Command) -> Command {
    let is_empty = |arg: &Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    let settle = |arg: Arg| if is_empty(&arg) { arg.env(None::<&'static str>) } else { arg };
    command.mut_args(settle).mut_subcommands(without_empty_variables)
}

/// Returns whether an option accepts a key or a value, which may be any text.
fn takes_any_text(arg: &Arg) -> bool {
    let name = arg.get_value_names().and_then(<[_]>::first);
    !arg.is_positional() && name.is_some_and(|name| ["KEY", "KEYS", "PREFIX", "START", "VALUE"].contains(&name.as_str()))
}

/// Lets keys and values begin with a dash. A positional argument may do so only if it is a negative number, so that a mistyped
/// option is still rejected.
fn with_dashed_values(command: Command, in_options: bool) -> Command {
    let settle = |arg: Arg| {
        if arg.is_positional() {
            return arg.allow_negative_numbers(true);
        }
        if in_options && takes_any_text(&arg) { arg.allow_hyphen_values(true) } else { arg }
    };
    command.mut_args(settle).mut_subcommands(|command| with_dashed_values(command, in_options))
}

/// Finds an option that expects a key or value but is followed by another option, as in `--prefix $EMPTY --count`. Returns both
/// options.
fn forgotten_value<'a>(command: &Command, typed: &'a [OsString]) -> Option<(&'a str, &'a str)> {
    let options = options(command);
    let is_option = |word: &str| {
        let is_whole = word.starts_with("--") || word.len() == 2;
        ["--", "-h", "--help"].contains(&word) || (is_whole && options.iter().any(|arg| is_typed_as(arg, word)))
    };
    let words: Vec<&str> = typed.iter().map(|word| word.to_str().unwrap_or_default()).collect();
    words.iter().enumerate().take_while(|(_, word)| **word != "--").find_map(|(at, word)| {
        let long = word.strip_prefix("--")?;
        let arg = options.iter().find(|arg| arg.get_long() == Some(long) && takes_any_text(arg))?;
        let values = words.iter().skip(at + 1).take(arg.get_value_names()?.len());
        values.copied().find(|value| is_option(value)).map(|value| (*word, value))
    })
}

/// Lets switches accept `=true` and `=false`, as in Go programs. The help still shows them as plain switches.
fn with_values_of_switches(command: Command) -> Command {
    let settle = |arg: Arg| {
        if !matches!(arg.get_action(), ArgAction::SetTrue) {
            return arg;
        }
        let arg = arg.action(ArgAction::Set).num_args(0..=1).require_equals(true).value_name("true|false");
        arg.default_missing_value("true").default_value("false").value_parser(amounts::switch)
    };
    command.mut_args(settle).mut_subcommands(with_values_of_switches)
}

/// Returns the arguments of `command` and of all its subcommands.
fn options(command: &Command) -> Vec<&Arg> {
    command.get_arguments().chain(command.get_subcommands().flat_map(options)).collect()
}

/// Adds hints about the likely cause of an error: a missing value, a forgotten environment variable, or one dash instead of
/// two.
fn with_tips(mut error: clap::Error, command: &Command, typed: &[OsString]) -> clap::Error {
    if !error.use_stderr() {
        return error;
    }

    let words: Vec<&str> = typed.iter().skip(1).filter_map(|word| word.to_str()).take_while(|word| *word != "--").collect();
    let mut tips = Vec::new();
    if let Some((option, next)) = forgotten_value(command, typed).filter(|(option, _)| *option != "--range") {
        tips.push(format!("if `{next}` is meant as the value, write {option}={next}"));
    }

    let mut command = command.clone();
    command.build();

    let options = options(&command);
    let wrong = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    if let Some(arg) = options.iter().find(|arg| arg.to_string() == wrong)
        && let Some(variable) = arg.get_env().filter(|name| std::env::var_os(name).is_some())
        && !words.iter().any(|word| is_typed_as(arg, word))
    {
        tips.push(format!("the value is that of the variable {}", variable.display()));
    }

    for word in words {
        let name = word.strip_prefix('-').and_then(|word| word.split('=').next()).unwrap_or_default();
        if name.len() > 1 && options.iter().any(|arg| arg.get_long() == Some(name)) {
            tips.push(format!("long options have two dashes: -{word}"));
        }
    }

    if !tips.is_empty() {
        let mut all = match error.remove(ContextKind::Suggested) {
            Some(ContextValue::StyledStrs(known)) => known,
            _ => Vec::new(),
        };
        all.extend(tips.into_iter().map(StyledStr::from));
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(all));
    }

    error
}

fn is_typed_as(arg: &Arg, word: &str) -> bool {
    match word.strip_prefix("--") {
        Some(long) => long.split('=').next() == arg.get_long(),
        None => word.strip_prefix('-').is_some_and(|short| short.chars().next() == arg.get_short()),
    }
}

/// Returns an error's message and hints as one line, without the usage text, for machine-readable output.
pub fn sentence(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let lines =
        text.lines().map(str::trim).take_while(|line| !line.starts_with("Usage:") && !line.starts_with("For more information"));
    lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ").trim_start_matches("error: ").to_owned()
}

/// Returns whether to report errors as JSON, as requested by `--output` or else by the environment variable.
pub fn wants_json(typed: &[OsString], variable: Option<&OsStr>) -> bool {
    let typed: Vec<String> = typed.iter().map(|word| word.to_string_lossy().to_lowercase()).collect();
    let after = |at: usize| typed.get(at + 1).map(String::as_str);
    let asked = typed.iter().enumerate().find_map(|(at, word)| match word.as_str() {
        "-o" | "--output" => after(at),
        _ => word.strip_prefix("--output=").or_else(|| word.strip_prefix("-o").map(|word| word.trim_start_matches('='))),
    });
    match asked {
        Some(format) => format == "json",
        None => variable.is_some_and(|format| crate::text::bare(&format.to_string_lossy()).eq_ignore_ascii_case("json")),
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
