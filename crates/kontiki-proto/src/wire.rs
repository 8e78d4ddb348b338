//! Reads the protobuf wire format without decoding it, to find out how much memory the decoded
//! message would take.
//!
//! An empty list item takes two bytes on the wire and about a hundred once it is decoded. A server
//! therefore counts the items of a large message first. The count allocates nothing, and skips
//! every field that cannot contain a list.
//!
//! **Invariant:** if the count succeeds, the decoder creates no more items than were counted, even
//! from a malformed message.

use std::collections::BTreeMap;
use std::fmt;

use kontiki_types::Reject;
use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// The approximate memory that one decoded list item takes, without its keys and values.
pub const ITEM_BYTES: usize = 128;
/// The maximum nesting depth of messages. The decoder stops earlier, at 100.
const DEPTH_MAX: usize = 128;
const VARINT_BYTES_MAX: usize = 10;

/// The error for bytes that are not a proto3 message. This includes groups, which proto3 does not
/// have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Malformed;

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the message is not valid protobuf")
    }
}

impl From<Malformed> for Reject {
    fn from(malformed: Malformed) -> Self {
        Self::invalid(malformed.to_string())
    }
}

/// Returns the value and the size of the varint at the start of `bytes`, or `None` if it is
/// incomplete.
#[inline]
fn varint(bytes: &[u8]) -> Result<Option<(u64, usize)>, Malformed> {
    let mut value = 0;
    for (at, byte) in bytes.iter().take(VARINT_BYTES_MAX).enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * at);
        if *byte < 0x80 {
            return Ok(Some((value, at + 1)));
        }
    }
    if bytes.len() < VARINT_BYTES_MAX { Ok(None) } else { Err(Malformed) }
}

/// The header of one encoded field.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Field {
    /// The field number.
    pub number: u64,
    /// The size of the whole field in bytes, including its header.
    pub size: usize,
    /// The value, if the field is a varint.
    pub varint: Option<u64>,
    /// The size of the payload at the end of the field, if the field is length-delimited.
    pub length: Option<usize>,
}

impl Field {
    /// Parses the header at the start of `bytes`, or returns `None` if it has not arrived
    /// completely. The enclosing message ends after `within` bytes.
    #[inline]
    pub fn parse(bytes: &[u8], within: usize) -> Result<Option<Self>, Malformed> {
        match Self::parse_unbounded(bytes)? {
            Some(field) if field.size <= within => Ok(Some(field)),
            None if bytes.len() < within => Ok(None),
            _ => Err(Malformed),
        }
    }

    #[inline]
    fn parse_unbounded(bytes: &[u8]) -> Result<Option<Self>, Malformed> {
        let Some((key, size)) = varint(bytes)? else { return Ok(None) };
        let field = Self { number: key >> 3, size, varint: None, length: None };
        Ok(match key & 7 {
            _ if field.number == 0 => return Err(Malformed),
            0 => varint(&bytes[size..])?.map(|(value, more)| Self {
                size: size + more,
                varint: Some(value),
                ..field
            }),
            1 => Some(Self { size: size + 8, ..field }),
            2 => varint(&bytes[size..])?.map(|(length, more)| {
                let length = usize::try_from(length).unwrap_or(usize::MAX);
                Self { size: length.saturating_add(size + more), length: Some(length), ..field }
            }),
            5 => Some(Self { size: size + 4, ..field }),
            _ => return Err(Malformed),
        })
    }
}

/// A field of a message type that is a list, or may contain one.
#[derive(Debug)]
struct Part {
    number: u64,
    is_list: bool,
    content: Content,
}

#[derive(Clone, Copy, Debug)]
enum Content {
    /// A message, with the index of its type.
    Message(usize),
    Bytes,
    Number,
}

/// Records which fields of each protobuf message type are lists (repeated fields or maps), or may
/// contain one.
#[derive(Debug)]
pub struct Schema {
    types: Vec<Vec<Part>>,
    /// Maps a message type's name to its index in `types`, and a method's name to the index of its
    /// request type.
    names: BTreeMap<String, usize>,
}

fn collect<'a>(
    scope: &str,
    messages: &'a [DescriptorProto],
    all: &mut Vec<(String, &'a DescriptorProto)>,
) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect(&name, &message.nested_type, all);
        all.push((name, message));
    }
}

