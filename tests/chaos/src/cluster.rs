//! The cluster of a run: its machines on one wire, its nodes, and the addresses of the clients.
//!
//! ```text
//!   10.77.1.2, .3, ...   nodes
//!   10.77.0.1            the operator: no rule is ever made for this address
//!   10.77.0.2, .3, ...   machines of clients
//! ```
//!
//! Without namespaces the addresses begin with 127, and each node stands behind a proxy; the operator is 127.77.0.1.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use kontiki_client::{Client, ClientOptions, Credentials, Dial, Io};
use kontiki_tests::ports::free_port;
use kontiki_tests::progress;
use tokio::net::TcpSocket;
use tonic::transport::{Channel, Endpoint};

use crate::dice::Dice;
use crate::disk::Disk;
use crate::links::Links;
use crate::machine::{Machine, plug_in};
use crate::node::{Common, Node, Place, joining};
use crate::proxy::Proxy;
use crate::wire::Wire;

/// The ports of a node that has a machine of its own.
const PORT: u16 = 7600;
const HTTP_PORT: u16 = 7680;
const ETCD_PORT: u16 = 2379;

/// What a cluster is made of.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Nodes at the begin.
    pub nodes: u64,
    /// Machines of clients.
    pub client_machines: u64,
    /// Keys at which the partitions are cut.
    pub cuts: Vec<String>,
    /// Size of each disk; nothing: folders.
    pub disk_mib: Option<u64>,
    /// Where disks lie.
    pub folder: PathBuf,
    /// Whether there are machines and a wire, or processes behind proxies.
    pub on_wire: bool,
    /// For what the links lose.
    pub seed: u64,
    /// Whether the nodes serve clients of etcd.
    pub serves_etcd: bool,
    /// What each node is started with beside that.
    pub args: Vec<String>,
}

/// A cluster.
#[derive(Debug)]
pub struct Cluster {
    /// By number; a node that was decommissioned is not in it any more.
    pub nodes: BTreeMap<u64, Node>,
    /// What is wrong between its machines.
    pub links: Links,
    wire: Option<Wire>,
    shape: Shape,
    common: Common,
    next_number: u64,
    /// Unexpected ends of processes whose nodes have left the cluster.
    ended: Vec<String>,
}

impl Cluster {
    /// Starts one; does not wait until its nodes are ready.
    ///
    /// # Errors
    /// What did not work.
    pub fn start(shape: Shape, common: Common) -> Result<Self, String> {
        let links = Links::new(shape.seed);
        let wire = shape.on_wire.then(|| Wire::new(&links));
        let mut cluster =
            Self { nodes: BTreeMap::new(), links, wire, next_number: shape.nodes + 1, shape, common, ended: Vec::new() };
        if let Some(wire) = &cluster.wire {
            let addresses: Vec<Ipv4Addr> =
                (0..=cluster.shape.client_machines).map(|number| cluster.client_address(number)).collect();
            plug_in(wire, &addresses)?;
        }
        let places: Vec<Place> = (1..=cluster.shape.nodes).map(|number| cluster.place(number)).collect::<Result<_, _>>()?;
        let members =
            places.iter().map(|place| format!("{}={}:{}", place.number, place.host, place.port)).collect::<Vec<_>>().join(",");
        for place in places {
            let number = place.number;
            let mut args = ["--node-id", &number.to_string(), "--members", &members].map(str::to_owned).to_vec();
            if !cluster.shape.cuts.is_empty() {
                args.extend(["--boundaries".to_owned(), cluster.shape.cuts.join(",")]);
            }
            args.extend(cluster.shape.args.clone());
            cluster.nodes.insert(number, Node::new(place, args, &cluster.common)?);
        }
        cluster.nodes.values_mut().try_for_each(Node::start)?;
        Ok(cluster)
    }

