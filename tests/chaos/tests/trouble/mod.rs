//! Tests one kind of fault at a time under load: real disks that lose power or are slow, links that
//! break or add delay, and wrong clocks. The checkers verify what the clients observed.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test that plays operator"
)]

mod clock;
mod hang;
mod leave;
mod slow;
mod snapshots;

use std::path::Path;
use std::time::Duration;

use kontiki_chaos::cluster::{Cluster, Shape};
use kontiki_chaos::node::Common;
use kontiki_chaos::preload;
use kontiki_client::{Client, ClientOptions};
use kontiki_launcher::{DEADLINE as WITHIN, eventually};

/// Returns the configuration for three nodes with three user partitions.
fn shape(folder: &Path) -> Shape {
    let cuts = ["b", "c"].map(str::to_owned).to_vec();
    let disk_mib = None;
    let args = Vec::new();
    Shape {
        nodes: 3,
        client_machines: 1,
        cuts,
        disk_mib,
        folder: folder.to_owned(),
        on_wire: false,
        seed: 1,
        serves_etcd: false,
        args,
    }
}

fn start(shape: Shape) -> Result<Cluster, String> {
    let library = preload::install(&shape.folder).expect("written");
    let common = Common {
        program: kontiki_tests::program::kontiki(),
        library,
        logs: shape.folder.clone(),
        secret: None,
    };
    Cluster::start(shape, common)
}

/// Connects a client as soon as a node responds.
async fn client(cluster: &Cluster, timeout: Duration) -> Client {
    let options = ClientOptions { timeout, ..ClientOptions::default() };
    eventually("a node responds", || cluster.client(0, options.clone())).await
}
