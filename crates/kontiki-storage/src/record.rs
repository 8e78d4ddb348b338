//! The record of one version of a key, which the engine stores as the value of a data key.
//!
//! ```text
//!   format kind flags value...
//!   01     01   00    "new"      a put
//!   01     01   01    ttl:8 "v"  a put with a TTL in ms
//!   01     01   02    id:8 "v"   a put attached to a lease
//!   01     01   08    created:8 version:8 lease:8 "v"    a put in a pinned namespace
//!   01     02   00               a delete
//!   01     02   04               a delete by the store: the key's TTL or lease expired, or the
//!                                lease was revoked
//! ```
//!
//! A record consists of a three-byte header, big-endian numbers if its flags call for them, and the
//! caller's value unchanged. A reader rejects a record with an unknown flag.

use kontiki_types::lease::{LeaseId, Lifetime};
use kontiki_types::pinned::{NO_LEASE, Pair};
use kontiki_types::{Fault, Version};

use crate::schema;

/// The current format byte of records.
pub(crate) const RECORD_FORMAT: u8 = 1;
/// The size of a record's header, in bytes. The value follows directly, unless the record has a
/// TTL, a lease or the etcd fields of a pinned namespace.
pub const HEADER_BYTES: usize = 3;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const NO_FLAGS: u8 = 0;
const WITH_TTL: u8 = 1;
const LEASED: u8 = 2;
const EXPIRED: u8 = 4;
const PINNED: u8 = 8;
/// The size of the three etcd fields (creation revision, version and lease) that follow the header
/// of a put in a pinned namespace.
const PINNED_BYTES: usize = 24;
/// The size of the TTL or lease id that follows the header of a put that has one.
const LIFETIME_BYTES: usize = 8;

/// The expiry information of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flags {
    /// The record has no expiry information.
    None,
    /// A put with a TTL or a lease.
    Ends(Lifetime),
    /// A delete that the store made because the key expired or its lease was revoked.
    Expired,
}

/// Whether a record is a put or a delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The key has the value that follows the header.
    Put,
    /// The key was removed.
    Delete,
}

/// Appends the record of a put.
pub fn put_into(value: &[u8], out: &mut Vec<u8>) {
    out.extend([RECORD_FORMAT, PUT, NO_FLAGS]);
    out.extend_from_slice(value);
}

/// Appends the record of a delete.
pub fn delete_into(out: &mut Vec<u8>) {
    out.extend([RECORD_FORMAT, DELETE, NO_FLAGS]);
}

/// Appends the record of a put, or of a delete if `value` is `None`.
pub(crate) fn record_into(value: Option<&[u8]>, flags: Flags, out: &mut Vec<u8>) {
    match (value, flags) {
        (Some(value), Flags::Ends(lifetime)) => {
            let (flag, number) = match lifetime {
                Lifetime::Timed { ttl_ms } => (WITH_TTL, ttl_ms),
                Lifetime::Leased(lease) => (LEASED, lease.0),
            };
            out.extend([RECORD_FORMAT, PUT, flag]);
            out.extend(number.to_be_bytes());
            out.extend_from_slice(value);
        }
        (Some(value), _) => put_into(value, out),
        (None, Flags::Expired) => out.extend([RECORD_FORMAT, DELETE, EXPIRED]),
        (None, _) => delete_into(out),
    }
}

/// Appends the record of an etcd key-value pair, or a tombstone if the pair is deleted. The pair's
/// key and its `modified` revision are stored in the engine key instead.
pub(crate) fn pair_into(pair: &Pair, out: &mut Vec<u8>) {
    if pair.is_deleted() {
        return delete_into(out);
    }
    out.extend([RECORD_FORMAT, PUT, PINNED]);
    [pair.created, pair.version, pair.lease]
        .iter()
        .for_each(|number| out.extend(number.to_be_bytes()));
    out.extend_from_slice(&pair.value);
}

/// Decodes an etcd key-value pair from a record that [`kind`] accepts. Returns `None` unless the
/// record is a put in a pinned (etcd-compatible) namespace.
pub fn pair<'a>(key: &'a [u8], modified: Version, record: &'a [u8]) -> Option<Pair<&'a [u8]>> {
    let (numbers, value) =
        record.strip_prefix(&[RECORD_FORMAT, PUT, PINNED])?.split_at_checked(PINNED_BYTES)?;
    let &[created, version, lease] = numbers.as_chunks().0 else { return None };
    let [created, version, lease] = [created, version, lease].map(i64::from_be_bytes);
    Some(Pair { key, value, created, modified: modified.0.cast_signed(), version, lease })
}

/// The flags of a record that [`kind`] accepts.
pub fn flags(record: &[u8]) -> Flags {
    let number = || {
        record
            .get(HEADER_BYTES..)
            .and_then(<[u8]>::first_chunk)
            .map_or(0, |bytes| u64::from_be_bytes(*bytes))
    };
    match record.get(HEADER_BYTES - 1) {
        Some(&WITH_TTL) => Flags::Ends(Lifetime::Timed { ttl_ms: number() }),
        Some(&LEASED) => Flags::Ends(Lifetime::Leased(LeaseId(number()))),
        Some(&EXPIRED) => Flags::Expired,
        Some(&PINNED) => match pair(&[], Version::ZERO, record).map_or(NO_LEASE, |pair| pair.lease)
        {
            NO_LEASE => Flags::None,
            lease => Flags::Ends(Lifetime::Leased(LeaseId(lease.cast_unsigned()))),
        },
        _ => Flags::None,
    }
}

