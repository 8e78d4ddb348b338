//! One running node: what is started, in which order, and how it is stopped again.
//!
//! ```text
//!   start: options ─> sockets ─> directory, identity ─> engine, log, groups ─> system partition ─> services ─> loops
//!   stop:  not ready ─> hand leaderships over ─> loops, services ─> connections cut ─> groups ─> directory unlocked
//! ```
//!
//! Sockets come first because a port in use is the most common mistake, and must not leave a partly initialized directory
//! behind. Nothing here terminates the host process. Every failure is an error of [`Node::start`] or a fault in
//! [`Node::status`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use kontiki_client::{Client, ClientOptions, Endpoint, NodeStatus, Problem};
use kontiki_raft::Groups;
use kontiki_types::access::{Fingerprint, Policy};
use kontiki_types::limits::TAIL_BYTES_MAX;
use kontiki_types::{ClusterLevel, Error, ErrorKind, NodeId, PartitionId, StoreId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::base::env::{DataDir, Env};
use crate::base::etcd::WriteSnapshot;
use crate::base::memory::MemorySettings;
use crate::base::options::NodeOptions;
use crate::cluster::{
    access_change, address_discovery, announce, audit, bootstrap, checks, disk_recovery, disk_space, failure_detector, level,
    map_sync, measure, membership, namespaces, ping, placement, readiness, readmission, reconcile, replica, restored, rivals,
    rules, unfit,
};
use crate::directory::identity::{self, Identity};
use crate::directory::readmitted::Readmitted;
use crate::directory::{self, incarnation};
use crate::local::Local;
use crate::services::http::Probes;
use crate::services::{grpc, http};
use crate::start::joining::Newcomer;
use crate::start::member_list::{MemberList, Naming, advertised, answer_probes};
use crate::start::running::{Ground, Running};
use crate::start::sockets::{Sockets, acceptor};
use crate::start::{ending, joining, watchdog};
use crate::state::access::Access;
use crate::state::admission::Admission;
use crate::state::buffers::Buffers;
use crate::state::feeds::Feeds;
use crate::state::map::MapCopy;
use crate::state::metrics::{Form, Metrics};
use crate::state::slow_calls::{SLOW_FROM_DEFAULT, SlowCalls};
use crate::state::this_node::{Parts, ThisNode};
use crate::transport::Peers;
use crate::transport::handshake::{Acceptor, secured};
use crate::transport::incoming::{GRPC_SHARE, HTTP_SHARE, Incoming, turn_away};
use crate::txn::resolver;

/// How often readiness is checked for the gRPC health service.
const HEALTH_EVERY: Duration = Duration::from_millis(250);
/// How often readiness is checked for callers of [`Node::ready`].
const READY_EVERY: Duration = Duration::from_millis(10);
/// A leader counts as confirmed if a quorum has responded to it within this many heartbeats.
const LED_WITHIN_BEATS: u32 = 10;

/// The options of a `NodeBuilder` that have no field in [`NodeOptions`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BuilderOptions {
    pub(super) memory: MemorySettings,
    pub(super) inherits_cuts: bool,
    pub(super) slow_call: Option<Duration>,
    pub(super) check_period: Option<Duration>,
    pub(super) naming: Naming,
    pub(super) version: Option<&'static str>,
    pub(super) etcd_snapshots: Option<WriteSnapshot>,
}

/// A running node. Dropping it stops it immediately, without transferring its leaderships. [`Node::stop`] stops it
/// gracefully.
pub struct Node {
    this: ThisNode,
    client: Client,
    addr: String,
    http_addr: Option<String>,
    probes: Probes,
    etcd_addr: Option<String>,
    running: Mutex<Option<Running>>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("id", &self.id()).field("addr", &self.addr).finish_non_exhaustive()
    }
}

