//! Key exchanges: on three curves, and the post-quantum hybrid of ML-KEM-768 and X25519.

use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::kem::{DecapsulationKey, EncapsulationKey, ML_KEM_768};
use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};

pub(super) static X25519: Curve = Curve(NamedGroup::X25519, &agreement::X25519);
pub(super) static P256: Curve = Curve(NamedGroup::secp256r1, &agreement::ECDH_P256);
pub(super) static P384: Curve = Curve(NamedGroup::secp384r1, &agreement::ECDH_P384);

const X25519_BYTES: usize = 32;
const BAD_SHARE: Error = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);

fn no_key(_: Unspecified) -> Error {
    Error::FailedToGetRandomBytes
}

#[derive(Debug)]
pub(super) struct Curve(NamedGroup, &'static agreement::Algorithm);

impl SupportedKxGroup for Curve {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let key = PrivateKey::generate(self.1).map_err(no_key)?;
        let share = key.compute_public_key().map_err(no_key)?.as_ref().to_vec();
        Ok(Box::new(OnCurve { group: self.0, key, share }))
    }

    fn name(&self) -> NamedGroup {
        self.0
    }
}

struct OnCurve {
    group: NamedGroup,
    key: PrivateKey,
    share: Vec<u8>,
}

impl ActiveKeyExchange for OnCurve {
    fn complete(self: Box<Self>, theirs: &[u8]) -> Result<SharedSecret, Error> {
        // aws-lc reads several encodings of a point, and TLS allows only the one that our own share has.
        if theirs.len() != self.share.len() || (self.group != NamedGroup::X25519 && theirs[0] != self.share[0]) {
            return Err(BAD_SHARE);
        }
        agreement::agree(&self.key, UnparsedPublicKey::new(self.key.algorithm(), theirs), BAD_SHARE, |secret| Ok(secret.into()))
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn group(&self) -> NamedGroup {
        self.group
    }
}

/// X25519MLKEM768. Both shares and the secret consist of the part of ML-KEM, followed by that of X25519.
#[derive(Debug)]
pub(super) struct Hybrid;

impl SupportedKxGroup for Hybrid {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let key = DecapsulationKey::generate(&ML_KEM_768).map_err(no_key)?;
        let curve = X25519.start()?;
        let public = key.encapsulation_key().and_then(|public| public.key_bytes()).map_err(no_key)?;
        Ok(Box::new(HybridClient { share: [public.as_ref(), curve.pub_key()].concat(), key, curve }))
    }

    fn start_and_complete(&self, theirs: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let (public, point) = theirs.split_last_chunk::<X25519_BYTES>().ok_or(BAD_SHARE)?;
        let public = EncapsulationKey::new(&ML_KEM_768, public).map_err(|_| BAD_SHARE)?;
        let (ciphertext, secret) = public.encapsulate().map_err(|_| BAD_SHARE)?;
        let curve = X25519.start_and_complete(point)?;
        let secret = [secret.as_ref(), curve.secret.secret_bytes()].concat().into();
        Ok(CompletedKeyExchange { group: self.name(), pub_key: [ciphertext.as_ref(), &curve.pub_key].concat(), secret })
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

struct HybridClient {
    key: DecapsulationKey,
    curve: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

impl ActiveKeyExchange for HybridClient {
    fn complete(self: Box<Self>, theirs: &[u8]) -> Result<SharedSecret, Error> {
        let (ciphertext, point) = theirs.split_last_chunk::<X25519_BYTES>().ok_or(BAD_SHARE)?;
        let secret = self.key.decapsulate(ciphertext.into()).map_err(|_| BAD_SHARE)?;
        Ok([secret.as_ref(), self.curve.complete(point)?.secret_bytes()].concat().into())
    }

    /// Offers X25519 alone as well, which saves a round trip with a server that lacks ML-KEM.
    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        Some((self.curve.group(), self.curve.pub_key()))
    }

    fn complete_hybrid_component(self: Box<Self>, theirs: &[u8]) -> Result<SharedSecret, Error> {
        self.curve.complete(theirs)
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn group(&self) -> NamedGroup {
        Hybrid.name()
    }
}
