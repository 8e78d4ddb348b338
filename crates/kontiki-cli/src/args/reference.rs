//! Generates the manual's lists of commands and of server settings from the clap definition, and
//! fails if they are stale.

#[path = "../../tests/cli/page.rs"]
mod page;

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, Command, CommandFactory as _};

use super::LowArgs;
use crate::encoding::Encoding;
use crate::settings::{ServerArgs, ServerSettings};

/// The options in the help of `server` that a settings file cannot hold.
const NOT_SETTINGS: [&str; 8] =
    ["config", "encoding", "endpoints", "explain", "namespace", "output", "timeout", "token_file"];
/// The columns of a table of arguments.
const HEAD: [&str; 3] = ["argument", "meaning", "default"];

fn program() -> Command {
    let mut program = LowArgs::command();
    program.build();
    program
}

/// Returns the arguments that the help shows, without `--help` and `--version`.
fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| {
        !arg.is_hide_set() && !matches!(arg.get_action(), ArgAction::Help | ArgAction::Version)
    })
}

/// Returns the settings of a server in alphabetical order.
fn settings(program: &Command) -> Vec<&Arg> {
    let server = program.find_subcommand("server").expect("it is a command");
    let mut settings: Vec<&Arg> =
        arguments(server).filter(|arg| !NOT_SETTINGS.contains(&arg.get_id().as_str())).collect();
    settings.sort_by_key(|&arg| arg.get_long());
    settings
}

/// Returns the syntax, the meaning and the default of an argument. A default that clap does not
/// apply ends the help text.
fn row(arg: &Arg) -> [String; 3] {
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let (mut meaning, mut default) =
        match help.strip_suffix(']').and_then(|text| text.split_once(" [default: ")) {
            Some((meaning, default)) => (meaning.to_owned(), default.to_owned()),
            None => (help.clone(), String::new()),
        };
    if arg.get_action().takes_values() {
        if let Some(value) = arg.get_default_values().first() {
            default = value.to_string_lossy().into_owned();
        }
        let values = arg.get_possible_values();
        let names: Vec<&str> = values
            .iter()
            .filter(|value| !value.is_hide_set())
            .map(|value| value.get_name())
            .collect();
        if !names.is_empty() {
            meaning.push_str(&format!(". Values: {}", names.join(", ")));
        }
    }
    let short = arg.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
    [format!("{short}`{arg}`"), meaning, default]
}

fn row_with_variable(arg: &Arg) -> [String; 3] {
    let [syntax, meaning, default] = row(arg);
    let variable =
        arg.get_env().map(|name| format!(", `{}`", name.to_string_lossy())).unwrap_or_default();
    [format!("{syntax}{variable}"), meaning, default]
}

/// Returns whether a row only repeats its operand, as "The key" does for `<KEY>`.
fn is_obvious([syntax, meaning, default]: &[String; 3]) -> bool {
    let operand = syntax.trim_matches(|mark: char| !mark.is_alphabetic());
    default.is_empty() && meaning.eq_ignore_ascii_case(&format!("the {operand}"))
}

/// The command under which each row of an option was first shown.
type Shown = BTreeMap<[String; 3], String>;

/// Describes the arguments of the command `name`. Options that an earlier command has explained
/// alike are only named, and such operands are left out, as are those that explain themselves.
fn describe_arguments(command: &Command, name: &str, shown: &mut Shown) -> String {
    let mut own: Vec<&Arg> = arguments(command).filter(|arg| !arg.is_global_set()).collect();
    own.sort_by_key(|arg| !arg.is_positional());

    let mut rows = Vec::new();
    let mut repeated: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for arg in own {
        let row = row_with_variable(arg);
        let first = shown.entry(row.clone()).or_insert_with(|| name.to_owned());
        match arg.get_long() {
            Some(flag) if first != name => {
                repeated.entry(first.clone()).or_default().push(format!("`--{flag}`"))
            }
            None if first != name || is_obvious(&row) => {}
            _ => rows.push(row),
        }
    }

    let mut text = if rows.iter().all(|[.., default]| default.is_empty()) {
        let rows: Vec<_> = rows.into_iter().map(|[syntax, meaning, _]| [syntax, meaning]).collect();
        page::table([HEAD[0], HEAD[1]], &rows)
    } else {
        page::table(HEAD, &rows)
    };
    for (first, flags) in repeated {
        text.push_str(&format!(
            "\nIt takes {} as [`{first}`](#{}) does.\n",
            flags.join(", "),
            first.replace(' ', "-")
        ));
    }
    text
}

/// Appends a section for each command below `parent`, whose full name is `path`.
fn describe_subcommands(parent: &Command, path: &str, shown: &mut Shown, text: &mut String) {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = format!("{path} {}", command.get_name());
        let level = "#".repeat(name.split(' ').count());
        let about =
            page::escaped(&command.get_about().expect("every command has a help text").to_string());
        let usage = command.clone().render_usage().to_string().replace(" [OPTIONS]", "");
        let forms: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
        text.push_str(&format!("\n{level} {name}\n\n{about}\n"));
        if forms != [name.as_str()] {
            text.push_str(&format!("\n```text\n{}\n```\n", forms.join("\n")));
        }

        if name == "kontiki server" {
            text.push_str("\n[Server settings](settings.md) lists the options.\n");
        } else {
            text.push_str(&describe_arguments(command, &name, shown));
        }
        if let Some(notes) = command.get_after_help() {
            text.push_str(&format!("\n{}\n", page::escaped(&notes.to_string())));
        }
        describe_subcommands(command, &name, shown, text);
    }
}

#[test]
fn the_commands_page_is_current() {
    let program = program();
    let rows: Vec<[String; 3]> = arguments(&program).map(row_with_variable).collect();
    let mut text = page::table(HEAD, &rows);
    describe_subcommands(&program, "kontiki", &mut Shown::new(), &mut text);
    page::check("commands.md", &text);
}

#[test]
fn the_settings_page_is_current() {
    let program = program();
    let rows: Vec<[String; 3]> = settings(&program).into_iter().map(row).collect();
    page::check("settings.md", &page::table(["setting", "meaning", "default"], &rows));
}

/// The settings page lists only the flags, and gives this rule for the other spellings.
#[test]
fn every_setting_has_a_variable_and_both_spellings_in_the_file() {
    let program = program();
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("node.toml");
    for arg in settings(&program) {
        let flag = arg.get_long().expect("a setting has a flag");
        let name = flag.replace('-', "_");
        let variable = arg.get_env().map(|variable| variable.to_string_lossy().into_owned());
        assert_eq!(variable, Some(format!("KONTIKI_{}", name.to_uppercase())));
        for spelling in [flag, name.as_str()] {
            std::fs::write(&path, format!("{spelling} = \"\"")).expect("written");
            let args = ServerArgs::default().with("config", &path).with("data", "d");
            assert_eq!(ServerSettings::load(args, Encoding::Text).err(), None, "{spelling}");
        }
    }
}
