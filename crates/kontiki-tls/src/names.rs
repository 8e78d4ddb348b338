//! The names in certificates, and the name constraints that limit which names an authority may
//! certify (RFC 5280, 4.2.1.10). A name has a *form*, such as DNS name, IP address or URI. If a
//! name cannot be compared with a constraint of the same form, it does not satisfy that constraint.

use std::fmt;
use std::mem::discriminant;
use std::net::IpAddr;

use x509_cert::der::asn1::{Any, ObjectIdentifier};
use x509_cert::der::{Encode as _, Tag, Tagged as _};
use x509_cert::ext::pkix::NameConstraints;
use x509_cert::ext::pkix::constraints::name::GeneralSubtrees;
use x509_cert::ext::pkix::name::GeneralName;

/// An email address with characters outside ASCII (RFC 9598).
const UTF8_MAILBOX: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.8.9");

/// A subject or issuer, normalised for comparison. Case, spacing and string type are ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DistinguishedName(Vec<Vec<(ObjectIdentifier, Vec<u8>)>>);

impl From<&x509_cert::name::Name> for DistinguishedName {
    fn from(name: &x509_cert::name::Name) -> Self {
        let folded = |value: &Any| match text(value) {
            Some(text) => text
                .split_ascii_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
                .to_ascii_lowercase()
                .into_bytes(),
            // UTF-8 never contains 0xff, so this cannot collide with a string value.
            None => [vec![0xff], value.to_der().unwrap_or_default()].concat(),
        };
        let parts = name.iter_rdn().map(|part| {
            let mut attributes: Vec<_> =
                part.iter().map(|attribute| (attribute.oid, folded(&attribute.value))).collect();
            attributes.sort();
            attributes
        });
        Self(parts.collect())
    }
}

/// The text of an attribute, if it is a string.
pub(crate) fn text(value: &Any) -> Option<String> {
    let bytes = value.value();
    match value.tag() {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        Tag::PrintableString | Tag::Ia5String | Tag::TeletexString | Tag::VisibleString => {
            Some(bytes.iter().copied().map(char::from).collect())
        }
        Tag::BmpString => {
            let units: Option<Vec<_>> =
                bytes.chunks(2).map(|unit| unit.try_into().ok().map(u16::from_be_bytes)).collect();
            String::from_utf16(&units?).ok()
        }
        _ => None,
    }
}

/// A name in a certificate, or the base name of a name constraint's subtree.
#[derive(Clone, Debug)]
pub(crate) enum Name {
    Dns(String),
    /// An IP address. In a constraint, it is followed by its mask.
    Ip(Vec<u8>),
    Email(String),
    Uri(String),
    /// A directory name, with its text for error messages.
    Directory(DistinguishedName, String),
    /// A type of name for which no comparison is defined.
    Other(&'static str),
}

impl From<&GeneralName> for Name {
    fn from(name: &GeneralName) -> Self {
        match name {
            GeneralName::DnsName(name) => Self::Dns(name.as_str().to_ascii_lowercase()),
            GeneralName::IpAddress(bytes) => Self::Ip(bytes.as_bytes().to_vec()),
            GeneralName::Rfc822Name(address) => Self::Email(address.to_string()),
            GeneralName::UniformResourceIdentifier(uri) => Self::Uri(uri.to_string()),
            GeneralName::DirectoryName(name) => Self::Directory(name.into(), name.to_string()),
            GeneralName::OtherName(other) if other.type_id == UTF8_MAILBOX => {
                Self::Email(text(&other.value).unwrap_or_default())
            }
            GeneralName::OtherName(_) => Self::Other("otherName"),
            GeneralName::EdiPartyName(_) => Self::Other("ediPartyName"),
            GeneralName::RegisteredId(_) => Self::Other("registeredID"),
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dns(text) | Self::Email(text) | Self::Uri(text) | Self::Directory(_, text) => {
                f.write_str(text)
            }
            Self::Ip(bytes) => match ip_address(bytes) {
                Some(address) => write!(f, "{address}"),
                None => f.write_str("iPAddress"),
            },
            Self::Other(form) => f.write_str(form),
        }
    }
}

impl Name {
    /// Classifies a text as an IP address, URI or DNS name by its syntax, whichever certificate
    /// field it came from.
    pub(crate) fn by_appearance(text: &str) -> Self {
        match text.parse() {
            Ok(IpAddr::V4(address)) => Self::Ip(address.octets().to_vec()),
            Ok(IpAddr::V6(address)) => Self::Ip(address.octets().to_vec()),
            Err(_) if text.contains("://") => Self::Uri(text.to_owned()),
            Err(_) => Self::Dns(text.to_ascii_lowercase()),
        }
    }

