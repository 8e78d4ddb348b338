//! The list of a node's background loops. Each runs until the node stops, or until its work is done.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::{Client, Endpoint};
use kontiki_placement::LeaderPolicy;
use kontiki_types::NodeId;
use tokio::spawn;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::cluster::access::rules;
use crate::cluster::identity::{bootstrap, own_address, restored, rivals};
use crate::cluster::members::{level, readmission};
use crate::cluster::namespaces;
use crate::cluster::peers::{address_discovery, announce, failure_detector, map_sync, ping};
use crate::cluster::placement::{driver, measure, readiness};
use crate::cluster::replicas::{checks, disk_recovery, disk_space, membership, progress, reconcile, unfit};
use crate::cluster::system::audit;
use crate::leases::expiry_loop;
use crate::local::Local;
use crate::start::site::{Member, Settings};
use crate::start::watchdog;
use crate::state::map::MapCopy;
use crate::state::this_node::ThisNode;
use crate::transport::Peers;
use crate::txn::resolver;

/// The entries that wait to be written to the audit log.
pub(super) type AuditRows = mpsc::Receiver<(String, String)>;

/// What connects a node to its cluster.
pub(super) struct Links {
    pub(super) map: Arc<MapCopy>,
    pub(super) peers: Arc<Peers>,
    /// Counts the changes of the map and of descriptors that the node's replicas have applied.
    pub(super) changes: watch::Receiver<u64>,
}

/// The in-process clients of a node.
pub(super) struct Clients {
    /// The application's client. A client opens its connections on its callers' runtime, so a node that has its own threads never
    /// calls this one.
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
    pub(super) links: &'a Links,
}

impl Loops<'_> {
    /// Starts the loops that look after this node and follow its peers. `exposed` is the node's address, if other machines can
    /// reach it.
    pub(super) fn of_the_node(
        &self,
        ended: mpsc::Receiver<NodeId>,
        audit_rows: AuditRows,
        exposed: Option<String>,
    ) -> Vec<JoinHandle<()>> {
        let Self { this, clients, settings, member, links: Links { peers, changes, .. } } = *self;
        let env = &settings.env;
        let options = &settings.options;
        let dir = &member.dir;
        vec![
            spawn(failure_detector::run(this.clone(), member.bare_dial.clone(), ended)),
            spawn(rules::run(this.clone(), peers.clone(), dir.clone(), exposed)),
            spawn(audit::run(this.clone(), peers.clone(), audit_rows)),
            spawn(level::follow(this.clone(), env.clone(), dir.clone())),
            spawn(map_sync::keep_members(this.clone(), dir.clone(), member.last_members.clone())),
            spawn(measure::run(this.clone(), env.data_dirs.clone())),
            spawn(disk_space::run(this.clone(), dir.clone(), settings.more.explicit.disk_reserve_bytes(options))),
            spawn(namespaces::run(this.clone(), env.data_dirs.measuring(), options.balance)),
            spawn(watchdog::run(this.clone(), dir.clone(), settings.finds_itself)),
            spawn(readmission::run(this.clone(), dir.clone())),
            spawn(own_address::run(this.clone(), [clients.host.clone(), clients.services.clone()])),
            spawn(map_sync::run(this.clone())),
            spawn(map_sync::inform(this.clone(), [clients.host.clone(), clients.services.clone(), clients.steps.clone()])),
            spawn(ping::run(this.clone(), peers.clone(), Duration::from_millis(options.raft.election_max_ms))),
            spawn(map_sync::inform_of_leaders(
                this.clone(),
                [clients.host.clone(), clients.services.clone(), clients.steps.clone()],
            )),
            spawn(membership::run(this.clone(), peers.clone(), changes.clone())),
            spawn(checks::run(this.clone(), settings.check_period)),
        ]
    }

    /// Starts the loops that create and change the cluster. The options must have been checked against the stored cluster.
    pub(super) fn of_the_cluster(&self, opens_system: bool) -> Vec<JoinHandle<()>> {
        let Self { this, clients, settings, member, links } = *self;
        let options = &settings.options;
        let own = Arc::new(Local::new(this.clone()));
        let dirs = &settings.env.data_dirs;
        let spreads_leaders = settings.more.spreads_leaders.unwrap_or_else(|| dirs.spreads_leaders());
        let policy = LeaderPolicy::new(spreads_leaders, settings.more.leader_zone.clone(), dirs.measuring());

        let plan = bootstrap::Plan {
            members: member.identity.members_now(&member.addr, options),
            split_keys: options.cuts(),
            inherits_split_keys: settings.more.inherits_split_keys,
            replicas: options.replicas,
            gathers_leaders: options.balance && !spreads_leaders,
            is_list_plain: settings.is_list_plain,
        };

        vec![
            spawn(bootstrap::run(this.clone(), member.dir.clone(), plan, opens_system)),
            spawn(reconcile::run(this.clone(), links.changes.clone())),
            spawn(disk_recovery::run(this.clone())),
            spawn(readiness::run(this.clone(), options.balance)),
            spawn(announce::run(this.clone())),
            spawn(restored::invite(this.clone(), options.members.clone(), options.node_id)),
            spawn(rivals::watch(this.clone(), address_discovery::configured_addrs(options))),
            spawn(this.clone().survey_for_scrapes()),
            spawn(unfit::run(this.clone())),
            spawn(progress::run(this.clone())),
            spawn(resolver::run(this.clone())),
            spawn(expiry_loop::run(this.clone())),
            spawn(address_discovery::run(this.clone(), address_discovery::configured_addrs(options))),
            spawn(driver::run(this.clone(), own, clients.services.clone(), options.balance, options.dead_after, policy)),
        ]
    }
}
