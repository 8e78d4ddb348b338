//! Parses the names, dates, key and extensions of a certificate. Trust is decided by `chain` and
//! `path`, not here.

use aws_lc_rs::digest::{SHA256, digest};
use kontiki_types::access::Fingerprint;
use kontiki_types::key;
use x509_cert::Certificate;
use x509_cert::der::asn1::{AnyRef, BitStringRef, ObjectIdentifier};
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{self, Decode, Encode as _, Reader as _, SliceReader};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{AuthorityKeyIdentifier, BasicConstraints, SubjectAltName};
use x509_cert::name::Name as RawName;
use x509_cert::time::Time;

use crate::names::{Constraints, DistinguishedName, Name, ip_address};

pub(crate) const fn oid(dotted: &str) -> ObjectIdentifier {
    ObjectIdentifier::new_unwrap(dotted)
}

/// An extension that this module parses: its OID, and its name in OpenSSL's configuration.
type Known = (ObjectIdentifier, &'static str);
const SUBJECT_KEY_ID: Known = (oid("2.5.29.14"), "subjectKeyIdentifier");
const AUTHORITY_KEY_ID: Known = (oid("2.5.29.35"), "authorityKeyIdentifier");
pub(crate) const KEY_USAGE: Known = (oid("2.5.29.15"), "keyUsage");
pub(crate) const ALT_NAMES: Known = (oid("2.5.29.17"), "subjectAltName");
pub(crate) const BASIC_CONSTRAINTS: Known = (oid("2.5.29.19"), "basicConstraints");
pub(crate) const NAME_CONSTRAINTS: Known = (oid("2.5.29.30"), "nameConstraints");
pub(crate) const REVOCATION_LISTS: Known = (oid("2.5.29.31"), "crlDistributionPoints");
pub(crate) const EXTENDED_KEY_USAGE: Known = (oid("2.5.29.37"), "extendedKeyUsage");
pub(crate) const NETSCAPE_TYPE: Known = (oid("2.16.840.1.113730.1.1"), "nsCertType");

/// The SHA-256 of some bytes.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}

/// Text from a certificate, made safe for a log.
pub(crate) fn quoted(text: &str) -> String {
    format!("`{}`", key::display(text.as_bytes()))
}

/// A parsed certificate.
pub(crate) struct Parsed {
    pub certificate: Certificate,
    /// The bytes that its issuer has signed.
    pub signed: Vec<u8>,
    /// Its `SubjectPublicKeyInfo`, in DER.
    pub public_key: Vec<u8>,
    pub subject: DistinguishedName,
    issuer: DistinguishedName,
    pub common_name: Option<String>,
    pub alt_names: Vec<Name>,
    /// Its DNS names and IP addresses.
    pub hosts: Vec<String>,
    pub uris: Vec<String>,
    pub begins_ms: u64,
    pub expires_ms: u64,
    /// The parsed extensions, or the name of an extension that is malformed or repeated.
    pub extensions: Result<Extensions, &'static str>,
}

/// The extensions that limit a certificate or link it to its issuer.
pub(crate) struct Extensions {
    pub basic_constraints: Option<BasicConstraints>,
    /// The first eight bits of `keyUsage`. `digitalSignature` is the most significant bit.
    pub key_usage: Option<u8>,
    pub extended_key_usage: Option<Vec<ObjectIdentifier>>,
    /// The first eight bits of `nsCertType`. `client` is the most significant bit.
    pub netscape_type: Option<u8>,
    pub name_constraints: Option<Constraints>,
    key_id: Option<der::asn1::OctetString>,
    authority_key_id: Option<AuthorityKeyIdentifier>,
}

impl Extensions {
    fn read(all: &[Extension]) -> Result<Self, &'static str> {
        fn one<'a, T: Decode<'a>>(
            all: &'a [Extension],
            (id, name): Known,
        ) -> Result<Option<T>, &'static str> {
            let mut found = all.iter().filter(|extension| extension.extn_id == id);
            let value = found
                .next()
                .map(|extension| T::from_der(extension.extn_value.as_bytes()))
                .transpose();
            value.ok().filter(|_| found.next().is_none()).ok_or(name)
        }
        let first_byte = |bits: BitStringRef<'_>| {
            bits.bits()
                .take(8)
                .enumerate()
                .fold(0, |byte, (at, is_set)| byte | (u8::from(is_set) << (7 - at)))
        };
        one::<Vec<AnyRef<'_>>>(all, REVOCATION_LISTS)?;
        Ok(Self {
            basic_constraints: one(all, BASIC_CONSTRAINTS)?,
            key_usage: one(all, KEY_USAGE)?.map(first_byte),
            extended_key_usage: one(all, EXTENDED_KEY_USAGE)?,
            netscape_type: one(all, NETSCAPE_TYPE)?.map(first_byte),
            name_constraints: one(all, NAME_CONSTRAINTS)?
                .map(|raw| Constraints::new(raw).ok_or(NAME_CONSTRAINTS.1))
                .transpose()?,
            key_id: one(all, SUBJECT_KEY_ID)?,
            authority_key_id: one(all, AUTHORITY_KEY_ID)?,
        })
    }
}

