//! Loads private keys, and signs handshakes with them.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self as lc, EcdsaKeyPair, Ed25519KeyPair, KeyPair, PqdsaKeyPair, RsaEncoding, RsaKeyPair};
use rustls::crypto::KeyProvider;
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, SignatureAlgorithm, SignatureScheme as Scheme};
use zeroize::Zeroizing;

#[derive(Debug)]
pub(super) struct Loader;

impl KeyProvider for Loader {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        let key = Zeroizing::new(key);
        let loaded = [ecdsa, rsa, ed25519, ml_dsa].iter().find_map(|load| load(key.secret_der()));
        Ok(Arc::new(loaded.ok_or_else(|| Error::General("the private key is malformed or of an unsupported type".to_owned()))?))
    }
}

fn ecdsa(der: &[u8]) -> Option<Key> {
    let curves = [
        (Scheme::ECDSA_NISTP256_SHA256, &lc::ECDSA_P256_SHA256_ASN1_SIGNING),
        (Scheme::ECDSA_NISTP384_SHA384, &lc::ECDSA_P384_SHA384_ASN1_SIGNING),
        (Scheme::ECDSA_NISTP521_SHA512, &lc::ECDSA_P521_SHA512_ASN1_SIGNING),
    ];
    curves.into_iter().find_map(|(scheme, curve)| {
        let pair = EcdsaKeyPair::from_private_key_der(curve, der).ok()?;
        let key = Key::new(SignatureAlgorithm::ECDSA, pair.public_key())?;
        Some(key.signing(scheme, move |message| Ok(pair.sign(&SystemRandom::new(), message)?.as_ref().to_vec())))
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
    // A key of the type RSA-PSS is described as a plain RSA key too, so that its certificate is refused before any handshake.
    let public = rustls::sign::public_key_to_spki(&rustls::pki_types::alg_id::RSA_ENCRYPTION, pair.public_key()).to_vec();
    let key = Key { algorithm: SignatureAlgorithm::RSA, public, signers: Vec::new() };
    Some(paddings.into_iter().fold(key, |key, (scheme, padding)| {
        let pair = Arc::clone(&pair);
        key.signing(scheme, move |message| {
            let mut signature = vec![0; pair.public_modulus_len()];
            pair.sign(padding, &SystemRandom::new(), message, &mut signature)?;
            Ok(signature)
        })
    }))
}

fn ed25519(der: &[u8]) -> Option<Key> {
    let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).ok()?;
    let key = Key::new(SignatureAlgorithm::ED25519, pair.public_key())?;
    Some(key.signing(Scheme::ED25519, move |message| Ok(pair.sign(message).as_ref().to_vec())))
}

fn ml_dsa(der: &[u8]) -> Option<Key> {
    let sizes = [
        (Scheme::ML_DSA_44, &lc::ML_DSA_44_SIGNING),
        (Scheme::ML_DSA_65, &lc::ML_DSA_65_SIGNING),
        (Scheme::ML_DSA_87, &lc::ML_DSA_87_SIGNING),
    ];
    sizes.into_iter().find_map(|(scheme, size)| {
        let pair = PqdsaKeyPair::from_pkcs8(size, der).ok()?;
        // The algorithm selects cipher suites of TLS 1.2, which has none for ML-DSA.
        Some(Key::new(SignatureAlgorithm::Unknown(0), pair.public_key())?.signing(scheme, move |message| {
            let mut signature = vec![0; size.signature_len()];
            pair.sign(message, &mut signature)?;
            Ok(signature)
        }))
    })
}

#[derive(Debug)]
struct Key {
    algorithm: SignatureAlgorithm,
    public: Vec<u8>,
    /// In order of preference.
    signers: Vec<SchemeSigner>,
}

impl Key {
    fn new(algorithm: SignatureAlgorithm, public: &impl AsDer<PublicKeyX509Der<'static>>) -> Option<Self> {
        Some(Self { algorithm, public: public.as_der().ok()?.as_ref().to_vec(), signers: Vec::new() })
    }

    fn signing(mut self, scheme: Scheme, sign: impl Fn(&[u8]) -> Signed + Send + Sync + 'static) -> Self {
        self.signers.push(SchemeSigner { scheme, sign: Arc::new(sign) });
        self
    }
}

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[Scheme]) -> Option<Box<dyn Signer>> {
        Some(Box::new(self.signers.iter().find(|signer| offered.contains(&signer.scheme))?.clone()))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public.as_slice().into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.algorithm
    }
}

type Signed = Result<Vec<u8>, Unspecified>;
type Sign = dyn Fn(&[u8]) -> Signed + Send + Sync;

#[derive(Clone)]
struct SchemeSigner {
    scheme: Scheme,
    sign: Arc<Sign>,
}

impl Signer for SchemeSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        (self.sign)(message).map_err(|_| Error::General(format!("the private key cannot sign with {self:?}")))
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
