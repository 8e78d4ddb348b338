//! Tests what the command-line parser accepts and rejects, before the options are validated against
//! each other.

use super::super::OutputFormat;
use super::super::low::PutArgs;
use super::*;
use crate::values::addresses::Addresses;

fn parse(line: &str) -> Result<LowArgs, clap::Error> {
    LowArgs::parse_typed(std::iter::once("kontiki").chain(line.split(' ')))
}

#[test]
fn the_definition_is_consistent() {
    adjusted(LowArgs::command()).debug_assert();
}

#[test]
fn the_help_shows_the_value_of_no_variable() {
    for arg in options(&LowArgs::command()) {
        assert!(arg.is_hide_env_values_set(), "{}", arg.get_id());
    }
}

#[test]
fn global_options_stand_before_or_after_the_command() {
    for line in ["-o json --endpoints a:1,b:2 get k", "get k -o JSON --endpoints a:1,http://b:2/"] {
        let args = parse(line).expect(line);
        assert_eq!(args.global.output, OutputFormat::Json);
        assert_eq!(args.global.endpoints, [Addresses(vec!["a:1".to_owned(), "b:2".to_owned()])]);
    }
}

#[test]
fn a_server_takes_no_client_options() {
    for line in [
        "server --data d --endpoints a:1",
        "--endpoints a:1 server --data d",
        "server --timeout 1s",
    ] {
        let error = parse(line).expect_err(line);
        assert_eq!(error.exit_code(), 2);
        assert!(error.to_string().contains("a server does not"), "{error}");
    }
    parse("server --data d --log info").expect("its own options");
    parse("get k --endpoints a:1").expect("a client's options");
}

#[test]
fn help_names_the_ways_to_use_a_command() {
    let help = LowArgs::command().render_help().to_string();
    for word in
        ["--value-file", "--prefix, --range, --from or --all", "the write may have been applied"]
    {
        assert!(help.contains(word), "{word}: {help}");
    }
}

#[test]
fn what_excludes_each_other_is_refused() {
    for line in [
        "put k",
        "put k v --value-file f",
        "put k v --if-absent --if-exists",
        "delete",
        "delete k --prefix p",
        "delete --range a",
        "delete --all k",
        "delete --all=maybe",
        "scan --prefix p --start s",
        "export --append",
        "import f --concurrency 0",
        "import --state= f",
        "get k --level eventual",
        "get k --timeout 0",
        "get k --endpoints a:b",
        "transfer-leader 0 1",
        "backup",
        "backup --base b",
        "backup verify",
        "backup --to d verify e",
        "restore --from b",
        "restore --from b --prefix p --into n",
        "restore --from b --prefix p --data d",
        "queue retry q",
        "table get t [7",
        "restore --from b --data d --partitions 2 --boundaries m",
        "restore --from b --data d --partitions 0",
        "restore --from b --data d --partitions 1024",
        "recover --to d",
        "put k v --ttl 100ms",
        "put k v --ttl 367d",
        "watch k --prefix p",
        "watch --after 01zz",
        "lock name",
        "lock name true",
        "lock name --wait 1s --no-wait -- true",
        "lease show",
        "lease end nine",
        "node",
        "node decommission",
        "node remove zero",
        "node remove --force",
        "node readmit",
        "node readmit a:b",
        "replicas set",
        "replicas set -1",
    ] {
        let error = parse(line).expect_err(line);
        assert_eq!(error.exit_code(), 2, "{line}");
    }
}

#[test]
fn a_negative_number_is_a_value() {
    let args = parse("put k -5").expect("parses");
    assert!(matches!(args.command, Task::Put(PutArgs { value: Some(value), .. }) if value == "-5"));

    for line in [
        "get -5",
        "get -- -5x",
        "put k v --if-value -5",
        "delete --range -5 -1",
        "scan --prefix=-5x",
        "lock -5 -- true",
    ] {
        let parsed = format!("{:?}", parse(line).expect(line).command);
        assert!(parsed.contains("\"-5"), "{line}: {parsed}");
    }
}

#[test]
fn an_expected_value_may_begin_with_a_dash() {
    let Task::Put(put) = parse("put k v --if-value -----BEGIN --keep-ttl").expect("parses").command
    else {
        panic!("a put")
    };
    assert_eq!((put.conditions.if_value.as_deref(), put.keep_ttl), (Some("-----BEGIN"), true));
}

#[test]
fn an_option_is_not_taken_for_a_forgotten_value() {
    for line in [
        "scan --prefix --count",
        "delete --prefix --all",
        "delete --range a --all",
        "scan --end -o json",
        "get --rwa",
    ] {
        assert_eq!(parse(line).expect_err(line).exit_code(), 2, "{line}");
    }
}

#[test]
fn an_error_becomes_one_sentence_with_its_tip() {
    let sentence = sentence(&parse("server --node_id 1").expect_err("an underscore"));
    assert!(sentence.contains("'--node-id'") && !sentence.contains("Usage"), "{sentence}");
}

#[test]
fn json_is_meant_for_mistakes_too() {
    let wants = |line: &str, variable: Option<&str>| {
        let typed: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        wants_json(&typed, variable.map(OsStr::new))
    };
    for line in ["x -o json", "x -ojson", "x -o=json", "x --output JSON", "x --output=json"] {
        assert!(wants(line, None), "{line}");
    }
    assert!(wants("x", Some("json")) && wants("x", Some("\"json\"")));
    assert!(!wants("x", None) && !wants("x -o table", Some("json")) && !wants("x", Some("")));
}

#[test]
fn an_error_quotes_no_credential() {
    let secret = format!("kontiki_secret_{}", "hunter2".repeat(7));
    for line in [
        format!("get k {secret}"),
        format!("{secret} get k"),
        format!("get k --timeout {secret}"),
        format!("get k --endpoints {secret}"),
        "get k --endpoints https://anna:hunter2@db:7601".to_owned(),
        "get k --endpoints anna:hunter2,x@db:7601".to_owned(),
        "get k --endpoints http://db:7601/?key=hunter2".to_owned(),
    ] {
        let error = parse(&line).expect_err(&line);
        let text = error.to_string();
        assert!(text.contains("is not shown") && !text.contains("hunter2"), "{text}");
        assert_eq!(error.exit_code(), 2);
    }
}

#[test]
fn an_error_names_a_character_that_only_looks_right() {
    for (line, named) in [
        ("get k \u{2013}raw", "a typographic dash (U+2013)"),
        ("get k --timeout\u{a0}1s", "a no-break space (U+00A0)"),
        ("get k --timeout \u{201c}1s\u{201d}", "a typographic quote (U+201C)"),
        ("get\u{200b} k", "an invisible character (U+200B)"),
    ] {
        let error = parse(line).expect_err(line).to_string();
        assert!(error.contains(named), "{error}");
    }
}
