//! Converts one JSON object of an import to a row.
//!
//! etcdctl and Consul put base64 into fields named `key` and `value`, and much plain text is valid
//! base64 too. The format is therefore never guessed.

use bytes::Bytes;
use kontiki_recipes::inspect::{TableKey, parse_tuple};
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Map, Value};

use super::time_left::TimeLeft;
use crate::args::low::Foreign;
use crate::encoding::{Encoding, take_field};
use crate::text;
use crate::values::wall_ms;

type Object = Map<String, Value>;

/// A key of the input.
#[derive(Default)]
pub struct FileRow {
    pub key: Bytes,
    pub value: Bytes,
    pub ttl: Option<TimeLeft>,
    /// Whether the row asks to keep a key that exists.
    pub if_absent: bool,
    /// Whether the input has named a table, and given the key as a typed tuple.
    pub is_typed: bool,
}

/// What an object of the input holds.
pub enum Parsed {
    Row(FileRow),
    /// A pair of etcdctl without a value. It omits an empty one, and all with `--keys-only`.
    Valueless(FileRow),
    /// An entry of Consul with flags, which are dropped.
    Flagged(FileRow),
    /// The header of etcdctl's output.
    Header,
    /// The object around etcdctl's header and pairs, which follows them.
    Listing {
        /// Whether etcd had more keys than it lists.
        is_partial: bool,
    },
    /// A key with a lease, which is left out, as in a backup.
    Leased {
        has_value: bool,
    },
}

impl Parsed {
    /// Returns the row that the object asks to write.
    pub fn into_row(self) -> Option<FileRow> {
        match self {
            Self::Row(row) | Self::Valueless(row) | Self::Flagged(row) => Some(row),
            Self::Header | Self::Listing { .. } | Self::Leased { .. } => None,
        }
    }
}

/// Parses the text of one object.
pub fn parse(text: &[u8], from: Option<Foreign>, encoding: Encoding) -> Result<Parsed, String> {
    let object: Object = serde_json::from_slice(text).map_err(|error| {
        let why = error
            .to_string()
            .replace(" at line 1 column ", " at byte ")
            .replace(" at line ", " at its line ");
        let line = text.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1));
        let rest = line.and_then(|line| line.get(error.column().saturating_sub(1)..));
        format!("it does not parse as a JSON object ({why}){}", culprit(rest.unwrap_or_default()))
    })?;

    let row = match from {
        None => Parsed::Row(own(object, text, encoding)?),
        Some(Foreign::Etcd) => etcd(object)?,
        Some(Foreign::Consul) => consul(object)?,
    };
    match &row {
        Parsed::Row(row) | Parsed::Valueless(row) | Parsed::Flagged(row) if row.key.is_empty() => {
            Err("its key is empty".to_owned())
        }
        _ => Ok(row),
    }
}

/// Names the character with which the unreadable rest of an input begins, if it only looks right.
pub fn culprit(rest: &[u8]) -> String {
    let first: String = String::from_utf8_lossy(rest).chars().take(1).collect();
    text::lookalike(&first).map(|found| format!(", which is {found}")).unwrap_or_default()
}

/// A line of `export` or `table export`. The TTL and `if_absent` are optional.
fn own(mut object: Object, text: &[u8], encoding: Encoding) -> Result<FileRow, String> {
    let table = object.remove("table");
    let key = match &table {
        Some(table) => {
            object.remove("indexed");
            object.remove("key").ok_or("it has no `key`")?;
            row_key(table, field_text(text, "key").unwrap_or_default())?
        }
        None => take_field(&mut object, "key", encoding)?,
    };

    // A table stores JSON, so a string keeps its quotes there. Elsewhere, null might mean an empty
    // value or none.
    let is_json = |value: &Value| {
        table.is_some() || (encoding == Encoding::Text && !value.is_string() && !value.is_null())
    };
    if let Some(value) = object.get_mut("value").filter(|value| is_json(value)) {
        *value = field_text(text, "value").into();
    }
    let encoding = if table.is_some() { Encoding::Text } else { encoding };
    let value = take_field(&mut object, "value", encoding)?;

    object.remove("version");
    let if_absent = object.remove("if_absent").map_or(Some(false), |given| given.as_bool());
    let if_absent = if_absent.ok_or("its `if_absent` is neither true nor false")?;

    let ttl = TimeLeft::take(&mut object, wall_ms())?;
    if let Some(unknown) = object.keys().next() {
        return Err(format!("`{unknown}` is not a known field"));
    }
    Ok(FileRow { key, value, ttl, if_absent, is_typed: table.is_some() })
}

/// Returns the stored key of a table's row, given the JSON of its tuple.
fn row_key(table: &Value, tuple: &str) -> Result<Bytes, String> {
    let name = table.as_str().ok_or("its `table` is not a string")?;
    let prefix = format!("{name}/.rows/");
    if TableKey::table_of(prefix.as_bytes()) != Some(name) {
        return Err(format!("no table can have the name {table}"));
    }

    // Outside a list, the parser would take a number such as 1.5 for a word.
    let list = if tuple.starts_with('[') { tuple.to_owned() } else { format!("[{tuple}]") };
    let encoded = parse_tuple(&list.replace(['\t', '\r', '\n'], " ")).map_err(|_| {
        format!(
            r#"its key {tuple} is not an integer, a string, a boolean, {{"uuid":"..."}}, {{"hex":"..."}}, or a list of those"#
        )
    })?;
    Ok([prefix.as_bytes(), &encoded].concat().into())
}

