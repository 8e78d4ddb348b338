//! The nodes that this client can call: the local node through function calls, and the others by
//! address. Connections are opened on first use.
//!
//! A node that does not respond at its own address is called through another node:
//!
//! ```text
//!   client ──x  the address of n2                a tunnel, a port mapping, a partial network partition
//!          ───> a reachable address ──> n2       the node there forwards the call
//! ```
//!
//! A background task checks whether the direct connection works again. No call waits for that
//! check.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kontiki_types::command::Route;
use kontiki_types::{ClusterId, Level, NodeId, NodeState, PartitionMap, Read, ReadLevel};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::dial::home::Home;
use crate::endpoint::interceptor::Interceptor;
use crate::endpoint::{Contact, Endpoint, Variant};

/// Creates an endpoint for an address without blocking. The endpoint connects on its first call.
pub(crate) type Connect = Box<dyn Fn(&str) -> Arc<dyn Endpoint> + Send + Sync>;

/// Like [`Connect`], but the endpoint prefers the name's address at the given index.
pub(crate) type Reconnect = Box<dyn Fn(&str, usize) -> Arc<dyn Endpoint> + Send + Sync>;

/// The minimum interval between two spare connections, which limits their rate during an outage.
pub(super) const SPARE_EVERY: Duration = Duration::from_millis(250);
/// The minimum interval between two checks of whether a node responds at its own address again.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// The timeout of one check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to a seed address that is not in the map, and may therefore lead to any node.
#[derive(Clone)]
pub(super) struct Gateway {
    addr: String,
    pub(super) endpoint: Arc<dyn Endpoint>,
}

/// The latest connection that was opened to find a better gateway.
struct Spare {
    number: usize,
    opened_at: Instant,
    addr: String,
    endpoint: Weak<dyn Endpoint>,
}

/// The endpoints of one client.
pub(crate) struct Peers {
    local: Option<(NodeId, Arc<dyn Endpoint>)>,
    /// The addresses that the application supplied. They are used while no other address is known
    /// or reachable.
    seeds: Vec<String>,
    connect: Connect,
    by_addr: Mutex<BTreeMap<String, Arc<dyn Endpoint>>>,
    /// Whether the map contains none of the seed addresses. The map's addresses may then all be
    /// unreachable, for example behind a tunnel.
    is_outside: AtomicBool,
    /// When each node's own address was last checked.
    checked: Mutex<BTreeMap<NodeId, Instant>>,
    /// The seed addresses that are not in the map.
    gateway_addrs: Mutex<Vec<String>>,
    reconnect: Option<Reconnect>,
    spare: Mutex<Option<Spare>>,
    /// The runtime in which the client was created, if that has worker threads.
    home: Option<Home>,
    pub(crate) interceptor: Option<Arc<dyn Interceptor>>,
}

impl Peers {
    pub(crate) fn new(
        local: Option<(NodeId, Arc<dyn Endpoint>)>,
        seeds: Vec<String>,
        connect: Connect,
    ) -> Self {
        Self {
            local,
            gateway_addrs: Mutex::new(seeds.clone()),
            seeds,
            connect,
            by_addr: Mutex::default(),
            is_outside: AtomicBool::new(false),
            checked: Mutex::default(),
            reconnect: None,
            spare: Mutex::default(),
            home: Home::if_threaded(),
            interceptor: None,
        }
    }

    /// Returns the same endpoints, each wrapped by the interceptor.
    pub(crate) fn intercepted(self: Arc<Self>, interceptor: Arc<dyn Interceptor>) -> Self {
        let wrapper = Arc::clone(&interceptor);
        let wrap = move |endpoint| Arc::clone(&wrapper).wrap(endpoint);
        let local = self.local.clone().map(|(node, endpoint)| (node, wrap(endpoint)));
        let seeds = self.seeds.clone();
        Self {
            interceptor: Some(interceptor),
            ..Self::new(local, seeds, Box::new(move |addr| wrap(self.at(addr))))
        }
    }

    /// Allows further connections to the seed addresses.
    pub(crate) fn with_spares(self, reconnect: Reconnect) -> Self {
        Self { reconnect: Some(reconnect), ..self }
    }

    /// Returns the runtime for connections and other tasks that all callers share. With `None`,
    /// they run on the caller's runtime.
    pub(crate) fn home(&self) -> Option<&Handle> {
        self.home.as_ref().filter(|home| !home.is_gone()).map(|home| &home.runtime)
    }

    /// Whether there is a seed address outside the map, and no node responds at its own address.
    pub(super) fn needs_gateway(&self) -> bool {
        let addrs = self.gateway_addrs.lock();
        !addrs.is_empty()
            && self.by_addr.lock().iter().all(|(addr, endpoint)| {
                addrs.contains(addr) || endpoint.contact() != Contact::Answers
            })
    }

