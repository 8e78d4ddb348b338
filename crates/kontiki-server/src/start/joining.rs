//! Makes a new data directory part of a cluster, either as a founding member of a new cluster or as
//! a new node of an existing one.
//!
//! ```text
//!   --join            send a join request to the listed nodes, until one responds
//!   --members         ask the other members, and join their cluster or create one with them
//!                     (`belonging`) if this node is not listed (`member_list`), send them a join
//!                     request
//!   neither           create a single-node cluster, unless another one pings this address
//!                     (`founding`)
//!   after readmission send a join request to the members that it knew, whatever the options say
//! ```
//!
//! A wiped node must not return under its old id, because it has forgotten votes and entries that
//! it acknowledged.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_client::dial::rotated;
use kontiki_client::rpc::request::{GetMap, GetStatus};
use kontiki_client::rpc::{ClusterChange, EndpointExt as _, Join, Joined, Remote};
use kontiki_client::{ClientOptions, Dial};
use kontiki_types::{
    CallError, ClusterId, Denial, Error, ErrorKind, Level, NodeId, NodeState, Reject, StoreId,
    address,
};
use tokio::time::{Instant, sleep};

use crate::base::env::{DataDir, Env};
use crate::base::options::{NodeOptions, config};
use crate::base::remote::remote;
use crate::cluster::identity::belonging::{
    self, Answer, Applicant, Decision, Holding, Unopened, ask_all, decide,
};
use crate::cluster::identity::restored;
use crate::cluster::members::{floor, readmission};
use crate::directory::cluster_ids::{began_alone, cluster_id, is_derived};
use crate::directory::identity::Identity;
use crate::directory::readmitted::Readmitted;
use crate::services::http::Probes;
use crate::start::member_list::{MemberList, advertised};
use crate::start::own_port::Prober;

/// How long a node keeps trying to join. The cluster may be starting too, or holding an election.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between rounds over all addresses.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// The pause between rounds of join requests once a node has waited a long time, or while it waits
/// for an operator.
const RETRY_SLOWLY_AFTER: Duration = Duration::from_secs(1);
/// The interval at which an unlisted node checks again whether a listed address leads to it.
const PROBE_EVERY: Duration = Duration::from_secs(3);
/// How long to wait for other members to report whether they know this node. They may be busy or
/// briefly paused. A member that is down or about to start refuses the connection immediately, and
/// one whose machine is off costs this delay once.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a restored node that was given the member list may take to reserve the other members'
/// ids.
const RESERVED_WITHIN: Duration = Duration::from_secs(5);
/// The shorter timeout that applies when a node with an existing data directory only verifies its
/// cluster.
const MOMENT: Duration = Duration::from_secs(1);
/// The number of different failures of join requests that a node remembers having logged.
const LOGGED_MAX: usize = 256;

/// A node with a new directory.
pub(super) struct Newcomer<'a> {
    pub(super) env: &'a Env,
    /// A dialer that connects without TLS.
    pub(super) bare_dial: &'a Arc<dyn Dial>,
    pub(super) dir: &'a Arc<dyn DataDir>,
    pub(super) store: StoreId,
    /// Reports the node's progress to its readiness probes.
    pub(super) probes: &'a Probes,
    /// The list of members, if the node was given no id.
    pub(super) list: Option<MemberList>,
    pub(super) readmitted: Option<Readmitted>,
}