impl Parsed {
    pub(crate) fn from_der(bytes: &[u8]) -> der::Result<Self> {
        let certificate = Certificate::from_der(bytes)?;
        let body = certificate.tbs_certificate();
        let alt_names =
            body.get_extension::<SubjectAltName>()?.map(|(_, names)| names.0).unwrap_or_default();
        let alt_names: Vec<_> = alt_names.iter().map(Name::from).collect();
        let mut hosts = Vec::new();
        let mut uris = Vec::new();
        for name in &alt_names {
            match name {
                Name::Dns(name) => hosts.push(name.clone()),
                Name::Ip(address) => hosts.extend(ip_address(address).map(|ip| ip.to_string())),
                Name::Uri(uri) => uris.push(uri.clone()),
                _ => {}
            }
        }

        let ms = |time: Time| time.to_unix_duration().as_secs().saturating_mul(1000);
        Ok(Self {
            signed: SliceReader::new(AnyRef::from_der(bytes)?.value())?.tlv_bytes()?.to_vec(),
            public_key: body.subject_public_key_info().to_der()?,
            subject: body.subject().into(),
            issuer: body.issuer().into(),
            common_name: common_name(body.subject()),
            alt_names,
            hosts,
            uris,
            begins_ms: ms(body.validity().not_before),
            expires_ms: ms(body.validity().not_after),
            extensions: Extensions::read(body.extensions().map_or(&[], Vec::as_slice)),
            certificate,
        })
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        Fingerprint(sha256(&self.public_key))
    }

    /// Returns the public key without its algorithm identifier.
    pub(crate) fn raw_key(&self) -> &[u8] {
        self.certificate.tbs_certificate().subject_public_key_info().subject_public_key.raw_bytes()
    }

    /// All its names, the common name first.
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.common_name.iter().chain(&self.hosts).chain(&self.uris)
    }

    /// Its subject, for a message.
    pub(crate) fn shown(&self) -> String {
        shown(self.certificate.tbs_certificate().subject())
    }

    /// Its issuer, for a message.
    pub(crate) fn shown_issuer(&self) -> String {
        shown(self.certificate.tbs_certificate().issuer())
    }

    pub(crate) fn name_constraints(&self) -> Option<&Constraints> {
        self.extensions.as_ref().ok()?.name_constraints.as_ref()
    }

    /// Whether it names `other` as its issuer.
    pub(crate) fn is_issued_by(&self, other: &Self) -> bool {
        self.issuer == other.subject
    }

    /// Whether its `authorityKeyIdentifier`, if it has one, describes `other`.
    pub(crate) fn identifies(&self, other: &Self) -> bool {
        let Some(id) = self.extensions.as_ref().ok().and_then(|own| own.authority_key_id.as_ref())
        else {
            return true;
        };
        let key_id = other.extensions.as_ref().ok().and_then(|other| other.key_id.as_ref());
        let issuer = id.authority_cert_issuer.iter().flatten().find_map(|name| match name {
            GeneralName::DirectoryName(name) => Some(DistinguishedName::from(name)),
            _ => None,
        });
        let serial_number = other.certificate.tbs_certificate().serial_number();
        id.key_identifier.as_ref().zip(key_id).is_none_or(|(named, actual)| named == actual)
            && id.authority_cert_serial_number.as_ref().is_none_or(|named| named == serial_number)
            && issuer.is_none_or(|named| named == other.issuer)
    }
}

fn shown(name: &RawName) -> String {
    quoted(&common_name(name).unwrap_or_else(|| name.to_string()))
}

/// Returns the common name. If there are several, the last is used, because it is the most
/// specific.
fn common_name(name: &RawName) -> Option<String> {
    let found = name.iter().filter(|attribute| attribute.oid == COMMON_NAME).last()?;
    String::from_utf8(found.value.value().to_vec()).ok()
}
