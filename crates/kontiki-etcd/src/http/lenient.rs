//! Parses one JSON request in any notation that etcd's gateway accepts. That gateway has two
//! generations, with different parsers. Each accepts notations that the other rejects, but no
//! notation has two meanings, so this module accepts the notations of both parsers.

use std::collections::BTreeMap;
use std::fmt;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{DecodeError, Engine as _, alphabet};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value as Json;

const BASE64: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
static STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, BASE64);
static URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, BASE64);
/// The maximum number of characters of an invalid value that an error quotes.
const QUOTED_MAX: usize = 40;

/// The value of a field, `None` if the field counts as absent, or the reason why the value is
/// invalid.
type Parsed = Result<Option<Value>, String>;

/// Converts the text of one JSON value to a message. The error is the text for the caller.
pub(super) fn message(kind: &MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, String> {
    match Object(kind).deserialize(&mut serde_json::Deserializer::from_slice(text)) {
        Ok(message) => Ok(message.unwrap_or_else(|| DynamicMessage::new(kind.clone()))),
        Err(error) => {
            let why = error.to_string();
            Err(why.rsplit_once(" at line ").map_or(why.as_str(), |(why, _)| why).to_owned())
        }
    }
}

/// Reads a message, or `null`.
struct Object<'a>(&'a MessageDescriptor);

impl<'de> DeserializeSeed<'de> for Object<'_> {
    type Value = Option<DynamicMessage>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Object<'_> {
    type Value = Option<DynamicMessage>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an object with the fields of {}", self.0.name())
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    /// If a field occurs more than once, an occurrence under its camel-case name wins over one
    /// under its protobuf name. Otherwise the last occurrence wins. Of several fields of a `oneof`,
    /// the one with the highest number wins.
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut found = BTreeMap::<u32, (bool, FieldDescriptor, Parsed)>::new();
        while let Some(named) = map.next_key_seed(Name(self.0))? {
            let Some((field, is_camel_case)) = named else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let parsed = match field.kind() {
                Kind::Message(kind) if field.is_list() => {
                    Ok(map.next_value_seed(Objects(&kind))?.map(Value::List))
                }
                Kind::Message(kind) => Ok(map.next_value_seed(Object(&kind))?.map(Value::Message)),
                _ => scalars(&field, &map.next_value::<Json>()?),
            };
            if is_camel_case
                || found.get(&field.number()).is_none_or(|(was_camel_case, ..)| !*was_camel_case)
            {
                found.insert(field.number(), (is_camel_case, field, parsed));
            }
        }
        let mut message = DynamicMessage::new(self.0.clone());
        for (_, field, parsed) in found.into_values() {
            if let Some(value) = parsed.map_err(<A::Error as Error>::custom)? {
                message.try_set_field(&field, value).map_err(<A::Error as Error>::custom)?;
            }
        }
        Ok(Some(message))
    }
}

/// Reads a list of messages, or `null`. In the list, `null` is an empty message.
struct Objects<'a>(&'a MessageDescriptor);

impl<'de> DeserializeSeed<'de> for Objects<'_> {
    type Value = Option<Vec<Value>>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Objects<'_> {
    type Value = Option<Vec<Value>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an array of {}", self.0.name())
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut messages = Vec::new();
        while let Some(message) = items.next_element_seed(Object(self.0))? {
            messages.push(Value::Message(
                message.unwrap_or_else(|| DynamicMessage::new(self.0.clone())),
            ));
        }
        Ok(Some(messages))
    }
}

/// Reads the name of a field. Returns the field, if the message has it, and whether the name is the
/// field's camel-case name.
struct Name<'a>(&'a MessageDescriptor);

impl<'de> DeserializeSeed<'de> for Name<'_> {
    type Value = Option<(FieldDescriptor, bool)>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        // The name of an unknown field need not be valid Unicode.
        from.deserialize_bytes(self)
    }
}

