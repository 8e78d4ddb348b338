//! Writes certificates field by field, including those that no careful tool would issue.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test that runs the program openssl on files"
)]

use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use rcgen::{KeyPair, PublicKeyData as _, SigningKey as _};
use x509_cert::der::asn1::{ObjectIdentifier, UtcTime};
use x509_cert::der::{DateTime, Encode as _};

use super::day;
use crate::{Issued, sha256};

pub(super) const COMMON_NAME: &str = "2.5.4.3";
pub(super) const ORGANIZATION: &str = "2.5.4.10";
pub(super) const SERVER_AUTH: &str = "1.3.6.1.5.5.7.3.1";
pub(super) const CLIENT_AUTH: &str = "1.3.6.1.5.5.7.3.2";
/// The ASN.1 tags of string types.
pub(super) const UTF8: u8 = 0x0c;
pub(super) const IA5: u8 = 0x16;

/// Runs `openssl` in a folder.
pub(super) fn openssl(folder: &Path, arguments: &str) -> Output {
    let output =
        Command::new("openssl").args(arguments.split_whitespace()).current_dir(folder).output();
    output.expect("this test needs the program openssl, version 3 or later")
}

/// A value in DER.
pub(super) fn der(tag: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let content = content.as_ref();
    let length = match u16::try_from(content.len()).unwrap().to_be_bytes() {
        [0, short] if short < 128 => vec![short],
        [0, low] => vec![0x81, low],
        [high, low] => vec![0x82, high, low],
    };
    [&[tag], length.as_slice(), content].concat()
}

pub(super) fn sequence(items: &[Vec<u8>]) -> Vec<u8> {
    der(0x30, items.concat())
}

pub(super) fn oid(dotted: &str) -> Vec<u8> {
    ObjectIdentifier::new_unwrap(dotted).to_der().unwrap()
}

/// Encodes a distinguished name. Each attribute is given as its OID, the ASN.1 tag of its string
/// type, and its text.
pub(super) fn name(attributes: &[(&str, u8, &str)]) -> Vec<u8> {
    let part =
        |(id, tag, text): &(&str, u8, &str)| der(0x31, sequence(&[oid(id), der(*tag, text)]));
    sequence(&attributes.iter().map(part).collect::<Vec<_>>())
}

/// Encodes an alternative name or the base of a name constraint, from its syntax in OpenSSL's
/// configuration.
pub(super) fn general_name(text: &str) -> Vec<u8> {
    let address = |text: &str| match text.parse().unwrap() {
        std::net::IpAddr::V4(address) => address.octets().to_vec(),
        std::net::IpAddr::V6(address) => address.octets().to_vec(),
    };
    match text.split_once(':').unwrap() {
        ("otherName", text) => {
            der(0xa0, [oid("1.3.6.1.4.1.311.20.2.3"), der(0xa0, der(UTF8, text))].concat())
        }
        ("email", text) => der(0x81, text),
        ("DNS", text) => der(0x82, text),
        ("dirName", text) => der(0xa4, name(&[(ORGANIZATION, UTF8, text)])),
        ("URI", text) => der(0x86, text),
        ("IP", text) => der(0x87, text.split('/').flat_map(address).collect::<Vec<_>>()),
        ("RID", text) => der(0x88, &oid(text)[2..]),
        other => panic!("{other:?}"),
    }
}

/// Encodes a byte as an ASN.1 bit string, without its trailing zero bits.
pub(super) fn bits(byte: u8) -> Vec<u8> {
    der(0x03, [u8::try_from(byte.trailing_zeros()).unwrap(), byte])
}

pub(super) fn pem(certificates: &[Vec<u8>]) -> String {
    let one = |der: &Vec<u8>| {
        let lines: Vec<_> = der
            .chunks(48)
            .map(|line| base64::engine::general_purpose::STANDARD.encode(line))
            .collect();
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
    };
    certificates.iter().map(one).collect()
}

