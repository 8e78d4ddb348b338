//! What survives a rewrite by a type that uses serde's attributes.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{keep, recode};

#[derive(Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct Old {
    #[serde(alias = "former", skip_serializing_if = "Option::is_none")]
    n: Option<u128>,
    #[serde(skip_serializing)]
    retired: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<State>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    list: Vec<Old>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    set: BTreeSet<Old>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    map: BTreeMap<String, Old>,
    #[serde(skip_serializing_if = "Option::is_none")]
    internal: Option<Internal>,
    #[serde(skip_serializing_if = "Option::is_none")]
    adjacent: Option<Adjacent>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lines: Vec<Line>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum State {
    Open,
    #[serde(other)]
    Unknown,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "t")]
enum Internal {
    A { a: u8 },
    B { a: u8 },
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
enum Adjacent {
    A { a: u8 },
    B { a: u8 },
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Line {
    item: String,
    #[serde(skip_deserializing)]
    total: u8,
}

fn rewrite(stored: &str, new: &str) -> Result<String, String> {
    let merged = keep(stored.as_bytes(), new.as_bytes(), recode::<Old>)?;
    Ok(merged.map_or_else(|| new.to_owned(), |json| String::from_utf8(json).unwrap()))
}

/// Checks lines that each have a stored text, a new text, and the result or the path in the
/// refusal.
fn check(cases: &str) {
    for case in cases.trim().lines() {
        let [stored, new, expected] = case.split_whitespace().collect::<Vec<_>>()[..] else {
            panic!("{case}")
        };
        assert_eq!(rewrite(stored, new).unwrap_or_else(|path| path), expected, "{case}");
    }
}

#[test]
fn unknown_content_stays_with_its_value() {
    check(
        r#"
        {"n":1,"x":18446744073709551617}          {"n":2}                     {"n":2,"x":18446744073709551617}
        {"\u006e":1,"x":null}                     {}                          {"x":null}
        {"retired":1}                             {"n":1}                     {"n":1,"retired":1}
        {"state":"Frozen"}                        {"n":1,"state":"Unknown"}   {"n":1,"state":"Frozen"}
        {"map":{"a":{"x":1}}}                     {"map":{"a":{"n":1},"b":{}}}  {"map":{"a":{"n":1,"x":1},"b":{}}}
        {"list":[{"n":1,"x":1}]}                  {"list":[{},{"n":1}]}       {"list":[{},{"n":1,"x":1}]}
        {"list":[{"n":1,"x":1},{"n":2}]}          {"list":[{"n":1},{"n":3}]}  {"list":[{"n":1,"x":1},{"n":3}]}
        {"set":[{"n":2,"x":1},{"n":1}]}           {"set":[{"n":1},{"n":2}]}   {"set":[{"n":2,"x":1},{"n":1}]}
        {"internal":{"t":"A","a":1,"x":1}}        {"n":1,"internal":{"t":"A","a":1}}  {"n":1,"internal":{"t":"A","a":1,"x":1}}
        {"adjacent":{"t":"A","c":{"a":1,"x":1}}}  {"adjacent":{"t":"A","c":{"a":2}}}  {"adjacent":{"t":"A","c":{"a":2,"x":1}}}
        "#,
    );
}

#[test]
fn a_program_may_overwrite_and_remove_what_it_sees() {
    check(
        r#"
        {"state":"Frozen"}                        {"state":"Open"}            {"state":"Open"}
        "undecodable"                             {"n":1}                     {"n":1}
        {"x":1,                                   {"n":1}                     {"n":1}
        {"map":{"a":{"x":1},"b":{"x":2}}}         {"map":{"b":{}}}            {"map":{"b":{"x":2}}}
        {"list":[{"n":1,"x":1},{"n":2,"x":2}]}    {"list":[{"n":2}]}          {"list":[{"n":2,"x":2}]}
        {"list":[{"n":1,"x":null}]}               {"list":[{"n":2}]}          {"list":[{"n":2}]}
        {"lines":[{"item":"a","total":5}]}        {"lines":[{"item":"b","total":0}]}  {"lines":[{"item":"b","total":0}]}
        {"lines":[{"item":"caf\u00e9"}]}          {"lines":[{"item":"b","total":0}]}  {"lines":[{"item":"b","total":0}]}
        "#,
    );
}

#[test]
fn a_refusal_names_what_would_be_lost() {
    check(
        r#"
        {"map":{"a":{"n":"newer"}},"n":1}         {"n":1}                     .map.a.n
        {"former":1}                              {"n":2}                     .former
        {"former":1}                              {}                          .former
        {"list":[{"n":1,"x":1}]}                  {"list":[{"n":2}]}          .list.x
        {"list":[{"x":1},{"x":2}]}                {"list":[{}]}               .list.x
        {"set":[{"x":1},{"x":2}]}                 {"set":[{},{"n":1}]}        .set
        {"a":1,"set":[{"n":2,"x":1},{"n":1}]}     {"set":[{"n":1}]}           .set.x
        {"map":{"a":{"x":1}}}                     {"map":{"b":{}}}            .map.a.x
        {"list":[{"x":1}]}                        {"set":[{}]}                .list.x
        {"a":1,"internal":{"t":"A","a":1,"x":1}}  {"internal":{"t":"B","a":1}}        .internal.x
        {"adjacent":{"t":"A","c":{"a":1,"x":1}}}  {"adjacent":{"t":"B","c":{"a":1}}}  .adjacent.c.x
        "#,
    );
}

#[test]
fn a_scalar_that_the_type_respells_may_be_replaced_in_a_list() {
    let rounded = keep(b"[0.3333333333333333,0.5]", b"[0.1,0.5,0.7]", recode::<Vec<f32>>);
    assert_eq!(rounded, Ok(Some(b"[0.1,0.5,0.7]".to_vec())));

    let stored = br#"["0:0::1","0:0::2"]"#;
    let shortened = keep(stored, br#"["::1","::3"]"#, recode::<Vec<std::net::IpAddr>>);
    assert_eq!(shortened, Ok(Some(br#"["0:0::1","::3"]"#.to_vec())));
}

#[test]
fn a_very_deep_unknown_value_is_kept() {
    let deep = format!("{}{}", "[".repeat(10_000), "]".repeat(10_000));
    assert_eq!(
        rewrite(&format!(r#"{{"x":{deep}}}"#), r#"{"n":1}"#),
        Ok(format!(r#"{{"n":1,"x":{deep}}}"#))
    );
}

fn any_json() -> impl Strategy<Value = Value> {
    let text = r#"[a"\\,:{}\[\] é\n]{0,4}"#;
    let leaf = prop_oneof![
        any::<Option<bool>>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        text.prop_map(Value::from)
    ];
    leaf.prop_recursive(3, 16, 4, move |inner| {
        let object =
            prop::collection::btree_map(text, inner.clone(), 0..4).prop_map(Value::from_iter);
        prop_oneof![object, prop::collection::vec(inner, 0..4).prop_map(Value::from)]
    })
}

proptest! {
    #[test]
    fn any_unknown_value_survives_at_any_depth(
        x in any_json(),
        name in r#"["\\,:}é]{0,3}"#,
        is_pretty: bool
    ) {
        let row = |n: u8| json!({
            "n": n,
            name.clone(): x,
            "list": [{"x": x}],
            "map": {"a": {"n": n, "x": x}},
        });
        let stored = if is_pretty { format!("{:#}", row(1)) } else { row(1).to_string() };
        let merged = rewrite(&stored, r#"{"n":2,"list":[{}],"map":{"a":{"n":2}}}"#).unwrap();
        prop_assert_eq!(serde_json::from_str::<Value>(&merged).unwrap(), row(2));
    }

    #[test]
    fn a_put_over_any_bytes_stores_its_value_or_is_refused(
        stored in prop_oneof![any_json().prop_map(|json| json.to_string()), ".{0,20}"]
    ) {
        if let Ok(merged) = rewrite(&stored, r#"{"n":2}"#) {
            prop_assert_eq!(recode::<Old>(merged.as_bytes()), Ok(br#"{"n":2}"#.to_vec()));
        }
    }
}
