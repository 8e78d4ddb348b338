//! Converts keys and values between bytes and text.
//!
//! - **Input:** a value in `text` is taken exactly as typed, so a JSON document arrives unchanged.
//!   A key has the escapes `\xNN` and `\\`, so that it can be typed as it is printed.
//! - **Output, JSON:** always lossless. The *name* of the field gives the encoding: `key` (text),
//!   `key_hex`, `key_base64`. Bytes that are not UTF-8 are base64 even if text was requested.
//!   `import` reads all three.
//! - **Output, tables:** for people. Control characters and bytes that are not UTF-8 are shown as
//!   `\xNN`. Keys are exact.
//! - **Output, `get`:** a script may use the output as the value, so bytes that are not text are an
//!   error rather than being approximated.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use clap::ValueEnum;
use kontiki::admin::key;
use serde_json::{Map, Value};

use crate::failure::Failure;

/// How keys and values are typed and shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Encoding {
    // UTF-8 as it is. No doc comments here: they would make clap print every option's help in its
    // long form.
    #[default]
    Text,
    // Two digits for each byte.
    Hex,
    // With padding: RFC 4648, section 4.
    Base64,
}

impl Encoding {
    /// Decodes a command-line argument to bytes. `what` names the argument in an error, such as
    /// "value".
    pub fn decode(self, what: &str, typed: &str) -> Result<Bytes, Failure> {
        match self {
            Self::Text => Ok(Bytes::copy_from_slice(typed.as_bytes())),
            Self::Hex => hex::decode(typed).map(Bytes::from).map_err(|error| {
                Failure::usage(format!(
                    "the {what} `{typed}` is not hexadecimal ({error}); give two digits for each \
                     byte, such as 6b6579"
                ))
            }),
            Self::Base64 => {
                // PostgreSQL and the program `base64` break their lines.
                let decoded = BASE64.decode(typed.replace(['\r', '\n'], ""));
                decoded.map(Bytes::from).map_err(|error| {
                    Failure::usage(format!(
                        "the {what} `{typed}` is not base64 ({error}); give it with padding, such \
                         as a2V5"
                    ))
                })
            }
        }
    }

    /// Like [`Encoding::decode`], but for a key, a prefix or a name. It is the inverse of
    /// [`Encoding::show_key`].
    pub fn decode_key(self, what: &str, typed: &str) -> Result<Bytes, Failure> {
        if self == Self::Text {
            Ok(key::unescape(typed.as_bytes()).into())
        } else {
            self.decode(what, typed)
        }
    }

    /// Formats a whole key, so that it can be typed back.
    pub fn show_key(self, key: &[u8]) -> String {
        if self == Self::Text { key::escape(key) } else { self.show(key) }
    }

    /// Formats a value for a table, on one line and without control characters. Hex and base64 are
    /// lossless. In text, bytes that cannot be shown appear as `\xNN`.
    pub fn show(self, bytes: &[u8]) -> String {
        match self {
            Self::Text => show_text(bytes),
            Self::Hex => hex::encode(bytes),
            Self::Base64 => BASE64.encode(bytes),
        }
    }

    /// Encodes bytes losslessly, for a program that reads the output of `get`. Fails if the
    /// encoding is `Text` and the bytes are not UTF-8.
    pub fn exact(self, what: &str, bytes: &[u8]) -> Result<String, Failure> {
        match self {
            Self::Text => match std::str::from_utf8(bytes) {
                Ok(text) => Ok(text.to_owned()),
                Err(error) => Err(Failure::usage(format!(
                    "{what} is not UTF-8 text (at byte {} of {}); add --raw for its bytes as they \
                     are, or --output json",
                    error.valid_up_to(),
                    bytes.len()
                ))),
            },
            Self::Hex | Self::Base64 => Ok(self.show(bytes)),
        }
    }

    /// Adds the bytes to a JSON object as the field `name`, `name_hex` or `name_base64`, depending
    /// on the encoding used.
    pub fn add_field(self, object: &mut Value, name: &str, bytes: &[u8]) {
        let (name, text) = match (self, std::str::from_utf8(bytes)) {
            (Self::Text, Ok(text)) => (name.to_owned(), text.to_owned()),
            (Self::Hex, _) => (format!("{name}_hex"), hex::encode(bytes)),
            (Self::Text | Self::Base64, _) => (format!("{name}_base64"), BASE64.encode(bytes)),
        };
        object[name] = Value::String(text);
    }

    /// Returns the encoding's name, as `--encoding` accepts it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Hex => "hex",
            Self::Base64 => "base64",
        }
    }
}

