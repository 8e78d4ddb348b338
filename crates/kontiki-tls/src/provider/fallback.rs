//! Kontiki's own provider, for hosts that do not enable rustls's.
//!
//! No primitive is implemented here. The tests require the same algorithms as rustls's provider, and run each against it.

mod digest;
mod exchange;
mod keys;
mod records;
mod schemes;

use aws_lc_rs::aead::{AES_128_GCM, AES_256_GCM, CHACHA20_POLY1305};
use rustls::crypto::{CipherSuiteCommon, CryptoProvider, GetRandomFailed, KeyExchangeAlgorithm, SecureRandom};
use rustls::{CipherSuite as Id, SignatureScheme, SupportedCipherSuite, Tls12CipherSuite, Tls13CipherSuite};

use digest::{Derivation, SHA256, SHA384};
use records::Cipher;

/// AES-GCM stays confidential for 2^24.5 full records under one key (RFC 8446, section 5.5).
const GCM_RECORDS: u64 = 1 << 24;

static AES_256: Cipher = Cipher { aead: &AES_256_GCM, sent_nonce_bytes: 8, records_per_key: GCM_RECORDS };
static AES_128: Cipher = Cipher { aead: &AES_128_GCM, sent_nonce_bytes: 8, records_per_key: GCM_RECORDS };
static CHACHA: Cipher = Cipher { aead: &CHACHA20_POLY1305, sent_nonce_bytes: 0, records_per_key: u64::MAX };

static TLS13: [Tls13CipherSuite; 3] = [
    tls13(Id::TLS13_AES_256_GCM_SHA384, &AES_256, &SHA384),
    tls13(Id::TLS13_AES_128_GCM_SHA256, &AES_128, &SHA256),
    tls13(Id::TLS13_CHACHA20_POLY1305_SHA256, &CHACHA, &SHA256),
];

static TLS12: [Tls12CipherSuite; 6] = [
    tls12(Id::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, schemes::OF_CURVES, &AES_256, &SHA384),
    tls12(Id::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, schemes::OF_CURVES, &AES_128, &SHA256),
    tls12(Id::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, schemes::OF_CURVES, &CHACHA, &SHA256),
    tls12(Id::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, schemes::OF_RSA, &AES_256, &SHA384),
    tls12(Id::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, schemes::OF_RSA, &AES_128, &SHA256),
    tls12(Id::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256, schemes::OF_RSA, &CHACHA, &SHA256),
];

const fn common(suite: Id, cipher: &Cipher, sha: &Derivation) -> CipherSuiteCommon {
    CipherSuiteCommon { suite, hash_provider: sha.hash, confidentiality_limit: cipher.records_per_key }
}

const fn tls13(id: Id, cipher: &'static Cipher, sha: &'static Derivation) -> Tls13CipherSuite {
    Tls13CipherSuite { common: common(id, cipher, sha), hkdf_provider: &sha.hkdf, aead_alg: cipher, quic: None }
}

const fn tls12(id: Id, sign: &'static [SignatureScheme], cipher: &'static Cipher, sha: &'static Derivation) -> Tls12CipherSuite {
    let kx = KeyExchangeAlgorithm::ECDHE;
    Tls12CipherSuite { common: common(id, cipher, sha), prf_provider: &sha.prf, kx, sign, aead_alg: cipher }
}

/// Creates the provider. Its lists are in order of preference.
pub(super) fn default_provider() -> CryptoProvider {
    let suites = TLS13.iter().map(SupportedCipherSuite::Tls13).chain(TLS12.iter().map(SupportedCipherSuite::Tls12));
    CryptoProvider {
        cipher_suites: suites.collect(),
        kx_groups: vec![&exchange::Hybrid, &exchange::P384, &exchange::X25519, &exchange::P256],
        signature_verification_algorithms: schemes::VERIFIED,
        secure_random: &Random,
        key_provider: &keys::Loader,
    }
}

#[derive(Debug)]
struct Random;

impl SecureRandom for Random {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        aws_lc_rs::rand::fill(bytes).map_err(|_| GetRandomFailed)
    }
}