/// Starting and stopping.
impl Node {
    /// Starts a node with the real clock, network and disk. It serves as soon as its partitions have leaders, which for a
    /// single node is within about a second. [`Node::ready`] waits for that, and calls through its client wait
    /// automatically.
    ///
    /// Must be called inside a tokio runtime with time and I/O enabled. Errors: `Config` (invalid options, an address in
    /// use), `Storage` (a directory that is foreign, damaged, locked, unreadable, or on a full disk).
    ///
    /// It first waits for nodes of this process that were just dropped or are stopping, because they may still hold the
    /// directory or ports that this node needs.
    pub async fn start(options: NodeOptions) -> Result<Self, Error> {
        Self::start_with(options, BuilderOptions::default()).await
    }

    pub(super) async fn start_with(options: NodeOptions, more: BuilderOptions) -> Result<Self, Error> {
        ending::wait().await;
        // The program may change its working directory later.
        let data_dir = std::path::absolute(&options.data_dir).unwrap_or_else(|_| options.data_dir.clone());
        Self::boxed_start(Env::production(), NodeOptions { data_dir, ..options }, more).await
    }

    /// Like [`Node::start`], in an environment that the caller supplies.
    pub async fn start_in(env: Env, options: NodeOptions) -> Result<Self, Error> {
        Self::boxed_start(env, options, BuilderOptions::default()).await
    }

