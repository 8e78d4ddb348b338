//! Tests the program as operators run it, with certificates from openssl, metrics fetched by curl,
//! and secrets in files.

use std::path::Path;
use std::sync::Arc;

use kontiki::dial::TcpDial;
use kontiki::{Certificates, ClientOptions, Pem, Secret};
use kontiki_client::rpc::request::GetMap;
use kontiki_client::rpc::{EndpointExt as _, Remote};
use kontiki_tests::load::{self, Load};
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE, Server};
use kontiki_tests::program::{self, Said};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::until;

/// Defines the shell functions `authority NAME`, `issue NAME AUTHORITY DAYS [EXTENSION]` and
/// `as NAME COMMAND...`. OpenSSL before 3.2 creates an X.509 version 1 certificate if it is given
/// no extension.
const TOOLS: &str = r#"set -e
authority() { openssl req -x509 -newkey rsa:2048 -nodes -days 999 -subj /O=Example/CN=ca -keyout $1.key -out $1.crt 2>/dev/null; }
issue() {
    echo "${4:-}" > extensions
    openssl ecparam -genkey -name prime256v1 -out $1.key
    openssl req -new -key $1.key -subj /O=Example/CN=${1%%_*} |
        openssl x509 -req -CA $2.crt -CAkey $2.key -days $3 ${4:+-extfile extensions} -out $1.crt 2>/dev/null
}
# Signs the last issued certificate again, as if that had happened long ago.
age() {
    printf '[ca]\ndatabase=index\nserial=serial\npolicy=any\n[any]\norganizationName=optional\ncommonName=optional\n' > ca.cnf
    touch index
    openssl x509 -x509toreq -in $1.crt -signkey $1.key -out request 2>/dev/null
    openssl ca -batch -notext -config ca.cnf -name ca -create_serial -md sha256 -outdir . -cert $2.crt -keyfile $2.key \
        -startdate 20200101000000Z -days $3 -extfile extensions -in request -out $1.crt 2>/dev/null
}
kontiki() { "$PROGRAM" "$@"; }
as() { kontiki --tls-ca ca.crt --tls-cert $1.crt --tls-key $1.key "${@:2}"; }
host=subjectAltName=IP:127.0.0.1
"#;

pub(crate) async fn shell(cluster: &Cluster, script: &str) -> Said {
    let mut bash = program::command_of(Path::new("bash"), ["-c", &format!("{TOOLS}{script}")]);
    bash.current_dir(cluster.folder())
        .env("PROGRAM", program::kontiki())
        .env("KONTIKI_ENDPOINTS", cluster.addrs().join(","));
    program::end(bash).await
}

