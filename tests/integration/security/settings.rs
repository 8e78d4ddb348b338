//! A security setting is never ignored silently: it takes effect, is rejected, or is reported.

use kontiki::{ErrorKind, Node};
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{self, Cluster, Cuts};

use super::files::shell;
use super::until;

#[tokio::test(flavor = "multi_thread")]
async fn an_https_address_for_etcd_never_serves_plaintext() {
    let mut cluster = Cluster::prepare(1, Cuts::Even(1));
    let etcd = free_addr();
    let server = format!("timeout 20 $PROGRAM server --data d --listen {}", cluster.addrs()[0]);
    for script in [
        format!("{server} --etcd https://{etcd}"),
        format!("{server} --etcd {etcd} --etcd-advertise HTTPS://{etcd}"),
        format!("KONTIKI_ETCD=https://{etcd} {server}"),
        format!("echo 'etcd = \"https://{etcd}\"' > c.toml; {server} --config c.toml"),
    ] {
        shell(&cluster, &script).await.expect_failure(2, &["asks for TLS"]);
    }
    let embedded = Node::builder(cluster.folder().join("d"))
        .etcd(&etcd)
        .etcd_options(kontiki::EtcdOptions::default().tls_only());
    assert_eq!(embedded.start().await.err().map(|error| error.kind()), Some(ErrorKind::Config));

    // An `https` etcd port must refuse plaintext even in an unauthenticated cluster, whose other
    // ports accept both plaintext and TLS.
    let secret = shell(
        &cluster,
        "kontiki secret | tee secret; kontiki --secret-file secret cert ca > ca.crt",
    )
    .await
    .expect_ok();
    cluster.node(1).set_env("KONTIKI_SECRET", secret.trim());
    cluster.node(1).add("--insecure", "true");
    cluster.node(1).add("--etcd", &format!("https://{etcd}"));
    cluster.start_all();
    cluster.all_ready().await;
    shell(&cluster, "kontiki put k v").await.expect_ok();
    let put = format!(
        r#"curl -sf --noproxy '*' --cacert ca.crt https://{etcd}/v3/kv/put -d '{{"key":"YQ=="}}'"#
    );
    until("it takes a put over TLS", async || shell(&cluster, &put).await.code == Some(0)).await;
    assert_ne!(shell(&cluster, &put.replace("https:", "http:")).await.code, Some(0));
    cluster.nodes()[0].says_often("the caller speaks plaintext", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_says_that_the_protection_of_etcd_is_not_imported() {
    let mut from = Cluster::prepare(1, Cuts::Even(1));
    let mut to = Cluster::prepare(1, Cuts::Even(1));
    let etcd = free_addr();
    let secret =
        shell(&to, "kontiki secret | tee secret; kontiki --secret-file secret cert ca > ca.crt")
            .await
            .expect_ok();
    from.node(1).add("--etcd", &etcd);
    to.node(1).set_env("KONTIKI_SECRET", secret.trim());
    to.node(1).add("--insecure", "true");
    for cluster in [&mut from, &mut to] {
        cluster.start_all();
        cluster.all_ready().await;
    }
    shell(&to, "kontiki --secret-file secret access close").await.expect_ok();
    until("the source serves", async || {
        processes::get(&etcd, "/health").await.is_ok_and(|page| page.0 == 200)
    })
    .await;
    let import = async |into: &str, options: &str| {
        shell(
            &to,
            &format!(
                "kontiki --secret-file secret -n {into} etcd import --once --from http://{etcd} \
                 {options}"
            ),
        )
        .await
    };
    import("a", "--from-ca ca.crt")
        .await
        .expect_failure(2, &["without TLS although --from-ca is given"]);
    import("a", "--from-user root:pw")
        .await
        .expect_failure(0, &["passwords are not imported", "kontiki user grant"]);
    from.nodes()[0].says_often("has sent a password, which is not checked", 1).await;

    shell(&to, "kontiki --secret-file secret access open").await.expect_ok();
    let said = import("b", "--from-user root:pw").await;
    said.expect_failure(0, &["this cluster is open"]);
    let warning = said.out.find("this cluster is open");
    let advice = said.out.find("switch its clients");
    assert!(warning.is_some() && warning < advice, "{said:?}");
    let said = import("c", "").await;
    assert!(said.code == Some(0) && !format!("{said:?}").contains("passwords"), "{said:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_starts_open_says_so_and_so_does_a_client_without_tls() {
    let mut cluster = Cluster::prepare(1, Cuts::Even(1));
    cluster.node(1).set_env("KONTIKI_SECRET", "");
    let (code, said) = cluster.node(1).refuses().await;
    assert!(code == Some(2) && said.contains("the variable KONTIKI_SECRET is empty"), "{said}");

    cluster.node(1).remove_env("KONTIKI_SECRET");
    cluster.start_all();
    cluster.all_ready().await;
    cluster.nodes()[0].says_often("the node is open", 1).await;
    for script in
        ["kontiki --node-names 'kv-*' put k v", "KONTIKI_CONFIG=missing.toml kontiki put k v"]
    {
        shell(&cluster, script).await.expect_failure(0, &["no TLS"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_refuses_a_revocation_list_and_reports_a_caller_that_refuses_its_certificate() {
    let mut cluster = Cluster::prepare(1, Cuts::Even(1));
    let make = r"authority ca; authority other; issue n1 ca 99 $host; : > index
        printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\n' > config
        openssl ca -gencrl -config config -cert ca.crt -keyfile ca.key -md sha256 -crldays 9 -out list; cat ca.crt list > both.crt";
    shell(&cluster, make).await.expect_ok();
    let server = format!(
        "timeout 20 $PROGRAM server --data d --listen {} --node-names n1 --tls-cert n1.crt \
         --tls-key n1.key",
        free_addr()
    );
    let etcd = format!(
        "--tls-ca ca.crt --etcd {} --etcd-cert-file n1.crt --etcd-key-file n1.key",
        free_addr()
    );
    for script in [
        format!("{server} --tls-ca both.crt"),
        format!("{server} {etcd} --etcd-trusted-ca-file both.crt"),
        format!("ETCD_CLIENT_CRL_FILE=list {server} {etcd}"),
        "kontiki --tls-ca both.crt get k".to_owned(),
    ] {
        shell(&cluster, &script).await.expect_failure(2, &["revocation lists are not supported"]);
    }

    let folder = cluster.folder().to_owned();
    super::files::give_files(cluster.node(1), &folder, "n1");
    cluster.start_all();
    cluster.all_ready().await;
    shell(&cluster, "kontiki --tls-ca other.crt get k")
        .await
        .expect_failure(6, &["has another key"]);
    cluster.nodes()[0].says_often("the caller has refused this node's certificate", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn https_addresses_for_grpc_and_probes_serve_no_plaintext_while_the_cluster_is_open() {
    let mut cluster = Cluster::prepare(1, Cuts::Even(1));
    let http = free_addr();
    let embedded =
        Node::builder(cluster.folder().join("d")).listen("https://127.0.0.1:0").start().await;
    assert!(embedded.is_err_and(|error| error.message().contains("asks for TLS")));

    let secret = shell(
        &cluster,
        "kontiki secret | tee secret; kontiki --secret-file secret cert ca > ca.crt",
    )
    .await
    .expect_ok();
    let addr = cluster.node(1).addr().to_owned();
    cluster.node(1).set_env("KONTIKI_SECRET", secret.trim());
    cluster.node(1).add("--insecure", "true");
    cluster.node(1).set("--listen", &format!("https://{addr}"));
    cluster.node(1).set("--http", &format!("https://{http}"));
    cluster.start_all();
    let probe = format!("curl -sf --noproxy '*' --cacert ca.crt https://{http}/readyz");
    until("it is ready over TLS", async || shell(&cluster, &probe).await.code == Some(0)).await;
    shell(&cluster, "kontiki --secret-file secret put k v").await.expect_ok();
    shell(&cluster, "kontiki get k").await.expect_failure(2, &["takes only TLS"]);
    assert_ne!(shell(&cluster, &probe.replace("https:", "http:")).await.code, Some(0));
}