    /// Boxes the start future, which contains all loops and services. As an `async fn` it would be compiled in each crate that
    /// awaits it. Boxed, it is compiled only once.
    #[inline(never)]
    fn boxed_start(env: Env, options: NodeOptions, more: BuilderOptions) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(Self::assemble(env, options, more))
    }

    async fn assemble(env: Env, mut options: NodeOptions, more: BuilderOptions) -> Result<Self, Error> {
        let tls_only = options.take_tls_only()?;
        let mut options = options.without_urls();
        let shares = more.memory.apply(&mut options)?;
        let mut list = MemberList::of(&mut options, more.naming)?;
        let (finds_itself, is_list_plain) = (list.is_some(), list.as_ref().is_some_and(|list| list.is_plain));
        let check_period = checks::valid_period(more.check_period.unwrap_or_else(|| env.data_dirs.check_period()))?;
        let mut sockets = Sockets::take(&env, &options, tls_only).await?;
        let (stopping, cut) = (CancellationToken::new(), CancellationToken::new());
        // If the start fails or is cancelled, these guards stop whatever is already being served.
        let until_it_runs = [stopping.clone().drop_guard(), cut.clone().drop_guard()];
        let probes = Probes::new(&options.security);
        // Build the TLS acceptor even without an HTTP port, so that wrong credentials are detected before the directory is partly
        // initialized.
        let http_acceptor = http_acceptor(&env, &options, &sockets)?;
        let http = sockets.http.take().map(|(listener, addr)| {
            let serving = http::serve(
                Incoming::new(listener, http_acceptor, sockets.descriptors_max / HTTP_SHARE, cut.clone()),
                probes.clone(),
                stopping.clone(),
            );
            (tokio::spawn(serving), addr)
        });
        let Opened { dir, mut known, store, rules, last_members, readmitted } = open_dir(&env, &options, finds_itself).await?;
        if let Some(list) = &mut list {
            probes.note("it looks for its own address among the members");
            list.resolve(&mut options, (known.as_mut(), store), &env.dial, sockets.grpc.as_mut()).await?;
        }
        let guard = options.security.guard(&env, store, vec![advertised(&options, known.as_ref(), &sockets.addr)], "h2")?;
        let access = Arc::new(Access::new(guard, rules, options.security.rules_max_age));
        // The failure detector dials without TLS, because it only tests whether a port refuses connections. All other connections
        // are secured.
        let (bare_dial, env) = (env.dial.clone(), Env { dial: secured(&env.dial, &access, tls_only.grpc), ..env });
        let identity = match known {
            // During this check, requests from other nodes to this one wait.
            Some(identity) => joining::check_cluster(&env, &options, identity, &last_members, finds_itself).await?,
            None => {
                let (is_unlisted, port) = (list.as_ref().is_some_and(|list| list.own.is_none()), sockets.grpc.as_mut());
                let meanwhile = async move { if is_unlisted { answer_probes(port, store).await } else { turn_away(port).await } };
                let newcomer = Newcomer { env: &env, bare_dial: &bare_dial, dir: &dir, store, probes: &probes, list, readmitted };
                tokio::select! {
                    settled = newcomer.settle(&mut options, &sockets.addr) => settled?,
                    never = meanwhile => match never {},
                }
            }
        };
        let addr = advertised(&options, Some(&identity), &sockets.addr);
        probes.note("it opens its data, and reads its log");
        let (counting, seed) = (dir.clone(), env.seed);
        let known = options.level_max;
        let counted = env.blocking(move || {
            // Check the directory's cluster level before writing anything, so that a program version that is too old changes
            // nothing.
            let level = level::open(counting.as_ref(), known)?;
            Ok((level, incarnation::next(counting.as_ref(), level, seed)?, incarnation::had_log(counting.as_ref())?))
        });
        let (level, lineage, had_log) = counted.await?.map_err(|error: Error| error)?;
        let level = ClusterLevel::new(level, known);
        let members = identity.members_now(&addr, &options);
        let map = Arc::new(MapCopy::new(members.clone()).with(&last_members));
        let (changed, changes) = watch::channel(0);
        let (ended, connections) = mpsc::channel(failure_detector::ENDS_WAITING_MAX);
        let peers = Arc::new(Peers::new(map.clone(), env.dial.clone(), ended));
        let ground =
            Ground::open(&env, &options, (&identity, &lineage, had_log), &level, dir.clone(), (&map, &peers), changed).await?;
        if !had_log {
            let (store, dir) = (identity.store, dir.clone());
            // A failure is not fatal. The disk may be full now, and the next start tries again.
            if let Err(error) = env.blocking(move || incarnation::note_log(dir.as_ref(), store)).await? {
                tracing::warn!(%error, "it could not be noted that this directory has a log");
            }
        }
        if let Some(shares) = shares {
            ground.engine().cache_budget().set_bytes_max(shares.row_cache_bytes);
            ground.groups.limit_log_cache(shares.log_cache_bytes);
            ground.groups.limit_range_memory(shares.range_bytes);
        }
        ground.groups.report_rules_version(access.adopted.subscribe());
        let tail_bytes = shares.map_or(TAIL_BYTES_MAX, |shares| shares.tail_bytes);
        let metrics = Metrics::new(access.tenants.clone());
        let admission = Arc::new(Admission::new(options.admission.clone()));
        let (zone, dial, exec) = (options.zone.clone(), env.dial.clone(), ground.groups.watched_exec());
        let (audit, audit_rows) = mpsc::channel(audit::WAITING_MAX);
        let parts = Parts {
            identity,
            dir: Arc::downgrade(&dir),
            addr,
            zone,
            version: more.version.unwrap_or(env!("CARGO_PKG_VERSION")),
            lineage,
            level,
            led_within: LED_WITHIN_BEATS * Duration::from_millis(options.raft.heartbeat_ms),
            dial,
            exec,
            map,
            access,
            wall_ms: env.wall_ms.clone(),
            changes: changes.clone(),
            audit,
            admission,
            buffers: shares.map(|shares| Arc::new(Buffers::new(options.admission.write_bytes_max, shares.response_bytes))),
            feeds: Feeds::new(Duration::from_millis(options.history.retention_ms), tail_bytes),
            metrics: metrics.clone(),
            slow_calls: SlowCalls::new(more.slow_call.unwrap_or(SLOW_FROM_DEFAULT)),
            stopping,
            cut: cut.clone(),
        };
        let this = ThisNode::new(parts, ground.groups.clone(), ground.engine());
        let embedded = |number| {
            let options = ClientOptions { seed: Some(env.seed.wrapping_add(number)), ..ClientOptions::default() };
            Client::embedded(this.node(), Arc::new(Local::new(this.clone())), env.dial.clone(), options)
        };
        let (client, for_steps) = (embedded(1), embedded(2));
        this.transactions().client.store(Some(Arc::new(for_steps.clone())));
        let mut running = Running::new(this.clone(), cut, ground);
        until_it_runs.into_iter().for_each(|guard| drop(guard.disarm()));
        probes.hand_over(this.clone());
        let http_addr = http.map(|(serving, addr)| {
            running.tasks.push(serving);
            addr
        });
        running.tasks.push(tokio::spawn(failure_detector::run(this.clone(), bare_dial, connections)));
        running.tasks.push(tokio::spawn(rules::run(this.clone(), peers.clone(), dir.clone(), sockets.exposed())));
        running.tasks.push(tokio::spawn(audit::run(this.clone(), peers.clone(), audit_rows)));
        running.tasks.push(tokio::spawn(level::follow(this.clone(), env.clone(), dir.clone())));
        running.tasks.push(tokio::spawn(map_sync::keep_members(this.clone(), dir.clone(), last_members)));
        running.tasks.push(tokio::spawn(measure::run(this.clone(), env.data_dirs.clone())));
        running.tasks.push(tokio::spawn(disk_space::run(this.clone(), dir.clone(), options.snapshots.disk_reserve_bytes)));
        running.tasks.push(tokio::spawn(namespaces::run(this.clone(), env.data_dirs.measuring(), options.balance)));
        running.tasks.push(tokio::spawn(watchdog::run(this.clone(), dir.clone(), finds_itself)));
        running.tasks.push(tokio::spawn(readmission::run(this.clone(), dir.clone())));
        running.tasks.push(tokio::spawn(map_sync::run(this.clone())));
        running.tasks.push(tokio::spawn(map_sync::inform(this.clone(), [client.clone(), for_steps])));
        running.tasks.push(tokio::spawn(ping::run(this.clone(), peers.clone())));
        running.tasks.push(tokio::spawn(membership::run(this.clone(), peers.clone(), changes.clone())));
        running.tasks.push(tokio::spawn(checks::run(this.clone(), check_period)));
        // Tasks are running now, so any failure from here on must stop them.
        let etcd_addr = sockets.etcd.first().map(|(_, addr)| addr.clone());
        let (cuts, inherits_cuts) = (options.cuts(), more.inherits_cuts);
        let plan = bootstrap::Plan { members, cuts, inherits_cuts, replicas: options.replicas, is_list_plain };
        let snapshots = more.etcd_snapshots;
        let starting =
            Starting { env: &env, this: &this, client: &client, metrics, peers, options: &options, plan, dir, snapshots };
        match starting.run(sockets, changes, &mut running).await {
            Ok(addr) => {
                tracing::info!(node = %this.node(), cluster = %this.identity().cluster, %addr, "the node has started");
                Ok(Self { addr, http_addr, probes, etcd_addr, running: Mutex::new(Some(running)), this, client })
            }
            Err(error) => {
                let _ = running.abandon().await;
                Err(error)
            }
        }
    }

    /// Waits until the node has received its replicas and they have caught up with their leaders. For a new node, that
    /// includes copying their data. Afterwards, only a fault on the node itself makes it unready. On timeout, it returns
    /// `Unavailable` with what was still missing.
    pub async fn ready(&self, within: Duration) -> Result<(), Error> {
        let waited = timeout(within, async {
            while !self.this.is_ready() {
                sleep(READY_EVERY).await;
            }
        });
        waited.await.map_err(|_| {
            let why = self.this.not_ready().unwrap_or_else(|| "it became ready just now".to_owned());
            let message = format!("{} is not ready after {} ms: {why}", self.id(), within.as_millis());
            Error::new(ErrorKind::Unavailable, message)
        })
    }

    /// Stops the node gracefully. It transfers its leaderships to nodes that can take them immediately, refuses new
    /// requests, briefly lets running ones finish, and releases the data directory.
    ///
    /// Usually takes well under two seconds, and under fifteen if the disk hangs. In that case the directory is
    /// released once the disk responds. Idempotent, and runs to completion even if the caller stops waiting.
    pub async fn stop(&self) {
        let Some(running) = self.running.lock().take() else { return };
        if running.stop().await.is_ok() {
            tracing::info!(node = %self.id(), "the node has stopped");
        }
    }
}

