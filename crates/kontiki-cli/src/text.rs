//! Normalises text from variables, settings files and other systems: quotes and spaces around it,
//! byte-order marks, UTF-16.

mod disguises;
pub mod secrets;

use std::borrow::Cow;
use std::io::{self, Read};

pub use disguises::lookalike;
use encoding_rs::{DecoderResult, UTF_8};

/// The size of the read buffer for files and pipes.
const BUFFER_BYTES: usize = 256 * 1024;

/// Strips surrounding whitespace and one pair of quotes from a setting. The quotes are still
/// present if no shell has processed the value, as in the lists of Compose files.
pub fn bare(text: &str) -> &str {
    let text = text.trim();
    unquoted(text).map_or(text, str::trim)
}

/// Whether a setting has no value. A list may still have its commas.
pub fn is_blank(text: &str) -> bool {
    bare(text).chars().all(|c| c == ',' || c.is_whitespace())
}

/// Returns the text inside a pair of quotes that encloses the whole string, or `None` if there is
/// no such pair.
pub fn unquoted(text: &str) -> Option<&str> {
    let between = |quote: char| {
        text.strip_prefix(quote)?.strip_suffix(quote).filter(|inner| !inner.contains(quote))
    };
    between('"').or_else(|| between('\''))
}

/// Reads UTF-8, or UTF-16 with a byte-order mark, and passes it to `take` piece by piece, without
/// the mark. At a malformed character, it passes on what precedes it, and fails with `InvalidData`.
pub fn read(mut from: impl Read, mut take: impl FnMut(String) -> io::Result<()>) -> io::Result<()> {
    let mut decoder = UTF_8.new_decoder();
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut line = 1;
    let mut is_start = true;
    loop {
        let length = match from.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        let is_last = length == 0;
        if std::mem::take(&mut is_start)
            && let Some(why) = disguises::not_text(&buffer[..length])
        {
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }

        let capacity = decoder.max_utf8_buffer_length_without_replacement(length);
        let mut piece = String::with_capacity(capacity.expect("invariant: the buffer is small"));
        let (result, _) =
            decoder.decode_to_string_without_replacement(&buffer[..length], &mut piece, is_last);
        line += piece.bytes().filter(|byte| *byte == b'\n').count();
        take(piece)?;

        if result != DecoderResult::InputEmpty {
            let why =
                format!("line {line} is not {} text; save it as UTF-8", decoder.encoding().name());
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Decodes a whole text file. See [`read`].
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let mut text = String::new();
    let append = |piece: String| {
        text.push_str(&piece);
        Ok(())
    };
    read(bytes, append).map_err(|error| error.to_string())?;
    Ok(text)
}

/// Escapes the characters with which a text could control a terminal, and keeps line breaks and
/// tabs. JSON keeps its meaning, because only the characters that it cannot contain become `\xNN`.
pub fn inert(text: &str) -> Cow<'_, str> {
    let reorders = |c: char| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let is_active = |c: char| (c.is_control() && c != '\n' && c != '\t') || reorders(c);
    if !text.contains(is_active) {
        return text.into();
    }

    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            _ if !is_active(c) => escaped.push(c),
            ..' ' => escaped += &format!("\\x{:02x}", u32::from(c)),
            _ => escaped += &format!("\\u{:04x}", u32::from(c)),
        }
    }
    escaped.into()
}

/// Quotes a word for the shell if necessary.
pub fn for_shell(word: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+:,@%=".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_spaces_around_a_setting_are_not_part_of_it() {
        for (text, expected) in [
            ("a", "a"),
            (" a\r\n", "a"),
            ("\"a\"", "a"),
            ("' a '", "a"),
            ("\"a\",\"b\"", "\"a\",\"b\""),
            ("\"a", "\"a"),
            ("\"", "\""),
            ("\"\"", ""),
            ("", ""),
        ] {
            assert_eq!(bare(text), expected, "{text}");
        }
    }

    #[test]
    fn text_is_read_in_every_form_that_editors_save() {
        let text = "data = \"å 😀\"\r\nx = 1";
        let utf16 = |bytes: fn(u16) -> [u8; 2], text: &str| {
            text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>()
        };
        let marked = format!("\u{feff}{text}");
        for bytes in [
            text.into(),
            marked.clone().into_bytes(),
            utf16(u16::to_le_bytes, &marked),
            utf16(u16::to_be_bytes, &marked),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
        assert!(
            decode(b"a = 1\nb = \"\xe5\"").expect_err("Latin-1").contains("line 2 is not UTF-8")
        );
    }

    #[test]
    fn broken_utf16_is_named_and_a_real_replacement_character_is_kept() {
        let saved = |unit: u16| [0xfeff, 0x0a, unit, 0x61].map(u16::to_le_bytes).concat();
        assert_eq!(decode(&saved(0xfffd)).as_deref(), Ok("\n\u{fffd}a"));
        for broken in
            [saved(0xd800), saved(0xdc00), saved(0xd800)[..6].to_vec(), saved(0x61)[..7].to_vec()]
        {
            assert_eq!(
                decode(&broken).expect_err("broken"),
                "line 2 is not UTF-16LE text; save it as UTF-8"
            );
        }
    }

    #[test]
    fn a_file_that_is_no_text_is_named() {
        for (bytes, named) in [
            (&b"\x1f\x8b\x08\0"[..], "gzip"),
            (b"\x28\xb5\x2f\xfd", "zstd"),
            (b"\xfd7zXZ\0", "xz"),
            (b"BZh91AY", "bzip2"),
            (b"PK\x03\x04", "zip"),
            (b"{\0\"\0", "UTF-16 text without"),
            (b"\xff\xfe\0\0{\0\0\0", "UTF-32"),
        ] {
            assert!(decode(bytes).expect_err(named).contains(named), "{named}");
        }
    }

    #[test]
    fn no_text_controls_a_terminal_and_json_keeps_its_meaning() {
        let text = "å\u{1b}[2J\r\u{9b}\u{202e}\n\t";
        assert_eq!(inert(text), "å\\x1b[2J\\x0d\\u009b\\u202e\n\t");
        let json = serde_json::to_string(text).expect("JSON");
        assert_eq!(serde_json::from_str::<String>(&inert(&json)).expect("JSON"), text);
    }

    #[test]
    fn a_shell_gets_the_same_word_back() {
        for (word, typed) in [
            ("/var/lib/kontiki", "/var/lib/kontiki"),
            ("my data", "'my data'"),
            ("it's", r"'it'\''s'"),
            ("", "''"),
        ] {
            assert_eq!(for_shell(word), typed);
        }
    }
}