    /// Returns the seed addresses that no call has gone to. A single one has led to the map.
    pub(crate) fn untried_seeds(&self) -> Vec<String> {
        let by_addr = self.by_addr.lock();
        let is_untried = |addr: &&String| {
            by_addr.get(*addr).is_none_or(|endpoint| endpoint.contact() == Contact::Untried)
        };
        self.seeds.iter().filter(|_| self.seeds.len() > 1).filter(is_untried).cloned().collect()
    }

    /// Returns the gateways that are in use.
    pub(super) fn gateways(&self) -> Vec<Gateway> {
        let addrs = self.gateway_addrs.lock();
        let by_addr = self.by_addr.lock();
        let known = addrs.iter().filter_map(|addr| {
            Some(Gateway { addr: addr.clone(), endpoint: by_addr.get(addr)?.clone() })
        });
        known.filter(|gateway| gateway.endpoint.contact() == Contact::Answers).collect()
    }

    /// Returns a connection that may reach another node: it takes the seeds in turn, and then each
    /// name's next address. Callers within [`SPARE_EVERY`] share one.
    pub(super) fn spare(&self) -> Option<Gateway> {
        let addrs = self.gateway_addrs.lock();
        let mut spare = self.spare.lock();
        if let Some(last) = spare.as_ref().filter(|last| last.opened_at.elapsed() < SPARE_EVERY) {
            return Some(Gateway { addr: last.addr.clone(), endpoint: last.endpoint.upgrade()? });
        }
        let number = spare.as_ref().map_or(1, |last| last.number.wrapping_add(1));
        let addr = addrs[number.checked_rem(addrs.len())?].clone();
        let _home = self.home().map(Handle::enter);
        let endpoint = self.reconnect.as_ref()?(&addr, number / addrs.len());
        *spare = Some(Spare {
            number,
            opened_at: Instant::now(),
            addr: addr.clone(),
            endpoint: Arc::downgrade(&endpoint),
        });
        Some(Gateway { addr, endpoint })
    }

    /// Makes this the only gateway in use. The connections of the others close when their last
    /// calls end.
    pub(super) fn adopt(&self, gateway: Gateway) {
        let addrs = self.gateway_addrs.lock();
        let mut by_addr = self.by_addr.lock();
        by_addr.retain(|addr, endpoint| {
            !addrs.contains(addr) || endpoint.contact() != Contact::Answers
        });
        by_addr.insert(gateway.addr, gateway.endpoint);
    }

    /// The node inside this process, if there is one.
    pub(crate) fn local(&self) -> Option<NodeId> {
        self.local.as_ref().map(|(node, _)| *node)
    }

    /// The endpoint of the node inside this process.
    pub(crate) fn local_endpoint(&self) -> Option<&dyn Endpoint> {
        self.local.as_ref().map(|(_, endpoint)| endpoint.as_ref())
    }

    /// The cluster level that the node inside this process has adopted.
    pub(crate) fn local_level(&self) -> Option<Level> {
        Some(self.local_endpoint()?.embedded()?.cluster_level())
    }

    /// Whether this client is embedded in a node that has stopped.
    pub(crate) fn is_over(&self) -> bool {
        self.local.as_ref().is_some_and(|(_, endpoint)| endpoint.contact() == Contact::Over)
    }

    /// Returns the direct endpoint of a node, or `None` if the map has no address for it.
    pub(crate) fn node(&self, map: &PartitionMap, node: NodeId) -> Option<Arc<dyn Endpoint>> {
        match &self.local {
            Some((local, endpoint)) if *local == node => Some(Arc::clone(endpoint)),
            _ => map.node(node).map(|info| self.at(&info.addr)),
        }
    }

    /// Returns the direct endpoint of a node, if that is likely to respond.
    #[inline]
    pub(super) fn open_node(&self, map: &PartitionMap, node: NodeId) -> Option<Arc<dyn Endpoint>> {
        self.node(map, node).filter(|direct| self.is_open(direct.as_ref()))
    }

    /// Returns whether an endpoint is likely to respond.
    pub(crate) fn is_open(&self, endpoint: &dyn Endpoint) -> bool {
        match endpoint.contact() {
            Contact::Answers => true,
            Contact::Untried => !self.is_outside.load(Ordering::Relaxed) || self.has_entered(),
            Contact::Silent | Contact::Over => false,
        }
    }

    /// Returns whether any node responds at an address that came from the partition map rather than
    /// from the application.
    fn has_entered(&self) -> bool {
        let by_addr = self.by_addr.lock();
        by_addr.iter().any(|(addr, endpoint)| {
            !self.seeds.contains(addr) && endpoint.contact() == Contact::Answers
        })
    }