/// Removes the field `name`, `name_hex` or `name_base64` from an object and decodes it. Exactly one
/// of them must be present. `plain` is the encoding of the field whose name gives none.
pub fn take_field(
    object: &mut Map<String, Value>,
    name: &str,
    plain: Encoding,
) -> Result<Bytes, String> {
    let forms = [
        (name.to_owned(), plain),
        (format!("{name}_hex"), Encoding::Hex),
        (format!("{name}_base64"), Encoding::Base64),
    ];
    let mut found = None;
    for (field, encoding) in forms {
        let Some(value) = object.remove(&field) else { continue };
        if found.is_some() {
            return Err(format!("it has both `{field}` and another form of `{name}`; give one"));
        }
        let Value::String(text) = value else {
            let found = if value.is_null() { "null, and " } else { "" };
            return Err(format!("`{field}` is {found}not a string"));
        };
        found = Some(encoding.decode(&field, &text).map_err(|failure| failure.message)?);
    }
    found.ok_or_else(|| format!("it has no `{name}` (nor `{name}_hex` nor `{name}_base64`)"))
}

/// Formats text on one line and without control characters, such as a message from a node.
pub fn show_text(text: impl AsRef<[u8]>) -> String {
    let bytes = text.as_ref();
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            // Escape control characters, because they could move the terminal's cursor or change
            // its colours.
            if c.is_control() {
                escape(&mut out, c.encode_utf8(&mut [0; 4]).as_bytes())
            } else {
                out.push(c)
            }
        }
        escape(&mut out, chunk.invalid());
    }
    out
}

fn escape(out: &mut String, bytes: &[u8]) {
    for byte in bytes {
        *out += &format!("\\x{byte:02x}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [Encoding; 3] = [Encoding::Text, Encoding::Hex, Encoding::Base64];

    #[test]
    fn text_is_taken_as_typed() {
        let typed = r#"{"path":"C:\new\x00"}"#;
        assert_eq!(Encoding::Text.decode("value", typed).expect("text"), typed.as_bytes());
    }

    #[test]
    fn what_does_not_decode_is_named() {
        let error = Encoding::Hex.decode("key", "6g").expect_err("g is no digit");
        assert!(error.message.contains("the key `6g` is not hexadecimal"), "{error}");
        let error = Encoding::Base64.decode("value", "a").expect_err("too short");
        assert!(error.message.contains("the value `a` is not base64"), "{error}");
    }

    #[test]
    fn tables_never_move_the_cursor() {
        assert_eq!(Encoding::Text.show(b"a\x1b[31m\xffb\n"), r"a\x1b[31m\xffb\x0a");
        assert_eq!(
            Encoding::Text.show("Thor Heyerdahl, Barkåker".as_bytes()),
            "Thor Heyerdahl, Barkåker"
        );
        assert_eq!(Encoding::Hex.show(b"\x00\xff"), "00ff");
    }

    #[test]
    fn get_gives_the_value_or_an_error() {
        assert_eq!(Encoding::Text.exact("it", b"a\nb").expect("text"), "a\nb");
        let error = Encoding::Text.exact("the value of `k`", b"a\xff").expect_err("not UTF-8");
        assert!(
            error.message.starts_with("the value of `k` is not UTF-8 text (at byte 1 of 2)"),
            "{error}"
        );
        assert_eq!(Encoding::Hex.exact("it", b"a\xff").expect("hex"), "61ff");
    }

    #[test]
    fn json_fields_are_exact_and_read_back() {
        for bytes in [b"plain".as_slice(), b"", b"\xff\x00", b"a\nb\\", "å".as_bytes()] {
            for encoding in ALL {
                let mut object = serde_json::json!({});
                encoding.add_field(&mut object, "key", bytes);
                let Value::Object(mut object) = object else { panic!("it stays an object") };
                assert_eq!(object.len(), 1);
                assert_eq!(
                    take_field(&mut object, "key", encoding).expect("reads back"),
                    bytes,
                    "{encoding:?}"
                );
                assert!(object.is_empty());
            }
        }
    }

    #[test]
    fn a_missing_a_double_and_a_non_string_field_are_named() {
        let parse = |text: &str| serde_json::from_str::<Map<String, Value>>(text).expect("JSON");
        assert!(
            take_field(&mut parse("{}"), "key", Encoding::Text)
                .expect_err("missing")
                .contains("no `key`")
        );
        assert!(
            take_field(&mut parse(r#"{"key":"a","key_hex":"61"}"#), "key", Encoding::Text)
                .expect_err("double")
                .contains("give one")
        );
        assert!(
            take_field(&mut parse(r#"{"value":{"a":1}}"#), "value", Encoding::Text)
                .expect_err("object")
                .contains("not a string")
        );
    }

    #[test]
    fn what_is_to_be_typed_again_decodes_to_the_same() {
        for bytes in [b"plain".as_slice(), b"\xff\x00", b"a\nb", br"a\x0ab"] {
            for encoding in ALL {
                assert_eq!(
                    encoding.decode_key("key", &encoding.show_key(bytes)).expect("decodes"),
                    bytes
                );
            }
        }
    }
}