    fn has_form_of(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Other(one), Self::Other(other)) => one == other,
            _ => discriminant(self) == discriminant(other),
        }
    }

    /// Returns whether the name lies in the subtree of `base`, which is a name of the same type.
    /// `None` if the two cannot be compared.
    fn is_within(&self, base: &Self) -> Option<bool> {
        match (self, base) {
            (Self::Dns(name), Self::Dns(base)) if !name.ends_with('.') && !base.ends_with('.') => {
                let is_whole_label =
                    |rest: &str| rest.is_empty() || rest.ends_with('.') || base.starts_with('.');
                Some(
                    base.is_empty() || name.strip_suffix(base.as_str()).is_some_and(is_whole_label),
                )
            }
            (Self::Ip(address), Self::Ip(base))
                if [4, 16].contains(&address.len()) && [8, 32].contains(&base.len()) =>
            {
                let (network, mask) = base.split_at(base.len() / 2);
                let mut bytes = address.iter().zip(network).zip(mask);
                Some(
                    address.len() == network.len()
                        && bytes.all(|((address, network), mask)| (address ^ network) & mask == 0),
                )
            }
            (Self::Email(address), Self::Email(base)) if address.is_ascii() => {
                let (mailbox, host) = address.rsplit_once('@')?;
                Some(match base.rsplit_once('@') {
                    Some((only, at)) => {
                        (only.is_empty() || only == mailbox) && host.eq_ignore_ascii_case(at)
                    }
                    None => is_host_within(host, base),
                })
            }
            (Self::Uri(uri), Self::Uri(base)) => Some(is_host_within(host_of(uri)?, base)),
            (Self::Directory(name, _), Self::Directory(base, _)) => {
                Some(name.0.starts_with(&base.0))
            }
            _ => None,
        }
    }

    /// Returns whether this is a wildcard name that matches `host`.
    fn is_wildcard_for(&self, host: &Self) -> bool {
        let (Self::Dns(name), Self::Dns(host)) = (self, host) else { return false };
        name.strip_prefix("*.")
            .is_some_and(|domain| host.split_once('.').is_some_and(|(_, parent)| parent == domain))
    }
}

/// Matches the host of an email address or URI against a constraint. `.example.org` matches all
/// hosts in that domain, and `example.org` matches only that host.
fn is_host_within(host: &str, base: &str) -> bool {
    let end = host.len().checked_sub(base.len()).and_then(|start| host.get(start..));
    end.is_some_and(|end| {
        end.eq_ignore_ascii_case(base) && base.starts_with('.') == (host.len() > base.len())
    })
}

/// Returns the host of a URI. Returns `None` if URI parsers disagree on the host, for example if
/// the URI has a user name, or a colon in its path.
fn host_of(uri: &str) -> Option<&str> {
    let rest = uri.split_once(':')?.1.strip_prefix("//")?;
    let host = &rest[..rest.find(':').or_else(|| rest.find('/')).unwrap_or(rest.len())];
    (!host.is_empty() && host.chars().all(is_of_host_name) && !rest.contains('@')).then_some(host)
}

fn is_of_host_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_.".contains(character)
}

/// Whether a common name is a host name with at least two labels.
pub(crate) fn is_host_name(text: &str) -> bool {
    let is_label =
        |label: &str| !label.is_empty() && !label.starts_with('-') && !label.ends_with('-');
    text.contains('.') && text.chars().all(is_of_host_name) && text.split('.').all(is_label)
}

pub(crate) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// The result of checking a name against an authority's constraints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It lies in a permitted subtree.
    Permitted,
    /// The name is not excluded, and no permitted subtree applies to its type of name.
    Unconstrained,
    /// The name lies outside the permitted subtrees for its type of name.
    NotPermitted,
    Excluded,
    /// A constraint applies to this type of name, but the name cannot be compared with it.
    Incomparable,
}

/// The name constraints of one authority.
pub(crate) struct Constraints {
    permitted: Vec<Name>,
    excluded: Vec<Name>,
}

impl Constraints {
    /// Parses the extension. Returns `None` if a subtree has a minimum or a maximum, which RFC 5280
    /// forbids.
    pub(crate) fn new(extension: NameConstraints) -> Option<Self> {
        let bases = |subtrees: Option<GeneralSubtrees>| {
            let all = subtrees.into_iter().flatten();
            all.map(|tree| {
                (tree.minimum == 0 && tree.maximum.is_none()).then(|| Name::from(&tree.base))
            })
            .collect::<Option<_>>()
        };
        Some(Self {
            permitted: bases(extension.permitted_subtrees)?,
            excluded: bases(extension.excluded_subtrees)?,
        })
    }

    pub(crate) fn subtrees(&self) -> usize {
        self.permitted.len() + self.excluded.len()
    }

    pub(crate) fn judge(&self, name: &Name) -> Verdict {
        let mut verdict = Verdict::Unconstrained;
        for base in self.permitted.iter().filter(|base| name.has_form_of(base)) {
            match name.is_within(base) {
                Some(true) => {
                    verdict = Verdict::Permitted;
                    break;
                }
                Some(false) => verdict = Verdict::NotPermitted,
                None => return Verdict::Incomparable,
            }
        }
        for base in self.excluded.iter().filter(|base| name.has_form_of(base)) {
            match name.is_within(base) {
                Some(false) if !name.is_wildcard_for(base) => {}
                Some(_) => return Verdict::Excluded,
                None => return Verdict::Incomparable,
            }
        }
        verdict
    }
}
