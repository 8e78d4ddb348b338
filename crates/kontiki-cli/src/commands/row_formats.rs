//! Converts one JSON object of an import to a row.
//!
//! etcdctl and Consul put base64 into fields named `key` and `value`, and much plain text is valid
//! base64 too. The format is therefore never guessed.

use bytes::Bytes;
use kontiki::limits::{TTL_MS_MAX, TTL_MS_MIN};
use kontiki_backup::shared::SavedRow;
use serde_json::{Map, Value};

use crate::args::low::Foreign;
use crate::encoding::{Encoding, take_field};

type Object = Map<String, Value>;

/// What an object of the input holds.
pub enum Parsed {
    Row(SavedRow),
    /// The header of etcdctl's output.
    Header,
    /// A key with a lease, which is left out, as in a backup.
    Leased,
}

/// Parses the text of one object.
pub fn parse(text: &[u8], from: Option<Foreign>, encoding: Encoding) -> Result<Parsed, String> {
    let object: Object = serde_json::from_slice(text).map_err(|error| {
        let why = error
            .to_string()
            .replace(" at line 1 column ", " at byte ")
            .replace(" at line ", " at its line ");
        format!("it does not parse as a JSON object ({why})")
    })?;

    let row = match from {
        None => Parsed::Row(own(object, encoding)?),
        Some(Foreign::Etcd) => etcd(object)?,
        Some(Foreign::Consul) => Parsed::Row(consul(object)?),
    };
    if matches!(&row, Parsed::Row(row) if row.key.is_empty()) {
        return Err("its key is empty".to_owned());
    }
    Ok(row)
}

/// A key, a value and an optional TTL. The only other field allowed is the version that `export`
/// adds.
fn own(mut object: Object, encoding: Encoding) -> Result<SavedRow, String> {
    if object.contains_key("table") {
        return Err("it has the field `table`, so its key is decoded; copy a table with \
                    `kontiki export --prefix`"
            .to_owned());
    }
    let key = take_field(&mut object, "key", encoding)?;
    let value = take_field(&mut object, "value", encoding)?;
    object.remove("version");

    let ttl_ms = object.remove("ttl_ms").filter(|given| !given.is_null()).map(|given| {
        let ttl_ms = given.as_u64().filter(|ttl_ms| (TTL_MS_MIN..=TTL_MS_MAX).contains(ttl_ms));
        ttl_ms.ok_or_else(|| {
            format!("its `ttl_ms` is not a whole number from {TTL_MS_MIN} to {TTL_MS_MAX}")
        })
    });
    match object.keys().next() {
        Some(unknown) => Err(format!("`{unknown}` is not a known field")),
        None => Ok(SavedRow::new(key, value, ttl_ms.transpose()?)),
    }
}

/// The header of `etcdctl get --write-out json`, or one of its pairs.
fn etcd(mut object: Object) -> Result<Parsed, String> {
    if object.contains_key("revision") && !object.contains_key("key") {
        return Ok(Parsed::Header);
    }
    if !object.contains_key("mod_revision") {
        return Err("it has no `mod_revision`, which etcdctl gives each key".to_owned());
    }
    if object.get("lease").is_some_and(|lease| *lease != 0 && *lease != "0") {
        return Ok(Parsed::Leased);
    }

    let key = take_field(&mut object, "key", Encoding::Base64)?;
    Ok(Parsed::Row(SavedRow::new(key, base64_or_empty(object, "value")?, None)))
}

/// An entry of `consul kv export`, or of Consul's HTTP API, which capitalises the fields.
fn consul(mut object: Object) -> Result<SavedRow, String> {
    let (key, value) = if object.contains_key("Key") { ("Key", "Value") } else { ("key", "value") };
    let key = take_field(&mut object, key, Encoding::Text)?;
    Ok(SavedRow::new(key, base64_or_empty(object, value)?, None))
}

fn base64_or_empty(mut object: Object, field: &str) -> Result<Bytes, String> {
    if object.get(field).is_none_or(Value::is_null) {
        Ok(Bytes::new())
    } else {
        take_field(&mut object, field, Encoding::Base64)
    }
}
