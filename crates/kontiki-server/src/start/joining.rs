//! Makes a new data directory part of a cluster, either as a founding member of a new cluster or as a new node of an
//! existing one.
//!
//! ```text
//!   --join            send a join request to the listed nodes, until one responds
//!   --members         ask the other members first: is there a cluster in which this id belongs to another store?
//!                       yes: this disk was wiped ── join as a new node; the old id is removed
//!                       no:  join a restored cluster if one of them has it, otherwise create the cluster with them
//!   neither           create a single-node cluster
//! ```
//!
//! A wiped node must not return under its old id, because it has forgotten votes and entries that it acknowledged.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{join_all, ready};
use futures::stream::FuturesUnordered;
use kontiki_client::{ClientOptions, ClusterChange, Endpoint, Join, Joined};
use kontiki_types::{CallError, Denial, Error, ErrorKind, NodeId, NodeState, StoreId};
use tokio::time::{Instant, sleep};

use crate::base::env::{DataDir, Env};
use crate::base::options::{DEFAULT_CLUSTER_NAME, NodeOptions};
use crate::base::remote::remote;
use crate::cluster::restored;
use crate::cluster::rivals::{self, Rival};
use crate::directory::cluster_ids::{cluster_id, may_be_same};
use crate::directory::identity::Identity;
use crate::services::http::Probes;

/// How long a node keeps trying to join. The cluster may be starting too, or holding an election.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between rounds over all addresses.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// How long to wait for other members to report whether they know this node. They may be busy or briefly paused. A member
/// that is down or about to start refuses the connection immediately, and one whose machine is off costs this delay once.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);
/// The shorter timeout that applies when a node with an existing data directory only verifies its cluster.
const MOMENT: Duration = Duration::from_secs(1);

/// Gives a new directory its identity. `addr` is the address at which this node will be reached. Progress is reported to
/// `probes`.
pub(crate) async fn settle(
    env: &Env,
    options: &NodeOptions,
    dir: &Arc<dyn DataDir>,
    addr: &str,
    store: StoreId,
    probes: &Probes,
) -> Result<Identity, Error> {
    let identity = match place(env, options, dir, addr, store, probes).await? {
        Some((joined, former)) => {
            tracing::info!(node = %joined.node, cluster = %joined.cluster, %addr, "this node has joined the cluster");
            Identity::member(joined, store, former)
        }
        None => Identity::founder(options, store, env.seed),
    };
    let (of, keep) = (dir.clone(), identity.clone());
    env.blocking(move || keep.keep(of.as_ref())).await??;
    Ok(identity)
}

/// Checks, for a directory that already has an identity, that the addresses in `join` and `members` belong to its cluster.
/// Otherwise the node would silently continue in its old cluster, or alone. A member that does not respond quickly is
/// assumed to belong to this cluster.
pub(crate) async fn check_cluster(env: &Env, options: &NodeOptions, identity: Identity) -> Result<Identity, Error> {
    let others = options.members.iter().filter(|member| member.0 != options.node_id && !identity.members.contains(member));
    // An empty member that has yet to join a restored cluster may be waiting to create a new one. It gives up once this node
    // serves, so ignore it.
    let ignores_empty = restored::began_alone(identity.cluster) && !options.members.is_empty();
    let asked = others.map(|(_, addr)| addr).chain(&options.join).map(|addr| async move {
        let member = remote(&env.dial, addr, None, &ClientOptions::default()).ok()?;
        let status = member.status(MOMENT).await.ok().filter(|status| !(ignores_empty && status.partitions.is_empty()))?;
        (!may_be_same(status.cluster, identity.cluster)).then_some((addr, status.cluster))
    });
    let mut foreign = None;
    for (addr, other) in join_all(asked).await.into_iter().flatten() {
        let own = restored::addr_of(&options.members, options.node_id);
        match if identity.is_restored() { rivals::rival_at(&env.dial, addr, own).await } else { None } {
            Some(Rival::Empty) => {}
            Some(Rival::Written) => return Err(Error::new(ErrorKind::Storage, rivals::written_at(addr))),
            None => foreign = foreign.or(Some((addr, other))),
        }
    }
    let Some((addr, other)) = foreign else { return Ok(identity) };
    let (path, own, node) = (options.data_dir.display(), identity.cluster, identity.node);
    let message = format!(
        "data directory {path} belongs to {node} of the cluster {own}, and {addr}, which the options name, is of the cluster {other}; give an empty directory \
         to join that one, or correct the address"
    );
    Err(Error::new(ErrorKind::Storage, message))
}

/// Joins an existing cluster, if there is one. Returns the cluster's response and this node's former id, if any.
async fn place(
    env: &Env,
    options: &NodeOptions,
    dir: &Arc<dyn DataDir>,
    addr: &str,
    store: StoreId,
    probes: &Probes,
) -> Result<Option<(Joined, Option<NodeId>)>, Error> {
    let (zone, cluster_name) = (options.zone.clone(), options.cluster_name.clone());
    let join = Join { addr: addr.to_owned(), store, zone, cluster_name, former: None, level: options.level_max };
    if !options.join.is_empty() {
        return Ok(Some((ask(env, &options.join, join, probes).await?, None)));
    }
    let join = Join { cluster_name: options.new_cluster_name().to_owned(), ..join };
    let others = options.members.iter().filter(|(id, _)| *id != options.node_id);
    let others: Vec<String> = others.map(|(_, addr)| addr.clone()).collect();
    probes.note("it asks the other members whether there is a cluster already");
    if !knows_another_disk(env, options, &others).await {
        return join_restored(env, options, dir, &others, join, probes).await;
    }
    let former = Some(options.node_id);
    tracing::warn!(
        node = %options.node_id,
        "the data directory is empty, but the cluster knows this node with another disk: it joins as a new node, and the old one is removed"
    );
    Ok(Some((ask(env, &others, Join { former, ..join }, probes).await?, former)))
}

