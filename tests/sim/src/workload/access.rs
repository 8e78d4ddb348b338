//! Tests access control in a cluster that requires authentication. The user of the ordinary
//! workloads may read and write everything. A guest user is granted permission to read one prefix,
//! and the permission is then revoked. The guest calls each node, both directly and through the
//! other nodes. No node may answer:
//!
//! - a call without credentials, a call for a key outside the prefix, or a write that is
//!   conditional on the value of such a key;
//! - a call from a node that it knows to be removed;
//! - a read after it has confirmed the revocation, even after a restart;
//! - a read more than 2 s after a revocation that it was not asked to confirm. This is tested
//!   before the faults start, while all nodes are connected.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::rpc::request::{ChangeAccess, GetMap, GetStatus};
use kontiki_client::rpc::{Endpoint, EndpointExt as _, Remote, Variant};
use kontiki_client::{Client, ClientOptions, Secret, UserToken, WriteBatch};
use kontiki_testing::machines::PORT;
use kontiki_types::access::{AccessChange, Caller, Fingerprint, OnBehalf, Right};
use kontiki_types::command::Route;
use kontiki_types::{ErrorKind, NamespaceId, NodeId, PartitionMap, Read, ReadLevel, key};
use tokio::time::sleep;

use super::{Phase, Shared};
use crate::dice::Dice;
use crate::env::SimulatedDial;
use crate::faults::Kind;

/// The time after which a change of the access rules is in effect on every connected node.
const IN_EFFECT_AFTER: Duration = Duration::from_secs(2);
/// The timeout of one call to one node.
const ANSWER_WITHIN: Duration = Duration::from_millis(400);
/// A key for which the guest user has no permission.
const FOREIGN: &str = "a/r/0";
/// A key that the guest may write but never read. No write to it succeeds, because the condition is
/// always false.
const BLIND: &str = "a/blind";

/// The credentials of a run.
pub(crate) struct Credentials {
    pub secret: Secret,
    pub worker: UserToken,
    guest: UserToken,
}

impl Credentials {
    pub(super) fn new() -> Self {
        let secret = Secret::from_bytes([1; 32]);
        let authority =
            secret.authorities().expect("invariant: a secret from bytes is valid").remove(0);
        let [worker, guest] =
            [2, 3].map(|byte| UserToken::from_bytes([byte; 32], &authority, None));
        Self { secret, worker, guest }
    }
}

/// Returns a connection to each node machine, with its address.
fn remotes(shared: &Shared, options: &ClientOptions) -> Vec<(String, Remote)> {
    let addrs = shared.plan.node_names().into_iter().map(|name| format!("{name}:{PORT}"));
    addrs
        .filter_map(|addr| {
            Some((addr.clone(), Remote::new(&addr, Arc::new(SimulatedDial), options).ok()?))
        })
        .collect()
}

/// Runs until the clients stop.
pub(super) async fn run(shared: Arc<Shared>, root: Client) {
    let Some(credentials) = &shared.credentials else { return };
    let users = [
        ("worker", &credentials.worker, vec![Right::Read.everywhere(), Right::Write.everywhere()]),
        ("guest", &credentials.guest, vec![Right::Write.on_prefix(BLIND)]),
    ];
    for (user, token, grants) in users {
        let added = root
            .change_access(AccessChange::AddUser { user: user.into(), key: token.key().ok() })
            .await;
        if let Err(error) = added.and(root.grant(user, grants).await) {
            return shared.violated(format!("a healthy cluster does not add a user: {error}"));
        }
    }
    let client = shared
        .connect_as(Some(credentials.guest.clone()), shared.plan.seed ^ 0x6775)
        .await
        .with_timeout(ANSWER_WITHIN);

    let guest = remotes(
        &shared,
        &ClientOptions { token: Some(credentials.guest.clone()), ..ClientOptions::default() },
    );
    let mut dice = Dice::of(shared.plan.seed, "guest");
    if dice.chance(1, 4) {
        gain_and_lose(&shared, &root, &guest, "a/guest/calm/", &mut dice).await;
    }
    shared.is_prepared.store(true, Ordering::Relaxed);
    shared.phase(Phase::Working).await;
    for round in 0.. {
        if shared.is(Phase::Stopping) {
            return;
        }
        let stranger = remotes(&shared, &ClientOptions::default());
        for (who, nodes) in [("a caller without a key", &stranger), ("the guest", &guest)] {
            if let Some(node) = answering(&root.map(), nodes, FOREIGN, &mut dice).await.first() {
                shared.violated(format!("{node} lets {who} read {FOREIGN}"));
            }
        }
        let guess = client.write(WriteBatch::new().if_value(BLIND, "guess").put(BLIND, "")).await;
        if guess.err().is_none_or(|error| error.kind() == ErrorKind::ConditionFailed) {
            shared.violated(
                "a user that may not read a key learns whether it has a value".to_owned(),
            );
        }
        if root.map().nodes.iter().any(|node| !node.state.is_member()) {
            let nodes = remotes(
                &shared,
                &ClientOptions {
                    secret: Some(credentials.secret.clone()),
                    ..ClientOptions::default()
                },
            );
            for (asked, removed) in join_all(nodes.iter().map(|(_, node)| accepts_removed(node)))
                .await
                .into_iter()
                .flatten()
            {
                shared.violated(format!("{asked} answers the removed {removed}"));
            }
        }
        // Use a new prefix each time, because a grant that got no response may still take effect.
        gain_and_lose(&shared, &root, &guest, &format!("a/guest/{round}/"), &mut dice).await;
        sleep(Duration::from_millis(dice.between(0, 1500))).await;
    }
}