pub(super) struct Key {
    pem: String,
    public: Vec<u8>,
    is_rsa: bool,
    /// Present if the key can sign with SHA-256 without running openssl.
    pair: Option<KeyPair>,
}

impl Key {
    pub(super) fn p256() -> Arc<Self> {
        let pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        Arc::new(Self {
            pem: pair.serialize_pem(),
            public: pair.subject_public_key_info(),
            is_rsa: false,
            pair: Some(pair),
        })
    }

    /// Generates a key with `openssl genpkey`. An example of `algorithm` is
    /// `RSA -pkeyopt rsa_keygen_bits:1024`.
    pub(super) fn of_openssl(algorithm: &str) -> Arc<Self> {
        let folder = tempfile::tempdir().unwrap();
        assert!(
            openssl(folder.path(), &format!("genpkey -out key -algorithm {algorithm}"))
                .status
                .success()
        );
        let public = openssl(folder.path(), "pkey -in key -pubout -outform DER").stdout;
        let pem = std::fs::read_to_string(folder.path().join("key")).unwrap();
        Arc::new(Self { pem, public, is_rsa: algorithm.starts_with("RSA"), pair: None })
    }

    pub(super) fn id(&self) -> Vec<u8> {
        sha256(&self.public)[..20].to_vec()
    }

    fn algorithm(&self, digest: &str) -> Vec<u8> {
        let rsa =
            |last: u8| sequence(&[oid(&format!("1.2.840.113549.1.1.{last}")), der(0x05, b"")]);
        let ecdsa = |last: &str| sequence(&[oid(&format!("1.2.840.10045.4.{last}"))]);
        match (self.is_rsa, digest) {
            (true, "sha1") => rsa(5),
            (true, "sha224") => rsa(14),
            (true, "sha256") => rsa(11),
            (true, "sha512") => rsa(13),
            (false, "sha1") => ecdsa("1"),
            (false, "sha224") => ecdsa("3.1"),
            (false, "sha256") => ecdsa("3.2"),
            (false, "sha512") => ecdsa("3.4"),
            other => panic!("{other:?}"),
        }
    }

    fn sign(&self, digest: &str, message: &[u8]) -> Vec<u8> {
        if let Some(pair) = self.pair.as_ref().filter(|_| digest == "sha256") {
            return pair.sign(message).unwrap();
        }
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("key"), &self.pem).unwrap();
        std::fs::write(folder.path().join("message"), message).unwrap();
        let signed = openssl(folder.path(), &format!("dgst -{digest} -sign key message"));
        assert!(signed.status.success(), "{signed:?}");
        signed.stdout
    }
}

/// A certificate before it is signed.
#[derive(Clone)]
pub(super) struct Draft {
    pub subject: Vec<u8>,
    pub key: Arc<Key>,
    /// The start and end of the validity period, in days from now.
    pub days: (i64, i64),
    pub digest: &'static str,
    /// The extensions, each with its identifier, critical flag and value. Without extensions, the
    /// certificate has version 1.
    pub extensions: Vec<(&'static str, bool, Vec<u8>)>,
}

impl Draft {
    /// The serial number of every certificate.
    pub(super) const SERIAL: u8 = 1;

    pub(super) fn version_1(common_name: &str) -> Self {
        let subject = name(&[(ORGANIZATION, UTF8, "Example"), (COMMON_NAME, UTF8, common_name)]);
        Self {
            subject,
            key: Key::p256(),
            days: (-100, 100),
            digest: "sha256",
            extensions: Vec::new(),
        }
    }

    pub(super) fn leaf(common_name: &str) -> Self {
        Self::version_1(common_name).with("2.5.29.19", false, sequence(&[]))
    }

    pub(super) fn authority(common_name: &str) -> Self {
        Self::version_1(common_name).may_sign(None)
    }

    /// Sets an extension, in place of one of the same kind.
    pub(super) fn with(self, id: &'static str, is_critical: bool, value: Vec<u8>) -> Self {
        let mut this = self.without(id);
        this.extensions.push((id, is_critical, value));
        this
    }