impl Newcomer<'_> {
    /// Gives the directory its identity. If the node finds its address in the list of members only
    /// at this point, `options` are rewritten.
    pub(super) async fn settle(
        mut self,
        options: &mut NodeOptions,
        listening: &str,
    ) -> Result<Identity, Error> {
        let placed = match self.join_unlisted(options, listening).await? {
            Some(joined) => Some((joined, None)),
            None => self.place(options, self.request(options, listening)).await?,
        };
        let identity = match placed {
            Some((joined, former)) => {
                let addr = advertised(options, None, listening);
                tracing::info!(
                    node = %joined.node,
                    cluster = %joined.cluster,
                    %addr,
                    "this node has joined the cluster"
                );
                Identity::member(joined, self.store, former)
            }
            None => Identity::founder(options, self.store, self.env.seed),
        };
        let dir = self.dir.clone();
        let kept = identity.clone();
        let was_readmitted = self.readmitted.is_some();
        let keep = move || {
            kept.keep(dir.as_ref())?;
            if was_readmitted { Readmitted::finish(dir.as_ref()) } else { Ok(()) }
        };
        self.env.blocking(keep).await??;
        Ok(identity)
    }

    fn request(&self, options: &NodeOptions, listening: &str) -> Join {
        let addr = advertised(options, None, listening);
        let zone = options.zone.clone();
        let cluster_name = options.cluster_name.clone();
        Join { addr, store: self.store, zone, cluster_name, former: None, level: options.level_max }
    }

    /// Joins through the listed members, if this node is not among them. Returns `None` if the node
    /// is listed, which may become clear only once a host name resolves.
    async fn join_unlisted(
        &mut self,
        options: &mut NodeOptions,
        listening: &str,
    ) -> Result<Option<Joined>, Error> {
        let Some(mut list) =
            self.list.clone().filter(|list| list.own.is_none() && self.readmitted.is_none())
        else {
            return Ok(None);
        };

        let addrs = options.join.clone();
        let join = self.request(options, listening);
        let own = join.addr.clone();
        let prober = Prober {
            dial: self.bare_dial.as_ref(),
            listen: self.env.listen.as_ref(),
            store: self.store,
        };
        let mut why = list.why_unlisted(prober, &own).await;
        tracing::info!("this node is new, and {why}");

        let mut requests = Requests::new(self.env, &addrs, join, RetryPolicy::UntilReadmitted);
        let mut probe_at = Instant::now() + PROBE_EVERY;
        let mut warn_at = Instant::now() + PROBE_EVERY;
        loop {
            self.probes.note(if requests.is_held_back {
                requests.last.clone()
            } else {
                format!("{why}; {}", requests.last)
            });
            // The cluster could not tell this node from the others at a shared address.
            if !list.is_shared(&own)
                && let Some(joined) = requests.round().await?
            {
                return Ok(Some(joined));
            }

            if Instant::now() >= probe_at && !requests.is_held_back {
                list.find_own(prober).await;
                if list.own.is_some() {
                    list.apply(list.own, options);
                    self.list = Some(list);
                    return Ok(None);
                }

                why = list.why_unlisted(prober, &own).await;
                probe_at = Instant::now() + PROBE_EVERY;
                if Instant::now() >= warn_at {
                    tracing::warn!("this node has not joined yet: {why}");
                    warn_at = Instant::now() + JOIN_TIMEOUT;
                }
            }

            sleep(requests.pause()).await;
        }
    }

    /// Joins an existing cluster, if there is one. Returns the cluster's response and this node's
    /// former id, if any.
    async fn place(
        &self,
        options: &NodeOptions,
        join: Join,
    ) -> Result<Option<(Joined, Option<NodeId>)>, Error> {
        let Self { env, probes, .. } = *self;
        let others = restored::others(&options.members, options.node_id);
        let former = (!options.members.is_empty()).then_some(options.node_id);
        if let Some(Readmitted { cluster, cluster_name, members, .. }) = &self.readmitted {
            // The options come first, because the members may have been replaced since.
            let mut seen = BTreeSet::from([&join.addr]);
            let all = options.join.iter().chain(&others).chain(members);
            let addrs: Vec<String> = all.filter(|addr| seen.insert(*addr)).cloned().collect();
            let join = Join { cluster_name: cluster_name.clone(), ..join };
            let is_told_to_join = self.list.is_none() && !options.join.is_empty();
            let retry_policy = if is_told_to_join {
                RetryPolicy::Only(*cluster)
            } else {
                RetryPolicy::ForCluster(*cluster)
            };
            return Ok(Some((ask(env, &addrs, join, retry_policy, probes).await?, former)));
        }

        if !options.join.is_empty() {
            return Ok(Some((
                ask(env, &options.join, join, RetryPolicy::Limited, probes).await?,
                None,
            )));
        }

        let is_plain = self.list.as_ref().is_some_and(|list| list.is_plain);
        let awaits_readmission = self.list.as_ref().is_some_and(|list| !list.is_first_by_default());
        let retry_policy =
            if awaits_readmission { RetryPolicy::UntilReadmitted } else { RetryPolicy::Limited };
        let join = Join { cluster_name: options.new_cluster_name().to_owned(), ..join };
        probes.note("it asks the other members whether there is a cluster already");

        let own = Applicant {
            id: options.node_id,
            cluster: cluster_id(&join.cluster_name, &options.members),
            cluster_name: join.cluster_name.clone(),
            members: options.members.clone(),
            is_list_plain: is_plain,
            ..Applicant::default()
        };

        let asked_at = Instant::now();
        let mut answers = ask_patiently(env, &own, &others).await;

        // A restored member may have started while this node waited for a silent one.
        if asked_at.elapsed() > ATTEMPT_TIMEOUT
            && decide(Holding::Nothing(&own), &answers) == Decision::Wait
        {
            answers = ask_all(&env.dial, &others, MOMENT).await;
        }

        Ok(match decide(Holding::Nothing(&own), &answers) {
            Decision::Replace => {
                tracing::warn!(
                    node = %options.node_id,
                    "the data directory is empty, but the cluster knows this node with another \
                     disk: it joins as a new node, and the old one is removed"
                );
                // If the list has no ids, only the address identifies the member that this node
                // replaces.
                let join = Join { former: former.filter(|_| !is_plain), ..join };
                Some((ask(env, &others, join, retry_policy, probes).await?, former))
            }
            Decision::Join => Some((ask(env, &others, join, retry_policy, probes).await?, None)),
            Decision::JoinRestored(found) => {
                let at = self.until_expected(&own, &join.addr, found.clone()).await?;
                // The address identifies the member that this node replaces. The id in this node's
                // options may belong to a different node in the restored cluster.
                let joined = ask(env, &at, join, retry_policy, probes).await?;
                let former = former.filter(|former| *former != joined.node);
                Some((joined, former))
            }
            _ => None,
        })
    }

    /// Waits until the restored cluster lists this node's address. A restored node that was started
    /// without the list reserves no ids, and is joined after a short wait. Returns where to send
    /// the join request.
    async fn until_expected(
        &self,
        own: &Applicant,
        advertised: &str,
        mut found: Answer,
    ) -> Result<Vec<String>, Error> {
        let addrs = [advertised, restored::addr_of(&own.members, own.id)].map(address::canonical);
        let mut others = restored::others(&own.members, own.id);
        let until = Instant::now() + JOIN_TIMEOUT;
        let reserved_by = Instant::now() + RESERVED_WITHIN;
        while !addrs
            .iter()
            .any(|addr| found.members.contains_key(addr) || found.former.contains(addr))
        {
            if Instant::now() > reserved_by && found.is_within(&own.cluster_name, &own.members) {
                break;
            }

            let at = &found.addr;
            self.probes.note(format!("it waits for the cluster at {at} to expect this node"));
            if Instant::now() > until {
                let message = format!(
                    "the member at {at} is in a cluster already, which expects no node at \
                     {advertised}, so no new cluster is created; if it was restored, start it with \
                     the same members, or start this node with `join`; otherwise empty its data \
                     directory"
                );
                return Err(config(message));
            }

            sleep(RETRY_AFTER).await;
            let answers = ask_all(&self.env.dial, &others, ATTEMPT_TIMEOUT).await;
            let now = answers
                .into_iter()
                .filter(|other| other.cluster == found.cluster)
                .max_by_key(|other| other.members.len());
            found = now.unwrap_or(found);
        }

        others.retain(|addr| address::same(addr, &found.addr));
        Ok(others)
    }
}

