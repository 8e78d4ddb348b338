//! The single encoding for data that is stored or sent between nodes: a format byte, then bincode 2
//! in its standard configuration (little endian, variable-length integers). No other file uses
//! bincode.
//!
//! Decoding any input returns a value or an error. It never panics or allocates beyond the input's
//! size. Trailing bytes are an error. Decoding into `&[u8]` borrows from the input.

use bincode::config::{Config, Configuration, Limit, LittleEndian, Varint};
use serde::Serialize;
use serde::de::Deserialize;
use thiserror::Error;

use crate::limits::{LOG_RECORD_BYTES_MAX, PINNED_ANSWER_BYTES_MAX};

/// The format byte that this program writes. Newer formats are rejected.
pub const FORMAT: u8 = 1;

/// Limits how much one decode may allocate. Nothing that is stored or sent is larger.
const CONFIG: Configuration<LittleEndian, Varint, Limit<{ 4 * LOG_RECORD_BYTES_MAX }>> =
    bincode::config::standard().with_limit::<{ 4 * LOG_RECORD_BYTES_MAX }>();

/// Why bytes could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// There are no bytes.
    #[error("it is empty")]
    Empty,
    /// The bytes were written by a newer Kontiki release, or by another program.
    #[error("its format byte is {found}, this program knows {FORMAT}; upgrade this node")]
    Format {
        /// The format byte that was found.
        found: u8,
    },
    /// The bytes do not parse.
    #[error("it does not parse: {0}")]
    Malformed(String),
    /// Bytes follow the value.
    #[error("{0} bytes are left over after the value")]
    Trailing(usize),
}

/// Encodes a value: the format byte, then the value.
///
/// # Panics
/// If the type uses features of serde that bincode lacks, such as maps of unknown length. No type
/// of this crate does.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    encode_into(value, &mut out);
    out
}

/// Like [`encode`], but appends to `out`.
pub fn encode_into<T: Serialize>(value: &T, out: &mut Vec<u8>) {
    out.push(FORMAT);
    bincode::serde::encode_into_std_write(value, out, CONFIG)
        .expect("invariant: our types encode into a Vec without error");
}

/// Decodes a value. Bytes that follow it are an error.
pub fn decode<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, DecodeError> {
    decode_parts(bytes, |parts| parts.read_by(CONFIG))
}

/// Like [`decode`], but with a higher size limit, for a node's response to a call on an
/// etcd-compatible (pinned) namespace. Such a response may be far larger than any request.
pub fn decode_answer<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, DecodeError> {
    let config = CONFIG.with_limit::<{ 2 * PINNED_ANSWER_BYTES_MAX }>();
    decode_parts(bytes, |parts| parts.read_by(config))
}

/// Decodes a record to which later cluster levels have appended values. `read` takes them in order.
/// Bytes that it leaves are an error.
#[inline]
pub fn decode_parts<'de, T>(
    bytes: &'de [u8],
    read: impl FnOnce(&mut Parts<'de>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let (format, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
    if *format != FORMAT {
        return Err(DecodeError::Format { found: *format });
    }
    let mut parts = Parts(body);
    let value = read(&mut parts)?;
    match parts.0.len() {
        0 => Ok(value),
        left => Err(DecodeError::Trailing(left)),
    }
}

/// The values of a record that [`decode_parts`] has not read yet.
pub struct Parts<'de>(&'de [u8]);

