//! Verifies the signature of one certificate with rustls's algorithms, and reports keys and
//! algorithms that are too weak or unsupported. Each error text completes the sentence "the
//! certificate ...".

use rustls::DigitallySignedStruct;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::SignatureVerificationAlgorithm;
use x509_cert::der::asn1::UintRef;
use x509_cert::der::{Decode as _, EncodeValue, SliceWriter, Tag, Tagged as _};
use x509_cert::spki::AlgorithmIdentifierOwned;

use crate::x509::Parsed;

/// The algorithms that are accepted.
pub(crate) type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

/// The object identifier prefixes of the key and signature algorithms for each key type.
const RSA: &[u32] = &[1, 2, 840, 113_549, 1, 1];
const ECDSA: &[u32] = &[1, 2, 840, 10_045];
/// The supported RSA key sizes.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;
/// The advice in the error for a rejected key.
pub(crate) const USABLE_KEYS: &str = "RSA of 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519";

/// The DER of a value without its tag and length.
fn value(of: &impl EncodeValue) -> Vec<u8> {
    let mut buffer = [0; 256];
    let mut writer = SliceWriter::new(&mut buffer);
    of.encode_value(&mut writer)
        .and_then(|()| writer.finish())
        .map(<[u8]>::to_vec)
        .unwrap_or_default()
}

/// Returns whether the certificate's signature algorithm matches the issuer's key type.
fn fits_key_type(certificate: &Parsed, issuer: &Parsed) -> bool {
    let key = issuer.key_algorithm().oid;
    let both = [key, certificate.certificate.signature_algorithm().oid]
        .map(|id| id.arcs().collect::<Vec<_>>());
    both[0] == both[1]
        || [RSA, ECDSA].iter().any(|family| both.iter().all(|arcs| arcs.starts_with(family)))
}

impl Parsed {
    fn key_algorithm(&self) -> &AlgorithmIdentifierOwned {
        &self.certificate.tbs_certificate().subject_public_key_info().algorithm
    }

    /// Returns whether the certificate's issuer information matches the certificate itself, so that
    /// it appears self-signed and ends a certification path. The signature is not checked.
    pub(crate) fn claims_self_signature(&self) -> bool {
        self.is_issued_by(self) && self.identifies(self) && fits_key_type(self, self)
    }
}

/// Rejects a key with explicit curve parameters, because it could impersonate a well-known key.
pub(crate) fn check_curve_is_named(certificate: &Parsed) -> Result<(), String> {
    let key = certificate.key_algorithm();
    let is_elliptic = key.oid.arcs().collect::<Vec<_>>().starts_with(ECDSA);
    if is_elliptic && key.parameters.as_ref().is_some_and(|curve| curve.tag() == Tag::Sequence) {
        return Err(
            "has a key with explicit curve parameters; issue it for a key with a named curve"
                .to_owned(),
        );
    }
    Ok(())
}

/// Checks that the certificate's key has a supported type and size.
pub(crate) fn check_key(certificate: &Parsed, algorithms: Algorithms) -> Result<(), String> {
    check_curve_is_named(certificate)?;
    let key = certificate.key_algorithm();
    let encoded = value(key);
    if !algorithms.iter().any(|one| one.public_key_alg_id().as_ref() == encoded) {
        return Err(format!(
            "has a key of a type or curve that is not supported; use {USABLE_KEYS}"
        ));
    }
    let numbers = Vec::<UintRef<'_>>::from_der(certificate.raw_key()).unwrap_or_default();
    let modulus = numbers
        .first()
        .map(UintRef::as_bytes)
        .filter(|_| key.oid.arcs().collect::<Vec<_>>().starts_with(RSA));
    match modulus.and_then(|bytes| Some(bytes.len() * 8 - bytes.first()?.leading_zeros() as usize))
    {
        Some(bits) if !RSA_BITS.contains(&bits.next_multiple_of(8)) => {
            Err(format!("has an RSA key of {bits} bits; use {USABLE_KEYS}"))
        }
        _ => Ok(()),
    }
}

/// Checks that the certificate's key has signed a handshake of TLS 1.2, where a signature scheme
/// does not determine the curve. rustls's own check would reject certificates of X.509 version 1,
/// which are accepted with TLS 1.3.
pub(crate) fn verify_tls12_signature(
    message: &[u8],
    certificate: &Parsed,
    signed: &DigitallySignedStruct,
    supported: &WebPkiSupportedAlgorithms,
) -> Option<HandshakeSignatureValid> {
    let (_, algorithms) = supported.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme)?;
    let key = value(certificate.key_algorithm());
    let mut fitting = algorithms.iter().filter(|one| one.public_key_alg_id().as_ref() == key);
    fitting
        .any(|one| one.verify_signature(certificate.raw_key(), message, signed.signature()).is_ok())
        .then(HandshakeSignatureValid::assertion)
}

/// Returns whether the issuer's key signed the certificate. Fails if no accepted algorithm can
/// verify the signature.
pub(crate) fn is_signed_by(
    certificate: &Parsed,
    issuer: &Parsed,
    algorithms: Algorithms,
) -> Result<bool, String> {
    let whole = &certificate.certificate;
    let Some(signature) = whole
        .signature()
        .as_bytes()
        .filter(|_| whole.signature_algorithm() == whole.tbs_certificate().signature())
    else {
        return Err("has a malformed signature; issue it again".to_owned());
    };

    let key = value(issuer.key_algorithm());
    let method = value(whole.signature_algorithm());
    let mut fitting =
        algorithms.iter().filter(|one| one.signature_alg_id().as_ref() == method).peekable();
    if fitting.peek().is_none() {
        let name = match whole.signature_algorithm().oid.to_string().as_str() {
            "1.2.840.113549.1.1.5"
            | "1.2.840.10045.4.1"
            | "1.2.840.10040.4.3"
            | "1.3.14.3.2.29" => "SHA-1, which is too weak".into(),
            "1.2.840.113549.1.1.4" => "MD5, which is too weak".into(),
            "1.2.840.113549.1.1.14" | "1.2.840.10045.4.3.1" => {
                "SHA-224, which is not supported".into()
            }
            "1.2.840.113549.1.1.10" => {
                "RSA-PSS, but not with SHA-2 and a salt as long as the hash".into()
            }
            other => format!("the algorithm {other}, which is not supported"),
        };
        return Err(format!(
            "is signed with {name}; issue it again with SHA-256, SHA-384 or SHA-512"
        ));
    }

    if !fits_key_type(certificate, issuer) {
        return Ok(false);
    }

    check_key(issuer, algorithms)
        .map_err(|why| format!("is signed by {}, which {why}", issuer.shown()))?;
    Ok(fitting.any(|one| {
        one.public_key_alg_id().as_ref() == key
            && one.verify_signature(issuer.raw_key(), &certificate.signed, signature).is_ok()
    }))
}
