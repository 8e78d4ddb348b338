//! The list of a node's background loops. Each runs until the node stops, or until its work is
//! done. One that panics is listed as a problem under its name.
//!
//! A loop takes the owners that it uses (`state`), singly or in a struct of its own. These take the
//! whole bundle, `this`:
//!
//! - Placement, reconciling, namespaces, replica checks, unfit replicas, founding, dormancy, and
//!   second clusters use most of the node.
//! - The audit log and the invitations after a restore write audit rows, with the code that serves
//!   administrative calls.
//! - The search for members that are too old asks for statuses, with the code that changes the
//!   members.
//! - Access rules, pings, and the measurements of partitions and disk space use six owners or more.
//!   The last three also use `fitness` or `meters`, which the bundle holds inline for the sake of
//!   gets and puts.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_client::Client;
use kontiki_client::rpc::Endpoint;
use kontiki_placement::LeaderPolicy;
use kontiki_types::NodeId;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::base::options::NodeOptions;
use crate::cluster::access::exposure::Exposure;
use crate::cluster::access::rules;
use crate::cluster::identity::{bootstrap, founding, own_address, restored, rivals};
use crate::cluster::members::readmission::Readmission;
use crate::cluster::members::{floor, level};
use crate::cluster::namespaces;
use crate::cluster::peers::map_sync::Fetcher;
use crate::cluster::peers::{
    address_discovery, announce, failure_detector, link_probe, map_sync, ping,
};
use crate::cluster::placement::readiness::Readiness;
use crate::cluster::placement::{driver, measure};
use crate::cluster::replicas::{
    checks, disk_recovery, disk_space, membership, progress, reconcile, unfit,
};
use crate::cluster::system::audit;
use crate::leases::expiry_loop::{self, Expiry};
use crate::local::Local;
use crate::start::site::{Member, Settings};
use crate::start::{dormancy, watchdog};
use crate::state::this_node::{Parts, ThisNode};
use crate::transport::Peers;
use crate::txn::resolver::{self, Resolver};

/// Builds a loop's struct from clones of the owners that have the names of its fields.
macro_rules! owners {
    ($this:ident, $name:ident { $($owner:ident),* }) => {
        $name { $($owner: $this.$owner.clone()),* }
    };
}

/// The entries that wait to be written to the audit log.
pub(super) type AuditRows = mpsc::Receiver<(String, String)>;

/// The in-process clients of a node.
pub(super) struct Clients {
    /// The application's client. A client opens its connections on its callers' runtime, so a node
    /// that has its own threads never calls this one.
    pub(super) host: Client,
    /// The endpoint through which `host` calls this node.
    pub(super) endpoint: Arc<dyn Endpoint>,
    /// Routes the calls that arrive without a route, and the steps of placement.
    pub(super) services: Client,
    /// Sends the steps of transactions, and polls the other nodes.
    pub(super) steps: Client,
}

/// The parts of a node that its loops use.
pub(super) struct Loops<'a> {
    pub(super) this: &'a ThisNode,
    pub(super) clients: &'a Clients,
    pub(super) settings: &'a Settings,
    pub(super) member: &'a Member,
    pub(super) transport: &'a Arc<Peers>,
}