    fn place(&self, number: u64) -> Result<Place, String> {
        let folder = self.shape.folder.join(format!("disk-{number}"));
        let disk = match self.shape.disk_mib {
            Some(mib) => Disk::create(folder, mib)?,
            None => Disk::plain(folder)?,
        };
        let address = self.address_of(number);
        let host = address.to_string();
        let Some(wire) = &self.wire else {
            let (port, http_port) = (free_port(), free_port());
            let etcd_port = self.shape.serves_etcd.then(free_port);
            let proxy = Proxy::open(&self.links, address, port).map_err(|error| format!("a proxy at {host}:{port}: {error}"))?;
            let here = Ipv4Addr::LOCALHOST.to_string();
            let machine = Machine::on_loopback()?;
            return Ok(Place { number, host, serves_at: here, port, http_port, etcd_port, machine, proxy: Some(proxy), disk });
        };
        let machine = Machine::on_wire(wire, address)?;
        let etcd_port = self.shape.serves_etcd.then_some(ETCD_PORT);
        Ok(Place {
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

    /// Starts one more node, which joins by the others; does not wait until it is ready. Returns its number.
    ///
    /// # Errors
    /// What did not work.
    pub fn add(&mut self) -> Result<u64, String> {
        let number = self.next_number;
        self.next_number += 1;
        let mut node = Node::new(self.place(number)?, joining(&self.addrs()), &self.common)?;
        node.start()?;
        self.nodes.insert(number, node);
        Ok(number)
    }

    /// A node that was decommissioned is not there any more.
    pub fn forget(&mut self, number: u64) {
        self.ended.extend(self.nodes.remove(&number).iter_mut().flat_map(Node::ended_by_itself));
    }

    /// Processes that ended by themselves; each is returned once.
    pub fn ended_by_themselves(&mut self) -> Vec<String> {
        let mut ended = std::mem::take(&mut self.ended);
        ended.extend(self.nodes.values_mut().flat_map(Node::ended_by_itself));
        ended
    }

    /// Where the nodes serve.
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

    /// The address of a node, by which links know it.
    pub fn address_of(&self, number: u64) -> Ipv4Addr {
        // Many nodes come and go in a long run with churn.
        Ipv4Addr::new(self.network(), 77, 1 + (number / 250) as u8, (number % 250) as u8 + 1)
    }

    /// The address of the machine of clients with this number, from 1; 0 is the operator's.
    fn client_address(&self, number: u64) -> Ipv4Addr {
        Ipv4Addr::new(self.network(), 77, 0, 1 + number as u8)
    }

    /// The addresses of the machines of clients.
    pub fn client_addresses(&self) -> Vec<Ipv4Addr> {
        (1..=self.shape.client_machines).map(|number| self.client_address(number)).collect()
    }

    /// A client on one of the machines of clients, or (0) on the operator's.
    ///
    /// # Errors
    /// If no node answers in time.
    pub fn client(&self, machine: u64, options: ClientOptions) -> impl Future<Output = Result<Client, String>> + use<> {
        let from = DialFrom(self.client_address(machine));
        let options = ClientOptions { secret: self.common.secret.clone(), ..options };
        let addrs = self.addrs();
        async move { Client::connect_by(Arc::new(from), addrs, options).await.map_err(|error| format!("no client: {error}")) }
    }

    /// A connection from a machine of clients to the etcd port of any node. It is made with the first call.
    ///
    /// # Errors
    /// If that node does not serve clients of etcd.
    pub fn etcd(&self, machine: u64, dice: &mut Dice) -> Result<Channel, String> {
        let nodes: Vec<&Node> = self.nodes.values().collect();
        let addr = dice.pick(&nodes).etcd.clone().ok_or("the nodes do not serve clients of etcd")?;
        let from = DialFrom(self.client_address(machine));
        let credentials = self.common.secret.clone().map(|secret| Credentials { secret: Some(secret), ..Credentials::default() });
        let guard = credentials.map(|credentials| from.guard(credentials)).transpose().map_err(|error| error.to_string())?;
        Ok(Endpoint::from_static("http://node").connect_with_connector_lazy(tower::service_fn(move |_| {
            let (addr, guard) = (addr.clone(), guard.clone());
            async move {
                let io = from.dial(addr.clone()).await?;
                Ok::<_, std::io::Error>(TokioIo::new(if let Some(guard) = guard { guard.connect(io, &addr).await? } else { io }))
            }
        })))
    }

    /// What all its nodes have in common.
    pub fn common(&self) -> &Common {
        &self.common
    }

    /// Where its disks lie; removed after the run.
    pub fn folder(&self) -> &Path {
        &self.shape.folder
    }

    /// The leader of each partition, as numbers of nodes.
    ///
    /// # Errors
    /// If the cluster cannot be asked.
    pub async fn leaders(&self, client: &Client) -> Result<BTreeMap<u64, u64>, String> {
        let statuses = progress::statuses(client).await?;
        let number = |id: &u64| {
            let addr = &statuses.get(id)?.node.addr;
            self.nodes.values().find(|node| node.addr == *addr).map(|node| node.number)
        };
        let leaders = progress::leaders(&statuses);
        Ok(leaders.into_iter().filter_map(|(partition, id)| Some((partition, number(&id)?))).collect())
    }
}

/// Dials from one address, by which the links know the machine.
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