/// Access to a running node.
impl Node {
    /// Returns an in-process client. It reaches this node by function calls and other nodes over the network. After this
    /// node has stopped, the client continues with the other nodes. If none of them serves, its calls fail quickly with
    /// `ErrorKind::Stopped`.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns the address on which the node listens for gRPC, with the port that was actually bound. The port is 0 if the
    /// node has no network.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// Returns the address on which the node serves `/metrics`, `/livez` and `/readyz`, if any.
    pub fn http_addr(&self) -> Option<&str> {
        self.http_addr.as_deref()
    }

    /// Lets `pages` answer the requests for `/` on the HTTP port, from callers that may read `/metrics`. Only the first call has
    /// an effect. The `kontiki` program passes its web console here, so that this crate need not depend on the console.
    #[doc(hidden)]
    pub fn serve_pages(
        &self,
        pages: impl Fn(&::http::Request<()>) -> BoxFuture<'static, ::http::Response<bytes::Bytes>> + Send + Sync + 'static,
    ) {
        let _ = self.probes.pages.set(Box::new(pages));
    }

    /// Returns the address on which the node serves etcd clients, if any. If there are several, returns the first.
    pub fn etcd_addr(&self) -> Option<&str> {
        self.etcd_addr.as_deref()
    }

    /// Returns this node's id in its cluster.
    pub fn id(&self) -> NodeId {
        self.this.node()
    }

