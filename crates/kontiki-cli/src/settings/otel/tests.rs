//! Tests how the `OTEL_` variables are read. Nothing here connects to a collector.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use proptest::test_runner::{Config, RngSeed};

use super::*;

/// Reads `NAME=VALUE` words, whose names lack `OTEL_` and `EXPORTER_OTLP_`.
fn read(otlp: Option<&str>, ratio: Option<f64>, words: &str) -> (Option<TraceExport>, Vec<String>) {
    let given: BTreeMap<_, _> = words.split(' ').filter_map(|word| word.split_once('=')).collect();
    export(otlp, ratio, &|name| {
        given.get(name.trim_start_matches("OTEL_").trim_start_matches("EXPORTER_OTLP_")).map(|value| (*value).to_owned())
    })
}

fn with_endpoint(words: &str) -> (Option<TraceExport>, Vec<String>) {
    read(None, None, &format!("ENDPOINT=http://a:1 {words}"))
}

#[test]
fn the_variables_choose_the_collector() {
    for (words, expected, warned) in [
        ("SERVICE_NAME=kv PROTOCOL=wrong", "", 0),
        ("ENDPOINT=http://a", "a:4317", 0),
        ("ENDPOINT=http://[::1]:4318/", "[::1]:4318/v1/traces", 0),
        ("ENDPOINT=http://a:4318 PROTOCOL=http/protobuf TRACES_PROTOCOL=GRPC", "a:4318", 0),
        ("ENDPOINT=http://a/otlp/", "a:80/otlp/v1/traces", 0),
        ("ENDPOINT=http://a:1 TRACES_ENDPOINT=http://b:2/spans?x=1", "b:2/spans?x=1", 0),
        ("ENDPOINT=http://a:1 PROTOCOL=http/json", "a:1/v1/traces", 1),
        ("ENDPOINT=a:1 INSECURE=true", "a:1", 0),
        ("ENDPOINT=a:1", "", 1),
        ("ENDPOINT=https://a:1", "", 1),
        ("ENDPOINT=http://user:hunter2@a:1", "", 1),
        ("ENDPOINT=http://a:99999", "", 1),
        ("TRACES_EXPORTER=console,otlp", "localhost:4317", 0),
        ("ENDPOINT=http://a:1 TRACES_EXPORTER=none", "", 0),
        ("ENDPOINT=http://a:1 TRACES_EXPORTER=zipkin", "", 1),
        ("ENDPOINT=http://a:1 SDK_DISABLED=TRUE", "", 0),
        ("ENDPOINT=http://a:1 SDK_DISABLED=1", "a:1", 1),
    ] {
        let (export, warnings) = read(None, None, words);
        let found = export.map(|export| export.destination.address + &export.destination.http_path.unwrap_or_default());
        assert_eq!((found.unwrap_or_default().as_str(), warnings.len()), (expected, warned), "{words}: {warnings:?}");
        assert!(!warnings.concat().contains("hunter2"));
    }
}

#[test]
fn the_sampler_gives_the_ratio() {
    for (sampler, expected, warned) in [
        ("parentbased_traceidratio TRACES_SAMPLER_ARG=0.25", Some(0.25), 0),
        ("parentbased_traceidratio TRACES_SAMPLER_ARG=25", Some(1.0), 1),
        ("parentbased_always_off", Some(0.0), 0),
        ("always_on", Some(1.0), 1),
        ("always_off", None, 0),
        ("xray", Some(RATIO), 1),
    ] {
        let (export, warnings) = with_endpoint(&format!("TRACES_SAMPLER={sampler}"));
        assert_eq!((export.map(|export| export.ratio), warnings.len()), (expected, warned), "{sampler}");
    }
}

#[test]
fn the_flags_override_the_variables() {
    let flags = |words| read(Some("own:1"), Some(0.5), words);
    let (export, warnings) = flags("ENDPOINT=https://a PROTOCOL=http/protobuf SDK_DISABLED=true TRACES_SAMPLER=always_off");
    assert_eq!(export.expect("an export"), flags("").0.expect("an export"));
    assert_eq!(warnings, ["OTEL_SDK_DISABLED has no effect, because --otlp overrides it"]);
}

#[test]
fn the_port_of_the_flag_chooses_the_protocol() {
    for (address, words, path) in [("a:4317", "", None), ("a:4318", "", Some("/v1/traces")), ("a:4318", "PROTOCOL=grpc", None)] {
        let export = read(Some(address), None, words).0.expect("an export");
        assert_eq!(export.destination.http_path.as_deref(), path, "{address} {words}");
    }
}

#[test]
fn an_unusable_value_warns_and_changes_nothing() {
    let words = "TIMEOUT=5s BSP_MAX_QUEUE_SIZE=4000000000 BSP_MAX_EXPORT_BATCH_SIZE=0 BSP_SCHEDULE_DELAY=-1 COMPRESSION=gzip \
                 PROPAGATORS=b3 HEADERS=hunter2 HEADERS=key=hunter2%0A RESOURCE_ATTRIBUTES==x";
    for word in words.split(' ') {
        let (export, warnings) = with_endpoint(word);
        assert_eq!((export, warnings.len()), (with_endpoint("").0, 1), "{word}");
        assert!(!warnings[0].contains("hunter2"));
    }
}

proptest::proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn an_attribute_survives_its_encoding_and_any_neighbours(value in ".*", noise in "[a-c=,%0-9é:/@\\[\\]]*") {
        let encoded = utf8_percent_encode(&value, NON_ALPHANUMERIC);
        let (export, _) = with_endpoint(&format!("HEADERS={noise} RESOURCE_ATTRIBUTES={noise},key={encoded},{noise}"));
        assert_eq!(export.expect("an export").resource["key"], value);
        let (export, warnings) = read(None, None, &format!("ENDPOINT=http://{noise}"));
        assert_eq!(export.is_some(), warnings.is_empty());
    }
}
