//! Keys, values, sizes and times as text. Nothing here produces markup.

use std::fmt::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use kontiki_client::Version;

/// A version whose time is earlier than this is not a timestamp, but a revision of an etcd-compatible namespace.
const YEAR_2001_MS: u64 = 978_307_200_000;
/// The first time that RFC 3339 cannot express.
const YEAR_10000_MS: u64 = 253_402_300_800_000;

/// Returns whether a character is invisible, or changes how its neighbours are displayed.
fn is_hidden(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// Formats a key. Visible UTF-8 stays as it is, a backslash is doubled, and all other bytes appear as `\xNN`.
pub(crate) fn escape(key: &[u8]) -> String {
    let mut text = String::with_capacity(key.len());
    let as_hex = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            let _ = write!(text, "\\x{byte:02x}");
        }
    };
    for chunk in key.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                _ if is_hidden(character) => as_hex(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes()),
                _ => text.push(character),
            }
        }
        as_hex(&mut text, chunk.invalid());
    }
    text
}

/// The inverse of [`escape`]. A backslash that starts no escape stands for itself.
pub(crate) fn unescape(mut text: &[u8]) -> Vec<u8> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).map(|digit| digit as u8);
    let mut key = Vec::with_capacity(text.len());
    while let Some(first) = text.first() {
        let (byte, length) = match text {
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', b'x', high, low, ..] => digit(high).zip(digit(low)).map_or((b'\\', 1), |(high, low)| (high * 16 + low, 4)),
            _ => (*first, 1),
        };
        key.push(byte);
        text = &text[length..];
    }
    key
}

/// Like [`escape`], but shortens a long key in the middle, because neighbouring keys differ at their ends.
pub(crate) fn short(key: &[u8], characters_max: usize) -> String {
    let text = escape(key);
    let count = text.chars().count();
    let half = characters_max / 2;
    if count <= characters_max {
        return text;
    }
    text.chars().take(half).chain(['…']).chain(text.chars().skip(count - half)).collect()
}

/// Returns a value as text, unless it is binary or has characters that make a browser reorder the text.
pub(crate) fn as_text(value: &[u8]) -> Option<&str> {
    let is_binary = |character: char| match character {
        '\n' | '\r' | '\t' => false,
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => true,
        other => other.is_control(),
    };
    std::str::from_utf8(value).ok().filter(|text| !text.contains(is_binary))
}

/// Formats bytes like `hexdump -C`.
pub(crate) fn hex_dump(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (number, line) in bytes.chunks(16).enumerate() {
        let hex: Vec<String> = line.iter().map(|byte| format!("{byte:02x}")).collect();
        let ascii: String = line.iter().map(|byte| if matches!(byte, 0x20..=0x7e) { char::from(*byte) } else { '.' }).collect();
        let _ = writeln!(text, "{:06x}  {:<47}  {ascii}", number * 16, hex.join(" "));
    }
    text
}

pub(crate) fn size(bytes: u64) -> String {
    let units = [(50, "PiB"), (40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1} {unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes} B"),
    }
}

pub(crate) fn duration(ms: u64) -> String {
    match ms / 1000 {
        0..60 => format!("{:.1} s", ms as f64 / 1000.0),
        seconds @ 60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds @ 3600..86_400 => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
        seconds => format!("{} d {} h", seconds / 86_400, seconds % 86_400 / 3600),
    }
}

pub(crate) fn latency(us: u64) -> String {
    format!("{:.1} ms", us as f64 / 1000.0)
}

/// Formats a load that is given in microseconds of CPU time per second.
pub(crate) fn load(us: u64) -> String {
    format!("{} ms/s", us.saturating_add(500) / 1000)
}

/// Formats a time that is given in ms since the Unix epoch, in UTC.
pub(crate) fn time(ms: u64) -> String {
    let at = UNIX_EPOCH + Duration::from_millis(ms.min(YEAR_10000_MS - 1));
    humantime::format_rfc3339_seconds(at).to_string().replace('T', " ").replace('Z', "")
}

/// Formats the time at which a version was written, if the version is a timestamp.
pub(crate) fn time_of(version: Version) -> String {
    if version.ms() < YEAR_2001_MS { "–".to_owned() } else { time(version.ms()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_reorders_its_text_is_not_shown_as_text() {
        assert_eq!(as_text("שלום\n".as_bytes()), Some("שלום\n"));
        assert_eq!(as_text("invoice\u{202e}gpj.exe".as_bytes()), None);
    }

    #[test]
    fn a_key_can_be_typed_as_it_is_shown() {
        let key = ["é/\\x41\n\u{202e}".as_bytes(), b"\xff"].concat();
        assert_eq!(escape(&key), r"é/\\x41\x0a\xe2\x80\xae\xff");
        assert_eq!(unescape(escape(&key).as_bytes()), key);
        assert_eq!(unescape(br"C:\xyz\"), br"C:\xyz\");
        assert_eq!(short("äbcdefgh".as_bytes(), 4), "äb…gh");
    }
}