    /// The current status of the node.
    pub fn status(&self) -> NodeStatus {
        self.this.now()
    }

    /// Returns what is wrong with the cluster as this node sees it, the most urgent first. `kontiki doctor` prints the same list.
    pub async fn problems(&self) -> Result<Vec<Problem>, Error> {
        self.client.problems().await
    }

    /// Lists a problem of this node's settings that only the `kontiki` program can see.
    #[doc(hidden)]
    pub fn note_problem(&self, problem: Problem) {
        self.this.note_problems("program", [problem.on(self.id())]);
    }

    /// Returns the node's metrics in the Prometheus text format 0.0.4, as `/metrics` serves them. Use it to serve them from
    /// your own HTTP endpoint. It needs no port and checks no permission.
    pub fn metrics(&self) -> String {
        self.this.metrics_text(Form::Text)
    }

    /// Returns a function that sets the metrics of scheduled backups: their interval, and the time of the newest one. It exists
    /// for `kontiki-backup`, on which this crate cannot depend.
    #[doc(hidden)]
    pub fn backup_gauges(&self) -> Arc<dyn Fn(Duration, Option<SystemTime>) + Send + Sync> {
        let gauges = self.this.metrics().backups().clone();
        Arc::new(move |interval: Duration, newest: Option<SystemTime>| gauges.set(interval, newest))
    }

    /// Returns why the node as a whole has failed, if it has. Individual replicas that have stopped are reported by
    /// [`Node::status`].
    pub fn fault(&self) -> Option<String> {
        self.this.fault()
    }

    /// Waits until the data directory is deleted, moved or replaced while the node runs, and returns the reason. The node then no
    /// longer takes part in the cluster, and must be restarted. With an empty directory, it joins as a new node.
    ///
    /// This also returns, with the kind `Unavailable`, if the next start will join the cluster as a new node. In that case, stop
    /// the node and start it again with the same options. That happens when a former member has been
    /// [readmitted](Client::readmit), and when a node without data discovers a cluster that it should join, such as a restored
    /// one.
    ///
    /// It also returns if a copy of the directory runs elsewhere, or if the other members have gone on without this restored node.
    /// The message then explains how to proceed.
    pub async fn lost(&self) -> Error {
        let why = self.this.lost().await;
        Error::new(if self.this.may_start_again() { ErrorKind::Unavailable } else { ErrorKind::Storage }, why)
    }

