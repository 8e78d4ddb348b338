//! SHA-2 and its HMAC, from which rustls derives the keys of a connection.

use aws_lc_rs::{digest, hmac};
use rustls::crypto::hash::{Context, Hash, HashAlgorithm, Output};
use rustls::crypto::hmac::{Hmac, Key, Tag};
use rustls::crypto::tls12::PrfUsingHmac;
use rustls::crypto::tls13::HkdfUsingHmac;

pub(super) static SHA256: Derivation = Derivation::with(&Sha(HashAlgorithm::SHA256, &hmac::HMAC_SHA256));
pub(super) static SHA384: Derivation = Derivation::with(&Sha(HashAlgorithm::SHA384, &hmac::HMAC_SHA384));

/// A hash, and the key derivations of TLS 1.3 and TLS 1.2 that use it.
pub(super) struct Derivation {
    pub hash: &'static dyn Hash,
    pub hkdf: HkdfUsingHmac<'static>,
    pub prf: PrfUsingHmac<'static>,
}

impl Derivation {
    const fn with(sha: &'static Sha) -> Self {
        Self { hash: sha, hkdf: HkdfUsingHmac(sha), prf: PrfUsingHmac(sha) }
    }
}

struct Sha(HashAlgorithm, &'static hmac::Algorithm);

impl Hash for Sha {
    fn start(&self) -> Box<dyn Context> {
        Box::new(Transcript(digest::Context::new(self.1.digest_algorithm())))
    }

    fn hash(&self, data: &[u8]) -> Output {
        Output::new(digest::digest(self.1.digest_algorithm(), data).as_ref())
    }

    fn output_len(&self) -> usize {
        self.1.digest_algorithm().output_len()
    }

    fn algorithm(&self) -> HashAlgorithm {
        self.0
    }
}

impl Hmac for Sha {
    fn with_key(&self, key: &[u8]) -> Box<dyn Key> {
        Box::new(Keyed(hmac::Key::new(*self.1, key)))
    }

    fn hash_output_len(&self) -> usize {
        self.output_len()
    }
}

#[derive(Clone)]
struct Transcript(digest::Context);

impl Context for Transcript {
    fn fork_finish(&self) -> Output {
        self.fork().finish()
    }

    fn fork(&self) -> Box<dyn Context> {
        Box::new(self.clone())
    }

    fn finish(self: Box<Self>) -> Output {
        Output::new(self.0.finish().as_ref())
    }

    fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }
}

struct Keyed(hmac::Key);

impl Key for Keyed {
    fn sign_concat(&self, first: &[u8], middle: &[&[u8]], last: &[u8]) -> Tag {
        let mut mac = hmac::Context::with_key(&self.0);
        [first].iter().chain(middle).chain([&last]).for_each(|part| mac.update(part));
        Tag::new(mac.sign().as_ref())
    }

    fn tag_len(&self) -> usize {
        self.0.algorithm().digest_algorithm().output_len()
    }
}
