//! Normalises text from variables, settings files and other systems: quotes and spaces around it, byte-order marks,
//! UTF-16.

use std::io::Read;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The byte-order mark, which some editors put before a text.
const MARK: &str = "\u{feff}";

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

/// Strips a byte-order mark from a line. Any line may have one if files were concatenated.
pub fn without_mark(line: &[u8]) -> &[u8] {
    line.strip_prefix(MARK.as_bytes()).unwrap_or(line)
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
        let marked = format!("{MARK}{text}");
        for bytes in
            [text.into(), marked.clone().into_bytes(), utf16(u16::to_le_bytes, &marked), utf16(u16::to_be_bytes, &marked)]
        {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
        assert!(decode(b"a = 1\nb = \"\xe5\"").expect_err("Latin-1").contains("line 2 is not UTF-8"));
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
