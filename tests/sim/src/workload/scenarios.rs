//! The simulated world in which the scenarios of `kontiki-scenarios` play.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_client::Client;
use kontiki_client::admin::Credentials;
use kontiki_scenarios::{Actor, Observations, Setting, World, etcd, expiry, namespaces, watchers};
use kontiki_types::{Version, limits};
use parking_lot::MutexGuard;
use tonic::transport::Channel;

use super::{Busy, Phase, Shared};
use crate::clock;
use crate::dice::Dice;
use crate::env::SimulatedDial;
use crate::faults::Kind;
use crate::plan::Plan;

/// The port of the etcd front ends.
pub(crate) const ETCD_PORT: u16 = 2379;

pub(super) fn setting(plan: &Plan) -> Setting {
    let has = |kind| plan.kinds.contains(&kind);
    Setting {
        areas: plan.letters().iter().map(|letter| format!("{letter}/")).collect(),
        ttl_ms: plan.ttl_ms,
        compare_every_us: 700_000,
        poll_every_ms: 50,
        stall_us: 0,
        has_clock_jumps: has(Kind::ClockJump),
        keeps_nodes: plan.spares == 0 && !has(Kind::Wipe) && !has(Kind::OldCopy),
        compacts_etcd: true,
    }
}

/// Gives a scenario a new actor, who counts as busy until the scenario ends.
pub(super) fn play<F: Future<Output = ()>, S: FnOnce(Actor) -> F>(
    shared: &Arc<Shared>,
    client: &Client,
    scenario: S,
) -> impl Future<Output = ()> + use<F, S> {
    let busy = Busy::new(shared);
    let actor = Actor::new(shared.clone(), client.clone(), shared.plan.seed, shared.next_process());
    scenario(actor).map(move |()| drop(busy))
}

/// Runs a watcher inside a node.
pub(crate) async fn watch_embedded(shared: Arc<Shared>, client: Client) {
    shared.phase(Phase::Working).await;
    play(&shared, &client, watchers::embedded).await;
}

/// Polls the expiring keys of a prefix.
pub(super) async fn poll(shared: Arc<Shared>, client: Client, prefix: String) {
    shared.phase(Phase::Working).await;
    let _busy = Busy::new(&shared);
    expiry::poll(&*shared, &client, prefix).await;
}

/// Creates and deletes namespaces.
pub(super) async fn namespaces(shared: Arc<Shared>, actor: Actor) {
    let root = shared.connect_as(None, shared.plan.seed ^ actor.id << 32).await;
    namespaces::run(actor, root, shared.plan.keys).await;
}

impl World for Shared {
    fn setting(&self) -> &Setting {
        &self.setting
    }

    fn now_us(&self) -> u64 {
        clock::now_us()
    }

    fn is_stopping(&self) -> bool {
        self.is(Phase::Stopping)
    }

    fn think_ms_max(&self) -> u64 {
        self.plan.think_ms_max_at(clock::now_ms())
    }

    fn seen(&self) -> MutexGuard<'_, Observations> {
        self.seen.lock()
    }

    fn violated(&self, why: String) {
        Shared::violated(self, why);
    }

    fn may_have_collected(&self, oldest: Version) -> bool {
        let retention_ms = self.plan.history.retention_ms;
        // A wall clock that is ahead shortens the retention. Drift shortens it by far less than the
        // default hour, so it matters only with a shorter retention.
        let has_drift =
            self.plan.kinds.contains(&Kind::ClockDrift) && retention_ms < limits::RETENTION_MS;
        let is_due = oldest.ms() + retention_ms <= clock::Wall::default().now_ms();
        is_due || has_drift || self.setting.has_clock_jumps
    }

    fn etcd<'a>(&'a self, dice: &'a mut Dice) -> BoxFuture<'a, Channel> {
        let addr = format!("{}:{ETCD_PORT}", dice.pick(&self.plan.node_names()));
        let worker = self
            .credentials
            .as_ref()
            .map(|all| Credentials { token: Some(all.worker.clone()), ..Default::default() });
        let channel = etcd::channel(Arc::new(SimulatedDial), worker, addr);
        std::future::ready(channel.expect("invariant: the token is valid")).boxed()
    }
}