/// Joins the restored cluster that one of the `others` is in, if there is one.
async fn join_restored(
    env: &Env,
    options: &NodeOptions,
    dir: &Arc<dyn DataDir>,
    others: &[String],
    join: Join,
    probes: &Probes,
) -> Result<Option<(Joined, Option<NodeId>)>, Error> {
    let own = restored::addr_of(&options.members, options.node_id);
    let Some((mut at, mut map)) = restored::find(&env.dial, &join.cluster_name, own, others).await else { return Ok(None) };
    let dir = dir.clone();
    env.blocking(move || restored::note_seen(dir.as_ref())).await??;
    let is_own = |addr: &String| *addr == join.addr || options.members.contains(&(options.node_id, addr.clone()));
    let until = Instant::now() + JOIN_TIMEOUT;
    while !map.nodes.iter().any(|node| is_own(&node.addr)) {
        probes.note(format!("it waits for the cluster at {at} to expect this node"));
        if Instant::now() > until {
            let message = format!(
                "the member at {at} is in a cluster already, which expects no node at {}, so no new cluster is created; if it was \
                 restored, start it with the same members, or start this node with `join`; otherwise empty its data directory",
                join.addr
            );
            return Err(Error::new(ErrorKind::Config, message));
        }
        sleep(RETRY_AFTER).await;
        (at, map) = restored::find(&env.dial, &join.cluster_name, own, others).await.unwrap_or((at, map));
    }
    // The address identifies the member that this node replaces. The id in this node's options may belong to a different node in
    // the restored cluster.
    let joined = ask(env, &[at], join, probes).await?;
    let former = Some(options.node_id).filter(|former| *former != joined.node);
    Ok(Some((joined, former)))
}

/// Returns whether another member of this cluster has a map in which this node's id is unavailable: the id is already registered
/// with a data directory, is no longer active, or is not listed.
async fn knows_another_disk(env: &Env, options: &NodeOptions, others: &[String]) -> bool {
    let cluster = cluster_id(options.new_cluster_name(), &options.members);
    let patient =
        ClientOptions { connect_timeout: MEMBERS_TIMEOUT, keep_alive_timeout: MEMBERS_TIMEOUT, ..ClientOptions::default() };
    let asked: FuturesUnordered<_> = others
        .iter()
        .map(async |addr| {
            let Ok(member) = remote(&env.dial, addr, None, &patient) else { return false };
            let Ok(status) = member.status(MEMBERS_TIMEOUT).await else { return false };
            let Ok(map) = member.map(MEMBERS_TIMEOUT).await else { return false };
            let entry = map.node(options.node_id);
            let taken = entry.is_none_or(|entry| entry.store.is_some() || entry.state != NodeState::Active);
            may_be_same(status.cluster, cluster) && !map.partitions.is_empty() && taken
        })
        .collect();
    asked.any(ready).await
}

/// Requests to join until some node responds. If `join` has no cluster name, the name of the first node that responds is
/// used.
async fn ask(env: &Env, addrs: &[String], mut join: Join, probes: &Probes) -> Result<Joined, Error> {
    let until = Instant::now() + JOIN_TIMEOUT;
    let mut last = String::new();
    loop {
        probes.note(format!("it waits to join the cluster at {}; {last}", addrs.join(", ")));
        let mut untrusted = 0;
        for addr in addrs {
            let node = remote(&env.dial, addr, None, &ClientOptions::default()).map_err(Error::from)?;
            let asked = async {
                if join.cluster_name.is_empty() {
                    let told = node.status(ATTEMPT_TIMEOUT).await?.cluster_name;
                    // A node that runs the first version of Kontiki does not report the cluster's name.
                    join.cluster_name = if told.is_empty() { DEFAULT_CLUSTER_NAME.to_owned() } else { told };
                }
                node.change_cluster_anywhere(ClusterChange::Join(join.clone()), ATTEMPT_TIMEOUT).await
            };
            match asked.await {
                Ok(Some(joined)) => return Ok(joined),
                Ok(None) => last = format!("{addr} answered without a node id"),
                Err(CallError::Denied(denied)) if denied.reason == Denial::UntrustedNode => {
                    (untrusted, last) = (untrusted + 1, denied.message);
                    if untrusted == addrs.len() {
                        return Err(Error::new(ErrorKind::Config, format!("this node cannot join: {last}")));
                    }
                }
                Err(reject @ (CallError::Reject(_) | CallError::Denied(_))) => {
                    let message = format!("{addr} refuses this node: {reject}");
                    return Err(Error::with_source(ErrorKind::Config, message, reject));
                }
                Err(error) => {
                    let why = error.to_string();
                    if why != last {
                        tracing::info!(%addr, %why, "this node has not joined yet; retrying");
                    }
                    last = why;
                }
            }
        }
        if Instant::now() > until {
            let (asked, within) = (addrs.join(", "), JOIN_TIMEOUT.as_secs());
            return Err(Error::new(
                ErrorKind::Unavailable,
                format!("this node could not join within {within} s; it asked {asked}: {last}; is the cluster running there?"),
            ));
        }
        sleep(RETRY_AFTER).await;
    }
}
