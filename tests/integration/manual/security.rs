//! Pastes the examples that use certificates.

use super::blocks;
use super::shell::Shell;

/// Creates the certificates that the reader gets from a certificate authority.
const AUTHORITY: &str = "(set -e
key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
openssl req -x509 $key -days 90 -subj /CN=ca -keyout ca.key -out ca.crt
issue() {
    openssl req -new $key -subj /CN=$1 -keyout $1.key |
        openssl x509 -req -CA ca.crt -CAkey ca.key -days 90 -extfile <(echo $2) -out $1.crt
}
issue n1 subjectAltName=DNS:n1.kv.example
issue root extendedKeyUsage=clientAuth
)";

#[tokio::test]
async fn a_node_uses_certificate_files() {
    let Some(mut shell) = Shell::open().await else { return };
    shell.line(AUTHORITY).await;
    shell.allow_a_slow_start().await;
    shell.paste(blocks::VERIFY_CHAIN).await;
    shell.paste(blocks::CERTIFICATES).await;
    shell.until("kontiki access", &[&["n1", "closed"]]).await;
}

#[tokio::test]
async fn curl_and_etcdctl_get_certificates_from_a_secret() {
    let Some(mut shell) = Shell::open().await else { return };
    shell.add_hosts(1).await;
    shell.line("export KONTIKI_HTTP=127.0.0.1:9090").await;
    shell.paste(blocks::ETCD_ADDRESSES).await;
    shell.line("export KONTIKI_SECRET=$(cat secret)").await;
    shell.until("kontiki -n etcd scan", &[]).await;
    shell.paste(blocks::ETCD_CERTIFICATE).await;
    let said = shell.paste(blocks::METRICS).await;
    assert!(said.contains("# TYPE kontiki_"), "{said}");
}
