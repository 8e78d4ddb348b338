//! Graviola's provider, with the signature algorithms of rustls's own, so that every build accepts
//! the same keys and certificates.

use rustls::crypto::{CipherSuiteCommon, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::{SignatureScheme as Scheme, SupportedCipherSuite, Tls12CipherSuite};
use webpki::aws_lc_rs as lc;

use super::keys::Loader;

/// Creates the provider. Using it panics on a processor that Graviola does not support. Call it
/// once, because rustls needs cipher suites that are never freed.
pub(super) fn provider() -> CryptoProvider {
    let graviola = rustls_graviola::default_provider();
    CryptoProvider {
        cipher_suites: graviola.cipher_suites.iter().copied().map(with_ed25519).collect(),
        signature_verification_algorithms: VERIFIED,
        key_provider: &Loader,
        ..graviola
    }
}

/// Adds Ed25519 to a suite of TLS 1.2 for ECDSA, as RFC 8422 specifies.
fn with_ed25519(suite: SupportedCipherSuite) -> SupportedCipherSuite {
    match suite {
        SupportedCipherSuite::Tls12(suite)
            if suite.sign.contains(&Scheme::ECDSA_NISTP256_SHA256) =>
        {
            SupportedCipherSuite::Tls12(Box::leak(Box::new(Tls12CipherSuite {
                common: CipherSuiteCommon { ..suite.common },
                sign: [&[Scheme::ED25519][..], suite.sign].concat().leak(),
                ..*suite
            })))
        }
        other => other,
    }
}

/// TLS 1.3 uses only the first algorithm of a scheme. In TLS 1.2, a scheme of ECDSA fixes the hash
/// but not the curve.
static VERIFIED: WebPkiSupportedAlgorithms = WebPkiSupportedAlgorithms {
    all: &[
        lc::ECDSA_P256_SHA256,
        lc::ECDSA_P256_SHA384,
        lc::ECDSA_P256_SHA512,
        lc::ECDSA_P384_SHA256,
        lc::ECDSA_P384_SHA384,
        lc::ECDSA_P384_SHA512,
        lc::ECDSA_P521_SHA256,
        lc::ECDSA_P521_SHA384,
        lc::ECDSA_P521_SHA512,
        lc::ED25519,
        lc::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
        lc::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
        lc::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
        lc::RSA_PKCS1_2048_8192_SHA256,
        lc::RSA_PKCS1_2048_8192_SHA384,
        lc::RSA_PKCS1_2048_8192_SHA512,
        lc::RSA_PKCS1_2048_8192_SHA256_ABSENT_PARAMS,
        lc::RSA_PKCS1_2048_8192_SHA384_ABSENT_PARAMS,
        lc::RSA_PKCS1_2048_8192_SHA512_ABSENT_PARAMS,
        lc::ML_DSA_44,
        lc::ML_DSA_65,
        lc::ML_DSA_87,
    ],
    mapping: &[
        (
            Scheme::ECDSA_NISTP384_SHA384,
            &[lc::ECDSA_P384_SHA384, lc::ECDSA_P256_SHA384, lc::ECDSA_P521_SHA384],
        ),
        (
            Scheme::ECDSA_NISTP256_SHA256,
            &[lc::ECDSA_P256_SHA256, lc::ECDSA_P384_SHA256, lc::ECDSA_P521_SHA256],
        ),
        (
            Scheme::ECDSA_NISTP521_SHA512,
            &[lc::ECDSA_P521_SHA512, lc::ECDSA_P384_SHA512, lc::ECDSA_P256_SHA512],
        ),
        (Scheme::ED25519, &[lc::ED25519]),
        (Scheme::RSA_PSS_SHA512, &[lc::RSA_PSS_2048_8192_SHA512_LEGACY_KEY]),
        (Scheme::RSA_PSS_SHA384, &[lc::RSA_PSS_2048_8192_SHA384_LEGACY_KEY]),
        (Scheme::RSA_PSS_SHA256, &[lc::RSA_PSS_2048_8192_SHA256_LEGACY_KEY]),
        (Scheme::RSA_PKCS1_SHA512, &[lc::RSA_PKCS1_2048_8192_SHA512]),
        (Scheme::RSA_PKCS1_SHA384, &[lc::RSA_PKCS1_2048_8192_SHA384]),
        (Scheme::RSA_PKCS1_SHA256, &[lc::RSA_PKCS1_2048_8192_SHA256]),
        (Scheme::ML_DSA_44, &[lc::ML_DSA_44]),
        (Scheme::ML_DSA_65, &[lc::ML_DSA_65]),
        (Scheme::ML_DSA_87, &[lc::ML_DSA_87]),
    ],
};
