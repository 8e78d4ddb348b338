//! Takes valid JSON texts apart, and compares them. `serde_json::Value` would round large numbers
//! and reorder maps.

use std::borrow::Cow;

use serde::de::IgnoredAny;

/// Deeper values are treated as scalars, which bounds the recursion. It is the depth up to which
/// `serde_json` decodes.
pub(super) const DEPTH_MAX: usize = 128;

/// A value that `serde_json` can skip but not decode: its number is out of range, and its string
/// has half a surrogate pair. A text with it decodes only if the type ignores that value directly.
/// Flattened structs, and internally tagged and untagged enums, first decode all their content.
pub(super) const POISON: &[u8] = br#"[1e999,"\ud800",0]"#;

/// A field of an object.
pub(super) struct Field<'a> {
    /// The name as it is spelled, with its quotes.
    pub(super) quoted: &'a [u8],
    /// The name in the spelling of [`scalar`].
    pub(super) name: Cow<'a, [u8]>,
    pub(super) value: &'a [u8],
}

/// Returns the first byte of a value, which tells its kind.
pub(super) fn kind(json: &[u8]) -> u8 {
    json.trim_ascii_start().first().copied().unwrap_or_default()
}

/// Splits a list into its elements, or an object into alternating names and values.
pub(super) fn parts(json: &[u8]) -> Vec<&[u8]> {
    let mut rest = json;
    let mut parts = Vec::new();
    // One byte of punctuation precedes each part.
    while let Some(part) = rest.trim_ascii_start().get(1..).map(<[u8]>::trim_ascii_start) {
        if matches!(part.first(), None | Some(b']' | b'}')) {
            break;
        }
        let mut values = serde_json::Deserializer::from_slice(part).into_iter::<IgnoredAny>();
        let Some(Ok(_)) = values.next() else { break };
        parts.push(&part[..values.byte_offset()]);
        rest = &part[values.byte_offset()..];
    }
    parts
}

pub(super) fn fields(json: &[u8]) -> Vec<Field<'_>> {
    parts(json)
        .as_chunks()
        .0
        .iter()
        .map(|&[quoted, value]| Field { quoted, name: scalar(quoted), value })
        .collect()
}

/// Returns one spelling for all texts of a scalar, such as `5` and `5.0`. Integers stay exact.
pub(super) fn scalar(json: &[u8]) -> Cow<'_, [u8]> {
    let json = json.trim_ascii();
    let respelled = match kind(json) {
        b'"' if json.contains(&b'\\') => {
            serde_json::from_slice::<String>(json).and_then(|text| serde_json::to_vec(&text)).ok()
        }
        b'-' | b'0'..=b'9' if json.iter().any(|byte| b".eE".contains(byte)) => {
            serde_json::from_slice::<f64>(json).map(|number| number.to_string().into_bytes()).ok()
        }
        _ => None,
    };
    respelled.map_or(Cow::Borrowed(json), Cow::Owned)
}

/// Formats the quoted names that lead to a value, as in `.address.street`.
pub(super) fn path<'a>(names: impl IntoIterator<Item = &'a [u8]>) -> String {
    let step = |name: &[u8]| {
        format!(".{}", String::from_utf8_lossy(&name[..name.len().min(65)]).trim_matches('"'))
    };
    let path: String = names.into_iter().map(step).collect();
    if path.is_empty() { ".".to_owned() } else { path }
}

/// Returns the path of the innermost value that reaches an offset.
pub(super) fn path_at(json: &[u8], offset: usize) -> String {
    let reaches = |part: &[u8]| part.as_ptr_range().end.addr() - json.as_ptr().addr() >= offset;
    let mut names = Vec::new();
    let mut value = json;
    for _ in 0..DEPTH_MAX {
        let inner = match kind(value) {
            b'{' => fields(value)
                .into_iter()
                .find(|field| reaches(field.value))
                .map(|field| (Some(field.quoted), field.value)),
            b'[' => parts(value)
                .into_iter()
                .find(|element| reaches(element))
                .map(|element| (None, element)),
            _ => None,
        };
        let Some((name, inner)) = inner else { break };
        names.extend(name);
        value = inner;
    }
    path(names)
}

/// Returns a text that is equal for values which differ only in the order of their fields, as those
/// of hash maps do.
pub(super) fn ordered(json: &[u8]) -> Vec<u8> {
    canonical(json, false, 0)
}

/// Like [`ordered`], but also ignores the order of lists, which may be hash sets.
pub(super) fn unordered(json: &[u8]) -> Vec<u8> {
    canonical(json, true, 0)
}

fn canonical(json: &[u8], sorts_lists: bool, depth: usize) -> Vec<u8> {
    let inner = |json| canonical(json, sorts_lists, depth + 1);
    let kind = kind(json);
    let mut items: Vec<Vec<u8>> = match kind {
        b'{' if depth < DEPTH_MAX => fields(json)
            .iter()
            .map(|field| [field.quoted, &inner(field.value)[..]].concat())
            .collect(),
        b'[' if depth < DEPTH_MAX => parts(json).into_iter().map(inner).collect(),
        _ => return json.to_vec(),
    };
    if kind == b'{' || sorts_lists {
        items.sort_unstable();
    }
    [&[kind][..], &items.join(&b',')[..], &b"]"[..]].concat()
}

/// Appends the comma that precedes an element or a field, unless it is the first.
pub(super) fn separate(output: &mut Vec<u8>) {
    if !matches!(output.last(), Some(b'[' | b'{')) {
        output.push(b',');
    }
}

/// Appends what precedes the value of a field.
pub(super) fn begin_field(output: &mut Vec<u8>, quoted: &[u8]) {
    separate(output);
    output.extend(quoted);
    output.push(b':');
}