impl Visitor<'_> for Name<'_> {
    type Value = Option<(FieldDescriptor, bool)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }

    fn visit_bytes<E: Error>(self, name: &[u8]) -> Result<Self::Value, E> {
        let name = std::str::from_utf8(name).unwrap_or_default();
        let plain = self.0.get_field_by_name(name).map(|field| (field, false));
        Ok(plain.or_else(|| self.0.get_field_by_json_name(name).map(|field| (field, true))))
    }
}

/// Converts the value of a field that holds no messages. In a list, `null` is the default value.
fn scalars(field: &FieldDescriptor, json: &Json) -> Parsed {
    match json {
        Json::Null => Ok(None),
        _ if !field.is_list() => scalar(field, json),
        Json::Array(items) => {
            let mut values = Vec::new();
            for item in items {
                values.extend(if item.is_null() {
                    Some(Value::default_value(&field.kind()))
                } else {
                    scalar(field, item)?
                });
            }
            Ok(Some(Value::List(values)))
        }
        _ => Err(wrong(field, json, "an array")),
    }
}

fn scalar(field: &FieldDescriptor, json: &Json) -> Parsed {
    let (value, expected) = match (field.kind(), json) {
        (Kind::Bool, _) => (json.as_bool().map(Value::Bool), "true or false"),
        (Kind::String, _) => (json.as_str().map(|text| Value::String(text.to_owned())), "a string"),
        (Kind::Bytes, Json::String(text)) => {
            return from_base64(text).map(|bytes| Some(Value::Bytes(bytes.into())));
        }
        (Kind::Bytes, _) => {
            (from_numbers(json).map(|bytes| Value::Bytes(bytes.into())), "a string in base64")
        }
        // An unknown name is ignored, like an unknown field.
        (Kind::Enum(kind), Json::String(name)) => {
            return Ok(kind.get_value_by_name(name).map(|known| Value::EnumNumber(known.number())));
        }
        (Kind::Enum(_), _) => {
            (integer::<i32>(json).map(Value::EnumNumber), "the name or the number of a choice")
        }
        (Kind::Uint64, _) => (integer::<u64>(json).map(Value::U64), "an unsigned 64-bit integer"),
        // etcd's requests have no fields of other kinds.
        _ => (integer::<i64>(json).map(Value::I64), "a 64-bit integer"),
    };
    value.map(Some).ok_or_else(|| wrong(field, json, expected))
}

fn wrong(field: &FieldDescriptor, json: &Json, expected: &str) -> String {
    let quoted: String = json.to_string().chars().take(QUOTED_MAX).collect();
    format!("the field {} is {quoted}; give {expected}", field.name())
}

/// Decodes base64 in either alphabet, with or without padding and line breaks. The error has Go's
/// text, because that is what people search for.
fn from_base64(text: &str) -> Result<Vec<u8>, String> {
    let symbols: Vec<u8> = text.bytes().filter(|byte| !matches!(byte, b'\r' | b'\n')).collect();
    let engine =
        if symbols.contains(&b'-') || symbols.contains(&b'_') { &URL_SAFE } else { &STANDARD };
    engine.decode(&symbols).map_err(|error| {
        let offset = if let DecodeError::InvalidByte(offset, _) = error {
            offset
        } else {
            symbols.len() / 4 * 4
        };
        format!("illegal base64 data at input byte {offset}")
    })
}

/// Converts bytes that are written as an array of numbers.
fn from_numbers(json: &Json) -> Option<Vec<u8>> {
    json.as_array()?
        .iter()
        .map(|item| if item.is_null() { Some(0) } else { u8::try_from(item.as_u64()?).ok() })
        .collect()
}

/// Converts a number, or a string that begins with one.
fn integer<T: TryFrom<i128>>(json: &Json) -> Option<T> {
    let number = match json {
        // The shortest decimal form of a float has the digits that were sent, whereas its binary
        // value may differ from them.
        Json::Number(number) => decimal(&number.to_string())?,
        Json::String(text) if text.trim_ascii() == "null" => 0,
        Json::String(text) => decimal(
            text.trim_ascii()
                .split(|c: char| !c.is_ascii_alphanumeric() && !"+-._".contains(c))
                .next()?,
        )?,
        _ => return None,
    };
    T::try_from(number).ok()
}