/// Checks whether a node accepts a call from a removed node, and returns both ids if so. A node
/// that restarts during the check is exempt, because it may come back with an older partition map.
async fn accepts_removed(node: &Remote) -> Option<(NodeId, NodeId)> {
    let before = node.send(GetStatus, ANSWER_WITHIN).await.ok()?.node;
    let map = node.send(GetMap, ANSWER_WITHIN).await.ok()?;
    let removed = map.nodes.iter().find(|node| !node.state.is_member() && node.store.is_some())?;
    let callers = vec![Caller::Node { key: Fingerprint([0; 32]), store: removed.store }];
    let after = node
        .variant(Variant::OnBehalf(&Arc::new(OnBehalf { callers, rules_version: 0 })))?
        .send(GetStatus, ANSWER_WITHIN)
        .await
        .ok()?
        .node;
    (after.incarnation == before.incarnation).then_some((after.id, removed.id))
}

async fn gain_and_lose(
    shared: &Shared,
    root: &Client,
    guest: &[(String, Remote)],
    prefix: &str,
    dice: &mut Dice,
) {
    let grants = vec![Right::Read.on_prefix(prefix)];
    let Ok(granted) = root.grant("guest", grants.clone()).await else { return };
    let is_calm = !shared.is(Phase::Working);

    // These reads are not retried, and a node with low resource limits may refuse them.
    if answering(&root.map(), guest, prefix, dice).await.is_empty()
        && is_calm
        && shared.plan.budgets.is_none()
    {
        shared.violated(format!("no node lets the guest read {prefix} after the grant"));
    }

    let before = root.map();
    let revoke = AccessChange::Revoke { user: "guest".into(), grants };
    let mut exempt = Vec::new();
    if is_calm {
        let secret = shared.credentials.as_ref().map(|all| all.secret.clone());
        let nodes = remotes(shared, &ClientOptions { secret, ..ClientOptions::default() });
        let asked = nodes.iter().map(|(_, node)| {
            node.send(
                ChangeAccess { change: revoke.clone(), after: granted.version },
                ANSWER_WITHIN,
            )
        });
        if !join_all(asked).await.iter().any(Result::is_ok) {
            return;
        }
        sleep(IN_EFFECT_AFTER).await;
    } else {
        let Ok(revoked) = root.change_access(revoke).await else { return };
        exempt = revoked.unconfirmed;
        sleep(Duration::from_millis(dice.between(0, 1) * dice.between(0, 1500))).await;
    }

    // A node whose data directory was rolled back forgets the revocation that it confirmed.
    if !is_calm && shared.plan.kinds.contains(&Kind::OldCopy) {
        return;
    }

    for node in answering(&before, guest, prefix, dice).await {
        if !exempt.contains(&node) && root.map().node(node).is_some_and(|now| now.state.is_member())
        {
            shared.violated(format!("{node} lets the guest read {prefix} after the revocation"));
        }
    }
}

/// Returns the members whose replicas serve a read of the key. Each member gets direct calls, both
/// as unary RPCs and over the multiplexed stream, and one call relayed through another node.
async fn answering(
    map: &PartitionMap,
    nodes: &[(String, Remote)],
    user_key: &str,
    dice: &mut Dice,
) -> Vec<NodeId> {
    let key = key::internal(NamespaceId::DEFAULT, user_key.as_bytes());
    let Some(home) = map.lookup(&key) else { return Vec::new() };
    let mut calls = Vec::new();
    for member in map.nodes.iter().filter(|node| node.state.is_member()) {
        let Some((_, direct)) = nodes.iter().find(|(addr, _)| *addr == member.addr) else {
            continue;
        };
        if direct.cluster().is_none() {
            // Fetch the map, because a connection multiplexes calls over one stream only once it
            // knows the cluster's id.
            tokio::spawn(direct.send(GetMap, ANSWER_WITHIN));
        }
        let relayed = dice.pick(nodes).1.variant(Variant::Toward(member.id));
        for way in [direct as &dyn Endpoint, direct].into_iter().chain(relayed.as_deref()) {
            let route = Route { partition: home.id, epoch: home.epoch };
            let level = ReadLevel::BoundedStale { age_ms_max: 3_600_000 };
            let answer =
                way.read(route, level, Read::Get { keys: vec![key.clone()] }, ANSWER_WITHIN);
            calls.push(async { answer.await.ok().map(|_| member.id) });
        }
    }
    join_all(calls).await.into_iter().flatten().collect()
}
