//! Renews the leases of a client. A single task sends one request per partition for all leases that
//! are due. It runs on the threads of the embedded node if that has its own, and otherwise on the
//! runtime of the client's connections.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_types::{CallError, Reject};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::TaskTracker;

use super::{LeaseInner, LeaseState};
use crate::client::Client;
use crate::client::rpc::Rpc;
use crate::router::Failure;

/// The minimum interval between two rounds of renewals. Leases that become due in between share a
/// request.
const ROUND_EVERY: Duration = Duration::from_millis(50);
/// The minimum timeout of one renewal attempt. It covers a round trip of 300 ms to the leader, and
/// another to its followers.
const ATTEMPT_MIN: Duration = Duration::from_millis(750);
/// Dropped leases are purged from the schedule only once it has this many entries. In a smaller
/// schedule, they stay until their renewal is due.
const PURGE_ENTRIES_MIN: usize = 1024;

/// The renewal schedule of one client, and the task that runs it. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Renewer(Arc<Inner>);

#[derive(Default)]
struct Inner {
    schedule: Mutex<Schedule>,
    /// Notified when a new entry is due before all others.
    sooner: Notify,
    node: OnceLock<NodeThreads>,
}

/// The own threads of an embedded node.
struct NodeThreads {
    runtime: Handle,
    /// The runtime lasts while it has users, so renewals continue through other nodes after this
    /// one has stopped.
    users: TaskTracker,
    /// A client whose connections belong to that runtime.
    client: Client,
}

impl Rpc<'_> {
    /// Renews this client's leases on a node's runtime, through another client of that node.
    pub fn renew_leases_on(self, runtime: Handle, users: TaskTracker, client: Client) {
        let _ = self.0.shared.renewer.0.node.set(NodeThreads { runtime, users, client });
    }
}

#[derive(Default)]
struct Schedule {
    due: BTreeMap<(Instant, u64), Weak<LeaseInner>>,
    added: u64,
    /// The number of entries left after dropped leases were last purged.
    len_after_purge: usize,
    task: Option<JoinHandle<()>>,
}

impl Renewer {
    /// Schedules a renewal for a third of the TTL after `sent`, minus a jitter of up to a tenth of
    /// that interval.
    pub(super) fn add(&self, lease: &Arc<LeaseInner>, sent: Instant) {
        let third = lease.ttl / 3;
        self.add_at(lease, sent + third - third / 1000 * (lease.name.id.0 % 100) as u32);
    }

    fn add_at(&self, lease: &Arc<LeaseInner>, due: Instant) {
        let mut schedule = self.0.schedule.lock();
        if schedule.due.len() >= PURGE_ENTRIES_MIN.max(2 * schedule.len_after_purge) {
            schedule.due.retain(|_, lease| lease.strong_count() > 0);
            schedule.len_after_purge = schedule.due.len();
        }
        if schedule.due.first_key_value().is_none_or(|((first, _), _)| due < *first) {
            self.0.sooner.notify_one();
        }
        schedule.added += 1;
        let place = (due, schedule.added);
        schedule.due.insert(place, Arc::downgrade(lease));
        if schedule.task.as_ref().is_none_or(JoinHandle::is_finished) {
            schedule.task = Some(self.spawn(lease.client.router().peers.home()));
        }
    }

    fn spawn(&self, home: Option<&Handle>) -> JoinHandle<()> {
        if let Some(node) = self.0.node.get() {
            // Register as a user before the check, so that the runtime cannot end in between.
            let task = node.users.track_future(self.clone().run(Some(node.client.clone())));
            if !node.client.router().peers.is_over() {
                return node.runtime.spawn(task);
            }
        }

        let renewing = self.clone().run(None);
        let Some(home) = home else { return tokio::spawn(renewing) };

        // The caller's runtime takes over if the client's runtime shuts down first.
        let (finish, finished) = oneshot::channel();
        let this = self.clone();
        tokio::spawn(async move {
            if finished.await.is_err() {
                let mut schedule = this.0.schedule.lock();
                schedule.task = Some(tokio::spawn(this.clone().run(None)));
            }
        });
        home.spawn(async move {
            renewing.await;
            let _ = finish.send(());
        })
    }

