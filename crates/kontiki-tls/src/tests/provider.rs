//! Runs the default provider against the one that rustls ships, because a service and the program
//! may share a cluster.

use std::io::{Read, Write};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider as reference;
use rustls::{
    ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection,
    SupportedCipherSuite,
};

fn provider() -> CryptoProvider {
    CryptoProvider::clone(&crate::provider::provider().unwrap())
}

#[test]
fn the_same_signatures_are_accepted_as_with_rustls() {
    let [ours, theirs] = [provider(), reference()].map(|it| it.signature_verification_algorithms);
    assert_eq!(
        format!("{:?} {:?}", ours.all, ours.mapping),
        format!("{:?} {:?}", theirs.all, theirs.mapping)
    );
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
fn talk(
    client: CryptoProvider,
    server: CryptoProvider,
    suite: SupportedCipherSuite,
    key: &rcgen::KeyPair,
) {
    let certificate =
        rcgen::CertificateParams::new(["node.test".to_owned()]).unwrap().self_signed(key).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate.der().clone()).unwrap();
    let client = ClientConfig::builder_with_provider(client.into())
        .with_protocol_versions(&[suite.version()])
        .unwrap();
    let client = Arc::new(client.with_root_certificates(roots).with_no_client_auth());
    let server = ServerConfig::builder_with_provider(server.into())
        .with_protocol_versions(&[suite.version()])
        .unwrap();
    let server = server
        .with_no_client_auth()
        .with_single_cert(vec![certificate.into()], key.serialize_der().try_into().unwrap());
    let mut client =
        Connection::from(ClientConnection::new(client, "node.test".try_into().unwrap()).unwrap());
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
    assert_eq!(client.negotiated_cipher_suite().map(|it| it.suite()), Some(suite.suite()));
}

#[test]
fn every_suite_and_group_works_as_client_and_as_server() {
    let [ecdsa, rsa] = [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_RSA_SHA256]
        .map(|it| rcgen::KeyPair::generate_for(it).unwrap());
    for suite in reference().cipher_suites {
        let key = if format!("{suite:?}").contains("RSA") { &rsa } else { &ecdsa };
        for group in reference()
            .kx_groups
            .into_iter()
            .filter(|group| group.usable_for_version(suite.version().version))
        {
            let only = || CryptoProvider {
                cipher_suites: vec![suite],
                kx_groups: vec![group],
                ..reference()
            };
            talk(provider(), only(), suite, key);
            talk(only(), provider(), suite, key);
        }
    }
}

#[test]
fn the_other_types_of_key_sign_handshakes() {
    for algorithm in [&rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519] {
        let key = rcgen::KeyPair::generate_for(algorithm).unwrap();
        let suite = rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_256_GCM_SHA384;
        talk(CryptoProvider { cipher_suites: vec![suite], ..reference() }, provider(), suite, &key);
    }
}
