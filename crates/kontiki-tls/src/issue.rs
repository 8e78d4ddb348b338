//! Generates keys and certificates. All keys are P-256, because gRPC clients that use BoringSSL
//! reject Ed25519.

use std::time::Duration;

use aws_lc_rs::agreement::{ECDH_P256, PrivateKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use kontiki_types::access::{AuthorityId, Fingerprint};
use kontiki_types::{Error, StoreId};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SanType, SignatureAlgorithm, date_time_ymd,
};

use crate::line::config;
use crate::x509::sha256;

/// The host name that marks a certificate as belonging to a node. Other tools can verify this name
/// instead of the node's address.
pub const NODE_HOST: &str = "node.kontiki.internal";
/// The prefix of a URI in the certificate that a node generates for itself. The URI holds the id of
/// the node's data directory.
pub(crate) const STORE_URI: &str = "kontiki:node:";
/// The prefix of the common name of a certificate authority that is derived from a cluster secret.
pub(crate) const AUTHORITY_NAME: &str = "Kontiki authority";
/// The common name in the certificate of a token.
pub(crate) const TOKEN_NAME: &str = "Kontiki token";
pub(crate) const DAY_MS: u64 = 24 * 3600 * 1000;
/// One year. Certificates are backdated by this much, so that a clock that is months off does no
/// harm.
pub(crate) const YEAR_MS: u64 = 365 * DAY_MS;
/// The first day of the year 9999: X.509 has no later year.
const LAST_MS: u64 = 253_370_764_800_000;

/// A new certificate and its private key, in PEM.
pub struct Issued {
    /// The certificate, followed by those that link it to the authority.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

fn failed(error: rcgen::Error) -> Error {
    config(format!("the certificate cannot be made: {error}"))
}

/// Derives a key from a seed, for one purpose.
pub(crate) fn derive_key(seed: &[u8; 32], purpose: &str) -> Result<KeyPair, Error> {
    let material = Salt::new(HKDF_SHA256, b"kontiki").extract(seed);
    let attempt = |counter: u8| {
        let mut scalar = [0; 32];
        material
            .expand(&[purpose.as_bytes(), &[counter]], HKDF_SHA256)
            .ok()?
            .fill(&mut scalar)
            .ok()?;
        let public =
            PrivateKey::from_private_key(&ECDH_P256, &scalar).ok()?.compute_public_key().ok()?;
        let pair = EcdsaKeyPair::from_private_key_and_public_key(
            &ECDSA_P256_SHA256_ASN1_SIGNING,
            &scalar,
            public.as_ref(),
        )
        .ok()?;
        KeyPair::from_pkcs8_der_and_sign_algo(
            &pair.to_pkcs8v1().ok()?.as_ref().into(),
            &PKCS_ECDSA_P256_SHA256,
        )
        .ok()
    };
    // Retry with a counter, because about one derived value in 2^32 is too large to be a P-256
    // private key.
    (0..8)
        .find_map(attempt)
        .ok_or_else(|| config(format!("the key of the {purpose} cannot be derived")))
}

/// Returns a certificate authority's name. It is derived from the public key, so that an access
/// token needs to contain only that key.
pub(crate) fn authority_name(public_key: &[u8]) -> String {
    format!("{AUTHORITY_NAME} {}", Fingerprint(sha256(public_key)))
}

/// Returns the id of the authority with this public key, or `None` if the key is empty.
pub fn authority_id(public_key: &[u8]) -> Option<AuthorityId> {
    sha256(public_key).first_chunk().copied().filter(|_| !public_key.is_empty()).map(AuthorityId)
}

fn named(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

fn authority(public_key: &[u8]) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = named(&authority_name(public_key));
    // The certificate is valid from 1970, because a machine without a hardware clock boots with
    // that date.
    params.not_before = date_time_ymd(1970, 1, 1);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.use_authority_key_identifier_extension = true;
    params
}

fn sign(
    params: &CertificateParams,
    key: &impl PublicKeyData,
    by: &KeyPair,
) -> Result<Certificate, Error> {
    params.signed_by(key, &Issuer::new(authority(by.der_bytes()), by)).map_err(failed)
}

struct PublicKey<'k>(&'k [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// Issues the certificate of the authority with this public key, in PEM.
pub(crate) fn certify_authority(public_key: &[u8], by: &KeyPair) -> Result<String, Error> {
    Ok(sign(&authority(public_key), &PublicKey(public_key), by)?.pem())
}

/// The subject for which a certificate is issued.
pub(crate) enum Holder<'a> {
    Node { name: &'a str, hosts: &'a [String], store: Option<StoreId> },
    User(&'a str),
}

fn end_entity(holder: &Holder<'_>) -> Result<CertificateParams, rcgen::Error> {
    let (name, mut params) = match holder {
        Holder::User(name) => (name, CertificateParams::default()),
        Holder::Node { name, hosts, store } => {
            let mut params = CertificateParams::new([&[NODE_HOST.to_owned()], *hosts].concat())?;
            if let Some(store) = store {
                params
                    .subject_alt_names
                    .push(SanType::URI(format!("{STORE_URI}{store}").try_into()?));
            }
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            (name, params)
        }
    };
    params.distinguished_name = named(name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Issues a certificate for a new key. Each of the `older` authorities cross-signs the signing
/// authority, so that peers accept the certificate whichever cluster secret they know during a
/// rotation.
pub(crate) fn issue(
    holder: &Holder<'_>,
    by: &KeyPair,
    older: &[KeyPair],
    now_ms: u64,
    until_ms: u64,
) -> Result<Issued, Error> {
    let date = |ms: u64| date_time_ymd(1970, 1, 1) + Duration::from_millis(ms.min(LAST_MS));
    let mut params = end_entity(holder).map_err(failed)?;
    params.not_before = date(now_ms.saturating_sub(YEAR_MS));
    params.not_after = date(until_ms);
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let mut certificate = sign(&params, &key, by)?.pem();
    for old in older {
        certificate += &certify_authority(by.der_bytes(), old)?;
    }
    Ok(Issued { certificate, key: key.serialize_pem() })
}

/// Issues the self-signed certificate in which an access token's public key is presented in a
/// handshake. Only the key matters.
pub(crate) fn self_signed(key: &KeyPair) -> Result<Issued, Error> {
    let certificate = end_entity(&Holder::User(TOKEN_NAME))
        .and_then(|params| params.self_signed(key))
        .map_err(failed)?;
    Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
}