    /// Renews leases as they become due, and returns when none is left. The requests go `through`
    /// another client, if one is given.
    async fn run(self, through: Option<Client>) {
        let through = through.as_ref();
        let mut calls = FuturesUnordered::new();
        let mut earliest = Instant::now();
        loop {
            let next = {
                let mut schedule = self.0.schedule.lock();
                let next = schedule.due.first_key_value().map(|((due, _), _)| earliest.max(*due));
                if next.is_none() && calls.is_empty() {
                    return schedule.task = None;
                }
                next
            };
            tokio::select! {
                biased;
                Some(()) = calls.next() => {}
                () = self.0.sooner.notified() => {}
                () = sleep_until(next.unwrap_or(earliest)), if next.is_some() => {
                    earliest = Instant::now() + ROUND_EVERY;
                    calls.extend(
                        self.take_due(through)
                            .into_iter()
                            .map(|leases| self.renew(leases, through)),
                    );
                }
            }
        }
    }

    /// Removes the leases that are due for renewal from the schedule. Groups them by partition, and
    /// by the caller on whose behalf they are renewed.
    fn take_due(&self, through: Option<&Client>) -> Vec<Vec<Arc<LeaseInner>>> {
        let due = {
            let mut schedule = self.0.schedule.lock();
            let later = schedule.due.split_off(&(Instant::now(), u64::MAX));
            std::mem::replace(&mut schedule.due, later)
        };
        let mut by_caller: Vec<Vec<Arc<LeaseInner>>> = Vec::new();
        for lease in due
            .values()
            .filter_map(Weak::upgrade)
            .filter(|lease| *lease.state.borrow() != LeaseState::Ended)
        {
            let shares = |one: &LeaseInner| {
                !one.was_refused.load(Relaxed) && one.client.on_behalf == lease.client.on_behalf
            };
            match by_caller.iter_mut().find(|leases| shares(&lease) && shares(&leases[0])) {
                Some(leases) => leases.push(lease),
                None => by_caller.push(vec![lease]),
            }
        }
        let by_partition = |leases: Vec<Arc<LeaseInner>>| {
            through
                .unwrap_or(&leases[0].client)
                .clone()
                .router()
                .group_leases(leases, |lease| &lease.name)
        };
        by_caller.into_iter().flat_map(by_partition).collect()
    }

    async fn renew(&self, leases: Vec<Arc<LeaseInner>>, through: Option<&Client>) {
        let client = leases[0].client.clone();
        let names = leases.iter().map(|lease| lease.name.clone()).collect::<Vec<_>>();
        let shortest = leases.iter().map(|lease| lease.ttl).min().unwrap_or_default();

        // Weak references ensure that a lease dropped during the request is not renewed again.
        let leases: Vec<_> = leases.into_iter().map(|lease| Arc::downgrade(&lease)).collect();
        let call = client.call().with_attempts_of(ATTEMPT_MIN.max(shortest / 6));
        let answer = through.unwrap_or(&client).router().renew_together(&names, false, call).await;
        for (at, lease) in
            leases.iter().enumerate().filter_map(|(at, lease)| Some((at, lease.upgrade()?)))
        {
            match &answer {
                Ok((sent, ttls)) if ttls.get(at) != Some(&0) => {
                    lease.was_refused.store(false, Relaxed);
                    lease.confirm(*sent);
                    self.add(&lease, *sent);
                }
                Ok(_) | Err(Failure::Call(CallError::Reject(Reject::OtherCluster { .. }))) => {
                    lease.state.send_replace(LeaseState::Ended);
                }
                // The renewal was rejected again. Keep trying at the normal interval, because a
                // revoked permission may be restored before the lease expires.
                Err(Failure::Call(CallError::Reject(_) | CallError::Denied(_)))
                    if lease.was_refused.swap(true, Relaxed) =>
                {
                    self.add(&lease, Instant::now());
                }
                Err(_) => self.add_at(&lease, Instant::now()),
            }
        }
    }
}
