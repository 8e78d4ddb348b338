//! Reads the names, dates and key of a certificate. Trusts nothing: `verify` does that.

use std::net::IpAddr;

use aws_lc_rs::digest::{SHA256, digest};
use kontiki_types::access::Fingerprint;
use x509_cert::Certificate;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{self, Decode as _, Encode as _};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, SubjectAltName};
use x509_cert::name::Name;
use x509_cert::time::Time;

/// The SHA-256 of some bytes.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}

/// What a certificate says.
pub(crate) struct Parsed {
    pub certificate: Certificate,
    /// Its `SubjectPublicKeyInfo`, in DER.
    pub public_key: Vec<u8>,
    pub common_name: Option<String>,
    /// Its DNS names and IP addresses.
    pub hosts: Vec<String>,
    pub uris: Vec<String>,
    pub begins_ms: u64,
    pub expires_ms: u64,
}

impl Parsed {
    pub(crate) fn from_der(bytes: &[u8]) -> der::Result<Self> {
        let certificate = Certificate::from_der(bytes)?;
        let body = &certificate.tbs_certificate;
        let (mut hosts, mut uris) = (Vec::new(), Vec::new());
        for name in body.get::<SubjectAltName>()?.into_iter().flat_map(|(_, names)| names.0) {
            match name {
                GeneralName::DnsName(name) => hosts.push(name.as_str().to_ascii_lowercase()),
                GeneralName::IpAddress(address) => hosts.extend(ip_address(address.as_bytes()).map(|ip| ip.to_string())),
                GeneralName::UniformResourceIdentifier(uri) => uris.push(uri.to_string()),
                _ => {}
            }
        }
        let ms = |time: Time| time.to_unix_duration().as_secs().saturating_mul(1000);
        Ok(Self {
            public_key: body.subject_public_key_info.to_der()?,
            common_name: common_name(&body.subject),
            hosts,
            uris,
            begins_ms: ms(body.validity.not_before),
            expires_ms: ms(body.validity.not_after),
            certificate,
        })
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        Fingerprint(sha256(&self.public_key))
    }

    /// The key without the name of its algorithm.
    pub(crate) fn raw_key(&self) -> &[u8] {
        self.certificate.tbs_certificate.subject_public_key_info.subject_public_key.raw_bytes()
    }

    /// All its names, the common name first.
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.common_name.iter().chain(&self.hosts).chain(&self.uris)
    }

    pub(crate) fn issuer(&self) -> String {
        let issuer = &self.certificate.tbs_certificate.issuer;
        common_name(issuer).unwrap_or_else(|| issuer.to_string())
    }

    /// Whether it is the certificate of an authority. One without any extension is if it has signed itself.
    pub(crate) fn may_sign(&self) -> bool {
        let body = &self.certificate.tbs_certificate;
        matches!(body.get(), Ok(Some((_, BasicConstraints { ca: true, .. }))))
            || body.extensions.is_none() && self.is_issued_by(self)
    }

    /// Whether it names `other` as its issuer.
    pub(crate) fn is_issued_by(&self, other: &Self) -> bool {
        self.certificate.tbs_certificate.issuer == other.certificate.tbs_certificate.subject
    }
}

/// Of several common names the last is the most specific.
fn common_name(name: &Name) -> Option<String> {
    let found = name.0.iter().flat_map(|part| part.0.iter()).rfind(|attribute| attribute.oid == COMMON_NAME)?;
    String::from_utf8(found.value.value().to_vec()).ok()
}

fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}
