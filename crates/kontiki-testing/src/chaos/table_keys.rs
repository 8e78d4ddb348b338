//! Decodes the keys of tables for a report: `sessions/.rows/\x15:` becomes `sessions/.rows/(58)`.
//!
//! The row's Rust type is unknown here, but each element of a tuple carries its type code.

use kontiki_client::DecodeKey;

const ROWS_INFIX: &[u8] = b"/.rows/";
const INDEX_INFIX: &[u8] = b"/.index/";
/// The type codes of the elements that no `DecodeKey` of this build is sure to decode by itself.
const NULL: u8 = 0x00;
const UUID: u8 = 0x30;

/// Returns the key of a row or an index entry with its tuple as text, or `None` for any other key. The result is not escaped.
pub(super) fn decoded(key: &[u8]) -> Option<Vec<u8>> {
    let (prefix, elements) = key.split_at(prefix_length(key)?);
    let text = if elements.is_empty() { Vec::new() } else { tuple(elements)? };
    Some([prefix, &text].concat())
}

/// Returns the value of an index entry, which is the key of its row, as text.
pub(super) fn pointer(key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    end_of(key, INDEX_INFIX)?;
    tuple(value)
}

/// Returns the length of `NAME/.rows/` or `NAME/.index/INDEX/`.
fn prefix_length(key: &[u8]) -> Option<usize> {
    // A table's name has no `/.`, but an indexed string may.
    let name_length = end_of(key, b"/.")? - 2;
    let rest = &key[name_length..];
    if rest.starts_with(ROWS_INFIX) {
        return Some(name_length + ROWS_INFIX.len());
    }

    let index = rest.strip_prefix(INDEX_INFIX)?;
    Some(name_length + INDEX_INFIX.len() + end_of(index, b"/")?)
}

fn end_of(bytes: &[u8], infix: &[u8]) -> Option<usize> {
    let start = bytes.windows(infix.len()).position(|part| part == infix)?;
    Some(start + infix.len())
}

fn tuple(mut input: &[u8]) -> Option<Vec<u8>> {
    let mut elements = Vec::new();
    while !input.is_empty() {
        elements.push(element(&mut input)?);
    }
    Some([&b"("[..], &elements.join(&b", "[..]), b")"].concat())
}

fn element(input: &mut &[u8]) -> Option<Vec<u8>> {
    match *input {
        [NULL, rest @ ..] => {
            *input = rest;
            Some(b"None".to_vec())
        }
        [UUID, rest @ ..] => {
            let (bytes, rest) = rest.split_first_chunk()?;
            *input = rest;
            let digits = format!("{:032x}", u128::from_be_bytes(*bytes));
            Some([&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]].join("-").into_bytes())
        }
        _ => take(input, |number: u128| number.to_string().into_bytes())
            .or_else(|| take(input, |number: i128| number.to_string().into_bytes()))
            .or_else(|| take(input, |flag: bool| flag.to_string().into_bytes()))
            .or_else(|| take(input, |text: String| format!("\"{text}\"").into_bytes()))
            .or_else(|| take(input, |bytes: Vec<u8>| [&b"b\""[..], &bytes, b"\""].concat())),
    }
}

/// Advances `input` only if it starts with a `T`.
fn take<T: DecodeKey>(input: &mut &[u8], show: impl Fn(T) -> Vec<u8>) -> Option<Vec<u8>> {
    let mut rest = *input;
    let value = T::decode_key(&mut rest).ok()?;
    *input = rest;
    Some(show(value))
}