/// Returns the text of a field of a valid JSON object. A parsed value would have its numbers
/// rounded, and its fields sorted.
fn field_text<'a>(object: &'a [u8], name: &str) -> Option<&'a str> {
    let mut rest = object;
    // Each name and each value follows one character: a brace, a colon or a comma.
    let mut next = || {
        let start = rest.trim_ascii_start().get(1..)?.trim_ascii_start();
        let mut values = Deserializer::from_slice(start).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        let (value, after) = start.split_at(values.byte_offset());
        rest = after;
        Some(value)
    };

    let fields = std::iter::from_fn(|| Some((next()?, next()?)));
    let is_wanted = |field| serde_json::from_slice(field).is_ok_and(|field: String| field == name);
    let (_, value) = fields.filter(|(field, _)| is_wanted(field)).last()?;
    str::from_utf8(value).ok()
}

/// The output of `etcdctl get --write-out json`, its header, or one of its pairs.
fn etcd(mut object: Object) -> Result<Parsed, String> {
    if object.contains_key("header") || object.contains_key("kvs") {
        let only_counts = is_nonzero(&object, "count") && !object.contains_key("kvs");
        let has_more = object.get("more") == Some(&Value::Bool(true));
        return Ok(Parsed::Listing { is_partial: only_counts || has_more });
    }
    if object.contains_key("revision") && !object.contains_key("key") {
        return Ok(Parsed::Header);
    }
    if !object.contains_key("mod_revision") {
        return Err("it has no `mod_revision`, which etcdctl gives each key".to_owned());
    }
    let has_value = object.get("value").is_some_and(|value| !value.is_null());
    if is_nonzero(&object, "lease") {
        return Ok(Parsed::Leased { has_value });
    }

    let key = take_field(&mut object, "key", Encoding::Base64)?;
    let row = FileRow { key, value: base64_or_empty(object, "value")?, ..FileRow::default() };
    Ok(if has_value { Parsed::Row(row) } else { Parsed::Valueless(row) })
}

/// An entry of `consul kv export`, or of Consul's HTTP API, which capitalises the fields.
fn consul(mut object: Object) -> Result<Parsed, String> {
    let [key, value, flags] = if object.contains_key("Key") {
        ["Key", "Value", "Flags"]
    } else {
        ["key", "value", "flags"]
    };
    let key = take_field(&mut object, key, Encoding::Text)?;
    if !object.contains_key(value) {
        return Err(format!("it has no `{value}`, which Consul gives each key"));
    }

    let has_flags = is_nonzero(&object, flags);
    let row = FileRow { key, value: base64_or_empty(object, value)?, ..FileRow::default() };
    Ok(if has_flags { Parsed::Flagged(row) } else { Parsed::Row(row) })
}

fn is_nonzero(object: &Object, field: &str) -> bool {
    object.get(field).is_some_and(|number| *number != 0 && *number != "0")
}

fn base64_or_empty(mut object: Object, field: &str) -> Result<Bytes, String> {
    if object.get(field).is_none_or(Value::is_null) {
        Ok(Bytes::new())
    } else {
        take_field(&mut object, field, Encoding::Base64)
    }
}

#[cfg(test)]
mod tests {
    use kontiki::Key;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn row(text: &str) -> Result<(Bytes, Bytes), String> {
        let row = parse(text.as_bytes(), None, Encoding::Text)?.into_row().expect("a row");
        Ok((row.key, row.value))
    }

    #[test]
    fn json_is_stored_as_it_is_written() {
        let document = r#"{"z" : 0.10, "a" : [340282366920938463463374607431768211455, "}"]}"#;
        for value in ["42", "1.50", "true", document] {
            let line = format!(r#"{{"value" : {value} , "key" : "k"}}"#);
            assert_eq!(row(&line), Ok(("k".into(), value.into())));
        }
        assert_eq!(row(r#"{"key":"k","value_base64":"aG\r\nk=\n"}"#).expect("a row").1, "hi");
        assert!(parse(br#"{"key":"6b","value":12}"#, None, Encoding::Hex).is_err());
    }

    #[test]
    fn a_row_of_a_table_has_a_typed_key_and_keeps_the_quotes_of_a_string() {
        let rows = || Key::new("t/.rows/");
        for (key, value, stored) in [
            ("7", r#""anna""#, rows().with(7)),
            (r#""7""#, "null", rows().with("7")),
            ("[\n\t\"a\"\n,-1\r\n]", "{}", rows().with(("a", -1))),
            ("340282366920938463463374607431768211455", "[]", rows().with(u128::MAX)),
        ] {
            let line = format!(r#"{{"table":"t","indexed":1,"key":{key},"value":{value}}}"#);
            assert_eq!(row(&line), Ok((stored.into(), value.into())));
        }

        for (fields, why) in [
            (r#""table":"t","key":1.5"#, "its key 1.5 is not an integer"),
            (r#""table":"t","key":[[1]]"#, "its key [[1]] is not"),
            (r#""table":"t","key_hex":"00""#, "no `key`"),
            (r#""table":"a/.b","key":1"#, "no table can have the name"),
            (r#""table":"","key":1"#, "no table can have the name"),
            (r#""table":"t","key":1,"value_hex":"00""#, "give one"),
        ] {
            let refusal = row(&format!(r#"{{{fields},"value":1}}"#)).expect_err(fields);
            assert!(refusal.contains(why), "{refusal}");
        }
    }

    proptest! {
        #[test]
        fn a_field_is_found_in_every_layout(text in r#"[\[\]{}",:\\\n å]{0,6}"#, number: i64) {
            for value in [json!(text), json!(number), json!({ "value": [text, number] })] {
                let object = json!({ &text: number, "a": value, "value": value, "z": text });
                for layout in [format!("{object}"), format!("{object:#}")] {
                    let found = field_text(layout.as_bytes(), "value").expect("it is there");
                    prop_assert_eq!(&serde_json::from_str::<Value>(found).expect("JSON"), &value);
                }
            }
        }
    }
}
