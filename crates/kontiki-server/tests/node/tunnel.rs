//! Three nodes, and a client that can reach only one of them, through a tunnel whose connections
//! break.

use std::io;
use std::sync::Arc;

use futures::future::{BoxFuture, try_join_all};
use futures::{FutureExt, TryStreamExt};
use kontiki_client::dial::{Io, TcpDial};
use kontiki_client::{Client, ClientOptions, Dial, ScanOptions, WriteBatch};
use kontiki_types::{Bytes, Error, NodeId, PartitionId, ReadLevel};
use parking_lot::Mutex;
use tokio::io::{copy_bidirectional, duplex};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::{PATIENCE, leading, stop, three_options};

const TUNNEL: &str = "localhost:1";

/// A tunnel that reaches only one node.
#[derive(Clone)]
struct Tunnel {
    node: String,
    carrying: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl Dial for Tunnel {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let this = self.clone();
        async move {
            if addr != TUNNEL {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let mut node = TcpDial.dial(this.node).await?;
            let (near, mut far) = duplex(64 * 1024);
            let carrying =
                tokio::spawn(async move { drop(copy_bidirectional(&mut far, &mut node).await) });
            this.carrying.lock().push(carrying);
            Ok(Box::new(near) as Box<dyn Io>)
        }
        .boxed()
    }
}

impl Tunnel {
    fn break_all(&self) {
        self.carrying.lock().drain(..).for_each(|carrying| carrying.abort());
    }
}

/// Writes keys on condition that they are absent, so that a write that is applied twice fails.
/// Periodically breaks the tunnel while other writes are in flight.
async fn write_each_once(client: &Client, tunnel: &Tunnel, first: u8) -> Result<(), Error> {
    for at in 0..50 {
        let key = vec![first, at];
        client.write(WriteBatch::new().if_absent(key.clone()).put(key, "once")).await?;
        if at % 10 == 9 {
            tunnel.break_all();
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_tunnel_to_one_node_is_enough_and_writes_are_applied_once() {
    let root = tempfile::tempdir().expect("a folder");
    let nodes =
        crate::three::start_with(&three_options(root.path()), |node| node.spread_leaders(true))
            .await;
    leading("each node leads something", &nodes, |led| led.iter().all(|led| *led > 0)).await;
    let tunnel = Tunnel { node: nodes[0].addr().to_owned(), carrying: Arc::default() };
    let client = Client::connect_by(Arc::new(tunnel.clone()), [TUNNEL], ClientOptions::default())
        .await
        .expect("connects");

    let since = Instant::now();
    // One first key byte for each partition.
    let firsts = [0x10, 0x50, 0x90, 0xd0];
    try_join_all(firsts.map(|first| write_each_once(&client, &tunnel, first)))
        .await
        .expect("all are written, each once");
    assert!(since.elapsed() < PATIENCE, "{:?}", since.elapsed());
    let rows: Vec<_> = client.scan(ScanOptions::all()).try_collect().await.expect("scans");
    assert_eq!(rows.len(), 200);
    let keys = firsts.map(|first| Bytes::from(vec![first, 0]));
    let found = client.batch_get(keys.iter(), ReadLevel::Linearizable).await.expect("read");
    assert!(found.iter().all(Option::is_some));

    let status = client.status().await.expect("told");
    assert!(
        status
            .iter()
            .all(|(node, status)| status.as_ref().is_ok_and(|status| status.node.id == node.id)),
        "{status:?}"
    );
    let leader = nodes
        .iter()
        .find_map(|node| node.groups()?.get(PartitionId(2))?.leader())
        .expect("it is led");
    let to = NodeId(leader.0 % 3 + 1);
    client.transfer_leader(PartitionId(2), to).await.expect("moved");
    assert_eq!(client.delete_all().await.expect("removed"), 200);
    stop(nodes).await;
}
