//! Loads private keys and signs handshakes with aws-lc, whatever the provider, so that every build
//! accepts the same keys.
//!
//! Graviola 0.4.6 loads RSA keys with which it then fails some or all handshakes. rustls's own
//! loader, which this one matches, comes only with its provider feature.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::error::Unspecified;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self as lc, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, PqdsaKeyPair, RsaEncoding, RsaKeyPair,
};
use rustls::crypto::KeyProvider;
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme as Scheme};

/// Loads RSA, ECDSA, Ed25519 and ML-DSA keys.
#[derive(Debug)]
pub(crate) struct Loader;

impl KeyProvider for Loader {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        match [ecdsa, rsa, ed25519, ml_dsa].iter().find_map(|load| load(key.secret_der())) {
            Some(key) => Ok(Arc::new(key)),
            None => Err(Error::General("the private key is malformed or unsupported".to_owned())),
        }
    }
}

fn ecdsa(der: &[u8]) -> Option<Key> {
    let curves = [
        (Scheme::ECDSA_NISTP256_SHA256, alg_id::ECDSA_P256, &lc::ECDSA_P256_SHA256_ASN1_SIGNING),
        (Scheme::ECDSA_NISTP384_SHA384, alg_id::ECDSA_P384, &lc::ECDSA_P384_SHA384_ASN1_SIGNING),
        (Scheme::ECDSA_NISTP521_SHA512, alg_id::ECDSA_P521, &lc::ECDSA_P521_SHA512_ASN1_SIGNING),
    ];
    curves.into_iter().find_map(|(scheme, id, curve)| {
        let pair = EcdsaKeyPair::from_private_key_der(curve, der).ok()?;
        let public = public_key_to_spki(&id, pair.public_key());
        let signer = SchemeSigner::new(scheme, move |message| {
            Ok(pair.sign(&SystemRandom::new(), message)?.as_ref().to_vec())
        });
        Some(Key { algorithm: SignatureAlgorithm::ECDSA, public, signers: vec![signer] })
    })
}

fn rsa(der: &[u8]) -> Option<Key> {
    let pair = Arc::new(RsaKeyPair::from_pkcs8(der).or_else(|_| RsaKeyPair::from_der(der)).ok()?);
    let paddings: [(Scheme, &'static dyn RsaEncoding); 6] = [
        (Scheme::RSA_PSS_SHA512, &lc::RSA_PSS_SHA512),
        (Scheme::RSA_PSS_SHA384, &lc::RSA_PSS_SHA384),
        (Scheme::RSA_PSS_SHA256, &lc::RSA_PSS_SHA256),
        (Scheme::RSA_PKCS1_SHA512, &lc::RSA_PKCS1_SHA512),
        (Scheme::RSA_PKCS1_SHA384, &lc::RSA_PKCS1_SHA384),
        (Scheme::RSA_PKCS1_SHA256, &lc::RSA_PKCS1_SHA256),
    ];
    let signers = paddings.map(|(scheme, padding)| {
        let pair = Arc::clone(&pair);
        SchemeSigner::new(scheme, move |message| {
            let mut signature = vec![0; pair.public_modulus_len()];
            pair.sign(padding, &SystemRandom::new(), message, &mut signature)?;
            Ok(signature)
        })
    });

    // A key of the type RSA-PSS is described as a plain RSA key too, so that its certificate is
    // refused before any handshake.
    let public = public_key_to_spki(&alg_id::RSA_ENCRYPTION, pair.public_key());
    Some(Key { algorithm: SignatureAlgorithm::RSA, public, signers: signers.into() })
}

fn ed25519(der: &[u8]) -> Option<Key> {
    let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).ok()?;
    let public = public_key_to_spki(&alg_id::ED25519, pair.public_key());
    let signer = SchemeSigner::new(Scheme::ED25519, move |message| {
        Ok(pair.try_sign(message)?.as_ref().to_vec())
    });
    Some(Key { algorithm: SignatureAlgorithm::ED25519, public, signers: vec![signer] })
}

fn ml_dsa(der: &[u8]) -> Option<Key> {
    let sizes = [
        (Scheme::ML_DSA_44, alg_id::ML_DSA_44, &lc::ML_DSA_44_SIGNING),
        (Scheme::ML_DSA_65, alg_id::ML_DSA_65, &lc::ML_DSA_65_SIGNING),
        (Scheme::ML_DSA_87, alg_id::ML_DSA_87, &lc::ML_DSA_87_SIGNING),
    ];
    sizes.into_iter().find_map(|(scheme, id, size)| {
        let pair = PqdsaKeyPair::from_pkcs8(size, der).ok()?;
        let public = public_key_to_spki(&id, pair.public_key());
        let signer = SchemeSigner::new(scheme, move |message| {
            let mut signature = vec![0; size.signature_len()];
            pair.sign(message, &mut signature)?;
            Ok(signature)
        });
        // The algorithm selects cipher suites of TLS 1.2, which has none for ML-DSA.
        Some(Key { algorithm: SignatureAlgorithm::Unknown(0), public, signers: vec![signer] })
    })
}

#[derive(Debug)]
struct Key {
    algorithm: SignatureAlgorithm,
    public: SubjectPublicKeyInfoDer<'static>,
    /// The signers, in order of preference.
    signers: Vec<SchemeSigner>,
}

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[Scheme]) -> Option<Box<dyn Signer>> {
        let signer = self.signers.iter().find(|signer| offered.contains(&signer.scheme))?;
        Some(Box::new(signer.clone()))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public.as_ref().into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.algorithm
    }
}

type Signed = Result<Vec<u8>, Unspecified>;
type Sign = dyn Fn(&[u8]) -> Signed + Send + Sync;

/// Signs with one key and one scheme.
#[derive(Clone)]
struct SchemeSigner {
    scheme: Scheme,
    sign: Arc<Sign>,
}

impl SchemeSigner {
    fn new(scheme: Scheme, sign: impl Fn(&[u8]) -> Signed + Send + Sync + 'static) -> Self {
        Self { scheme, sign: Arc::new(sign) }
    }
}

impl Signer for SchemeSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        (self.sign)(message)
            .map_err(|_| Error::General(format!("the private key cannot sign with {self:?}")))
    }

    fn scheme(&self) -> Scheme {
        self.scheme
    }
}

impl fmt::Debug for SchemeSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.scheme.fmt(f)
    }
}
