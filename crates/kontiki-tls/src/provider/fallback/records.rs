//! Encrypts and decrypts records: RFC 8446, section 5.2, for TLS 1.3, and RFC 5288 and RFC 7905 for TLS 1.2.
//!
//! **Invariant:** the nonce of an encrypted record is the IV combined with the sequence number, which rustls never repeats for a key.
//! As in rustls's provider, aws-lc checks that again for AES-GCM.

use aws_lc_rs::aead::{self, Aad, LessSafeKey, TlsProtocolId, TlsRecordSealingKey, UnboundKey};
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, KeyBlockShape, MessageDecrypter, MessageEncrypter, NONCE_LEN, Nonce,
    OutboundOpaqueMessage, OutboundPlainMessage, PrefixedPayload, Tls12AeadAlgorithm, Tls13AeadAlgorithm,
    UnsupportedOperationError, make_tls12_aad, make_tls13_aad,
};
use rustls::{ConnectionTrafficSecrets, ContentType, Error, ProtocolVersion};

const TAG_BYTES: usize = 16;
const PLAINTEXT_BYTES_MAX: usize = 1 << 14;
const KEY_FITS: &str = "rustls derives keys of the length that the cipher states";

/// Only TLS in the kernel needs a connection's keys.
type Exported = Result<ConnectionTrafficSecrets, UnsupportedOperationError>;

pub(super) struct Cipher {
    pub aead: &'static aead::Algorithm,
    /// How many of the nonce's last bytes precede the ciphertext in TLS 1.2.
    pub sent_nonce_bytes: usize,
    pub records_per_key: u64,
}

impl Cipher {
    fn plain_key(&self, key: &AeadKey) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(self.aead, key.as_ref()).expect(KEY_FITS))
    }

    fn sealing_key(&self, key: &AeadKey) -> SealingKey {
        if self.aead == &aead::CHACHA20_POLY1305 {
            return SealingKey::Plain(self.plain_key(key));
        }
        // Both versions form their nonces as TLS 1.3 does.
        SealingKey::Guarded(TlsRecordSealingKey::new(self.aead, TlsProtocolId::TLS13, key.as_ref()).expect(KEY_FITS))
    }
}

enum SealingKey {
    /// Refuses a nonce whose sequence number is not above the last one.
    Guarded(TlsRecordSealingKey),
    /// aws-lc has no such guard for ChaCha20-Poly1305.
    Plain(LessSafeKey),
}

/// The secrets of one direction of a connection.
struct Direction<K> {
    key: K,
    iv: Iv,
}

impl<K> Direction<K> {
    fn nonce(&self, sequence: u64) -> [u8; NONCE_LEN] {
        Nonce::new(&self.iv, sequence).0
    }
}

impl Direction<SealingKey> {
    /// Encrypts a record from `start` onwards, and appends its tag.
    fn seal(&mut self, sequence: u64, header: &[u8], record: &mut PrefixedPayload, start: usize) -> Result<(), Error> {
        let nonce = aead::Nonce::assume_unique_for_key(self.nonce(sequence));
        let plaintext = &mut record.as_mut()[start..];
        let tag = match &mut self.key {
            SealingKey::Guarded(key) => key.seal_in_place_separate_tag(nonce, Aad::from(header), plaintext),
            SealingKey::Plain(key) => key.seal_in_place_separate_tag(nonce, Aad::from(header), plaintext),
        };
        record.extend_from_slice(tag.map_err(|_| Error::EncryptError)?.as_ref());
        Ok(())
    }
}

impl Direction<LessSafeKey> {
    /// Authenticates and decrypts in place, and returns the length of the plaintext.
    fn open(&self, nonce: [u8; NONCE_LEN], header: &[u8], sealed: &mut [u8]) -> Result<usize, Error> {
        let opened = self.key.open_in_place(aead::Nonce::assume_unique_for_key(nonce), Aad::from(header), sealed);
        opened.map(|plaintext| plaintext.len()).map_err(|_| Error::DecryptError)
    }
}

struct Tls13<K>(Direction<K>);

impl Tls13AeadAlgorithm for Cipher {
    fn encrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageEncrypter> {
        Box::new(Tls13(Direction { key: self.sealing_key(&key), iv }))
    }

    fn decrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageDecrypter> {
        Box::new(Tls13(Direction { key: self.plain_key(&key), iv }))
    }

    fn key_len(&self) -> usize {
        self.aead.key_len()
    }

    fn extract_keys(&self, _: AeadKey, _: Iv) -> Exported {
        Err(UnsupportedOperationError)
    }
}

