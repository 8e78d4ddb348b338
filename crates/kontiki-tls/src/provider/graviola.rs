//! Graviola's provider, with the signature algorithms of rustls's own, so that every build accepts
//! the same certificates.

use rustls::SignatureScheme as Scheme;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use webpki::aws_lc_rs as lc;

/// Creates the provider. Using it panics on a processor that Graviola does not support.
pub(super) fn provider() -> CryptoProvider {
    CryptoProvider {
        signature_verification_algorithms: VERIFIED,
        ..rustls_graviola::default_provider()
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
