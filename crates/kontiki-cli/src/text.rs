//! Normalises text from variables, settings files and other systems: quotes and spaces around it, byte-order marks,
//! UTF-16.

use std::borrow::Cow;
use std::io::Read;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Strips surrounding whitespace and one pair of quotes from a setting. The quotes are still present if no shell has processed
/// the value, as in the lists of Compose files.
pub fn bare(text: &str) -> &str {
    let text = text.trim();
    unquoted(text).map_or(text, str::trim)
}

/// Returns the text inside a pair of quotes that encloses the whole string, or `None` if there is no such pair.
pub fn unquoted(text: &str) -> Option<&str> {
    let between = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote).filter(|inner| !inner.contains(quote));
    between('"').or_else(|| between('\''))
}

/// Drops a byte-order mark, and converts the UTF-16 that it announces to UTF-8. Other bytes pass unchanged.
pub fn as_utf8(from: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(from)
}

/// Decodes a text file in UTF-8, or in UTF-16 with a byte-order mark.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let mut utf8 = Vec::new();
    as_utf8(bytes).read_to_end(&mut utf8).map_err(|error| error.to_string())?;
    String::from_utf8(utf8).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = 1 + valid.iter().filter(|byte| **byte == b'\n').count();
        format!("line {line} is not UTF-8 text; save it as UTF-8")
    })
}

/// Escapes the characters with which a text could control a terminal, and keeps line breaks and tabs. JSON keeps its meaning, because
/// only the characters that it cannot contain become `\xNN`.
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
    if !word.is_empty() && word.chars().all(is_plain) { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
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
        let utf16 = |bytes: fn(u16) -> [u8; 2], text: &str| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        let marked = format!("\u{feff}{text}");
        for bytes in
            [text.into(), marked.clone().into_bytes(), utf16(u16::to_le_bytes, &marked), utf16(u16::to_be_bytes, &marked)]
        {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
        assert!(decode(b"a = 1\nb = \"\xe5\"").expect_err("Latin-1").contains("line 2 is not UTF-8"));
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
        for (word, typed) in
            [("/var/lib/kontiki", "/var/lib/kontiki"), ("my data", "'my data'"), ("it's", r"'it'\''s'"), ("", "''")]
        {
            assert_eq!(for_shell(word), typed);
        }
    }
}