/// Checks, for a directory that already has an identity, that the addresses in `join` and `members`
/// belong to its cluster. Otherwise a store that was meant to join them would silently serve alone.
/// A member that does not respond quickly is assumed to belong to this cluster. `finds_itself`
/// means that the node has no configured id, and that the addresses come from its list of members.
///
/// A directory that knows other members starts anyway, because addresses are reused. `rivals`
/// reports the other cluster.
pub(super) async fn check_cluster(
    env: &Env,
    options: &NodeOptions,
    identity: Identity,
    last_members: &[(NodeId, String)],
    finds_itself: bool,
) -> Result<Identity, Error> {
    let others = options
        .members
        .iter()
        .filter(|member| member.0 != options.node_id && !identity.members.contains(member));

    // An empty member that has yet to join a restored cluster may be waiting to create a new one.
    // That member gives up once this node serves, so ignore the cluster id that it reports. The
    // same applies to an empty node whose list has no ids and differs from the cluster's original
    // list.
    let expects_applicants = if options.members.is_empty() {
        finds_itself && !is_derived(identity.cluster)
    } else {
        began_alone(identity.cluster)
    };
    let own = Unopened {
        cluster: identity.cluster,
        store: identity.store,
        has_peers: last_members.iter().chain(&identity.members).any(|(id, _)| *id != identity.node),
        expects_applicants,
    };

    let addrs: Vec<_> = others.map(|(_, addr)| addr).chain(&options.join).cloned().collect();
    let answers = ask_all(&env.dial, &addrs, MOMENT).await;
    let path = options.data_dir.display();
    let cluster = identity.cluster;
    let node = identity.node;
    let refusal = match decide(Holding::Unopened(&own), &answers) {
        Decision::StopAsMisdirected(Answer { addr, cluster: other, .. })
            if identity.is_restored() =>
        {
            Some(format!(
                "data directory {path} was restored, but {addr}, which the options name, is of the \
                 cluster {other}; to keep the restored data, stop the other members and empty \
                 their data directories; to join that cluster, give an empty directory"
            ))
        }
        Decision::StopAsMisdirected(Answer { addr, cluster: other, .. }) => Some(format!(
            "data directory {path} belongs to {node} of the cluster {cluster}, and {addr}, which \
             the options name, is of the cluster {other}; give an empty directory to join that \
             one, or correct the address"
        )),
        decision => decision.why_stop(),
    };
    refusal.map_or(Ok(identity), |why| Err(Error::new(ErrorKind::Storage, why)))
}