/// Parses a whole number exactly, even if it is written with a fraction or an exponent.
fn decimal(text: &str) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let unsigned = whole.strip_prefix(['-', '+']).unwrap_or(whole);
    let exponent = exponent.parse::<i32>().ok()?;
    if [unsigned, fraction]
        .iter()
        .any(|part| part.is_empty() || !part.bytes().all(|byte| byte.is_ascii_digit()))
    {
        return None;
    }
    let digits = format!("{unsigned}{fraction}");
    let significant = digits.trim_end_matches('0');
    if significant.is_empty() {
        return Some(0);
    }
    let zeros = i64::from(exponent) + unsigned.len() as i64 - significant.len() as i64;
    let magnitude = significant
        .parse::<i128>()
        .ok()?
        .checked_mul(10_i128.checked_pow(u32::try_from(zeros).ok()?)?)?;
    Some(if whole.starts_with('-') { -magnitude } else { magnitude })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use prost::Message as _;

    use super::*;
    use crate::http::json::method;
    use crate::pb::etcdserverpb::PutRequest;

    fn put(text: &str) -> Result<PutRequest, String> {
        let message = message(&method("etcdserverpb.KV/Put").unwrap().input(), text.as_bytes())?;
        Ok(PutRequest::decode(message.encode_to_vec().as_slice()).unwrap())
    }

    #[test]
    fn a_lease_id_that_a_client_prints_as_a_float_has_the_printed_digits() {
        assert_eq!(
            put(r#"{"lease":7.587862072907e+18}"#).unwrap().lease,
            7_587_862_072_907_000_000
        );
    }

    #[test]
    fn an_error_names_the_field_and_the_remedy() {
        assert_eq!(
            put(r#"{"lease":1.5}"#).unwrap_err(),
            "the field lease is 1.5; give a 64-bit integer"
        );
        assert_eq!(put(r#"{"key":"YW!j"}"#).unwrap_err(), "illegal base64 data at input byte 2");
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(7),
            ..ProptestConfig::default()
        })]

        #[test]
        fn every_spelling_of_a_number_is_exact(lease: i64, shift in 0..30_usize) {
            let sign = if lease < 0 { "-" } else { "" };
            let digits = lease.unsigned_abs().to_string();
            let zeros = "0".repeat(shift);
            let spellings = [
                lease.to_string(),
                format!(r#"" {lease} ""#),
                format!(r#""{lease}.0{zeros}""#),
                format!(r#""{lease}{zeros}e-{shift}""#),
                format!(r#""{sign}0.{zeros}{digits}E+{}""#, shift + digits.len()),
            ];
            for spelling in spellings {
                let text = format!(r#"{{"lease":{spelling}}}"#);
                prop_assert_eq!(put(&text).map(|request| request.lease), Ok(lease));
            }
            let with_fraction = format!(r#"{{"lease":"{lease}.{zeros}1"}}"#);
            prop_assert!(put(&with_fraction).is_err());
        }

        #[test]
        fn every_spelling_of_bytes_is_the_same(key: Vec<u8>, at: usize) {
            let text = STANDARD.encode(&key);
            let (before, after) = text.split_at(at % (text.len() + 1));
            let spellings = [
                format!("{key:?}"),
                format!(r#""{before}\r\n{after}""#),
                format!(r#""{}""#, URL_SAFE.encode(&key).trim_end_matches('=')),
            ];
            for spelling in spellings {
                let text = format!(r#"{{"key":{spelling}}}"#);
                prop_assert_eq!(put(&text).map(|request| request.key.to_vec()), Ok(key.clone()));
            }
        }

        #[test]
        fn a_number_is_taken_only_if_a_float_agrees(
            text in "[-+]?[0-9]{0,4}[.]?[0-9]{0,3}([eE][-+]?[0-9]{0,11})?"
        ) {
            if let Some(number) = decimal(&text) {
                prop_assert_eq!(text.parse::<f64>().ok(), Some(number as f64));
            }
        }
    }
}
