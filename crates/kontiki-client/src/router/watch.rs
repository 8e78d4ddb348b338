//! Streams the events of a range in one partition from any of its replicas, and switches replicas
//! when the current one fails, goes silent or falls behind. It prefers the local replica and then
//! the leader, because a Raft follower learns of a commit up to 20 ms later.

use std::time::Duration;

use futures::StreamExt as _;
use kontiki_types::watch::Subscription;
use kontiki_types::{CallError, PartitionId, PartitionMap, ReadLevel, Reject, Version};
use tokio::time::Instant;

use super::locate::moved;
use super::{Aim, Call, Failure, Location, Router, Target};
use crate::dial::activity::unless_stalled;
use crate::endpoint::delivery::Delivery;
use crate::endpoint::{Answers, EndpointExt as _};

/// A replica that sends nothing for this long is abandoned. A healthy replica sends each watch a
/// message twice per second.
const SILENT_AFTER: Duration = Duration::from_secs(3);
/// A replica counts as stale if the data that it delivers lags by more than this. A replica in
/// contact with its leader reports a lag of at most about a second.
const STALE_ABOVE: Duration = Duration::from_secs(2);
/// How long a replica may be stale before another one is tried, if it may still be catching up.
const STALE_FOR: Duration = Duration::from_millis(1500);
/// A batch of events of at least this size shows that the watch is working through a backlog, so
/// its lag is not blamed on the replica.
const BACKLOG_BYTES: usize = 256 * 1024;

/// A watch's stream of events from one partition.
pub(crate) struct PartitionStream {
    /// The subscription. Its `after` position advances with each delivery.
    asked: Subscription,
    open: Option<(Target, Answers<Delivery>)>,
    stale_since: Option<Instant>,
    /// Whether the current replica's last delivery was not stale.
    was_young: bool,
}

impl PartitionStream {
    pub(crate) fn new(asked: Subscription) -> Self {
        Self { asked, open: None, stale_since: None, was_young: false }
    }

    /// Records a delivery, and returns whether the replica has been stale for too long.
    fn note(&mut self, delivery: &Delivery, is_embedded: bool) -> bool {
        let is_young = delivery
            .complete_at
            .is_some_and(|at| delivery.made_at.saturating_duration_since(at) <= STALE_ABOVE);
        let catches_up = || {
            let is_in_history =
                delivery.reached.as_even().is_none() && delivery.reached != self.asked.after;
            is_in_history || delivery.size_bytes() >= BACKLOG_BYTES
        };
        self.stale_since = if is_young || catches_up() {
            None
        } else {
            self.stale_since.or(Some(delivery.made_at))
        };
        self.asked.after = delivery.reached.clone();
        // A replica that was current and now has nothing to deliver is cut off. An embedded client
        // still waits, because it would not return to its local replica.
        let is_cut_off = std::mem::replace(&mut self.was_young, is_young)
            && delivery.events.is_empty()
            && !is_embedded;
        self.stale_since.is_some_and(|since| {
            is_cut_off || delivery.made_at.saturating_duration_since(since) >= STALE_FOR
        })
    }
}

impl Router {
    /// Waits for the next delivery. Fails with `Failure::Across` if the range now spans several
    /// partitions. `call` provides the timeout for each search for a replica.
    pub(crate) async fn follow(
        &self,
        partition_stream: &mut PartitionStream,
        call: impl Fn() -> Call,
    ) -> Result<(PartitionId, Delivery), Failure> {
        loop {
            let mut call = match partition_stream.open.as_mut() {
                None => call(),
                Some((target, deliveries)) => {
                    let deadline = Some(call().deadline);

                    // On a slow link, a delivery may be queued behind other data or take a long
                    // time to transfer.
                    let last_transfer = || target.endpoint.last_transfer();
                    let next =
                        unless_stalled(SILENT_AFTER, deadline, last_transfer, deliveries.next())
                            .await;
                    let error = match next.flatten() {
                        Some(Ok(delivery)) => {
                            let partition = target.partition;
                            if partition_stream.note(&delivery, self.peers.local().is_some())
                                && let Some((_, deliveries)) = &mut partition_stream.open
                            {
                                let old = CallError::unavailable(
                                    "the replica has not heard from its leader for some seconds",
                                );
                                *deliveries = futures::stream::iter([Err(old)]).boxed();
                            }
                            return Ok((partition, delivery));
                        }
                        Some(Err(error)) => error,
                        None => CallError::unavailable(format!(
                            "the replica has sent nothing for {SILENT_AFTER:?}"
                        )),
                    };

                    let mut call = call();
                    if let Some((target, _)) = partition_stream.open.take() {
                        self.after(&mut call, &target, error, false).await?;
                    }
                    call
                }
            };

            partition_stream.stale_since = None;
            partition_stream.was_young = false;
            partition_stream.open = Some(self.subscribe(&partition_stream.asked, &mut call).await?);
        }
    }

    /// Rejects a version that no partition has reached. A watch starting after it would skip the
    /// writes up to that version.
    pub(crate) async fn check_reached(
        &self,
        key: &[u8],
        version: Version,
        call: Call,
    ) -> Result<(), CallError> {
        if self.has_seen(version) {
            return Ok(());
        }
        match self.clock_at(key, &ReadLevel::Snapshot(version), call).await {
            // If the version is too old, the watch reports that itself, or restarts with a new
            // snapshot.
            Ok(_) | Err(CallError::Reject(Reject::VersionTooOld { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn subscribe(
        &self,
        asked: &Subscription,
        call: &mut Call,
    ) -> Result<(Target, Answers<Delivery>), Failure> {
        let place = |map: &PartitionMap| match map.cut(&asked.range).as_deref() {
            None | Some([]) => Location::Nowhere,
            Some([(at, _)]) => Location::At(*at, ()),
            Some([(at, _), ..]) => Location::Across(moved(map.partitions[*at].id)),
        };
        loop {
            let (target, ()) = self.target(call, Aim::Near, place).await?;
            let send = |time| target.endpoint.watch(target.route, asked.clone(), time);
            if let Ok(deliveries) = self.attempt(call, &target, Aim::Near, false, send).await? {
                return Ok((target, deliveries));
            }
        }
    }
}
