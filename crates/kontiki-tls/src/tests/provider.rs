//! Compares the fallback provider with the one that rustls ships.

use std::io::{Read, Write};
use std::sync::Arc;

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::signature::{self, PqdsaKeyPair};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider as reference;
use rustls::crypto::cipher::{InboundOpaqueMessage, OutboundPlainMessage};
use rustls::pki_types::PrivateKeyDer;
use rustls::{
    ClientConfig, ClientConnection, Connection, ContentType, ProtocolVersion, RootCertStore, ServerConfig, ServerConnection,
    SupportedCipherSuite,
};
use x509_cert::der::Decode;
use x509_cert::spki::SubjectPublicKeyInfoRef;

use crate::provider::provider;

fn describe(provider: &CryptoProvider) -> Vec<String> {
    let suites = provider.cipher_suites.iter().map(|suite| match suite {
        SupportedCipherSuite::Tls12(it) => format!("{suite:?} {} {:?}", it.common.confidentiality_limit, it.sign),
        SupportedCipherSuite::Tls13(it) => format!("{suite:?} {}", it.common.confidentiality_limit),
    });
    let groups =
        provider.kx_groups.iter().map(|it| format!("{:?} {}", it.name(), it.usable_for_version(ProtocolVersion::TLSv1_2)));
    let verified = provider.signature_verification_algorithms;
    suites.chain(groups).chain([format!("{:?} {:?}", verified.all, verified.mapping)]).collect()
}

#[test]
fn the_algorithms_and_their_limits_are_those_of_rustls() {
    assert_eq!(describe(&provider()), describe(&reference()));
}

fn deliver(from: &mut Connection, to: &mut Connection, received: &mut Vec<u8>) {
    let mut wire = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut wire).unwrap();
    }
    let mut wire = wire.as_slice();
    while !wire.is_empty() {
        to.read_tls(&mut wire).unwrap();
        let ready = to.process_new_packets().unwrap().plaintext_bytes_to_read();
        to.reader().take(ready as u64).read_to_end(received).unwrap();
    }
}

/// Shakes hands, and sends several records in each direction.
fn talk(client: CryptoProvider, server: CryptoProvider, suite: SupportedCipherSuite, key: &rcgen::KeyPair) {
    let certificate = rcgen::CertificateParams::new(["node.test".to_owned()]).unwrap().self_signed(key).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate.der().clone()).unwrap();
    let client = ClientConfig::builder_with_provider(client.into()).with_protocol_versions(&[suite.version()]).unwrap();
    let client = Arc::new(client.with_root_certificates(roots).with_no_client_auth());
    let server = ServerConfig::builder_with_provider(server.into()).with_protocol_versions(&[suite.version()]).unwrap();
    let server = server.with_no_client_auth().with_single_cert(vec![certificate.into()], key.serialize_der().try_into().unwrap());
    let mut client = Connection::from(ClientConnection::new(client, "node.test".try_into().unwrap()).unwrap());
    let mut server = Connection::from(ServerConnection::new(Arc::new(server.unwrap())).unwrap());

    let sent: Vec<u8> = (0..10_000_u32).flat_map(u32::to_le_bytes).collect();
    client.writer().write_all(&sent).unwrap();
    server.writer().write_all(&sent).unwrap();
    let mut at_client = Vec::new();
    let mut at_server = Vec::new();
    while client.wants_write() || server.wants_write() {
        deliver(&mut client, &mut server, &mut at_server);
        deliver(&mut server, &mut client, &mut at_client);
    }
    assert!(at_client == sent && at_server == sent, "{suite:?}");
    assert_eq!(client.negotiated_cipher_suite(), Some(suite));
}

#[test]
fn every_suite_and_group_works_as_client_and_as_server() {
    let [ecdsa, rsa] =
        [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_RSA_SHA256].map(|it| rcgen::KeyPair::generate_for(it).unwrap());
    for suite in reference().cipher_suites {
        let key = if format!("{suite:?}").contains("RSA") { &rsa } else { &ecdsa };
        for group in reference().kx_groups.into_iter().filter(|group| group.usable_for_version(suite.version().version)) {
            let only = || CryptoProvider { cipher_suites: vec![suite], kx_groups: vec![group], ..reference() };
            talk((*provider()).clone(), only(), suite, key);
            talk(only(), (*provider()).clone(), suite, key);
        }
    }
}

