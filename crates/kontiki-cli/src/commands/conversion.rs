//! Recognises JSON that `import` cannot read, and builds the command that converts it.
//!
//! etcdctl and Consul put base64 into fields named `key` and `value`. A conversion that only changed the layout would store that text.

use serde_json::{Map, Value};

use crate::text::for_shell;

/// A form of JSON other than one row on each line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Foreign {
    Etcd,
    Consul,
    Array,
    Indented,
}

/// The fields that show which program has written a dump.
const MARKERS: [(&str, Foreign); 5] = [
    ("kvs", Foreign::Etcd),
    ("create_revision", Foreign::Etcd),
    ("mod_revision", Foreign::Etcd),
    ("flags", Foreign::Consul),
    ("Flags", Foreign::Consul),
];

impl Foreign {
    /// Recognises an input by its first line, which is not a row, and by its first bytes.
    pub fn recognise(line: &[u8], head: &[u8]) -> Option<Self> {
        let program = |has: &dyn Fn(&str) -> bool| MARKERS.iter().find(|(field, _)| has(field)).map(|(_, program)| *program);
        let error = match serde_json::from_slice::<Map<String, Value>>(line) {
            Ok(object) => return program(&|field| object.contains_key(field)),
            Err(error) => error,
        };

        let text = String::from_utf8_lossy(if line.len() > head.len() { line } else { head });
        let layout = match line {
            [b'[', ..] => Some(Self::Array),
            [b'{'] | [b'{', .., b',' | b'[' | b'{'] if error.is_eof() => Some(Self::Indented),
            _ => None,
        };
        program(&|field| text.contains(&format!("\"{field}\":"))).or(layout)
    }

    /// Describes the input, as the predicate of a sentence.
    pub fn what(self) -> &'static str {
        match self {
            Self::Etcd => "looks like etcdctl's JSON, whose keys and values are base64 (keys with a lease will be left out)",
            Self::Consul => "looks like Consul's JSON, whose values are base64",
            Self::Array => "is a JSON array",
            Self::Indented => "has an object on several lines",
        }
    }

    /// Returns the program for jq. Those for dumps find the rows in any layout, and name the encoding of each field.
    fn filter(self) -> &'static str {
        match self {
            Self::Etcd => {
                r#".. | objects | select(.key and (.lease // 0) == 0) | {key_base64: .key, value_base64: (.value // "")}"#
            }
            Self::Consul => {
                r#".. | objects | select(.key // .Key) | {key_base64: (.key // .Key | @base64), value_base64: (.value // .Value // "")}"#
            }
            Self::Array => ".[]",
            Self::Indented => ".",
        }
    }
}

/// Returns a shell command that converts and imports a file. It repeats the `typed` arguments of this import, so that the rows
/// reach the same cluster and namespace.
pub fn command(foreign: Foreign, file: Option<&str>, mut typed: Vec<String>) -> String {
    if let Some(word) = typed.iter_mut().rev().find(|word| Some(word.as_str()) == file) {
        "-".clone_into(word);
    }

    let arguments: Vec<_> = typed.iter().map(|word| for_shell(word)).collect();
    let input = file.map_or_else(|| "FILE".to_owned(), for_shell);
    format!("jq -c '{}' {input} | kontiki {}", foreign.filter(), arguments.join(" "))
}
