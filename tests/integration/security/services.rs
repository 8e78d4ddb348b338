//! Runs a cluster of embedded nodes with the cryptography that a service gets by default. All other
//! clusters have the program's, because Cargo unifies the features of a workspace.

use std::io;
use std::sync::Arc;

use futures::future::{BoxFuture, join_all, try_join_all};
use kontiki::dial::{Io, TcpDial};
use kontiki::{Certificates, Dial, Error, Node, Pem};
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tls::{Credentials, Guard, Tls};

use super::files::shell;
use super::until;

struct DefaultFeatures;

impl Dial for DefaultFeatures {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        TcpDial.dial(addr)
    }

    fn guard(&self, credentials: Credentials) -> Result<Arc<dyn Guard>, Error> {
        Ok(Arc::new(Tls::of_default_features(credentials)?))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn services_with_each_type_of_key_serve_each_other_the_program_and_tls_1_2() {
    // The cluster provides only a folder and addresses. Its programs are never started.
    let site = Cluster::prepare(3, Cuts::Even(1));
    let make = "authority ca; issue root ca 9; echo $host > extensions
        node() {
            openssl req -new -nodes -newkey ${@:2} -keyout $1.key -subj /CN=$1 2>/dev/null |
                openssl x509 -req -CA ca.crt -CAkey ca.key -days 9 -extfile extensions -out $1.crt
        }
        node n1 rsa:2304; node n2 ed25519; node n3 ec -pkeyopt ec_paramgen_curve:P-521";
    shell(&site, make).await.expect_ok();

    let members: Vec<_> = (1..=3_u64).zip(site.addrs()).collect();
    let etcd_addrs = [free_addr(), free_addr(), free_addr()];
    let read = |file: &str| Some(std::fs::read_to_string(site.folder().join(file)).unwrap());
    let starts = members.iter().zip(&etcd_addrs).map(|((id, addr), etcd)| {
        let pem = Pem {
            certificate: read(&format!("n{id}.crt")),
            key: read(&format!("n{id}.key")),
            authorities: read("ca.crt"),
        };
        Node::builder(site.folder().join(format!("service{id}")))
            .node_id(*id)
            .listen(addr)
            .members(members.clone())
            .etcd(etcd)
            .certificates(Certificates::from_pem(&pem).unwrap())
            .node_names(["n1", "n2", "n3"])
            .with_options(|options| options.dial = Some(|| Arc::new(DefaultFeatures)))
            .start()
    });
    let nodes = try_join_all(starts).await.unwrap();

    for (node, etcd) in nodes.iter().zip(&etcd_addrs) {
        node.ready(DEADLINE).await.unwrap();
        let addr = node.addr();
        node.client().put("k", addr.to_owned()).await.unwrap();
        let get = format!("KONTIKI_ENDPOINTS={addr} as root get k");
        assert_eq!(shell(&site, &get).await.expect_ok().trim(), addr);

        let health = format!(
            "curl -fsS --noproxy '*' --tls-max 1.2 --cacert ca.crt --cert root.crt --key root.key \
             https://{etcd}/health"
        );
        until("the etcd port speaks TLS 1.2", async || shell(&site, &health).await.code == Some(0))
            .await;
    }
    join_all(nodes.iter().map(Node::stop)).await;
}