/// The value of a record that [`kind`] accepts; empty for a delete.
pub fn value(record: &[u8]) -> &[u8] {
    match record {
        [_, _, WITH_TTL | LEASED, rest @ ..] => rest.get(LIFETIME_BYTES..).unwrap_or_default(),
        [_, _, PINNED, rest @ ..] => rest.get(PINNED_BYTES..).unwrap_or_default(),
        _ => record.get(HEADER_BYTES..).unwrap_or_default(),
    }
}

/// Whether a record is a deletion. Unlike [`kind`], this does not check the record.
pub(crate) fn is_tombstone(record: &[u8]) -> bool {
    record.starts_with(&[RECORD_FORMAT, DELETE])
}

/// Reads the header of the record stored under `key` (the key on disk).
pub fn kind(key: &[u8], record: &[u8]) -> Result<Kind, Fault> {
    let Some(header) = record.first_chunk::<HEADER_BYTES>() else {
        return Err(schema::corrupt(
            key,
            format!("its value has {} bytes, fewer than a header", record.len()),
        ));
    };
    match *header {
        [RECORD_FORMAT, PUT, NO_FLAGS] => Ok(Kind::Put),
        [RECORD_FORMAT, DELETE, NO_FLAGS | EXPIRED] => Ok(Kind::Delete),
        [RECORD_FORMAT, PUT, WITH_TTL | LEASED]
            if record.len() >= HEADER_BYTES + LIFETIME_BYTES =>
        {
            Ok(Kind::Put)
        }
        [RECORD_FORMAT, PUT, PINNED] if record.len() >= HEADER_BYTES + PINNED_BYTES => {
            Ok(Kind::Put)
        }
        [RECORD_FORMAT, PUT, WITH_TTL | LEASED | PINNED] => {
            Err(schema::corrupt(key, "it is truncated before its value"))
        }
        [RECORD_FORMAT, PUT | DELETE, flags] => Err(schema::corrupt(
            key,
            format!("its flags {flags:#04x} are unknown; upgrade this node"),
        )),
        [RECORD_FORMAT, kind, _] => {
            Err(schema::corrupt(key, format!("its kind {kind} is unknown")))
        }
        [found, ..] => Err(Fault::Format {
            place: schema::place(key),
            found,
            known: RECORD_FORMAT,
            advice: "upgrade this node".to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_records() {
        let mut put = vec![];
        let mut delete = vec![];
        put_into(b"v\x00", &mut put);
        delete_into(&mut delete);
        assert_eq!(
            (hex::encode(&put), hex::encode(&delete)),
            ("0101007600".to_owned(), "010200".to_owned())
        );
        assert_eq!(kind(b"k", &put).expect("a put"), Kind::Put);
        assert_eq!(kind(b"k", &delete).expect("a delete"), Kind::Delete);
    }

    #[test]
    fn golden_records_with_flags() {
        let cases = [
            (
                Some(&b"v"[..]),
                Flags::Ends(Lifetime::Timed { ttl_ms: 500 }),
                "01010100000000000001f476",
            ),
            (Some(&b""[..]), Flags::Ends(Lifetime::Leased(LeaseId(7))), "0101020000000000000007"),
            (None, Flags::Expired, "010204"),
        ];
        for (given, flagged, bytes) in cases {
            let mut record = vec![];
            record_into(given, flagged, &mut record);
            assert_eq!(
                (hex::encode(&record).as_str(), flags(&record), value(&record)),
                (bytes, flagged, given.unwrap_or_default())
            );
            assert_eq!(kind(b"k", &record).expect("known") == Kind::Put, given.is_some());
        }
        assert!(kind(b"k", b"\x01\x01\x01short").is_err());
    }

    #[test]
    fn golden_record_of_a_pair() {
        let given = Pair {
            key: "k".into(),
            value: "v".into(),
            created: 2,
            modified: 5,
            version: 3,
            lease: -1,
        };
        let mut record = vec![];
        pair_into(&given, &mut record);
        assert_eq!(
            hex::encode(&record),
            "01010800000000000000020000000000000003ffffffffffffffff76"
        );
        assert_eq!(
            (pair(b"k", Version(5), &record), value(&record)),
            (Some(given.borrowed()), &b"v"[..])
        );
        assert!(kind(b"k", &record).is_ok() && kind(b"k", &record[..26]).is_err());
    }

    #[test]
    fn unknown_headers_are_refused_by_name() {
        let refused = |record: &[u8]| kind(b"k", record).expect_err("refused").to_string();
        assert_eq!(
            refused(b"\x01\x01"),
            "record `k` is corrupt: its value has 2 bytes, fewer than a header"
        );
        assert_eq!(
            refused(b"\x02\x01\x00"),
            "record `k` has format 2, this program knows 1; upgrade this node"
        );
        assert_eq!(refused(b"\x01\x03\x00"), "record `k` is corrupt: its kind 3 is unknown");
        assert_eq!(
            refused(b"\x01\x01\x80"),
            "record `k` is corrupt: its flags 0x80 are unknown; upgrade this node"
        );
    }
}
