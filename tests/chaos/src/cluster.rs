//! The cluster under test: its machines on one virtual network (`Wire`), its nodes, and the
//! clients' addresses.
//!
//! ```text
//!   10.77.1.2, .3, ...   nodes
//!   10.77.0.1            the operator: network faults never affect this address
//!   10.77.0.2, .3, ...   client machines
//! ```
//!
//! Without Linux network namespaces, the addresses begin with 127 and each node is behind a proxy.
//! The operator (the harness's administrative client) is then 127.77.0.1.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kontiki_client::admin::Credentials;
use kontiki_client::dial::Io;
use kontiki_client::{Client, ClientOptions, Dial};
use kontiki_launcher::{ASK_EVERY, until};
use kontiki_tests::ports::free_port;
use kontiki_tests::progress;
use tokio::net::TcpSocket;
use tonic::transport::Channel;

use crate::disk::Disk;
use crate::links::Links;
use crate::machine::{Machine, plug_in};
use crate::node::{Common, Node, NodeResources, joining};
use crate::proxy::Proxy;
use crate::wire::Wire;

/// The ports of a node that has its own network namespace.
const PORT: u16 = 7600;
const HTTP_PORT: u16 = 7680;
const ETCD_PORT: u16 = 2379;
/// The time limit for a client to connect, while those that started earlier keep the nodes busy.
const CONNECT_WITHIN: Duration = Duration::from_secs(30);

/// The configuration of a cluster.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The initial number of nodes.
    pub nodes: u64,
    /// The number of client machines.
    pub client_machines: u64,
    /// The initial partition boundaries.
    pub cuts: Vec<String>,
    /// The size of each disk. With `None`, plain directories are used.
    pub disk_mib: Option<u64>,
    /// The directory that holds the disks.
    pub folder: PathBuf,
    /// Whether nodes run on the virtual network rather than behind proxies.
    pub on_wire: bool,
    /// The seed for packet loss and jitter.
    pub seed: u64,
    /// Whether the nodes serve the etcd API.
    pub serves_etcd: bool,
    /// Additional arguments for each node.
    pub args: Vec<String>,
}

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes by their number in the run, excluding decommissioned ones.
    pub nodes: BTreeMap<u64, Node>,
    /// The network faults between the machines.
    pub links: Links,
    wire: Option<Wire>,
    shape: Shape,
    common: Common,
    next_number: u64,
    /// Unexpected process exits of nodes that have since left the cluster.
    ended: Vec<String>,
}

impl Cluster {
    /// Starts a cluster without waiting for its nodes to become ready.
    ///
    /// # Errors
    /// If a machine, disk or process cannot be set up.
    pub fn start(shape: Shape, common: Common) -> Result<Self, String> {
        let links = Links::new(shape.seed);
        let wire = shape.on_wire.then(|| Wire::new(&links));
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            links,
            wire,
            next_number: shape.nodes + 1,
            shape,
            common,
            ended: Vec::new(),
        };
        if let Some(wire) = &cluster.wire {
            let addresses: Vec<Ipv4Addr> = (0..=cluster.shape.client_machines)
                .map(|number| cluster.client_address(number))
                .collect();
            plug_in(wire, &addresses)?;
        }

        let places: Vec<NodeResources> = (1..=cluster.shape.nodes)
            .map(|number| cluster.place(number))
            .collect::<Result<_, _>>()?;
        let members = places
            .iter()
            .map(|place| format!("{}={}:{}", place.number, place.host, place.port))
            .collect::<Vec<_>>()
            .join(",");
        for place in places {
            let number = place.number;
            let mut args = ["--node-id", &number.to_string(), "--members", &members]
                .map(str::to_owned)
                .to_vec();
            if !cluster.shape.cuts.is_empty() {
                args.extend(["--boundaries".to_owned(), cluster.shape.cuts.join(",")]);
            }
            args.extend(cluster.shape.args.clone());
            cluster.nodes.insert(number, Node::new(place, args, &cluster.common)?);
        }

