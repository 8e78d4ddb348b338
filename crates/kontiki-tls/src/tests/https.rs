//! Handshakes of the HTTPS client with servers whose certificates are listed, issued by a listed
//! authority, or neither.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::ServerName;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{company, day, secret};
use crate::certificates::identity;
use crate::https::client_config;

#[tokio::test]
async fn a_server_is_trusted_for_its_own_name_key_and_dates_only() {
    let own = company("store", &["store.test"], true, None);
    let twin = company("store", &["store.test"], true, None);
    let named = company("store.test", &[], true, None);
    let issued = company("leaf", &["leaf.test"], false, Some(("store", &own)));
    let expired =
        secret(1).issue_node("old", &["store.test".to_owned()], day(-9), day(-1)).unwrap();
    for (listed, shown, signer, host, expected) in [
        (&own, &own, &own, "store.test", "trusted"),
        (&named, &named, &named, "store.test", "trusted"),
        (&own, &issued, &issued, "leaf.test", "trusted"),
        (&own, &issued, &issued, "store.test", "not valid for name"),
        (&own, &own, &own, "store", "not valid for name"),
        (&own, &twin, &twin, "store.test", "CaUsedAsEndEntity"),
        (&named, &issued, &issued, "leaf.test", "UnknownIssuer"),
        (&own, &own, &twin, "store.test", "BadSignature"),
        (&own, &issued, &twin, "leaf.test", "BadSignature"),
        (&expired, &expired, &expired, "store.test", "expired"),
    ] {
        for version in [&TLS12, &TLS13] {
            let client = client_config(&listed.certificate).unwrap();
            let key = CertifiedKey::new(
                identity(shown).unwrap().cert.clone(),
                identity(signer).unwrap().key.clone(),
            );
            let server = ServerConfig::builder_with_provider(client.crypto_provider().clone())
                .with_protocol_versions(&[version]);
            let server = server
                .unwrap()
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
            let (near, far) = tokio::io::duplex(64 * 1024);
            let connecting = TlsConnector::from(Arc::new(client))
                .connect(ServerName::try_from(host).unwrap(), near);
            let (connected, _) =
                tokio::join!(connecting, TlsAcceptor::from(Arc::new(server)).accept(far));
            let outcome =
                connected.map_or_else(|error| error.to_string(), |_| "trusted".to_owned());
            assert!(
                outcome.contains(expected),
                "{host}, {version:?}: {outcome} instead of {expected}"
            );
        }
    }
}