    pub(super) fn without(mut self, id: &str) -> Self {
        self.extensions.retain(|(other, ..)| *other != id);
        self
    }

    pub(super) fn may_sign(self, path_length: Option<u8>) -> Self {
        let length = path_length.map(|length| der(0x02, [length])).unwrap_or_default();
        self.with("2.5.29.19", true, sequence(&[der(0x01, [0xff]), length]))
    }

    pub(super) fn key_usage(self, byte: u8) -> Self {
        self.with("2.5.29.15", true, bits(byte))
    }

    pub(super) fn purposes(self, all: &[&str]) -> Self {
        self.with("2.5.29.37", false, sequence(&all.iter().copied().map(oid).collect::<Vec<_>>()))
    }

    pub(super) fn alt_names(self, all: &[&str]) -> Self {
        self.with(
            "2.5.29.17",
            false,
            sequence(&all.iter().copied().map(general_name).collect::<Vec<_>>()),
        )
    }

    pub(super) fn constraints(self, permitted: &[&str], excluded: &[&str]) -> Self {
        let subtrees = |tag, bases: &[&str]| {
            let all: Vec<_> =
                bases.iter().flat_map(|base| sequence(&[general_name(base)])).collect();
            if all.is_empty() { all } else { der(tag, all) }
        };
        self.with(
            "2.5.29.30",
            true,
            sequence(&[subtrees(0xa0, permitted), subtrees(0xa1, excluded)]),
        )
    }

    pub(super) fn valid(self, from_day: i64, until_day: i64) -> Self {
        Self { days: (from_day, until_day), ..self }
    }

    /// The certificate in DER.
    pub(super) fn signed_by(&self, issuer: &Self) -> Vec<u8> {
        let time = |days| {
            let time = DateTime::from_unix_duration(Duration::from_millis(day(days))).unwrap();
            UtcTime::from_date_time(time).unwrap().to_der().unwrap()
        };
        let extension = |(id, is_critical, value): &(&str, bool, Vec<u8>)| {
            sequence(&[
                oid(id),
                if *is_critical { der(0x01, [0xff]) } else { Vec::new() },
                der(0x04, value),
            ])
        };
        let extensions: Vec<_> = self.extensions.iter().map(extension).collect();
        let in_version_3 = |field| if extensions.is_empty() { Vec::new() } else { field };
        let algorithm = issuer.key.algorithm(self.digest);
        let body = sequence(&[
            in_version_3(der(0xa0, der(0x02, [2]))),
            der(0x02, [Self::SERIAL]),
            algorithm.clone(),
            issuer.subject.clone(),
            sequence(&[time(self.days.0), time(self.days.1)]),
            self.subject.clone(),
            self.key.public.clone(),
            in_version_3(der(0xa3, sequence(&extensions))),
        ]);
        let signature = der(0x03, [vec![0], issuer.key.sign(self.digest, &body)].concat());
        sequence(&[body, algorithm, signature])
    }
}

/// Signs each draft with the next, and the last with itself.
pub(super) fn signed(drafts: &[&Draft]) -> Vec<Vec<u8>> {
    let chain: Vec<_> = drafts
        .iter()
        .enumerate()
        .map(|(at, draft)| draft.signed_by(drafts.get(at + 1).unwrap_or(draft)))
        .collect();
    seed_fuzzer(&chain.concat());
    chain
}

/// Saves a chain as an input for `tests/fuzz`, if that asks for it.
fn seed_fuzzer(chain: &[u8]) {
    if let Some(seeds) = std::env::var_os("KONTIKI_FUZZ_SEEDS") {
        let file = Path::new(&seeds).join(format!("x509/{:08x}", crc32fast::hash(chain)));
        std::fs::write(file, chain).expect("the folder exists");
    }
}

/// Returns the PEM files for the first of `drafts`: its key, and its certificate chain without the
/// root.
pub(super) fn issued(drafts: &[&Draft]) -> Issued {
    Issued { certificate: pem(&signed(drafts)[..drafts.len() - 1]), key: drafts[0].key.pem.clone() }
}