/// Collects the members' answers. It waits for the slow ones, unless an answer shows that this node
/// has lost its disk.
async fn ask_patiently(env: &Env, own: &Applicant, others: &[String]) -> Vec<Answer> {
    let patient = &ClientOptions {
        connect_timeout: MEMBERS_TIMEOUT,
        keep_alive_timeout: MEMBERS_TIMEOUT,
        ..ClientOptions::default()
    };
    let mut asked: FuturesUnordered<_> = others
        .iter()
        .map(|addr| belonging::ask_at(&env.dial, addr, patient, MEMBERS_TIMEOUT))
        .collect();
    let mut answers = Vec::new();
    while decide(Holding::Nothing(own), &answers) != Decision::Replace
        && let Some(answer) = asked.next().await
    {
        answers.extend(answer);
    }
    answers
}

/// Requests to join until some node responds. If `join` has no cluster name, the name of the first
/// node that responds is used.
async fn ask(
    env: &Env,
    addrs: &[String],
    join: Join,
    retry_policy: RetryPolicy,
    probes: &Probes,
) -> Result<Joined, Error> {
    let mut requests = Requests::new(env, addrs, join, retry_policy);
    loop {
        probes.note(format!(
            "it waits to join the cluster at {}; {}",
            addrs.join(", "),
            requests.last
        ));
        if let Some(joined) = requests.round().await? {
            return Ok(joined);
        }
        if retry_policy == RetryPolicy::Limited && requests.since.elapsed() > JOIN_TIMEOUT {
            let asked = addrs.join(", ");
            let within = JOIN_TIMEOUT.as_secs();
            let last = requests.last;
            return Err(Error::new(
                ErrorKind::Unavailable,
                format!(
                    "this node could not join within {within} s; it asked {asked}: {last}; is the \
                     cluster running there? If it has lost its majority, follow \
                     docs/operate/repair.md#a-majority-is-lost"
                ),
            ));
        }
        sleep(requests.pause()).await;
    }
}

/// How long a node tries to join, and what it waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RetryPolicy {
    /// The node gives up after [`JOIN_TIMEOUT`].
    Limited,
    /// The node never gives up. If it has a former member's address, it also waits for an operator
    /// to readmit that address.
    UntilReadmitted,
    /// Like `UntilReadmitted`, but the node joins only this cluster.
    ForCluster(ClusterId),
    /// Like `ForCluster`, but the node needs no readmission.
    Only(ClusterId),
}

impl RetryPolicy {
    /// Returns the only cluster that the node may join, if there is one.
    fn cluster(self) -> Option<ClusterId> {
        match self {
            Self::Limited | Self::UntilReadmitted => None,
            Self::ForCluster(cluster) | Self::Only(cluster) => Some(cluster),
        }
    }
}

/// The state of one node's join requests.
struct Requests<'a> {
    env: &'a Env,
    addrs: &'a [String],
    join: Join,
    retry_policy: RetryPolicy,
    since: Instant,
    /// The addresses and their failures so far, so that a failure that repeats is logged once. A
    /// name with several addresses alternates between failures.
    logged: BTreeSet<(String, String)>,
    /// The last failure at any address.
    last: String,
    /// Whether the last round found that this node needs a readmission.
    is_held_back: bool,
    rounds: usize,
}

