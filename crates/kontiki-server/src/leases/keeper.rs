//! Advances each replica's lease clock and starts due expiry jobs on leaders. Jobs run concurrently.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_raft::Group;
use kontiki_types::lease::LeaseRef;
use kontiki_types::{Level, PartitionId};
use tokio::time::{MissedTickBehavior, interval};

use super::jobs;
use crate::state::this_node::ThisNode;

const TURN_EVERY: Duration = Duration::from_millis(100);
/// The number of ticks between checks of remote leases, which have keys in this partition but are stored in another.
const GUESTS_EVERY: u64 = 10;
/// The lease clock is recorded in the log at least this often while any deadline is pending, in ms. If all nodes stop, the
/// clock falls back by at most this much.
const RECORD_EVERY_MS: u64 = 60_000;
/// The interval for recording the lease clock, in ms, while a deadline is less than `RECORD_EVERY_MS` away.
const RECORD_NEAR_EVERY_MS: u64 = 1000;
/// Keys whose TTL expires soon are loaded into memory in advance. The next load starts this long before the end of the period
/// that is already loaded, in ms.
const WALK_BEFORE_MS: u64 = 10_000;

/// A kind of job. Each partition runs at most one of each kind at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Record,
    Expire,
    Walk,
    /// The only job that runs on a follower.
    Compare,
    /// Checks the remote leases that are stored in the given partition. There is one job per such partition, so that an
    /// unavailable one does not delay the others.
    Guests(Option<PartitionId>),
}

/// Runs until the node stops.
pub(crate) async fn run(this: ThisNode) {
    let (mut running, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
    let (mut ticks, mut turns, mut led) = (interval(TURN_EVERY), 0, BTreeMap::new());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            () = this.stopping().cancelled() => return,
            _ = ticks.tick() => {
                turns += 1;
                let led_before = std::mem::take(&mut led);
                for group in this.replicas().into_iter().filter(|group| group.reader().has_ends()) {
                    let is_new = !led_before.contains_key(&group.partition());
                    for (job, guests) in turn(&this, &group, (is_new, turns % GUESTS_EVERY == 0), &mut led) {
                        if busy.insert((group.partition(), job)) {
                            running.push(work(&this, group.clone(), job, guests));
                        }
                    }
                }
                this.metrics().leases().leases.set(led.values().sum::<usize>() as i64);
            }
            Some(done) = running.next() => drop(busy.remove(&done)),
        }
    }
}

/// Advances a replica's lease clock and returns the jobs that are due. If this node leads the partition, its lease count is
/// recorded in `led`. `is_new` means that this node did not lead it at the previous tick.
fn turn(
    this: &ThisNode,
    group: &Group,
    (is_new, asks): (bool, bool),
    led: &mut BTreeMap<PartitionId, usize>,
) -> BTreeMap<Job, Vec<LeaseRef>> {
    let (now_ms, mut due) = (group.turn_led_time().filter(|_| group.reader().seal().is_none()), BTreeMap::<_, Vec<_>>::new());
    this.metrics().leases().stood.inc_by(group.take_time_stood().as_secs_f64());
    let ends = group.reader().ends();
    let mut table = ends.lock();
    let Some(now_ms) = now_ms else {
        table.forget_soon();
        let has_deadlines = table.has_deadlines();
        // Release the lease table first, because the lease clock takes its own lock and then the table's.
        drop(table);
        if has_deadlines && this.level().allows(Level::HARDENING) && group.doubts_led_time() {
            due.insert(Job::Compare, Vec::new());
        }
        return due;
    };
    led.insert(group.partition(), table.lease_count());
    let is_over_at = |ms| table.over(ms).next().is_some() || table.timed_over(ms).next().is_some();
    let record_every = if is_new || is_over_at(now_ms + RECORD_EVERY_MS) { RECORD_NEAR_EVERY_MS } else { RECORD_EVERY_MS };
    let wanted = [
        (Job::Record, table.has_deadlines() && now_ms >= table.led_ms() + record_every),
        (Job::Expire, is_over_at(now_ms)),
        (Job::Walk, table.needs_walk(now_ms + WALK_BEFORE_MS)),
    ];
    due.extend(wanted.into_iter().filter(|(_, is_due)| *is_due).map(|(job, _)| (job, Vec::new())));
    let mut guests = Vec::new();
    if asks {
        // The same job deletes keys left behind by an earlier lease with the same id.
        guests = table.leases_with_older_keys();
        guests.extend(table.guests());
    }
    drop(table);
    let map = this.map_copy().current();
    guests
        .into_iter()
        .for_each(|guest| due.entry(Job::Guests(map.lookup(&guest.at).map(|home| home.id))).or_default().push(guest));
    due
}

async fn work(this: &ThisNode, group: Group, job: Job, guests: Vec<LeaseRef>) -> (PartitionId, Job) {
    let worked = match job {
        Job::Record => jobs::record(&group).await,
        Job::Expire => jobs::expire(this, &group).await,
        Job::Walk => jobs::walk(this, &group).await,
        Job::Compare => jobs::compare(this, &group).await,
        Job::Guests(_) => jobs::ask_about(this, &group, &guests).await,
    };
    if let Err(error) = worked {
        tracing::debug!(partition = %group.partition(), ?job, %error, "an expiry job has failed; it will be retried");
    }
    (group.partition(), job)
}
