//! Sums the usage of namespaces over all nodes. Each node polls the others itself, so quotas are
//! enforced without a leader.
//!
//! **Invariant:** an estimate never refuses a write. When it reaches the byte quota, a second poll
//! asks for counted sizes.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::rpc::request::GetUsages;
use kontiki_types::namespace::{UsageQuery, Usages};
use kontiki_types::{CallError, Denial, NamespaceId, NodeId};
use tokio::time::{Instant, timeout};

use super::{counts, sizes, total};
use crate::state::tenants::Crowd;
use crate::state::this_node::ThisNode;
use crate::state::usage::Reports;

/// The timeout of a usage request to one node.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a write to a namespace at its byte quota waits for the namespace's size to be measured
/// again.
const REMEASURE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of puts per namespace that wait for a new measurement. Each keeps its values
/// in memory.
const REMEASURE_PUTS_MAX: usize = 16;

/// Returns the namespaces' usage on this node. The sizes of `query.fresh` include only what has
/// been counted.
pub(crate) async fn own(this: &ThisNode, query: &UsageQuery) -> Usages {
    let counted = if query.fresh.is_empty() {
        Usages::new()
    } else {
        Box::pin(counts::led(this, &query.fresh)).await
    };
    let mut estimated = sizes::led(this);
    for id in &query.fresh {
        estimated.remove(id);
    }

    let policy = this.access.policy();
    let mut usages = sum([
        &counted,
        &estimated,
        &total::led(&this.access, &this.replicas),
        &this.access.tenants().asked(),
    ]);
    usages.retain(|id, _| {
        policy
            .namespaces()
            .get(*id)
            .is_some_and(|found| !query.only_limited || found.quotas.has_limit())
    });
    usages
}

/// Returns the namespaces' usage, summed over all nodes that respond. A size that may lack a
/// partition is marked as unverified.
pub(crate) async fn total(this: &ThisNode) -> Usages {
    // Only a partition's leader reports its size. One that is elected during the poll may have
    // answered before that.
    let leaders: BTreeMap<_, _> =
        this.replicas.all().iter().map(|group| (group.partition(), group.leader())).collect();

    let query = UsageQuery::default();
    let (own, others) = tokio::join!(own(this, &query), of_others(this, &query));
    let mut total = sum(others.iter().map(|(_, usages)| usages).chain([&own]));

    let has_answered =
        |node: NodeId| node == this.node || others.iter().any(|(other, _)| *other == node);
    let policy = this.access.policy();
    let map = this.map.current();
    for descriptor in &map.partitions {
        let is_included = match leaders.get(&descriptor.id) {
            Some(leader) => leader.is_some_and(has_answered),
            None => descriptor.replicas.iter().all(|replica| has_answered(replica.node)),
        };
        if !is_included {
            for namespace in policy.namespaces().within(&descriptor.range) {
                total.entry(namespace.id).or_default().is_size_unverified = true;
            }
        }
    }
    total
}

async fn of_others(this: &ThisNode, query: &UsageQuery) -> Vec<(NodeId, Usages)> {
    let (Ok(client), map) = (this.network.poller(REQUEST_TIMEOUT), this.map.current()) else {
        return Vec::new();
    };
    let others = map.nodes.iter().filter(|node| node.state.is_member() && node.id != this.node);
    let ask = async |node| {
        let request = GetUsages { query: query.clone() };
        Some((node, client.rpc().send_to(node, request).await.ok()?))
    };
    join_all(others.map(|node| ask(node.id))).await.into_iter().flatten().collect()
}

fn sum<'a>(parts: impl IntoIterator<Item = &'a Usages>) -> Usages {
    let mut all = Usages::new();
    parts.into_iter().flatten().for_each(|(id, usage)| *all.entry(*id).or_default() += *usage);
    all
}

/// Keeps the usage figures for quota enforcement up to date. Never returns.
pub(super) async fn exchange(this: &ThisNode, tick: Duration) {
    let heard = Reports::default();
    let mut ticked = Instant::now();
    loop {
        this.dormancy.pause(tick).await;
        this.access
            .tenants()
            .tick(std::mem::replace(&mut ticked, Instant::now()).elapsed(), &sizes::led(this));
        if this.access.policy().namespaces().all().any(|namespace| namespace.quotas.has_limit()) {
            let (total, nodes) = poll(this, Vec::new(), &heard).await;
            this.access.tenants().hear(&total, nodes);
        }
        poll_counts(this).await;
    }
}

async fn poll_counts(this: &ThisNode) {
    let suspects = this.access.tenants().maybe_full();
    let total = if suspects.is_empty() {
        Usages::new()
    } else {
        poll(this, suspects, &this.usage.heard_counts).await.0
    };
    this.access.tenants().hear_counts(&total);
}

/// Asks all nodes for the usage of the namespaces with quotas or, if `fresh` lists any, for the
/// counts of those. Returns the sum of the reports that still hold, and their number.
async fn poll(this: &ThisNode, fresh: Vec<NamespaceId>, reports: &Reports) -> (Usages, usize) {
    let query = UsageQuery { only_limited: true, fresh };
    let asked = Instant::now();
    let (own, others) = tokio::join!(own(this, &query), of_others(this, &query));
    let selected = |mut usages: Usages| {
        usages.retain(|id, _| query.fresh.is_empty() || query.fresh.contains(id));
        usages
    };

    let mut reports =
        reports.update(asked, others.into_iter().map(|(node, usages)| (node, selected(usages))));
    reports.push(selected(own));
    (sum(&reports), reports.len())
}

/// Checks that a namespace has room for a put. A full namespace is measured again before the put is
/// refused, so a delete makes room immediately. Concurrent puts share one measurement.
pub(crate) async fn check_room(this: &ThisNode, id: NamespaceId) -> Result<(), CallError> {
    if this.access.tenants().full(id).is_none() {
        return Ok(());
    }
    let again = async {
        this.usage.remeasure(poll_counts(this)).await;
        while this.access.tenants().awaits_count(id) {
            this.usage.remeasure(poll_counts(this)).await;
        }
    };
    // If too many puts are waiting, or the measurement times out, the last count decides.
    if let Some(_place) = this.access.tenants().join(id, Crowd::Measuring, REMEASURE_PUTS_MAX) {
        let _ = timeout(REMEASURE_TIMEOUT, again).await;
    }
    let Some((bytes, quota)) = this.access.tenants().full(id) else { return Ok(()) };
    let name = this.access.tenants().refuse_bytes(id);
    let why = format!(
        "the namespace {name} holds about {bytes} bytes, its quota is {quota}; delete something, \
         or ask for more (kontiki namespace set {name} --bytes SIZE)"
    );
    Err(Denial::QuotaExceeded.because(why).into())
}
