//! Reads and writes histories as JSON lines, one operation per line. Other programs may use the
//! format, so any change must be documented in `docs/internals/formats/history.md`.

use std::fmt;
use std::io::{self, BufRead, Write};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Call, Operation, Outcome, Reply};

/// One line of the file, which holds one operation.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonOperation {
    process: u64,
    #[serde(rename = "type")]
    kind: Kind,
    f: Function,
    key: String,
    value: Value,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(default, skip_serializing_if = "is_false")]
    refused: bool,
    #[serde(default, skip_serializing_if = "is_false")]
    stale: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    age: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    group: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    session: Option<u64>,
    start: u64,
    end: Option<u64>,
}

fn is_false(flag: &bool) -> bool {
    !flag
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Kind {
    Ok,
    Fail,
    Info,
    Invoke,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Function {
    Get,
    Put,
    Delete,
    Cas,
    CasVersion,
    Increment,
    Count,
    Add,
    Members,
    Append,
    Lists,
    Snapshot,
}

/// Why a history could not be read.
#[derive(Debug)]
pub struct ReadError {
    /// The line number, from 1.
    pub line: usize,
    /// What is wrong with it.
    pub why: String,
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {} of the history: {}", self.line, self.why)
    }
}

impl std::error::Error for ReadError {}

/// Writes a history, one line per operation, in the order given.
///
/// # Errors
/// If writing fails.
pub fn write_json(mut to: impl Write, operations: &[Operation]) -> io::Result<()> {
    for operation in operations {
        serde_json::to_writer(&mut to, &line(operation))?;
        to.write_all(b"\n")?;
    }
    to.flush()
}

/// Reads a history, ignoring empty lines.
///
/// # Errors
/// The first line that is not a valid operation, with the reason.
pub fn read_json(from: impl BufRead) -> Result<Vec<Operation>, ReadError> {
    let mut operations = Vec::new();
    for (at, text) in from.lines().enumerate() {
        let error = |why: String| ReadError { line: at + 1, why };
        let text = text.map_err(|why| error(why.to_string()))?;
        if text.trim().is_empty() {
            continue;
        }
        let line: JsonOperation =
            serde_json::from_str(&text).map_err(|why| error(why.to_string()))?;
        let operation = operation(line).map_err(error)?;
        operation.validate().map_err(error)?;
        operations.push(operation);
    }
    Ok(operations)
}

fn line(operation: &Operation) -> JsonOperation {
    let (kind, error) = match &operation.outcome {
        Outcome::Ok { .. } => (Kind::Ok, None),
        Outcome::Refused => (Kind::Fail, None),
        Outcome::Failed { error } => (Kind::Fail, Some(error.clone())),
        Outcome::Unknown { .. } if operation.end_us.is_none() => (Kind::Invoke, None),
        Outcome::Unknown { error } => (Kind::Info, Some(error.clone())),
    };

    let (f, value) = function(operation);
    JsonOperation {
        process: operation.process,
        kind,
        f,
        key: operation.key.clone(),
        value,
        version: operation.version(),
        refused: operation.outcome == Outcome::Refused,
        stale: operation.stale,
        age: operation.age_us,
        error,
        group: operation.group,
        session: operation.session,
        start: operation.start_us,
        end: operation.end_us,
    }
}

/// Returns the call's name and its `value` field, which is either its argument or its result.
fn function(operation: &Operation) -> (Function, Value) {
    let returned = match &operation.outcome {
        Outcome::Ok { reply, .. } => match reply {
            Reply::Done => Value::Null,
            Reply::Value(value) => json!(value),
            Reply::Number(number) => json!(number),
            Reply::Members(members) => json!(members),
            Reply::Lists(lists) => json!(lists),
            Reply::Rows(rows) => json!(rows),
        },
        _ => Value::Null,
    };

    match &operation.call {
        Call::Get => (Function::Get, returned),
        Call::Put { value } => (Function::Put, json!(value)),
        Call::Delete => (Function::Delete, Value::Null),
        Call::Cas { expected, value } => (Function::Cas, json!([expected, value])),
        Call::CasVersion { expected, value } => (Function::CasVersion, json!([expected, value])),
        Call::Increment => (Function::Increment, returned),
        Call::Count => (Function::Count, returned),
        Call::Add { element } => (Function::Add, json!(element)),
        Call::Members => (Function::Members, returned),
        Call::Append { list, element } => (Function::Append, json!([list, element])),
        Call::Lists => (Function::Lists, returned),
        Call::Snapshot => (Function::Snapshot, returned),
    }
}

fn parse<T: serde::de::DeserializeOwned>(f: Function, value: Value) -> Result<T, String> {
    serde_json::from_value(value).map_err(|why| format!("the value does not fit {f:?}: {why}"))
}

fn operation(line: JsonOperation) -> Result<Operation, String> {
    let JsonOperation {
        process,
        kind,
        f,
        key,
        value,
        version,
        refused,
        stale,
        age,
        error,
        group,
        session,
        start,
        end,
    } = line;
    let ok = kind == Kind::Ok;
    let mut reply = Reply::Done;
    let call = match f {
        Function::Get => Call::Get,
        Function::Put => Call::Put { value: parse(f, value.clone())? },
        Function::Delete => Call::Delete,
        Function::Cas => {
            parse(f, value.clone()).map(|(expected, value)| Call::Cas { expected, value })?
        }
        Function::CasVersion => {
            parse(f, value.clone()).map(|(expected, value)| Call::CasVersion { expected, value })?
        }
        Function::Increment => Call::Increment,
        Function::Count => Call::Count,
        Function::Add => Call::Add { element: parse(f, value.clone())? },
        Function::Members => Call::Members,
        Function::Append => {
            parse(f, value.clone()).map(|(list, element)| Call::Append { list, element })?
        }
        Function::Lists => Call::Lists,
        Function::Snapshot => Call::Snapshot,
    };

    if ok {
        reply = match f {
            Function::Get => Reply::Value(parse(f, value)?),
            Function::Increment => {
                parse::<Option<u64>>(f, value)?.map_or(Reply::Done, Reply::Number)
            }
            Function::Count => Reply::Number(parse(f, value)?),
            Function::Members => Reply::Members(parse(f, value)?),
            Function::Lists => Reply::Lists(parse(f, value)?),
            Function::Snapshot => Reply::Rows(parse(f, value)?),
            _ => Reply::Done,
        };
    }

    if refused && kind != Kind::Fail {
        return Err("`refused` belongs to the type fail".to_owned());
    }

    let error = error.unwrap_or_default();
    let outcome = match kind {
        Kind::Ok => Outcome::Ok { reply, version },
        Kind::Fail if refused => Outcome::Refused,
        Kind::Fail => Outcome::Failed { error },
        Kind::Info | Kind::Invoke => Outcome::Unknown { error },
    };

    if kind == Kind::Invoke && end.is_some() {
        return Err(
            "an operation that only was invoked has no end; one that ended without a known outcome \
             is `info`"
                .to_owned(),
        );
    }
    Ok(Operation {
        process,
        key,
        call,
        outcome,
        start_us: start,
        end_us: end,
        group,
        session,
        stale,
        age_us: age,
    })
}