    /// The replicas, for tools that observe a node from inside its process; `None` once it has stopped. Holding them
    /// keeps the data directory open.
    pub fn groups(&self) -> Option<Arc<Groups>> {
        self.this.groups()
    }

    /// Revokes the certificate keys of nodes that a former cluster had removed. For `restore` and `recover`, whose node is the
    /// only voter.
    #[doc(hidden)]
    pub async fn revoke_node_keys(&self, keys: &BTreeMap<Fingerprint, NodeId>) -> Result<(), Error> {
        if !keys.is_empty() {
            access_change::revoke_keys(&self.this, keys).await?;
        }
        Ok(())
    }

    /// This node as an endpoint, for tests and tools that do their own routing.
    pub fn endpoint(&self) -> Arc<dyn Endpoint> {
        Arc::new(Local::new(self.this.clone()))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(running) = self.running.get_mut().take() {
            drop(running.abandon());
        }
    }
}

/// Builds the TLS acceptor of the HTTP port. The port serves before the data directory is open, so its certificate contains no
/// store id.
fn http_acceptor(env: &Env, options: &NodeOptions, sockets: &Sockets) -> Result<Option<Acceptor>, Error> {
    let addrs = [advertised(options, None, &sockets.addr)].into_iter().chain(options.http_listen.clone()).collect();
    let (guard, members) = (options.security.guard(env, StoreId::default(), addrs, "http/1.1")?, options.node_addrs());
    let acceptor = guard.map(|guard| Acceptor::new(guard, Box::new(move || members.clone()), env.wall_ms.clone()));
    Ok(acceptor.map(|acceptor| Acceptor { is_tls_only: sockets.tls_only.http, ..acceptor }))
}

/// A locked data directory.
struct Opened {
    last_members: Vec<(NodeId, String)>,
    dir: Arc<dyn DataDir>,
    /// The directory's identity, or `None` if it is new.
    known: Option<Identity>,
    store: StoreId,
    rules: Policy,
    readmitted: Option<Readmitted>,
}

/// Opens the data directory. If the node has no configured id (`finds_itself`), the directory's node id is checked later.
async fn open_dir(env: &Env, options: &NodeOptions, finds_itself: bool) -> Result<Opened, Error> {
    let (dirs, options, seed) = (env.data_dirs.clone(), options.clone(), env.seed);
    env.blocking(move || {
        let dir = dirs.open(&options.data_dir)?;
        let readmitted = Readmitted::resume(dir.as_ref())?;
        let any_node = finds_itself.then(|| NodeOptions { node_id: NodeId(1), members: Vec::new(), ..options.clone() });
        let known = Identity::open(dir.as_ref(), any_node.as_ref().unwrap_or(&options))?;
        let store = known.as_ref().map_or_else(|| identity::new_store(dir.as_ref(), seed), |known| Ok(known.store))?;
        let rules = directory::rules::open(dir.as_ref(), known.is_none(), &options)?;
        Ok(Opened { last_members: directory::members::read(dir.as_ref()), dir, known, store, rules, readmitted })
    })
    .await?
}

/// The second half of a start, which starts the loops and services.
struct Starting<'a> {
    #[cfg_attr(not(feature = "etcd"), expect(dead_code, reason = "only the port of etcd makes a guard so late"))]
    env: &'a Env,
    this: &'a ThisNode,
    client: &'a Client,
    metrics: Metrics,
    peers: Arc<Peers>,
    options: &'a NodeOptions,
    plan: bootstrap::Plan,
    dir: Arc<dyn DataDir>,
    #[cfg_attr(not(feature = "etcd"), expect(dead_code, reason = "only the port of etcd serves snapshots"))]
    snapshots: Option<WriteSnapshot>,
}

