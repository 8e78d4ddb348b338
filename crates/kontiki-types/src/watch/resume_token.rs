//! The resume token of a watch (`Mark`), and the binary and text forms in which callers store it.
//!
//! A resume token identifies its namespace through the internal keys that it contains. If it would
//! contain no key, its frontier gets an extra entry at the start of the namespace, which changes no
//! version. Older releases read such a token like any other.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Frontier;
use crate::{ClusterId, NamespaceId, Reject, Version, encoding, key};

/// A resume token. It records that all events up to this point were delivered. A watch of the same
/// keys can resume from it, with any client and on any node. Its binary and text forms stay
/// readable in later Kontiki releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(alias = "resume_token", alias = "ResumeToken", alias = "bookmark")]
pub struct Mark {
    cluster: ClusterId,
    frontier: Frontier,
    /// The first key that the initial snapshot has yet to deliver. While this is set, the frontier
    /// has a single version, that of the snapshot.
    rows_from: Option<Bytes>,
}

impl Mark {
    /// Builds a resume token from its parts, which use internal keys.
    #[doc(hidden)]
    pub fn new(cluster: ClusterId, frontier: Frontier, rows_from: Option<Bytes>) -> Self {
        Self { cluster, frontier, rows_from }
    }

    /// Returns the same resume token, tagged with this namespace.
    #[doc(hidden)]
    #[must_use]
    pub fn of_namespace(mut self, namespace: NamespaceId) -> Self {
        if self.rows_from.is_none() {
            self.frontier.anchor_at(key::internal(namespace, b""));
        }
        self
    }

    /// Checks that the resume token is not from another namespace. A token from an older release
    /// may name no namespace, and is then accepted.
    #[doc(hidden)]
    pub fn check_namespace(&self, watched: NamespaceId) -> Result<(), Reject> {
        match self.namespace() {
            Some(own) if own != watched => Err(Reject::invalid(format!(
                "the mark is from the namespace {own}, but this watch is on {watched}: another \
                 namespace has the name now, or the mark is from another watch; discard the mark \
                 and the data that goes with it"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the resume token's version if the token names no namespace. The version is then the
    /// only hint of which namespace the token came from.
    #[doc(hidden)]
    pub fn bare_version(&self) -> Option<Version> {
        self.namespace().is_none().then(|| self.version())
    }

    fn namespace(&self) -> Option<NamespaceId> {
        self.rows_from.as_ref().or(self.frontier.first_step()).map(|own| key::namespace_of(own))
    }

    /// Returns the parts that [`Mark::new`] accepts.
    #[doc(hidden)]
    pub fn into_parts(self) -> (ClusterId, Frontier, Option<Bytes>) {
        (self.cluster, self.frontier.without_anchor(), self.rows_from)
    }

    /// Returns the version up to which the writes of all watched keys were delivered, or zero while
    /// the initial snapshot is incomplete.
    pub fn version(&self) -> Version {
        if self.rows_from.is_some() { Version::ZERO } else { self.frontier.lowest() }
    }

    /// Returns the version up to which the writes of one watched user key were delivered. It may be
    /// higher than `version()`, because the key's partition may be ahead of other partitions.
    pub fn version_of(&self, key: &[u8]) -> Version {
        // A resume token that contains no key has the same version for all keys.
        let key = key::internal(self.namespace().unwrap_or(NamespaceId::DEFAULT), key);
        if self.rows_from.as_ref().is_some_and(|from| key >= from) {
            Version::ZERO
        } else {
            self.frontier.at(&key)
        }
    }

    /// Encodes the resume token for storage.
    pub fn to_bytes(&self) -> Bytes {
        encoding::encode(self).into()
    }

    /// Decodes the output of [`Mark::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Reject> {
        let resume_token: Self = encoding::decode(bytes).map_err(|error| invalid_token(&error))?;
        if !resume_token.frontier.is_in_order()
            || (resume_token.rows_from.is_some() && resume_token.frontier.as_even().is_none())
        {
            return Err(invalid_token(&"its parts are inconsistent"));
        }
        Ok(resume_token)
    }
}

fn invalid_token(why: &dyn fmt::Display) -> Reject {
    Reject::invalid(format!(
        "this is not a valid mark ({why}); give the whole mark of an update, unchanged"
    ))
}

/// Formats the resume token as hexadecimal digits.
impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_bytes().iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Mark {
    type Err = Reject;

    fn from_str(text: &str) -> Result<Self, Reject> {
        let digit = |digit: &u8| char::from(*digit).to_digit(16);
        let byte = |two: &[u8]| u8::try_from(digit(two.first()?)? << 4 | digit(two.get(1)?)?).ok();
        let bytes: Option<Vec<u8>> = text.trim().as_bytes().chunks(2).map(byte).collect();
        Self::from_bytes(
            &bytes
                .ok_or_else(|| invalid_token(&"it is not made of pairs of hexadecimal digits"))?,
        )
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::KeyRange;

    const TEXT: &str = "01070707070707070707070707070707070501050000000166fb2c0100";

    fn resume_token() -> Mark {
        let cut = key::internal(NamespaceId::DEFAULT, b"f");
        let pieces =
            [(KeyRange::new("", cut.clone()), Version(5)), (KeyRange::new(cut, ""), Version(300))];
        Mark::new(ClusterId([7; 16]), Frontier::of(pieces), None)
    }

    #[test]
    fn golden_text() {
        assert_eq!(resume_token().to_string(), TEXT);
        assert_eq!(format!(" {}\r\n", TEXT.to_uppercase()).parse(), Ok(resume_token()));
        assert_eq!(
            [
                resume_token().version(),
                resume_token().version_of(b"e"),
                resume_token().version_of(b"f")
            ],
            [5, 5, 300].map(Version)
        );
    }

    #[test]
    fn a_mark_names_its_namespace_and_one_of_an_older_program_passes_in_any() {
        let own = NamespaceId(2);
        let other = NamespaceId(3);
        let older: Mark = "0107070707070707070707070707070707050000".parse().expect("a mark");
        assert_eq!([own, other].map(|id| older.check_namespace(id)), [Ok(()), Ok(())]);
        let named = older.clone().of_namespace(own);
        assert_eq!(named.to_string(), "0107070707070707070707070707070707050104000000020500");
        assert!(named.check_namespace(own).is_ok() && named.check_namespace(other).is_err());
        assert_eq!([named.version(), named.version_of(b"k")], [Version(5); 2]);
        // Older releases restrict the frontier to the watched keys, as this call of `within` does.
        assert_eq!(named.frontier.within(&KeyRange::namespace(own)), Frontier::even(Version(5)));
        assert_eq!(named.into_parts(), older.into_parts());
        assert_eq!(resume_token().of_namespace(NamespaceId::DEFAULT), resume_token());
        assert!(resume_token().check_namespace(other).is_err());
    }

    #[test]
    fn a_part_of_a_mark_is_none() {
        for length in 0..TEXT.len() {
            assert!(TEXT[..length].parse::<Mark>().is_err(), "{length}");
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_usable_mark_or_an_error(
            edits in prop::collection::vec((0..29_usize, any::<u8>()), 0..6),
            text in ".*"
        ) {
            let mut bytes = resume_token().to_bytes().to_vec();
            edits.into_iter().for_each(|(at, byte)| bytes[at] = byte);
            for read in [Mark::from_bytes(&bytes), text.parse()].into_iter().flatten() {
                prop_assert!(read.frontier.within(&KeyRange::all()).is_in_order());
                prop_assert_eq!(read.to_string().parse(), Ok(read));
            }
        }
    }
}