/// A peer accepts any nonce that a record of TLS 1.2 brings, so only equal bytes show that ours do not repeat.
#[test]
fn records_equal_those_of_rustls_and_open_only_unchanged_and_in_order() {
    let ends = |suite: SupportedCipherSuite| {
        let key = || [7; 32].into();
        let iv = *b"twelve bytes";
        match suite {
            SupportedCipherSuite::Tls13(it) => (it.aead_alg.encrypter(key(), iv.into()), it.aead_alg.decrypter(key(), iv.into())),
            SupportedCipherSuite::Tls12(it) => {
                let (fixed, rest) = iv.split_at(it.aead_alg.key_block_shape().fixed_iv_len);
                (it.aead_alg.encrypter(key(), fixed, rest), it.aead_alg.decrypter(key(), fixed))
            }
        }
    };
    let typ = ContentType::ApplicationData;
    let version = ProtocolVersion::TLSv1_2;
    // Only rustls itself can make the shorter keys of AES-128.
    let suites = provider().cipher_suites.clone().into_iter().zip(reference().cipher_suites);
    for (ours, theirs) in suites.filter(|(suite, _)| !format!("{suite:?}").contains("AES_128")) {
        let (mut encrypter, mut decrypter) = ends(ours);
        let (mut expected, _) = ends(theirs);
        let mut open = |mut record: Vec<u8>, sequence| {
            decrypter.decrypt(InboundOpaqueMessage::new(typ, version, &mut record), sequence).ok().map(|it| it.payload.to_vec())
        };
        for (sequence, length) in [(0, 0), (1, 20), (2, 16_384), (1 << 40, 16_385)] {
            let text = vec![9; length];
            let message = || OutboundPlainMessage { typ, version, payload: text.as_slice().into() };
            let sent = encrypter.encrypt(message(), sequence).unwrap().encode();
            assert_eq!(sent, expected.encrypt(message(), sequence).unwrap().encode(), "{ours:?}");
            let repeats_nonce = encrypter.encrypt(message(), sequence).is_ok();
            assert_eq!(repeats_nonce, expected.encrypt(message(), sequence).is_ok(), "the nonce guard of {ours:?}");

            let record = &sent[5..];
            assert_eq!(open(record.to_vec(), sequence), (length <= 16_384).then_some(text), "{ours:?}");
            assert_eq!(open(record.to_vec(), sequence + 1), None);
            for at in 0..record.len().min(64) {
                let mut changed = record.to_vec();
                changed[at] ^= 1;
                assert_eq!((open(changed, sequence), open(record[..at].to_vec(), sequence)), (None, None), "{ours:?}, byte {at}");
            }
        }
    }
}

#[test]
fn key_shares_are_new_each_time_and_malformed_ones_are_refused() {
    for group in &provider().kx_groups {
        let offer = group.start().unwrap().pub_key().to_vec();
        assert_ne!(offer, group.start().unwrap().pub_key());
        let malformed = |share: &[u8]| [Vec::new(), vec![0; share.len()], share[1..].to_vec(), [share, &[1]].concat()];
        for share in malformed(&offer) {
            assert!(group.start_and_complete(&share).is_err(), "{group:?}, {} bytes", share.len());
        }
        for share in malformed(&group.start_and_complete(&offer).unwrap().pub_key) {
            assert!(group.start().unwrap().complete(&share).is_err(), "{group:?}, {} bytes", share.len());
        }
    }
}

#[test]
fn every_type_of_key_signs_with_the_schemes_that_rustls_gives_it() {
    use rcgen::{PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ECDSA_P521_SHA512, PKCS_ED25519, PKCS_RSA_SHA256};

    let classic = [&PKCS_ECDSA_P256_SHA256, &PKCS_ECDSA_P384_SHA384, &PKCS_ECDSA_P521_SHA512, &PKCS_ED25519, &PKCS_RSA_SHA256];
    let classic = classic.map(|it| rcgen::KeyPair::generate_for(it).unwrap().serialize_der());
    let lattice = [&signature::ML_DSA_44_SIGNING, &signature::ML_DSA_65_SIGNING, &signature::ML_DSA_87_SIGNING];
    let lattice = lattice.map(|it| PqdsaKeyPair::generate(it).unwrap().to_pkcs8v1().unwrap().as_ref().to_vec());
    let sec1 =
        signature::EcdsaKeyPair::generate(&signature::ECDSA_P384_SHA384_ASN1_SIGNING).unwrap().private_key().as_der().unwrap();

    // PKCS #8 puts 26 bytes before an RSA key in the format of PKCS #1.
    let older_formats = [sec1.as_ref().to_vec(), classic[4][26..].to_vec()];
    for der in classic.into_iter().chain(lattice).chain(older_formats) {
        let load =
            |with: &CryptoProvider| with.key_provider.load_private_key(PrivateKeyDer::try_from(der.clone()).unwrap()).unwrap();
        let ours = load(&provider());
        let theirs = load(&reference());
        assert_eq!((ours.public_key(), ours.algorithm()), (theirs.public_key(), theirs.algorithm()));

        let public = ours.public_key().unwrap();
        let public = SubjectPublicKeyInfoRef::from_der(&public).unwrap().subject_public_key;
        for (scheme, verifiers) in reference().signature_verification_algorithms.mapping {
            let signed = ours.choose_scheme(&[*scheme]).map(|signer| signer.sign(b"handshake").unwrap());
            let is_valid = signed.map(|signed| verifiers[0].verify_signature(public.raw_bytes(), b"handshake", &signed).is_ok());
            assert_eq!(is_valid, theirs.choose_scheme(&[*scheme]).map(|_| true), "{scheme:?}");
        }
    }
}
