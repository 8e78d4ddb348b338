//! Runs the expiry workload (`ends`) and the lock and queue workloads (`recipes`) in namespaces
//! that are concurrently split, renamed and deleted.
//!
//! Each namespace has its own [`Shared`], so these workloads run unchanged, with separate
//! observations and a separate run phase. Their observations before the deletion are checked as in
//! `default`. The run does not converge while a replica holds a lease or a TTL deadline of a
//! deleted namespace.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, join_all};
use kontiki_client::{Client, WriteBatch};
use kontiki_scenarios::{World as _, expiry, recipes};
use kontiki_types::namespace::{NamespaceChange, QuotaChange};
use kontiki_workload::Caller as _;
use tokio::time::sleep;

use super::scenarios::{play, poll};
use super::{Caller, Phase, Shared};
use crate::plan::{Extra, Plan};

/// A TTL much longer than a run, so that only deleting the namespace removes the keys and leases
/// that have it.
const LONG_TTL: Duration = Duration::from_secs(30 * 86_400);
/// How long the workloads keep running after their namespace is deleted.
const AFTER_DELETION: Duration = Duration::from_millis(300);

/// Works in one namespace after the other, until the clients stop.
pub(super) async fn run(mut caller: Caller) {
    let root = caller.shared.connect_as(None, caller.shared.plan.seed ^ caller.id << 32).await;
    while caller.turn().await {
        if live(&mut caller, &root).await.is_none() {
            caller.breathe().await;
        }
    }
}

/// Runs the life cycle of one namespace. Returns `None`, abandoning the namespace, if a fault
/// prevented its setup or deletion.
async fn live(caller: &mut Caller, root: &Client) -> Option<()> {
    let outer = Arc::clone(&caller.shared);
    let mut name = format!("tenant-{}", caller.value());
    let id = root.create_namespace(&name, QuotaChange::default()).await.ok()?.namespace_id();
    let own = caller.client.rpc().in_namespace(id);
    let lease = own.new_lease("a/long", LONG_TTL);
    own.write(WriteBatch::new().put_with(&lease, "z/leased", "").put_for(LONG_TTL, "z/timed", ""))
        .await
        .ok()?;
    let cut = *caller.dice.pick(&["a/t/1", "a/t/1", "a/q/.queue/jobs/32/", "b"]);
    let first_ms = caller.dice.between(0, 3000);
    let second_ms = caller.dice.between(1000, 6000);
    let new_name = format!("tenant-{}", caller.value());
    let stops_first = caller.chance(1, 2);

    let inner =
        Shared::new(&Plan { is_closed: false, ..outer.plan.clone() }, Arc::clone(&outer.story));
    inner.processes.store(outer.next_process() << 16, Ordering::Relaxed);
    inner.enter(Phase::Working);
    let work = join_all(workloads(&inner, &own)).map(drop).shared();
    let operate = async {
        let _ = root.rpc().in_namespace(id).split_at(cut).await;
        sleep(Duration::from_millis(first_ms)).await;
        let rename =
            NamespaceChange::Rename { name: name.clone(), to: new_name.clone(), keep: false };
        // After an error, the namespace may have either name. Deleting it by the wrong name then
        // simply fails.
        if root.change_namespace(rename).await.is_ok() {
            name.clone_from(&new_name);
        }
        sleep(Duration::from_millis(second_ms)).await;
        if stops_first {
            inner.enter(Phase::Stopping);
            work.clone().await;
            if outer.plan.extras.contains(&Extra::Recipes) {
                recipes::read_results(&*inner, &own).await;
            }
        }
    };
    beside(work.clone(), async {
        tokio::select! {
            biased;
            () = operate => {}
            () = outer.phase(Phase::Stopping) => {}
        }
    })
    .await;

    let seen = {
        let seen = inner.seen();
        (seen.ends.clone(), seen.turns.clone())
    };
    outer.ledger().tenants.push(seen);
    let delete = async {
        let deleted = root.change_namespace(NamespaceChange::Delete { name, now: true }).await;
        sleep(AFTER_DELETION).await;
        deleted
    };
    let deleted = beside(work, delete).await;
    outer
        .violations
        .lock()
        .extend(inner.violations().into_iter().map(|why| format!("in {id}: {why}")));
    outer.ledger().deleted.extend(deleted.is_ok().then_some(id));
    deleted.ok().map(drop)
}

fn workloads(inner: &Arc<Shared>, client: &Client) -> Vec<LocalBoxFuture<'static, ()>> {
    let mut all = Vec::new();
    if inner.plan.extras.contains(&Extra::Ends) {
        let poll = |prefix| poll(Arc::clone(inner), client.clone(), prefix).boxed_local();
        all.extend(expiry::prefixes(&**inner).into_iter().map(poll));
        all.extend((0..2).map(|_| play(inner, client, expiry::run).boxed_local()));
    }
    if inner.plan.extras.contains(&Extra::Recipes) {
        all.extend((0..2).map(|_| play(inner, client, recipes::contend).boxed_local()));
        all.push(play(inner, client, recipes::queue).boxed_local());
    }
    all
}

/// Runs `main` to its end, and `background` for as long as that takes.
async fn beside<T>(background: impl Future<Output = ()>, main: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        done = main => done,
        never = background.then(|()| std::future::pending::<T>()) => never,
    }
}