impl<'de> Parts<'de> {
    /// Reads the next value.
    pub fn required<T: Deserialize<'de>>(&mut self) -> Result<T, DecodeError> {
        self.read_by(CONFIG)
    }

    /// Reads the next value, unless the record ends here.
    pub fn optional<T: Deserialize<'de>>(&mut self) -> Result<Option<T>, DecodeError> {
        if self.0.is_empty() { Ok(None) } else { self.required().map(Some) }
    }

    /// Reads the next value, or returns its default if the record ends here.
    pub fn or_default<T: Deserialize<'de> + Default>(&mut self) -> Result<T, DecodeError> {
        self.optional().map(Option::unwrap_or_default)
    }

    #[inline]
    fn read_by<T: Deserialize<'de>>(&mut self, config: impl Config) -> Result<T, DecodeError> {
        let (value, used) = bincode::serde::borrow_decode_from_slice(self.0, config)
            .map_err(|error| DecodeError::Malformed(error.to_string()))?;
        self.0 = &self.0[used..];
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::command::{Command, Condition, Op, Write};
    use crate::id::PartitionId;
    use crate::partition::Epoch;
    use crate::session::{RequestId, SessionId};
    use crate::version::Version;

    #[test]
    fn appended_parts_are_optional_but_whole() {
        let read = |bytes: &[u8]| {
            decode_parts(bytes, |parts| {
                Ok((parts.required::<u8>()?, parts.optional::<u64>()?, parts.or_default::<bool>()?))
            })
        };
        assert_eq!(read(&encode(&1_u8)), Ok((1, None, false)));
        assert_eq!(read(&encode(&(1_u8, 300_u64))), Ok((1, Some(300), false)));
        assert_eq!(read(&encode(&(1_u8, 300_u64, true))), Ok((1, Some(300), true)));
        assert_eq!(read(&encode(&(1_u8, 300_u64, true, 0_u8))), Err(DecodeError::Trailing(1)));
        assert!(matches!(read(&encode(&(1_u8, 300_u64))[..4]), Err(DecodeError::Malformed(_))));
        assert!(matches!(read(&[FORMAT]), Err(DecodeError::Malformed(_))));
    }

    fn command<B: Clone>(key: B, value: B) -> Command<B> {
        let session = SessionId { partition: PartitionId(2), opened: Version(70_000) };
        Command::Writes {
            stamp_ms: 1_700_000_000_000,
            writes: vec![Write {
                epoch: Epoch { conf: 1, bounds: 2 },
                request: Some(RequestId { session, sequence: 3, acknowledged_below: 2 }),
                conditions: vec![Condition::VersionIs { key: key.clone(), version: Version(9) }],
                ops: vec![Op::Put { key: key.clone(), value }, Op::Delete { key }],
            }],
        }
    }

    #[test]
    fn golden_bytes_of_a_command() {
        let bytes = encode(&command(Bytes::from_static(b"k"), Bytes::from_static(b"vv")));
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "0100fd0068e5cf8b0100000101020102fc7011010003020102016b090200016b02767601016b"
        );
    }

    #[test]
    fn golden_bytes_of_the_commands_that_adopt_sessions() {
        let session = SessionId { partition: PartitionId(2), opened: Version(3) };
        assert_eq!(encode(&Command::<Bytes>::TrackEvictions { floor: Version(5) }), [1, 8, 5]);
        assert_eq!(
            encode(&Command::<Bytes>::AdoptSession { stamp_ms: 5, session }),
            [1, 9, 5, 2, 3]
        );
    }

    #[test]
    fn golden_bytes_of_a_command_with_raised_limits() {
        let command = Command::<Bytes>::Raised {
            led_ms: Some(4),
            stamp_ms: 5,
            after: Version(6),
            steps: vec![],
        };
        assert_eq!(encode(&command), [1, 11, 1, 4, 5, 6, 0]);
    }

    #[test]
    fn golden_bytes_of_a_strict_command() {
        let command = Command::<Bytes>::Strict {
            led_ms: Some(4),
            stamp_ms: 5,
            after: Version(6),
            steps: vec![],
        };
        assert_eq!(encode(&command), [1, 12, 1, 4, 5, 6, 0]);
    }

    #[test]
    fn decoding_borrows_and_equals_what_was_owned() {
        let owned = encode(&command(Bytes::from_static(b"k"), Bytes::from_static(b"vv")));
        let borrowed: Command<&[u8]> = decode(&owned).expect("decodes");
        assert_eq!(borrowed, command(b"k".as_slice(), b"vv".as_slice()));
        assert_eq!(encode(&borrowed), owned);
    }

    #[test]
    fn errors_say_what_is_wrong() {
        assert_eq!(decode::<u64>(&[]), Err(DecodeError::Empty));
        assert_eq!(decode::<u64>(&[9, 1]), Err(DecodeError::Format { found: 9 }));
        assert_eq!(decode::<u64>(&[1, 1, 1]), Err(DecodeError::Trailing(1)));
        assert!(matches!(decode::<Command<&[u8]>>(&[1, 77]), Err(DecodeError::Malformed(_))));
    }

    proptest! {
        #[test]
        fn any_bytes_decode_without_panic(bytes: Vec<u8>) {
            let mut framed = vec![FORMAT];
            framed.extend(&bytes);
            let _ = decode::<Command<&[u8]>>(&framed);
            let _ = decode::<crate::partition::PartitionMap>(&framed);
        }

        #[test]
        fn commands_round_trip(key: Vec<u8>, value: Vec<u8>) {
            let bytes = encode(&command(Bytes::from(key.clone()), Bytes::from(value.clone())));
            prop_assert_eq!(
                decode::<Command<&[u8]>>(&bytes).expect("decodes"),
                command(key.as_slice(), value.as_slice())
            );
        }
    }
}
