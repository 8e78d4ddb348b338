//! Tests how the `OTEL_` variables are read. Nothing here connects to a collector.

use std::collections::BTreeMap;

use super::*;

/// Reads `NAME=VALUE` words, whose names lack `OTEL_` and `EXPORTER_OTLP_`.
fn read(otlp: Option<&str>, ratio: Option<f64>, words: &str) -> (Option<TraceExport>, Vec<String>) {
    let given: BTreeMap<_, _> = words.split(' ').filter_map(|word| word.split_once('=')).collect();
    export(otlp.map(str::to_owned), ratio, &|name| {
        given
            .get(name.trim_start_matches("OTEL_").trim_start_matches("EXPORTER_OTLP_"))
            .map(|value| (*value).to_owned())
    })
}

#[test]
fn the_variables_start_the_export() {
    for (words, is_started, warned) in [
        ("SERVICE_NAME=kv TRACES_SAMPLER=wrong", false, 0),
        ("ENDPOINT=http://a", true, 0),
        ("TRACES_ENDPOINT=https://b/spans", true, 0),
        ("TRACES_EXPORTER=console,otlp", true, 0),
        ("ENDPOINT=http://a TRACES_EXPORTER=none", false, 0),
        ("ENDPOINT=http://a TRACES_EXPORTER=zipkin", false, 1),
        ("ENDPOINT=http://a SDK_DISABLED=TRUE", false, 0),
        ("ENDPOINT=http://a SDK_DISABLED=1", true, 1),
    ] {
        let (export, warnings) = read(None, None, words);
        assert_eq!(
            (export.is_some(), warnings.len()),
            (is_started, warned),
            "{words}: {warnings:?}"
        );
    }
}

#[test]
fn the_port_of_grpc_needs_no_protocol() {
    for (words, expected) in [
        ("ENDPOINT=http://a:4317", true),
        ("ENDPOINT=http://a:4318 TRACES_ENDPOINT=http://[::1]:4317/", true),
        ("ENDPOINT=http://a:4317 TRACES_PROTOCOL=http/protobuf", false),
        ("ENDPOINT=http://a:4317/otlp", false),
        ("ENDPOINT=http://a:4318", false),
    ] {
        let (export, _) = read(None, None, words);
        assert_eq!(export.map(|export| export.implies_grpc), Some(expected), "{words}");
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
        let (export, warnings) =
            read(None, None, &format!("ENDPOINT=http://a TRACES_SAMPLER={sampler}"));
        assert_eq!(
            (export.map(|export| export.ratio), warnings.len()),
            (expected, warned),
            "{sampler}"
        );
    }
}

#[test]
fn the_flags_override_the_variables() {
    let (export, _) = read(
        Some("own:1"),
        Some(0.5),
        "ENDPOINT=https://a SDK_DISABLED=true TRACES_SAMPLER=always_off",
    );
    assert_eq!(
        export,
        Some(TraceExport {
            collector: Some("own:1".to_owned()),
            implies_grpc: false,
            tls: None,
            ratio: 0.5
        })
    );
}