        cluster.nodes.values_mut().try_for_each(Node::start)?;
        Ok(cluster)
    }

    fn place(&self, number: u64) -> Result<NodeResources, String> {
        let folder = self.shape.folder.join(format!("disk-{number}"));
        let disk = match self.shape.disk_mib {
            Some(mib) => Disk::create(folder, mib)?,
            None => Disk::plain(folder)?,
        };

        let address = self.address_of(number);
        let host = address.to_string();
        let Some(wire) = &self.wire else {
            let port = free_port();
            let http_port = free_port();
            let etcd_port = self.shape.serves_etcd.then(free_port);
            let proxy = Proxy::open(&self.links, address, port)
                .map_err(|error| format!("a proxy at {host}:{port}: {error}"))?;
            let here = Ipv4Addr::LOCALHOST.to_string();
            let machine = Machine::on_loopback()?;
            return Ok(NodeResources {
                number,
                host,
                serves_at: here,
                port,
                http_port,
                etcd_port,
                machine,
                proxy: Some(proxy),
                disk,
            });
        };

        let machine = Machine::on_wire(wire, address)?;
        let etcd_port = self.shape.serves_etcd.then_some(ETCD_PORT);
        Ok(NodeResources {
            number,
            serves_at: host.clone(),
            host,
            port: PORT,
            http_port: HTTP_PORT,
            etcd_port,
            machine,
            proxy: None,
            disk,
        })
    }

    /// Starts another node, which joins through the existing ones, and returns its number. Does not
    /// wait for it to become ready.
    ///
    /// # Errors
    /// If its machine, disk or process cannot be set up.
    pub fn add(&mut self) -> Result<u64, String> {
        let number = self.next_number;
        self.next_number += 1;
        let mut node = Node::new(self.place(number)?, joining(&self.addrs()), &self.common)?;
        node.start()?;
        self.nodes.insert(number, node);
        Ok(number)
    }

    /// Removes a decommissioned node.
    pub fn forget(&mut self, number: u64) {
        self.ended.extend(self.nodes.remove(&number).iter_mut().flat_map(Node::ended_by_itself));
    }

    /// Returns the unexpected process exits since the last call.
    pub fn ended_by_themselves(&mut self) -> Vec<String> {
        let mut ended = std::mem::take(&mut self.ended);
        ended.extend(self.nodes.values_mut().flat_map(Node::ended_by_itself));
        ended
    }

    /// Returns the nodes' addresses.
    pub fn addrs(&self) -> Vec<String> {
        self.nodes.values().map(|node| node.addr.clone()).collect()
    }

    /// The node with this number.
    ///
    /// # Errors
    /// If there is none.
    pub fn node(&mut self, number: u64) -> Result<&mut Node, String> {
        self.nodes.get_mut(&number).ok_or_else(|| format!("there is no node {number} (any more)"))
    }

    fn network(&self) -> u8 {
        if self.wire.is_some() { 10 } else { 127 }
    }

    /// Returns the IP address that identifies a node in `links`.
    pub fn address_of(&self, number: u64) -> Ipv4Addr {
        // The number spans two octets, because a long run that keeps replacing nodes may use more
        // than 250 node numbers.
        Ipv4Addr::new(self.network(), 77, 1 + (number / 250) as u8, (number % 250) as u8 + 1)
    }

    /// Returns the address of a client machine. Client machines are numbered from 1, and 0 is the
    /// operator's machine.
    fn client_address(&self, number: u64) -> Ipv4Addr {
        Ipv4Addr::new(self.network(), 77, 0, 1 + number as u8)
    }

    /// Returns the addresses of the client machines.
    pub fn client_addresses(&self) -> Vec<Ipv4Addr> {
        (1..=self.shape.client_machines).map(|number| self.client_address(number)).collect()
    }

    /// Connects a client from a client machine, or from the operator's machine if `machine` is 0.
    ///
    /// # Errors
    /// If no node responds in time.
    pub fn client(
        &self,
        machine: u64,
        options: ClientOptions,
    ) -> impl Future<Output = Result<Client, String>> + use<> {
        let from = DialFrom(self.client_address(machine));
        let options = ClientOptions { secret: self.common.secret.clone(), ..options };
        let addrs = self.addrs();
        async move {
            let connect = || Client::connect_by(Arc::new(from), addrs.clone(), options.clone());
            let client = until(CONNECT_WITHIN, ASK_EVERY, connect).await;
            client.map_err(|error| format!("no client: {error}"))
        }
    }

    /// Returns a gRPC channel from a client machine to a node's address. It connects on the first
    /// call.
    ///
    /// # Errors
    /// If TLS cannot be set up.
    pub fn channel(&self, machine: u64, addr: String) -> Result<Channel, String> {
        let from = Arc::new(DialFrom(self.client_address(machine)));
        let secret = self.common.secret.clone();
        let credentials =
            secret.map(|secret| Credentials { secret: Some(secret), ..Credentials::default() });
        kontiki_scenarios::etcd::channel(from, credentials, addr).map_err(|error| error.to_string())
    }

    /// Returns the settings that all nodes share.
    pub fn common(&self) -> &Common {
        &self.common
    }

    /// Returns the directory that holds the disks. It is removed after the run.
    pub fn folder(&self) -> &Path {
        &self.shape.folder
    }

    /// Returns the node number of each partition's leader.
    ///
    /// # Errors
    /// If the cluster cannot be queried.
    pub async fn leaders(&self, client: &Client) -> Result<BTreeMap<u64, u64>, String> {
        let statuses = progress::statuses(client).await?;
        let number = |id: &u64| {
            let addr = &statuses.get(id)?.node.addr;
            self.nodes.values().find(|node| node.addr == *addr).map(|node| node.number)
        };
        let leaders = progress::leaders(&statuses);
        Ok(leaders
            .into_iter()
            .filter_map(|(partition, id)| Some((partition, number(&id)?)))
            .collect())
    }
}

/// Dials from a fixed source address, by which `links` identifies the machine when it applies
/// network faults.
#[derive(Clone, Copy, Debug)]
struct DialFrom(Ipv4Addr);

impl Dial for DialFrom {
    fn dial(&self, addr: String) -> BoxFuture<'static, std::io::Result<Box<dyn Io>>> {
        let from = self.0;
        Box::pin(async move {
            let to: SocketAddr = addr.parse().map_err(std::io::Error::other)?;
            let socket = TcpSocket::new_v4()?;
            socket.bind((from, 0).into())?;
            let stream = socket.connect(to).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn Io>)
        })
    }
}