impl Starting<'_> {
    /// Starts the loops and services, and returns the gRPC address.
    async fn run(self, sockets: Sockets, changes: watch::Receiver<u64>, running: &mut Running) -> Result<String, Error> {
        let Self { this, client, metrics, peers, options, plan, dir, .. } = self;
        this.identity().check_members(options, &this.map_copy().current())?;
        if !options.network && !this.map_copy().others(this.node()).is_empty() {
            return Err(Error::new(
                ErrorKind::Config,
                "the node has no network, but its cluster has other members; give it one with `Node::builder` and `listen`",
            ));
        }
        if let Some(system) = this.replica(PartitionId::SYSTEM) {
            // Read the system partition to adopt its access rules, which may be newer than those in the file ACCESS. A replica
            // that cannot be read is reported below.
            let _ = this.held(&system).await;
        }
        let services = grpc::Services::new(this.clone(), client.clone(), metrics, peers)?;
        for (partition, fault) in running.ground.groups.broken() {
            this.note_broken(partition, Some(fault.to_string()));
        }
        let groups = running.ground.groups.clone();
        let was_moved_away = this.blocking(move || groups.was_removed(PartitionId::SYSTEM)).await.flatten();
        let was_moved_away = was_moved_away.map_err(|fault| Error::new(ErrorKind::Storage, fault.to_string()))?;
        let has_system = this.replica(PartitionId::SYSTEM).is_some() || this.is_broken(PartitionId::SYSTEM);
        let opens_system = !this.identity().joined && !was_moved_away && !has_system;
        for group in this.replicas() {
            replica::wake(this, &group);
        }
        let (tasks, cut) = (&mut running.tasks, &running.cut);
        let own = Arc::new(Local::new(this.clone()));
        tasks.extend([
            tokio::spawn(bootstrap::run(this.clone(), dir, plan, opens_system)),
            tokio::spawn(reconcile::run(this.clone(), changes)),
            tokio::spawn(disk_recovery::run(this.clone())),
            tokio::spawn(readiness::run(this.clone(), options.balance)),
            tokio::spawn(announce::run(this.clone())),
            tokio::spawn(restored::invite(this.clone(), options.members.clone(), options.node_id)),
            tokio::spawn(rivals::watch(this.clone(), address_discovery::configured_addrs(options))),
            tokio::spawn(this.clone().survey_for_scrapes()),
            tokio::spawn(unfit::run(this.clone())),
            tokio::spawn(resolver::run(this.clone())),
            tokio::spawn(crate::leases::expiry_loop::run(this.clone())),
            tokio::spawn(address_discovery::run(this.clone(), address_discovery::configured_addrs(options))),
            tokio::spawn(placement::run(this.clone(), own, client.clone(), options.balance, options.dead_after)),
        ]);
        let places = sockets.descriptors_max / GRPC_SHARE / (1 + u64::from(!sockets.etcd.is_empty()));
        #[cfg(feature = "etcd")]
        if !sockets.etcd.is_empty() {
            tasks.push(tokio::spawn(super::etcd::start(
                self.env,
                options,
                this,
                client,
                self.snapshots,
                (sockets.etcd, places),
            )?));
        }
        let acceptor = acceptor(this.access().guard.clone(), this, options);
        let acceptor = acceptor.map(|acceptor| Acceptor { is_tls_only: sockets.tls_only.grpc, ..acceptor });
        let incoming = Incoming::new(sockets.grpc, acceptor, places, cut.clone());
        tasks.push(tokio::spawn(grpc::report_health(this.clone(), services.health(), HEALTH_EVERY)));
        tasks.push(tokio::spawn(services.serve(incoming, this.stopping().clone())));
        Ok(sockets.addr)
    }
}
