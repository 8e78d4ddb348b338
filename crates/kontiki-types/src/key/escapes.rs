//! The text form of keys in the command line and the console.
//!
//! **Invariant:** `unescape(escape(key))` is `key`, so no two keys are printed alike.

use std::fmt::Write as _;

/// Returns whether a character is invisible, or changes how its neighbours are displayed.
pub fn is_hidden(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
        )
}

/// Formats a whole key. Visible UTF-8 stays as it is, and a backslash is doubled. All other bytes
/// appear as `\xNN`, as does a space at either end.
pub fn escape(key: &[u8]) -> String {
    let mut text = String::with_capacity(key.len());
    let mut offset = 0;
    for chunk in key.utf8_chunks() {
        for character in chunk.valid().chars() {
            let end = offset + character.len_utf8();
            let is_outer_space = character.is_whitespace() && (offset == 0 || end == key.len());
            match character {
                '\\' => text.push_str(r"\\"),
                _ if is_hidden(character) || is_outer_space => {
                    push_hex(&mut text, &key[offset..end])
                }
                _ => text.push(character),
            }
            offset = end;
        }

        push_hex(&mut text, chunk.invalid());
        offset += chunk.invalid().len();
    }
    text
}

fn push_hex(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a string cannot fail.
        let _ = write!(text, "\\x{byte:02x}");
    }
}

/// The inverse of [`escape`]. A backslash that starts no escape stands for itself.
pub fn unescape(mut text: &[u8]) -> Vec<u8> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).map(|digit| digit as u8);
    let mut key = Vec::with_capacity(text.len());
    while let Some(first) = text.first() {
        let (byte, length) = match text {
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', b'x', high, low, ..] => {
                digit(high).zip(digit(low)).map_or((b'\\', 1), |(high, low)| (high * 16 + low, 4))
            }
            _ => (*first, 1),
        };
        key.push(byte);
        text = &text[length..];
    }
    key
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_what_cannot_be_seen_is_escaped() {
        let key = [" é /\\x41\n\u{202e}".as_bytes(), b"\xff "].concat();
        assert_eq!(escape(&key), r"\x20é /\\x41\x0a\xe2\x80\xae\xff\x20");
        assert_eq!(unescape(br"C:\xyz\"), br"C:\xyz\");
    }

    proptest! {
        #[test]
        fn a_key_can_be_typed_as_it_is_shown(text in r"[\\x0-9a-f é\n]{0,8}", bytes: Vec<u8>) {
            let key = [text.as_bytes(), &bytes].concat();
            let shown = escape(&key);
            prop_assert!(!shown.contains(is_hidden));
            prop_assert_eq!(unescape(shown.trim().as_bytes()), key);
        }
    }
}
