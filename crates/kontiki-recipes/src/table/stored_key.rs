//! Tells from a stored key alone which table it belongs to. It is the inverse of `layout`.

use crate::calls::NAME_BYTES_MAX;

/// A stored key that has the form of a table's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableKey<'a> {
    /// The name of the table.
    pub table: &'a str,
    /// What the key holds.
    pub part: TablePart<'a>,
    /// The encoded tuple at the end of the key: a row's key, or an indexed value and, unless the
    /// index is unique, its row's key.
    pub tuple: &'a [u8],
}

/// What a table's key holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TablePart<'a> {
    /// A row.
    Row,
    /// An entry of the index with this name. Its value is the tuple of its row.
    Entry(&'a str),
    /// The schema record, or the state of a rollout or an upgrade.
    Record,
    /// A note that a row's version stands in for that of the schema record. It is true only in its
    /// own store, so no copy has it.
    Witness,
}

impl<'a> TableKey<'a> {
    /// Returns `None` for a key that no table could have.
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        let table = Self::table_of(key)?;
        let rest = &key[table.len() + "/.".len()..];
        if let Some(tuple) = rest.strip_prefix(b"rows/") {
            return Some(Self { table, part: TablePart::Row, tuple });
        }
        if let Some(rest) = rest.strip_prefix(b"index/") {
            let length = rest.iter().position(|byte| *byte == b'/')?;
            let index = str::from_utf8(&rest[..length]).ok()?;
            return Some(Self { table, part: TablePart::Entry(index), tuple: &rest[length + 1..] });
        }
        if let Some(tuple) = rest.strip_prefix(b"schema-witness/") {
            return Some(Self { table, part: TablePart::Witness, tuple });
        }
        matches!(rest, b"schema" | b"schema-mixed" | b"upgrade").then_some(Self {
            table,
            part: TablePart::Record,
            tuple: &[],
        })
    }

    /// Returns the name of the only table whose keys could surround this key, such as the bound of
    /// a range.
    pub fn table_of(key: &[u8]) -> Option<&str> {
        // A table's name has no `/.`, but an indexed string may.
        let length = key.windows(2).position(|pair| pair == b"/.")?;
        str::from_utf8(&key[..length])
            .ok()
            .filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_marker_decides() {
        let parse =
            |key: &'static [u8]| TableKey::parse(key).map(|key| (key.table, key.part, key.tuple));
        assert_eq!(parse(b"a/b/.rows/\x15\x07"), Some(("a/b", TablePart::Row, &b"\x15\x07"[..])));
        assert_eq!(
            parse(b"a/.index/i/\x02b/.rows/\0"),
            Some(("a", TablePart::Entry("i"), &b"\x02b/.rows/\0"[..]))
        );
        assert_eq!(parse(b"a/.schema"), Some(("a", TablePart::Record, &b""[..])));
        for other in [
            &b"a/.queue/b/.rows/"[..],
            b"/.rows/",
            b"\xff/.rows/",
            b"a/.index/i",
            b"a/.schemas",
            b"a",
        ] {
            assert_eq!(parse(other), None);
        }
    }
}
