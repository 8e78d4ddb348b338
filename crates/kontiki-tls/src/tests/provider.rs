//! Runs the default provider against the one that rustls ships, because a service and the program
//! may share a cluster.

use std::io::{Read, Write};
use std::sync::Arc;

use aws_lc_rs::signature::{ML_DSA_44_SIGNING, ML_DSA_65_SIGNING, ML_DSA_87_SIGNING, PqdsaKeyPair};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider as reference;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{
    ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection,
    SupportedCipherSuite,
};

use super::forge::openssl;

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
fn the_other_types_of_key_sign_handshakes_of_both_versions() {
    let algorithms =
        [&rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ECDSA_P521_SHA512, &rcgen::PKCS_ED25519];
    for key in algorithms.map(|it| rcgen::KeyPair::generate_for(it).unwrap()) {
        for suite in reference().cipher_suites {
            if !format!("{suite:?}").contains("RSA") {
                let only = || CryptoProvider { cipher_suites: vec![suite], ..reference() };
                talk(only(), provider(), suite, &key);
                talk(provider(), only(), suite, &key);
            }
        }
    }
}

/// Asserts that a key loads exactly if rustls loads it, and that it then signs validly, `times`
/// times with each of the same schemes. Returns whether it loads.
fn loads_as_in_rustls(name: &str, der: &PrivateKeyDer<'static>, times: u32) -> bool {
    let [ours, theirs] =
        [provider(), reference()].map(|it| it.key_provider.load_private_key(der.clone_key()).ok());
    assert_eq!(ours.is_some(), theirs.is_some(), "{name}");
    let Some((ours, theirs)) = ours.zip(theirs) else { return false };
    assert_eq!(ours.public_key(), theirs.public_key(), "{name}");
    assert_eq!(ours.algorithm(), theirs.algorithm(), "{name}");

    let public = ours.public_key().unwrap();
    let public = webpki::RawPublicKeyEntity::try_from(&public).unwrap();
    for (scheme, algorithms) in reference().signature_verification_algorithms.mapping {
        let signer = ours.choose_scheme(&[*scheme]);
        assert_eq!(signer.is_some(), theirs.choose_scheme(&[*scheme]).is_some(), "{name}");
        let Some(signer) = signer else { continue };
        for message in (0..times).map(u32::to_le_bytes) {
            let signature = signer.sign(&message).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert_eq!(public.verify_signature(algorithms[0], &message, &signature), Ok(()));
        }
    }
    true
}

#[test]
fn the_same_keys_are_accepted_as_with_rustls() {
    let folder = tempfile::tempdir().unwrap();
    for (algorithm, must_load) in [
        ("RSA", true),
        ("RSA -pkeyopt rsa_keygen_bits:2304", true),
        ("RSA -pkeyopt rsa_keygen_pubexp:3", false),
        ("RSA -pkeyopt rsa_keygen_bits:1024", false),
        ("RSA -pkeyopt rsa_keygen_primes:3", false),
        ("EC -pkeyopt ec_paramgen_curve:P-256", true),
        ("EC -pkeyopt ec_paramgen_curve:P-384", true),
        ("EC -pkeyopt ec_paramgen_curve:P-521", true),
        ("EC -pkeyopt ec_paramgen_curve:secp256k1", false),
        ("ED25519", true),
        ("ED448", false),
    ] {
        let made = openssl(folder.path(), &format!("genpkey -out key -algorithm {algorithm}"));
        assert!(made.status.success(), "{algorithm}");

        let mut formats = vec!["pkey -in key"];
        if !algorithm.starts_with("ED") {
            formats.push("pkey -in key -traditional");
        }
        if algorithm.starts_with("EC") {
            formats.push("ec -in key -conv_form compressed");
        }
        for format in formats {
            let der = PrivateKeyDer::from_pem_slice(&openssl(folder.path(), format).stdout);
            let name = format!("{algorithm}, from {format}");
            assert!(loads_as_in_rustls(&name, &der.unwrap(), 1) || !must_load, "{name}");
        }
    }

    for size in [&ML_DSA_44_SIGNING, &ML_DSA_65_SIGNING, &ML_DSA_87_SIGNING] {
        let der = PqdsaKeyPair::generate(size).unwrap().to_pkcs8v1().unwrap().as_ref().to_vec();
        assert!(loads_as_in_rustls("ML-DSA", &PrivateKeyDer::Pkcs8(der.into()), 1));
    }
}

/// Half of the keys that Go generates have this order, and OpenSSL's never do.
#[test]
fn an_rsa_key_whose_first_prime_is_the_smaller_signs_every_message() {
    let der = PrivateKeyDer::from_pem_slice(include_bytes!("smaller_prime_first.pem")).unwrap();
    assert!(loads_as_in_rustls("RSA", &der, 100));
}