impl Schema {
    /// Builds the schema from an encoded `FileDescriptorSet` that includes its imports.
    ///
    /// # Panics
    /// If the descriptors are invalid.
    pub fn new(descriptors: &[u8]) -> Self {
        let files = FileDescriptorSet::decode(descriptors)
            .expect("invariant: the generated descriptors parse")
            .file;
        let mut messages = Vec::new();
        files.iter().for_each(|file| {
            collect(&format!(".{}", file.package()), &file.message_type, &mut messages)
        });
        let mut names: BTreeMap<_, _> =
            messages.iter().enumerate().map(|(at, (name, _))| (name.clone(), at)).collect();
        let part = |field: &FieldDescriptorProto| Part {
            number: field.number().unsigned_abs().into(),
            is_list: field.label() == Label::Repeated,
            content: match field.r#type() {
                Type::Message => Content::Message(names[field.type_name()]),
                Type::Bytes | Type::String => Content::Bytes,
                _ => Content::Number,
            },
        };
        let mut types: Vec<Vec<_>> =
            messages.iter().map(|(_, message)| message.field.iter().map(part).collect()).collect();

        let leads_to_list = |part: &Part, has_lists: &[bool]| {
            part.is_list || matches!(part.content, Content::Message(at) if has_lists[at])
        };
        let mut has_lists = vec![false; types.len()];
        while let Some(at) = (0..types.len()).find(|at| {
            !has_lists[*at] && types[*at].iter().any(|part| leads_to_list(part, &has_lists))
        }) {
            has_lists[at] = true;
        }
        types.iter_mut().for_each(|parts| parts.retain(|part| leads_to_list(part, &has_lists)));

        for (file, service) in
            files.iter().flat_map(|file| file.service.iter().map(move |service| (file, service)))
        {
            for method in &service.method {
                let request = names[method.input_type()];
                names.insert(
                    format!("{}.{}/{}", file.package(), service.name(), method.name()),
                    request,
                );
            }
        }
        Self { types, names }
    }

    /// Looks up a message type, such as `.kontiki.v1.StreamCall`, or the request of a method, such
    /// as `kontiki.v1.Kv/Write`. Returns `None` if it is unknown or cannot contain a list.
    pub fn lists(&self, name: &str) -> Option<Lists<'_>> {
        let parts = &self.types[*self.names.get(name)?];
        (!parts.is_empty()).then_some(Lists { schema: self, parts })
    }
}

/// The fields of one message type that are lists or may contain one.
#[derive(Clone, Copy, Debug)]
pub struct Lists<'a> {
    schema: &'a Schema,
    parts: &'a [Part],
}

impl Lists<'_> {
    /// Counts the items of all lists and maps in an encoded message, at any depth.
    pub fn count(self, message: &[u8]) -> Result<usize, Malformed> {
        self.count_within(message, DEPTH_MAX)
    }

    fn count_within(self, mut message: &[u8], depth: usize) -> Result<usize, Malformed> {
        let mut items = 0;
        while !self.parts.is_empty() && !message.is_empty() {
            let field = Field::parse(message, message.len())?.ok_or(Malformed)?;
            let payload = field.length.map(|length| &message[field.size - length..field.size]);
            message = &message[field.size..];
            let Some(part) = self.parts.iter().find(|part| part.number == field.number) else {
                continue;
            };
            items += match (part.content, payload) {
                (Content::Message(at), Some(payload)) => {
                    let inner = Self { parts: &self.schema.types[at], ..self };
                    usize::from(part.is_list)
                        + inner.count_within(payload, depth.checked_sub(1).ok_or(Malformed)?)?
                }
                // Reject a message field that is not length-delimited. The decoder parses a map
                // entry whatever its wire type is, so it would see different fields than are
                // counted here.
                (Content::Message(_), None) => return Err(Malformed),
                // A packed list of varints. Each varint ends with a byte whose top bit is clear, so
                // the list must end with one too.
                (Content::Number, Some([.., 0x80..=0xff])) => return Err(Malformed),
                (Content::Number, Some(packed)) => {
                    packed.iter().filter(|byte| **byte < 0x80).count()
                }
                (Content::Number | Content::Bytes, _) => 1,
            };
        }
        Ok(items)
    }
}

#[cfg(test)]
mod tests;