    /// Returns an endpoint that reaches `node` through a responsive node as a proxy. If there are
    /// several possible proxies, `rotation` selects one in round-robin order.
    pub(crate) fn detour(
        &self,
        map: &PartitionMap,
        node: NodeId,
        rotation: usize,
    ) -> Option<Arc<dyn Endpoint>> {
        let own = map.node(node).map(|info| info.addr.as_str());
        let by_addr = self.by_addr.lock();
        let others = by_addr
            .iter()
            .filter(|(addr, _)| Some(addr.as_str()) != own)
            .map(|(_, endpoint)| endpoint);
        let answering: Vec<_> =
            others.filter(|endpoint| endpoint.contact() == Contact::Answers).collect();
        let (before, first) = answering.split_at(rotation.checked_rem(answering.len())?);
        first.iter().chain(before).find_map(|endpoint| endpoint.variant(Variant::Toward(node)))
    }

    /// Starts a background check of whether a node responds at its own address again.
    pub(crate) fn check(&self, node: NodeId, direct: &Arc<dyn Endpoint>, route: Route) {
        let now = Instant::now();
        let mut checked = self.checked.lock();
        if checked.get(&node).is_some_and(|last| now < *last + CHECK_EVERY)
            || !direct.is_reachable()
        {
            return;
        }
        checked.insert(node, now);
        // Any response is enough, even an error from the node.
        let answer = direct.read(
            route,
            ReadLevel::BoundedStale { age_ms_max: u64::MAX },
            Read::Clock,
            CHECK_TIMEOUT,
        );
        tokio::spawn(answer);
    }

    /// Returns the cluster id, once a node has reported it.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        match &self.local {
            Some((_, endpoint)) => endpoint.cluster(),
            None => self.by_addr.lock().values().find_map(|endpoint| endpoint.cluster()),
        }
    }

    fn at(&self, addr: &str) -> Arc<dyn Endpoint> {
        let mut by_addr = self.by_addr.lock();
        if let Some(endpoint) =
            by_addr.get(addr).filter(|endpoint| endpoint.contact() != Contact::Over)
        {
            return Arc::clone(endpoint);
        }
        let _home = self.home().map(Handle::enter);
        let endpoint = (self.connect)(addr);
        by_addr.insert(addr.to_owned(), Arc::clone(&endpoint));
        endpoint
    }

    /// Returns all endpoints that may have the map: the local node, the nodes in the current map
    /// that are not `Gone`, and the seed addresses.
    pub(crate) fn everyone(&self, map: &PartitionMap) -> Vec<Arc<dyn Endpoint>> {
        let local = self.local.iter().map(|(_, endpoint)| Arc::clone(endpoint));
        let local_addr = self.local().and_then(|node| map.node(node)).map(|info| &info.addr);
        let mut seen = BTreeSet::new();
        let addrs = map
            .nodes
            .iter()
            .filter(|info| info.state != NodeState::Gone)
            .map(|info| &info.addr)
            .chain(&self.seeds);
        let remote = addrs
            .filter(|addr| Some(*addr) != local_addr && seen.insert(*addr))
            .map(|addr| self.at(addr));
        local.chain(remote).collect()
    }

    /// Returns the endpoints of the other nodes that are not `Gone`, and hold no replicas.
    pub(crate) fn without_replicas(&self, map: &PartitionMap) -> Vec<Arc<dyn Endpoint>> {
        let holders: BTreeSet<_> = map
            .partitions
            .iter()
            .flat_map(|one| &one.replicas)
            .map(|replica| replica.node)
            .collect();
        let others = map
            .nodes
            .iter()
            .filter(|info| info.state != NodeState::Gone && Some(info.id) != self.local());
        others.filter(|info| !holders.contains(&info.id)).map(|info| self.at(&info.addr)).collect()
    }

    /// Adapts to a new map by closing the connections to addresses that no longer belong to any
    /// node.
    pub(crate) fn keep_only(&self, map: &PartitionMap) {
        let is_on_map = |addr: &String| map.nodes.iter().any(|node| node.addr == *addr);
        self.is_outside
            .store(!self.seeds.is_empty() && !self.seeds.iter().any(is_on_map), Ordering::Relaxed);
        *self.gateway_addrs.lock() =
            self.seeds.iter().filter(|addr| !is_on_map(addr)).cloned().collect();
        self.by_addr.lock().retain(|addr, _| self.seeds.contains(addr) || is_on_map(addr));
        self.checked.lock().retain(|node, _| map.node(*node).is_some());
    }
}