impl<'a> Requests<'a> {
    fn new(env: &'a Env, addrs: &'a [String], join: Join, retry_policy: RetryPolicy) -> Self {
        Self {
            env,
            addrs,
            join,
            retry_policy,
            since: Instant::now(),
            logged: BTreeSet::new(),
            last: String::new(),
            is_held_back: false,
            rounds: 0,
        }
    }

    fn pause(&self) -> Duration {
        if self.is_held_back || self.since.elapsed() > JOIN_TIMEOUT {
            RETRY_SLOWLY_AFTER
        } else {
            RETRY_AFTER
        }
    }

    /// Sends a join request to each address in turn, until one admits this node. Returns an error
    /// only if this node is refused permanently.
    async fn round(&mut self) -> Result<Option<Joined>, Error> {
        let was_held_back = std::mem::take(&mut self.is_held_back);
        let mut untrusted = 0;

        // A name's first address may lead to a node that is frozen or cut off, or to this one.
        let dial = rotated(self.env.dial.clone(), self.rounds);
        self.rounds += 1;
        for addr in self.addrs {
            let cluster = self.retry_policy.cluster();
            let node =
                remote(&dial, addr, cluster, &ClientOptions::default()).map_err(Error::from)?;
            match self.attempt(&node).await {
                Ok(Some(joined)) => return Ok(Some(joined)),
                Ok(None) if self.is_held_back => {
                    let own = &self.join.addr;
                    self.last = format!(
                        "the node at {own} was decommissioned or removed, so this one joins only \
                         after `kontiki node readmit {own}`"
                    );
                    if !was_held_back {
                        tracing::warn!("{}", self.last);
                    }
                    break;
                }
                Ok(None) => self.last = format!("{addr} answered without a node id"),
                Err(CallError::Denied(denied)) if denied.reason == Denial::UntrustedNode => {
                    untrusted += 1;
                    self.last = denied.message;
                    if untrusted == self.addrs.len() {
                        return Err(config(format!("this node cannot join: {}", self.last)));
                    }
                }
                // An address that a readmitted node remembers may belong to another cluster by now.
                Err(other @ CallError::Reject(Reject::OtherCluster { .. }))
                    if cluster.is_some() =>
                {
                    self.last = other.to_string()
                }
                Err(reject @ (CallError::Reject(_) | CallError::Denied(_))) => {
                    let message = format!("{addr} refuses this node: {reject}");
                    return Err(Error::with_source(ErrorKind::Config, message, reject));
                }
                Err(error) => {
                    self.last = error.to_string();
                    if self.logged.len() >= LOGGED_MAX {
                        self.logged.clear();
                    }
                    if self.logged.insert((addr.clone(), self.last.clone())) {
                        tracing::info!(
                            %addr,
                            why = %self.last,
                            "this node has not joined yet; retrying"
                        );
                    }
                }
            }
        }

        Ok(None)
    }

    async fn attempt(&mut self, node: &Remote) -> Result<Option<Joined>, CallError> {
        if matches!(self.retry_policy, RetryPolicy::UntilReadmitted | RetryPolicy::ForCluster(_)) {
            let map = node.send(GetMap, ATTEMPT_TIMEOUT).await?;
            if map.partitions.is_empty() {
                return Err(CallError::unavailable("the cluster has not been created yet"));
            }
            let is_retired =
                map.node_at(&self.join.addr).is_some_and(|there| there.state != NodeState::Active);
            if is_retired {
                self.is_held_back =
                    !readmission::is_readmitted(&self.env.dial, None, &map, &self.join.addr)
                        .await?;
                if self.is_held_back {
                    return Ok(None);
                }
            }
        }
        // An older cluster would take this node in, and then have a member that cannot run.
        let status = node.send(GetStatus, ATTEMPT_TIMEOUT).await?;
        if status.known_level < Level::OLDEST {
            return Err(Reject::invalid(floor::too_old(&status)).into());
        }
        if self.join.cluster_name.is_empty() {
            self.join.cluster_name = status.cluster_name;
        }
        node.change_cluster_anywhere(ClusterChange::Join(self.join.clone()), ATTEMPT_TIMEOUT).await
    }
}
