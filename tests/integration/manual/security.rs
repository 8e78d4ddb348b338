//! Pastes the examples that use certificates, and starts nodes that other machines can reach.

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

#[tokio::test]
async fn a_port_that_others_can_reach_needs_credentials_or_a_switch() {
    let Some(mut shell) = Shell::open().await else { return };
    shell.add_hosts(1).await;
    shell.line("echo '10.0.0.1 db1' > hosts && mount --bind hosts /etc/hosts").await;
    for (options, remedy) in [
        ("--listen 10.0.0.1:7601", "KONTIKI_INSECURE=1"),
        ("--listen db1:7601 --insecure=false", "KONTIKI_INSECURE=1"),
        ("--default-listen=0.0.0.0:7601 --default-http=0.0.0.0:7611", "KONTIKI_INSECURE=1"),
        ("--etcd 127.0.0.1:2379,10.0.0.1:2379 --etcd-open", "KONTIKI_INSECURE=1"),
        ("--http 0.0.0.0:7611", "--http-open"),
    ] {
        let (code, said) =
            shell.try_line(&format!("timeout 30 kontiki server --data refused {options}")).await;
        assert!(
            code == 2
                && ["`kontiki secret`", "KONTIKI_SECRET", remedy]
                    .iter()
                    .all(|text| said.contains(text)),
            "{said}"
        );
    }
    shell.line("[ ! -e refused ]").await;

    shell
        .line(
            "kontiki server --data private --http 10.0.0.1:7611 --http-open --etcd 127.0.0.1:2379 \
             --etcd-metrics 10.0.0.1:2381 &",
        )
        .await;
    shell.until("kontiki doctor", &[&["no problems"]]).await;
}

#[tokio::test]
async fn doctor_warns_until_an_exposed_node_is_closed() {
    let Some(mut shell) = Shell::open().await else { return };
    shell.add_hosts(1).await;
    shell.line("export KONTIKI_ENDPOINTS=10.0.0.1:7601 && openssl rand -hex 32 > secret").await;
    let server = "kontiki server --data data --listen 10.0.0.1:7601";
    let restart = format!("kill $! && wait $!; {server} --secret-file secret");

    shell.line(&format!("KONTIKI_INSECURE=1 {server} &")).await;
    shell
        .until(
            "! kontiki doctor",
            &[&["node-open", "10.0.0.1:7601"], &["restart each node with a secret"]],
        )
        .await;

    shell.line(&format!("{restart} --insecure &")).await;
    shell.until("! kontiki doctor", &[&["node-open"], &["give the clients credentials"]]).await;

    shell.line(&format!("{restart} &")).await;
    shell.until("! kontiki delete --all", &[&["no caller without a key"]]).await;
    shell.until("kontiki --secret-file secret doctor", &[&["no problems"]]).await;

    shell.line(&format!("{restart} --etcd 10.0.0.1:2379 --etcd-open &")).await;
    shell
        .until(
            "! kontiki --secret-file secret doctor",
            &[&["node-open", "10.0.0.1:2379"], &["etcdctl auth enable"]],
        )
        .await;
}