pub(crate) fn give_files(server: &mut Server, folder: &Path, name: &str) {
    for (flag, file) in [
        ("--tls-cert", format!("{name}.crt")),
        ("--tls-key", format!("{name}.key")),
        ("--tls-ca", "ca.crt".into()),
    ] {
        server.add(flag, &folder.join(file).to_string_lossy());
    }
    server.add("--node-names", "n1,n2,n3,n4,n5,node.kontiki.internal");
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_openssl_are_judged_replaced_and_revoked() {
    let mut cluster = Cluster::prepare(3, Cuts::Even(1));
    let folder = cluster.folder().to_owned();
    let http = free_addr();
    let make =
        "authority ca; authority other; issue n1 ca 10 $host; age n1 ca 10; issue n2 ca 7 $host; issue n3 ca 99 $host; issue n4 other 99 $host
        issue root ca 99; issue ann ca 99 extendedKeyUsage=clientAuth; issue root_foreign other 99; issue root_expired ca 0
        issue wiki ca 99 $host";
    shell(&cluster, make).await.expect_ok();
    (1..=3).for_each(|id| give_files(cluster.node(id), &folder, &format!("n{id}")));
    cluster.node(1).set("--http", &http);
    cluster.start_all();
    until("all serve", async || shell(&cluster, "as root status").await.code == Some(0)).await;

    for (script, words) in [
        ("kontiki get k", "give the client the cluster's secret, a certificate or a token"),
        ("kontiki --tls-ca ca.crt get k", "takes no caller without a key"),
        ("kontiki --tls-ca other.crt get k", "is signed by `ca`, which is not trusted"),
        (
            "as root_foreign put k v",
            "the caller's certificate is signed by `ca`, which is not trusted",
        ),
        ("as root_expired put k v", "the caller's certificate expired"),
        ("as wiki get k", "the certificate names `wiki`, which is not a user"),
        ("as ann get k", "the certificate names `ann`, which is not a user"),
        (
            "as root user add ann --no-token; as root user grant ann read; as ann put k v",
            "ann may not write `k`",
        ),
        ("as ann status", "it lacks observe"),
    ] {
        shell(&cluster, script).await.expect_failure(6, &[words]);
    }
    let read = "as n2 put k v >/dev/null; as ann get k; KONTIKI_TOKEN=$(as root user add ann) \
                kontiki --tls-ca ca.crt get k";
    assert_eq!(shell(&cluster, read).await.expect_ok(), "v\nv\n");

    let curl = async |with: &str| {
        shell(
            &cluster,
            &format!(
                "curl -sS --noproxy '*' -w '%{{http_code}}' --cacert ca.crt {with} \
                 https://{http}/metrics"
            ),
        )
        .await
        .expect_ok()
    };
    assert!(
        curl("").await.ends_with("401")
            && curl("--cert ann.crt --key ann.key").await.ends_with("403")
    );
    shell(&cluster, "as root cert user prometheus; as root user grant prometheus observe")
        .await
        .expect_ok();
    let metrics = curl("--cert prometheus.crt --key prometheus.key").await;
    assert!(
        metrics.contains("kontiki_certificate_expires_seconds{source=\"file\"} 86"),
        "{metrics}"
    );
    assert!(
        metrics.contains(
            "kontiki_refusals_total{user=\"ann\",method=\"/metrics\",reason=\"permission_denied\"} \
             1"
        ),
        "{metrics}"
    );

    shell(&cluster, "as root status")
        .await
        .expect_failure(0, &["the certificate of n1 expires in 10 days"]);
    let said = shell(&cluster, "as root status 2>&1; as root access 2>&1").await.expect_ok();
    assert!(
        !said.contains("the certificate of n2"),
        "a new certificate for a week is no problem: {said}"
    );
    cluster.nodes()[0].says_often("the certificate expires in 10 days", 1).await;
    shell(&cluster, "issue n1_new ca 99 $host; cp n1_new.crt n1.crt").await.expect_ok();
    cluster.nodes()[0]
        .says_often("the former certificates stay in use: the private key does not belong", 1)
        .await;
    shell(&cluster, "as root status; ln -sf n1_new.key n1.key").await.expect_ok();
    let shown = format!(
        "openssl s_client -connect {} </dev/null | openssl x509 | cmp - n1_new.crt",
        cluster.addrs()[0]
    );
    until("the new certificate is shown", async || shell(&cluster, &shown).await.code == Some(0))
        .await;

    let pem = |name: &str| {
        let read = |file: String| std::fs::read_to_string(folder.join(file)).ok();
        Pem {
            certificate: read(format!("{name}.crt")),
            key: read(format!("{name}.key")),
            authorities: read("ca.crt".into()),
        }
    };
    let certificates = Certificates::from_pem(&pem("root_expired")).unwrap();
    let options = ClientOptions { certificates: Some(certificates.clone()), ..Default::default() };
    let late = Remote::new(&cluster.addrs()[0], Arc::new(TcpDial), &options).unwrap();
    assert!(late.send(GetMap, DEADLINE).await.is_err());
    certificates.replace(&pem("root")).unwrap();
    until("a refused client shows its new certificate", async || {
        late.send(GetMap, DEADLINE).await.is_ok()
    })
    .await;

    cluster.node(3).kill().await;
    shell(&cluster, "as root node remove 3; as root user remove ann").await.expect_ok();
    for (name, words) in [
        ("n3", "this certificate belongs to n3, which was removed"),
        ("n4", "which is not trusted"),
        ("", "without a key"),
    ] {
        let mut stranger = Server::joining(&folder, 4, &cluster.addrs()[..1]);
        if !name.is_empty() {
            give_files(&mut stranger, &folder, name);
        }
        let (code, said) = stranger.refuses().await;
        assert!(code == Some(2) && said.contains(words), "{code:?}: {said}");
    }

    // A decommissioned machine can still use its certificate until the node is removed.
    shell(&cluster, "issue n4 ca 99 $host; issue n5 ca 99 $host").await.expect_ok();
    for id in [4, 5] {
        let mut server = Server::joining(&folder, id, &cluster.addrs()[..1]);
        give_files(&mut server, &folder, &format!("n{id}"));
        cluster.add(server).await;
    }
    shell(&cluster, "as root --timeout 50s node decommission 2 --wait; as n2 get k")
        .await
        .expect_ok();
    cluster.node(2).kill().await;
    shell(&cluster, "as root node remove 2").await.expect_ok();
    until("its certificate is revoked", async || {
        shell(&cluster, "as n2 get k").await.code == Some(6)
    })
    .await;

    // The TLS keys of both removed nodes stay revoked in a cluster that is restored or recovered
    // from this one.
    shell(
        &cluster,
        "as root backup --to backup; kontiki restore --from backup --data restored/node-1",
    )
    .await
    .expect_ok();
    for id in [1, 4, 5] {
        cluster.node(id).kill().await;
    }
    shell(&cluster, "kontiki recover --from node-1 --from node-4 --force --to recovered/node-1")
        .await
        .expect_ok();
    for home in ["restored", "recovered"] {
        let mut server = Server::alone(&folder.join(home));
        give_files(&mut server, &folder, "n4");
        server.start();
        let get = async |name: &str| {
            shell(&cluster, &format!("as {name} --endpoints {} get k", server.addr())).await
        };
        until("it serves", async || get("n5").await.code == Some(0)).await;
        get("n2").await.expect_failure(6, &["belongs to n2, which was removed"]);
        get("n3").await.expect_failure(6, &["belongs to n3, which was removed"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_secret_is_changed_under_load_and_recovery_keeps_the_users() {
    let mut cluster = Cluster::prepare(3, load::cuts());
    let [old, new] = [(); 2].map(|()| Secret::generate().unwrap().expose().to_owned());
    let both = format!("{new},{old}");
    (1..=3).for_each(|id| cluster.node(id).set_env("KONTIKI_SECRET", &old));
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster
        .client_with(ClientOptions {
            secret: Some((&both).into()),
            timeout: DEADLINE,
            ..Default::default()
        })
        .await;
    let load = Load::of(client.clone(), client).await;
    let (token, _) = load.client.add_user("early", None).await.unwrap();
    let mut later = None;
    for (secret, id) in
        [&both, &new].into_iter().flat_map(|secret| (1..=3).map(move |id| (secret, id)))
    {
        if (secret, id) == (&new, 1) {
            later = Some(load.client.add_user("later", None).await.unwrap().0);
        }
        cluster.node(id).stop().await;
        cluster.node(id).set_env("KONTIKI_SECRET", secret);
        cluster.node(id).start();
        cluster.all_ready().await;
        load.writes(50).await;
    }
    load.end().await;
    shell(&cluster, &format!("KONTIKI_SECRET={old} kontiki get k"))
        .await
        .expect_failure(6, &["which is not trusted"]);
    // A token ends with its secret, even if its client trusts the new certificate authority.
    let early = format!(
        "KONTIKI_SECRET={new} kontiki cert ca > new.crt; KONTIKI_TOKEN={} kontiki --tls-ca new.crt \
         get k",
        token.expose()
    );
    shell(&cluster, &early)
        .await
        .expect_failure(6, &["issued under a secret that is no longer in use"]);
    let listed =
        shell(&cluster, &format!("KONTIKI_SECRET={new} kontiki user list")).await.expect_ok();
    assert_eq!(listed.matches("of a former secret").count(), 1, "{listed}");
    let later = format!("KONTIKI_TOKEN={} kontiki get k", later.expect("it was issued").expose());
    shell(&cluster, &later).await.expect_failure(6, &["later may not read"]);
    assert!(cluster.nodes().iter().all(|node| !node.log_text().contains("kontiki_secret_")));

    let add = format!(
        "export KONTIKI_SECRET={new}; kontiki user add ann > token; kontiki user grant ann write; \
         kontiki cert node n"
    );
    shell(&cluster, &add).await.expect_ok();
    cluster.kill_all().await;
    shell(&cluster, "kontiki recover --from node-2 --to again").await.expect_ok();
    let folder = cluster.folder().to_owned();
    let again = cluster.node(1);
    again.remove("--members");
    again.set("--data", &folder.join("again").to_string_lossy());
    again.remove_env("KONTIKI_SECRET");
    assert!(again.refuses().await.1.contains("belongs to a closed cluster"));
    give_files(again, &folder, "n");
    again.start();
    again.ready().await.unwrap();
    shell(&cluster, "kontiki --token-file token put k v").await.expect_ok();
    shell(&cluster, "kontiki --token-file token get k")
        .await
        .expect_failure(6, &["ann may not read"]);
    shell(&cluster, &early).await.expect_failure(6, &["no longer in use"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_ends_with_its_secret_also_in_a_restored_cluster() {
    let mut cluster = Cluster::prepare(1, Cuts::Even(1));
    let [old, new] = [(); 2].map(|()| Secret::generate().unwrap());
    cluster.node(1).set_env("KONTIKI_SECRET", old.expose());
    cluster.start_all();
    cluster.all_ready().await;
    let root = cluster
        .client_with(ClientOptions {
            secret: Some(old.clone()),
            timeout: DEADLINE,
            ..Default::default()
        })
        .await;
    let (token, _) = root.add_user("ann", None).await.unwrap();
    let copy = "kontiki backup --to backup; kontiki restore --from backup --data restored";
    shell(&cluster, &format!("KONTIKI_SECRET={} {copy}", old.expose())).await.expect_ok();

    cluster.node(1).stop().await;
    cluster.node(1).remove("--members");
    let data = cluster.folder().join("restored");
    cluster.node(1).set("--data", &data.to_string_lossy());
    for (secret, words) in [(&new, "no longer in use"), (&old, "ann may not read")] {
        cluster.node(1).set_env("KONTIKI_SECRET", secret.expose());
        cluster.node(1).start();
        cluster.all_ready().await;
        std::fs::write(cluster.folder().join("ca.crt"), secret.authority_pem().unwrap()).unwrap();
        shell(&cluster, &format!("KONTIKI_TOKEN={} kontiki --tls-ca ca.crt get k", token.expose()))
            .await
            .expect_failure(6, &[words]);
        cluster.node(1).stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_that_hold_all_connections_keep_no_user_out() {
    let mut cluster = Cluster::prepare(1, Cuts::Even(1));
    let limited = r#"printf '#!/bin/sh\nulimit -n 256; exec "%s" --secret-file "%s" "$@"' "$PROGRAM" "$PWD/secret" > limited"#;
    shell(&cluster, &format!("kontiki secret > secret; {limited}; chmod +x limited"))
        .await
        .expect_ok();
    let program = cluster.folder().join("limited");
    cluster.node(1).run_by(&program);
    cluster.start_all();
    cluster.all_ready().await;
    let mut strangers = Vec::new();
    for at in 0..200 {
        let mut stranger = TcpStream::connect(&cluster.addrs()[0]).await.unwrap();
        stranger.write_all([&b""[..], b"\x16", b"P"][at % 3]).await.unwrap();
        strangers.push(stranger);
    }
    shell(&cluster, "kontiki --secret-file secret --timeout 5s put k v").await.expect_ok();
}

#[tokio::test]
async fn wrong_credentials_are_named_and_never_repeated() {
    let cluster = Cluster::prepare(1, Cuts::Even(1));
    shell(&cluster, "kontiki secret > secret; kontiki --secret-file secret cert node n")
        .await
        .expect_ok();

    let secret = std::fs::read_to_string(cluster.folder().join("secret")).unwrap();
    let server = format!("kontiki server --data d --listen {}", cluster.addrs()[0]);
    for (script, words) in [
        (
            "KONTIKI_SECRET=hunter2 SERVER",
            "the variable KONTIKI_SECRET: the secret does not start with",
        ),
        (": > empty; SERVER --secret-file empty", "the secret is empty"),
        ("SERVER --secret-file $(cat secret)", "is given the content of a file"),
        ("SERVER --secret-file $(openssl rand -hex 32)", "is given the content of a file"),
        (
            "KONTIKI_SECRET=$(openssl rand -hex 16) SERVER",
            "the secret has 32 hexadecimal digits instead of 64",
        ),
        ("echo \"secret = '$(cat secret)'\" > c.toml; SERVER --config c.toml", "hold a secret"),
        ("SERVER --tls-cert n.crt --tls-ca ca.crt", "without its private key"),
        ("SERVER --tls-cert n.crt --tls-key n.key", "--tls-ca"),
        ("SERVER --tls-cert n.key --tls-key n.crt", "no line -----BEGIN CERTIFICATE-----"),
        ("SERVER --tls-ca ca.crt", "no certificate of its own"),
        (
            "openssl pkey -in n.key -aes128 -passout pass:abcd -out p.key; SERVER --tls-cert n.crt \
             --tls-key p.key",
            "has a password",
        ),
        ("kontiki --token-file secret get k", "the token is a secret"),
        ("kontiki get k --endpoints https://$KONTIKI_ENDPOINTS", "asks for TLS"),
    ] {
        let said = shell(&cluster, &script.replace("SERVER", &server)).await;
        said.expect_failure(2, &[words]);
        assert!(
            !said.err.contains(secret.trim())
                && !said.err.contains("hunter2")
                && !cluster.folder().join("d").exists(),
            "{said:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_browsers_certificate_opens_the_console_for_no_other_site() {
    let mut cluster = Cluster::prepare(1, Cuts::Even(1));
    let folder = cluster.folder().to_owned();
    let http = free_addr();
    let issue = "authority ca; issue n1 ca 99 $host; issue root ca 99; issue ann ca 99 \
                 extendedKeyUsage=clientAuth";
    shell(&cluster, issue).await.expect_ok();
    give_files(cluster.node(1), &folder, "n1");
    cluster.node(1).set("--http", &http);
    cluster.start_all();
    until("it serves", async || shell(&cluster, "as root status").await.code == Some(0)).await;

    let browse = async |options: &str| {
        let command = format!(
            "curl -sS --noproxy '*' -w '%{{http_code}}' --cacert ca.crt {options} \
             'https://{http}/?page=nodes'"
        );
        shell(&cluster, &command).await.expect_ok()
    };
    let ann = "--cert ann.crt --key ann.key";
    shell(&cluster, "as root user add ann --no-token").await.expect_ok();
    assert!(browse("").await.ends_with("401") && browse(ann).await.ends_with("403"));

    shell(&cluster, "as root user grant ann observe").await.expect_ok();
    for (site, mode, destination, status) in [
        ("none", "navigate", "document", "200"),
        ("same-origin", "navigate", "document", "200"),
        ("cross-site", "navigate", "document", "200"),
        ("cross-site", "navigate", "iframe", "403"),
        ("cross-site", "cors", "empty", "403"),
    ] {
        let headers = format!(
            "-H 'Sec-Fetch-Site: {site}' -H 'Sec-Fetch-Mode: {mode}' -H 'Sec-Fetch-Dest: \
             {destination}'"
        );
        let answer = browse(&format!("{ann} {headers}")).await;
        assert!(
            answer.ends_with(status) && answer.contains("<nav>") == (status == "200"),
            "{headers}: {answer}"
        );
    }
}