impl Loops<'_> {
    /// Starts a loop that is dropped when the node begins to stop. A loop that watches for that
    /// itself takes `loops.spawn`.
    fn spawn(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        self.this.loops.spawn(
            name,
            self.this.stopping.clone().run_until_cancelled_owned(work.boxed()).map(drop),
        )
    }

    /// Holds a loop back until the cluster has reached the floor.
    fn after_floor(
        &self,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        let (own, stopping, work) =
            (self.this.own.clone(), self.this.stopping.clone(), work.boxed());
        Box::pin(async move {
            if stopping.run_until_cancelled(own.floor_reached()).await.is_some() {
                work.await;
            }
        })
    }

    /// Starts the loops that look after this node and follow its peers.
    pub(super) fn of_the_node(
        &self,
        ended: mpsc::Receiver<NodeId>,
        audit_rows: AuditRows,
        exposure: Exposure,
    ) -> Vec<JoinHandle<()>> {
        let Self { this, clients, settings, member, transport } = *self;
        let Parts {
            own,
            standing,
            map,
            network,
            disk,
            replicas,
            system,
            peers,
            loops,
            dormancy,
            stopping,
            ..
        } = &**this;
        let env = &settings.env;
        let options = &settings.options;
        let dir = &member.dir;
        let all_clients =
            || [clients.host.clone(), clients.services.clone(), clients.steps.clone()];
        let of_callers = [clients.host.clone(), clients.services.clone()];

        let fetcher = owners!(this, Fetcher { own, map, network, peers, problems, dormancy });
        let readmission = owners!(this, Readmission { own, standing, map, network, disk });
        let changer = membership::Changer {
            own: own.clone(),
            map: map.clone(),
            network: network.clone(),
            transport: transport.clone(),
            dormancy: dormancy.clone(),
        };

        vec![
            self.spawn(
                "detecting failed peers",
                failure_detector::run(map.clone(), network.clone(), replicas.clone(), ended),
            ),
            self.spawn(
                "following the access rules",
                rules::run(this.clone(), transport.clone(), dir.clone(), exposure),
            ),
            self.spawn(
                "writing the audit log",
                audit::run(this.clone(), transport.clone(), audit_rows),
            ),
            loops.spawn(
                "following the cluster level",
                level::follow(own.clone(), standing.clone(), map.clone(), env.clone(), dir.clone()),
            ),
            self.spawn(
                "looking for members that are too old",
                floor::stop_beside_old_members(this.clone()),
            ),
            loops.spawn(
                "storing the members' addresses",
                self.after_floor(map_sync::keep_members(
                    own.clone(),
                    standing.clone(),
                    map.clone(),
                    disk.clone(),
                    member.last_members.clone(),
                )),
            ),
            loops.spawn("measuring partitions", measure::run(this.clone(), env.data_dirs.clone())),
            self.spawn(
                "measuring disk space",
                disk_space::run(this.clone(), dir.clone(), options.disk_reserve),
            ),
            self.spawn(
                "maintaining namespaces",
                self.after_floor(namespaces::run(this.clone(), env.data_dirs.measuring())),
            ),
            loops.spawn(
                "watching the data directory",
                watchdog::run(
                    own.clone(),
                    standing.clone(),
                    map.clone(),
                    disk.clone(),
                    dir.clone(),
                    settings.finds_itself,
                ),
            ),
            self.spawn("awaiting readmission", readmission.run(dir.clone(), member.rejoins)),
            loops.spawn(
                "verifying this node's address",
                own_address::run(
                    own.clone(),
                    standing.clone(),
                    map.clone(),
                    network.clone(),
                    of_callers,
                ),
            ),
            self.spawn("fetching the map", map_sync::run(fetcher, replicas.clone())),
            self.spawn("notifying clients of splits", map_sync::inform(map.clone(), all_clients())),
            self.spawn(
                "pinging peers",
                ping::run(
                    this.clone(),
                    transport.clone(),
                    Duration::from_millis(options.raft.election_max_ms),
                ),
            ),
            self.spawn(
                "probing suspect links",
                link_probe::run(
                    peers.clone(),
                    own.clone(),
                    network.clone(),
                    transport.clone(),
                    dormancy.clone(),
                ),
            ),
            self.spawn(
                "notifying clients of leaders",
                map_sync::inform_of_leaders(replicas.clone(), all_clients()),
            ),
            loops.spawn(
                "changing the members of partitions",
                membership::run(changer, replicas.clone(), stopping.clone(), system.changes()),
            ),
            self.spawn("replica checks", checks::run(this.clone(), settings.check_period)),
        ]
    }

    /// Starts the loops that create and change the cluster. The options must have been checked
    /// against the stored cluster.
    pub(super) fn of_the_cluster(&self, opens_system: bool) -> Vec<JoinHandle<()>> {
        let Self { this, clients, settings, member, .. } = *self;
        let options = &settings.options;
        let Parts {
            own,
            standing,
            map,
            network,
            replicas,
            access,
            problems,
            loops,
            dormancy,
            stopping,
            aborting,
            ..
        } = &**this;
        let local = Arc::new(Local::new(this.clone()));
        let dirs = &settings.env.data_dirs;
        let spreads_leaders =
            settings.options.spreads_leaders.unwrap_or_else(|| dirs.spreads_leaders());
        let policy = LeaderPolicy::new(
            spreads_leaders,
            settings.options.leader_zone.clone(),
            dirs.measuring(),
        );

        let plan = bootstrap::Plan {
            members: member.identity.members_now(&member.addr, options),
            split_keys: options.cuts(),
            inherits_split_keys: settings.options.inherits_split_keys,
            replicas: options.replicas,
            gathers_leaders: options.balance && !spreads_leaders,
            terms: founding::Terms {
                is_list_plain: settings.is_list_plain,
                cluster_name: options.cluster_name.clone(),
                listens_for: listens_for(options),
            },
        };
        let has_port =
            options.listens() || options.etcd.listen.is_some() || options.http_listen.is_some();
        let configured = || address_discovery::configured_addrs(options);

        let fetcher = owners!(this, Fetcher { own, map, network, peers, problems, dormancy });
        let readiness = owners!(this, Readiness { own, map, network, replicas, system });
        let resolver =
            owners!(this, Resolver { replicas, network, transactions, metrics, dormancy });
        let expiry = owners!(this, Expiry { map, network, disk, metrics, dormancy });

        vec![
            loops.spawn(
                "creating the cluster",
                bootstrap::run(this.clone(), member.dir.clone(), plan, opens_system),
            ),
            loops.spawn("opening and deleting replicas", reconcile::run(this.clone())),
            loops.spawn(
                "recovering from disk faults",
                disk_recovery::run(
                    replicas.clone(),
                    standing.clone(),
                    access.clone(),
                    dormancy.clone(),
                    aborting.clone(),
                ),
            ),
            self.spawn("deciding readiness", readiness.run(standing.clone(), options.balance)),
            self.spawn(
                "announcing this node's address",
                announce::run(own.clone(), standing.clone(), map.clone(), network.clone()),
            ),
            self.spawn(
                "inviting members after a restore",
                restored::invite(this.clone(), options.members.clone(), options.node_id),
            ),
            self.spawn("detecting second clusters", rivals::watch(this.clone(), configured())),
            self.spawn(
                "listing problems for the metrics",
                problems.clone().survey_for_scrapes(network.clone()),
            ),
            self.spawn("replacing unfit replicas", self.after_floor(unfit::run(this.clone()))),
            self.spawn(
                "detecting stalled writes",
                progress::run(replicas.clone(), problems.clone(), dormancy.clone()),
            ),
            loops.spawn(
                "resolving abandoned transactions",
                self.after_floor(resolver::run(resolver, stopping.clone())),
            ),
            loops.spawn(
                "expiring leases and keys",
                self.after_floor(expiry_loop::run(expiry, replicas.clone(), stopping.clone())),
            ),
            self.spawn("deciding dormancy", dormancy::run(this.clone(), configured())),
            self.spawn("finding moved members", address_discovery::run(fetcher, configured())),
            self.spawn(
                "placement",
                driver::run(
                    this.clone(),
                    local,
                    clients.services.clone(),
                    options.balance,
                    options.dead_after,
                    has_port,
                    policy,
                ),
            ),
        ]
    }
}

/// Returns how long a new node listens for the pings of an existing cluster. Only a node that can
/// ask no other member waits for them, and only on a fixed port, because no cluster knows any
/// other.
fn listens_for(options: &NodeOptions) -> Duration {
    let has_fixed_port = !options.listen.is_empty() && !options.listen.ends_with(":0");
    if has_fixed_port && options.members.len() <= 1 {
        ping::arrives_within(Duration::from_millis(options.raft.election_max_ms))
    } else {
        Duration::ZERO
    }
}