impl MessageEncrypter for Tls13<SealingKey> {
    fn encrypt(&mut self, message: OutboundPlainMessage<'_>, sequence: u64) -> Result<OutboundOpaqueMessage, Error> {
        let length = self.encrypted_payload_len(message.payload.len());
        let mut record = PrefixedPayload::with_capacity(length);
        record.extend_from_chunks(&message.payload);
        record.extend_from_slice(&[message.typ.into()]);
        self.0.seal(sequence, &make_tls13_aad(length), &mut record, 0)?;
        // The real type is encrypted, and every record has this header.
        Ok(OutboundOpaqueMessage::new(ContentType::ApplicationData, ProtocolVersion::TLSv1_2, record))
    }

    fn encrypted_payload_len(&self, plaintext: usize) -> usize {
        plaintext + 1 + TAG_BYTES
    }
}

impl MessageDecrypter for Tls13<LessSafeKey> {
    fn decrypt<'a>(&mut self, mut record: InboundOpaqueMessage<'a>, sequence: u64) -> Result<InboundPlainMessage<'a>, Error> {
        let length = self.0.open(self.0.nonce(sequence), &make_tls13_aad(record.payload.len()), &mut record.payload)?;
        record.payload.truncate(length);
        record.into_tls13_unpadded_message()
    }
}

struct Tls12<K> {
    direction: Direction<K>,
    sent_nonce_bytes: usize,
}

impl<K> Tls12<K> {
    fn new(cipher: &Cipher, key: K, fixed: &[u8], rest: &[u8]) -> Box<Self> {
        let direction = Direction { key, iv: Iv::copy(&[fixed, rest].concat()) };
        Box::new(Self { direction, sent_nonce_bytes: cipher.sent_nonce_bytes })
    }
}

impl Tls12AeadAlgorithm for Cipher {
    fn encrypter(&self, key: AeadKey, iv: &[u8], rest: &[u8]) -> Box<dyn MessageEncrypter> {
        Tls12::new(self, self.sealing_key(&key), iv, rest)
    }

    fn decrypter(&self, key: AeadKey, iv: &[u8]) -> Box<dyn MessageDecrypter> {
        // Each record brings the rest of its nonce.
        Tls12::new(self, self.plain_key(&key), iv, &[0; NONCE_LEN][iv.len()..])
    }

    fn key_block_shape(&self) -> KeyBlockShape {
        let sent = self.sent_nonce_bytes;
        KeyBlockShape { enc_key_len: self.aead.key_len(), fixed_iv_len: NONCE_LEN - sent, explicit_nonce_len: sent }
    }

    fn extract_keys(&self, _: AeadKey, _: &[u8], _: &[u8]) -> Exported {
        Err(UnsupportedOperationError)
    }
}

impl MessageEncrypter for Tls12<SealingKey> {
    fn encrypt(&mut self, message: OutboundPlainMessage<'_>, sequence: u64) -> Result<OutboundOpaqueMessage, Error> {
        let OutboundPlainMessage { typ, version, payload } = message;
        let mut record = PrefixedPayload::with_capacity(self.encrypted_payload_len(payload.len()));
        record.extend_from_slice(&self.direction.nonce(sequence)[NONCE_LEN - self.sent_nonce_bytes..]);
        record.extend_from_chunks(&payload);
        self.direction.seal(
            sequence,
            &make_tls12_aad(sequence, typ, version, payload.len()),
            &mut record,
            self.sent_nonce_bytes,
        )?;
        Ok(OutboundOpaqueMessage::new(typ, version, record))
    }

    fn encrypted_payload_len(&self, plaintext: usize) -> usize {
        self.sent_nonce_bytes + plaintext + TAG_BYTES
    }
}

impl MessageDecrypter for Tls12<LessSafeKey> {
    fn decrypt<'a>(&mut self, mut record: InboundOpaqueMessage<'a>, sequence: u64) -> Result<InboundPlainMessage<'a>, Error> {
        let start = self.sent_nonce_bytes;
        let length = record.payload.len().checked_sub(start + TAG_BYTES).ok_or(Error::DecryptError)?;
        let header = make_tls12_aad(sequence, record.typ, record.version, length);
        let (sent, sealed) = record.payload.split_at_mut(start);
        let mut nonce = self.direction.nonce(sequence);
        nonce[NONCE_LEN - start..].copy_from_slice(sent);
        match self.direction.open(nonce, &header, sealed)? {
            ..=PLAINTEXT_BYTES_MAX => Ok(record.into_plain_message_range(start..start + length)),
            _ => Err(Error::PeerSentOversizedRecord),
        }
    }
}
