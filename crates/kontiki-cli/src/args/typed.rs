//! Parses the command line into [`LowArgs`]. An empty environment variable counts as unset here,
//! and a negative number as a value.

use std::ffi::{OsStr, OsString};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, CommandFactory as _, FromArgMatches as _};

use super::LowArgs;
use super::low::{Command as Task, Typed};
use crate::settings::Mention;
use crate::text::secrets::{NOT_SHOWN, may_hold_credential};
use crate::text::{is_blank, lookalike};
use crate::values::addresses;

impl LowArgs {
    /// Parses the command line. Passing a client option to `server` is an error, because a server
    /// does not act as a client. The same option is tolerated in the environment, where it may be
    /// meant for other commands.
    pub fn parse_typed(
        typed: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    ) -> Result<Self, clap::Error> {
        let command = adjusted(Self::command());
        let matches = command
            .clone()
            .try_get_matches_from(typed)
            .map_err(|error| explained(error, &command))?;

        let server = matches.subcommand_matches("server");
        let is_given = |name: &&str| server.is_some_and(|server| is_typed(server, name));
        if let Some(option) =
            ["endpoints", "namespace", "timeout", "token_file"].into_iter().find(is_given)
        {
            let option = option.replace('_', "-");
            let message = format!(
                "--{option} is an option of the commands that talk to a cluster; a server does \
                 not: leave it out (--listen sets its address, --members lists the nodes)"
            );
            return Err(Self::command().error(ErrorKind::ArgumentConflict, message));
        }

        let mut low = Self::from_arg_matches(&matches)?;
        let was_typed = |name| is_typed(&matches, name);
        low.credentials.ignores_token =
            (was_typed("secret_file") || was_typed("tls_cert")) && !was_typed("token_file");
        low.credentials.needs_tls = matches
            .get_raw("endpoints")
            .into_iter()
            .flatten()
            .any(|typed| addresses::asks_for_tls(&typed.to_string_lossy()));
        low.global.typed = typed_part(&command, &matches);
        if let Task::Status(args) = &mut low.command {
            args.has_endpoints = was_typed("endpoints");
        }

        if let (Task::Local(args), Some(local)) =
            (&mut low.command, matches.subcommand_matches("local"))
        {
            let names =
                ["nodes", "partitions", "base_port", "program", "etcd", "forget_options", "write"];
            args.has_early_options = names.into_iter().any(|name| is_typed(local, name));
        }

        if let (Task::Server(args), Some(server)) = (&mut low.command, server) {
            args.credentials = low.credentials.clone();
            args.fill(
                command.find_subcommand("server").expect("invariant: it has matched"),
                server,
            );
        }
        Ok(low)
    }
}

/// Collects the names of the command, and of the options on the command line.
fn typed_part(command: &Command, matches: &ArgMatches) -> Typed {
    let inner = matches
        .subcommand()
        .and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
    let mut typed = inner.map_or_else(Typed::default, |(command, matches)| {
        let typed = typed_part(command, matches);
        Typed {
            command: format!("{} {}", command.get_name(), typed.command).trim_end().to_owned(),
            ..typed
        }
    });

    let given = command.get_arguments().filter(|arg| is_typed(matches, arg.get_id().as_str()));
    for arg in given {
        let name = arg.get_id().to_string();
        let values: Vec<_> =
            matches.get_raw(&name).into_iter().flatten().map(OsStr::to_string_lossy).collect();
        let source = match arg.get_long() {
            Some(long) => format!("--{long}"),
            None => format!("the {}", name.replace('_', " ")),
        };
        if arg.is_global_set() || command.get_name() == "server" {
            typed.settings.push(Mention { name, source, is_empty: is_blank(&values.join(",")) });
        } else {
            let is_empty = values.iter().any(|value| value.is_empty());
            typed.arguments.push(Mention { name, source, is_empty });
        }
        typed.options.extend(arg.get_long().map(str::to_owned));
    }
    typed
}

/// Treats empty environment variables as unset, because Compose, systemd and CI systems pass absent
/// settings that way, and lets every value be a negative number.
fn adjusted(command: Command) -> Command {
    let adjust = |arg: Arg| {
        let is_empty =
            arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
        let arg = if is_empty { arg.env(None::<&'static str>) } else { arg };
        let takes_values = arg.get_action().takes_values();
        arg.allow_negative_numbers(takes_values)
    };
    command.mut_args(adjust).mut_subcommands(adjusted)
}

/// Returns the arguments of `command` and of all its subcommands.
fn options(command: &Command) -> Vec<&Arg> {
    command.get_arguments().chain(command.get_subcommands().flat_map(options)).collect()
}

/// Adds what clap cannot know about a refused word: the variable that it came from, and a character
/// that only looks right. An error that would quote a credential is replaced.
fn explained(mut error: clap::Error, command: &Command) -> clap::Error {
    let context = |kind| error.get(kind).map(ToString::to_string);
    let value = context(ContextKind::InvalidValue);
    let option = context(ContextKind::InvalidArg);
    let Some(word) = value.clone().or(context(ContextKind::InvalidSubcommand)).or(option.clone())
    else {
        return error;
    };

    let mut command = command.clone();
    command.build();
    let refused = options(&command).into_iter().find(|arg| Some(arg.to_string()) == option);
    let variable = refused
        .and_then(Arg::get_env)
        .filter(|name| std::env::var_os(name).is_some_and(|set| set == *word))
        .map(|name| format!("the variable {}", name.display()));

    if may_hold_credential(&word) {
        let place = variable.or(value.and(option).map(|option| format!("the value of {option}")));
        let place = place.unwrap_or_else(|| "an unexpected argument".to_owned());
        return clap::Error::raw(error.kind(), format!("{place} {NOT_SHOWN}\n"));
    }

    let tips = [
        variable.map(|variable| format!("the value is that of {variable}")),
        lookalike(&word).map(|found| format!("it has {found}")),
    ];
    let tips: Vec<_> = tips.into_iter().flatten().map(Into::into).collect();
    if !tips.is_empty() {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    }
    error
}

/// Returns an error's message and hints as one line, without the usage text, for machine-readable
/// output.
pub fn sentence(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let lines = text.lines().map(str::trim).take_while(|line| {
        !line.starts_with("Usage:") && !line.starts_with("For more information")
    });
    lines
        .filter(|line| !line.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
        .trim_start_matches("error: ")
        .to_owned()
}

/// Returns whether to report errors as JSON, as requested by `--output` or else by the environment
/// variable.
pub fn wants_json(typed: &[OsString], variable: Option<&OsStr>) -> bool {
    let typed: Vec<String> =
        typed.iter().map(|word| word.to_string_lossy().to_lowercase()).collect();
    let after = |at: usize| typed.get(at + 1).map(String::as_str);
    let asked = typed.iter().enumerate().find_map(|(at, word)| match word.as_str() {
        "-o" | "--output" => after(at),
        _ => word
            .strip_prefix("--output=")
            .or_else(|| word.strip_prefix("-o").map(|word| word.trim_start_matches('='))),
    });
    match asked {
        Some(format) => format == "json",
        None => variable.is_some_and(|format| {
            crate::text::bare(&format.to_string_lossy()).eq_ignore_ascii_case("json")
        }),
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;

fn is_typed(matches: &ArgMatches, name: &str) -> bool {
    matches.value_source(name) == Some(ValueSource::CommandLine)
}
