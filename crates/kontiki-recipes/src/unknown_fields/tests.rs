//! Which fields survive a rewrite by a type that uses serde's attributes.

use proptest::prelude::*;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::*;

#[derive(Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct Old {
    #[serde(alias = "former", skip_serializing_if = "Option::is_none")]
    n: Option<u128>,
    #[serde(skip_serializing)]
    retired: u8,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    list: Vec<Old>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    set: BTreeSet<Old>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    map: BTreeMap<String, Old>,
}

fn rewrite(stored: &str, new: &str) -> Result<String, String> {
    keep(stored.as_bytes(), new.as_bytes(), recode::<Old>).map(|json| String::from_utf8(json).unwrap())
}

#[test]
fn only_unknown_fields_are_kept() {
    for (stored, new, expected) in [
        (r#"{"n":1,"x":18446744073709551617}"#, r#"{"n":2}"#, r#"{"n":2,"x":18446744073709551617}"#),
        (r#" { "\u006e" : 1 , "x" : 2 } "#, "{}", r#"{"x":2}"#),
        (r#"{"former":1,"retired":1,"x":2}"#, "{}", r#"{"x":2}"#),
        (r#"{"n":"undecodable"}"#, r#"{"n":1}"#, r#"{"n":1}"#),
        (
            r#"{"list":[{"set":[{"n":1},{}],"x":1}]}"#,
            r#"{"list":[{"set":[{"n":1},{}]}]}"#,
            r#"{"list":[{"set":[{"n":1},{}],"x":1}]}"#,
        ),
        (r#"{"map":{"a":{"x":1},"b":{"x":2}}}"#, r#"{"map":{"b":{"n":1}}}"#, r#"{"map":{"b":{"n":1,"x":2}}}"#),
        (r#"{"list":[{"n":1,"x":1},{"n":2,"x":2}]}"#, r#"{"list":[{"n":2}]}"#, r#"{"list":[{"n":2,"x":2}]}"#),
        (r#"{"list":[{"n":1,"x":1}]}"#, r#"{"list":[{},{"n":1}]}"#, r#"{"list":[{},{"n":1,"x":1}]}"#),
        (r#"{"list":[{"former":1}]}"#, r#"{"list":[{"n":2}]}"#, r#"{"list":[{"n":2}]}"#),
    ] {
        assert_eq!(rewrite(stored, new).as_deref(), Ok(expected), "{stored}");
    }
}

#[test]
fn a_write_is_refused_if_it_cannot_keep_a_field() {
    assert!(rewrite(r#"{"n":"newer","x":1}"#, r#"{"n":1}"#).unwrap_err().contains("`x`"));
    assert!(rewrite(r#"{"list":[{"n":1,"x":1}]}"#, r#"{"list":[{"n":2}]}"#).unwrap_err().contains("`.list`"));
    assert!(rewrite(r#"{"set":[{"n":2,"x":1},{"n":1}]}"#, r#"{"set":[{"n":1},{"n":2}]}"#).unwrap_err().contains("`.set`"));
}

fn any_json() -> impl Strategy<Value = Value> {
    let text = r#"[a"\\,:{}\[\] é\n]{0,4}"#;
    let leaf =
        prop_oneof![any::<Option<bool>>().prop_map(Value::from), any::<f64>().prop_map(Value::from), text.prop_map(Value::from)];
    leaf.prop_recursive(3, 16, 4, move |inner| {
        let object = prop::collection::btree_map(text, inner.clone(), 0..4).prop_map(Value::from_iter);
        prop_oneof![object, prop::collection::vec(inner, 0..4).prop_map(Value::from)]
    })
}

proptest! {
    #[test]
    fn any_unknown_value_survives_at_any_depth(x in any_json(), name in r#"["\\,:}é]{0,3}"#, is_pretty: bool) {
        let row = |n: u8| json!({"n": n, name.clone(): x, "list": [{"x": x}], "map": {"a": {"n": n, "x": x}}});
        let stored = if is_pretty { format!("{:#}", row(1)) } else { row(1).to_string() };
        let merged = rewrite(&stored, r#"{"n":2,"list":[{}],"map":{"a":{"n":2}}}"#).unwrap();
        prop_assert_eq!(serde_json::from_str::<Value>(&merged).unwrap(), row(2));
    }
}
