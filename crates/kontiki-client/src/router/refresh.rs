//! Refreshes the client's partition map by querying the nodes in sequence until one returns a map.
//! Concurrent callers share one refresh.

use std::cmp::Reverse;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use kontiki_types::{CallError, Denial, PartitionId, PartitionMap, Reject, Replica, Retry};
use tokio::time::timeout;

use super::gateway::SLOW_AFTER;
use super::{Call, REDIRECTS_MAX, Router, limited};
use crate::endpoint::request::GetMap;
use crate::endpoint::{Contact, Endpoint, EndpointExt as _};

impl Router {
    /// Refreshes the map, unless it has changed since generation `seen`. If no node returns a map
    /// and one of the nodes belongs to another cluster, the error names that cluster.
    pub(crate) async fn refresh(&self, call: &Call, seen: u64) -> Result<(), CallError> {
        let Ok(_one) = tokio::time::timeout_at(call.deadline, self.map.refreshing.lock()).await
        else {
            return Err(call.expired());
        };

        let view = self.map.view();
        if view.generation > seen {
            return Ok(());
        }

        let mut everyone = self.peers.everyone(&view.map);
        if view.generation > 0 && !everyone.is_empty() {
            // Start at a random node each time, because any one node may have a stale map.
            let rotation = self.pace.pick(everyone.len());
            everyone.rotate_left(rotation);
        }

        // A crash loop leaves many members without replicas, and each of them may cost a timeout.
        let empty = self.peers.without_replicas(&view.map);
        let is_empty =
            |endpoint: &Arc<dyn Endpoint>| empty.iter().any(|other| Arc::ptr_eq(other, endpoint));
        likely_first(&mut everyone, |endpoint| {
            (self.peers.is_open(endpoint.as_ref()), endpoint.is_reachable(), !is_empty(endpoint))
        });

        let mut last = CallError::unavailable("no address is known; give the client at least one");
        let count = everyone.len();
        let mut untrusted = Vec::new();
        let mut wrong = Vec::new();
        let mut is_being_created = false;

        for endpoint in everyone {
            let time = self.attempt_time(call)?;
            let endpoint = call.extensible(endpoint);
            // A new client that has several seeds first tries each of them once.
            let may_hedge =
                (count == 1 || view.generation > 0 || endpoint.contact() != Contact::Untried)
                    && self.peers.needs_gateway();
            let fetched = if may_hedge {
                Box::pin(self.hedged_map(call, endpoint.as_ref(), time)).await
            } else {
                limited(call, endpoint.as_ref(), time, endpoint.send(GetMap, time), false).await
            };

            match fetched {
                Ok(map) if map.partitions.is_empty() => {
                    is_being_created = true;
                    last = Retry::BeingCreated.into();
                }
                Ok(map) => {
                    self.install_received(map);
                    return Ok(());
                }
                Err(CallError::Denied(denied)) if denied.reason == Denial::UntrustedNode => {
                    untrusted.push(denied)
                }
                Err(CallError::Reject(Reject::Invalid { reason })) => wrong.push(reason),
                Err(_)
                    if matches!(
                        last,
                        CallError::Reject(Reject::OtherCluster { .. }) | CallError::Denied(_)
                    ) => {}
                // A response from a live node is more informative than the error from a node that
                // is down.
                Err(CallError::Retry(_)) if is_being_created => {}
                Err(error) => last = error,
            }
        }

        if matches!(last, CallError::Reject(Reject::OtherCluster { .. })) {
            self.replaced.seen();
        }

        if let Some(reason) = wrong.first().filter(|_| matches!(last, CallError::Retry(_))) {
            // One wrong address must not end the call while a node at another address may still
            // come up.
            last = match count - wrong.len() - untrusted.len() {
                0 => Reject::invalid(reason.clone()).into(),
                _ => CallError::unavailable(format!("{last}; and {reason}")),
            };
        }

        Err(match untrusted.first() {
            Some(denied) if untrusted.len() == count => denied.clone().into(),
            // Report a retryable error, because a node that is down now may pass authentication
            // when it comes back.
            Some(denied) if matches!(last, CallError::Retry(_)) => {
                CallError::unavailable(denied.message.clone())
            }
            _ => last,
        })
    }

    /// Follows a refresh with one from a replica of the system partition, if one responds soon. The
    /// other nodes only poll the map, and lag by seconds. That is enough for routing, where nodes
    /// correct the caller, but not for listing the members or for judging what the cluster
    /// supports.
    pub(crate) async fn refresh_from_source(&self, call: &Call) {
        let map = Arc::clone(&self.map.view().map);
        let Some(system) = map.get(PartitionId::SYSTEM) else { return };
        let members = || map.nodes.iter().filter(|node| node.state.is_member()).map(|node| node.id);
        let mut holders: Vec<_> =
            members().filter(|node| system.replica_on(*node).is_some_and(Replica::votes)).collect();
        if holders.is_empty() || holders.len() == members().count() {
            return;
        }
        let own = holders.iter().position(|node| Some(*node) == self.peers.local());
        let first = own.unwrap_or_else(|| self.pace.pick(holders.len()));
        holders.rotate_left(first);
        let asking = async {
            for node in holders {
                if let Some(endpoint) = self.peers.open_node(&map, node)
                    && endpoint.is_reachable()
                    && let Ok(fetched) = endpoint.send(GetMap, call.left()).await
                {
                    return self.install_received(fetched);
                }
            }
        };
        let _ = timeout(call.left().min(SLOW_AFTER), asking).await;
    }

    /// Asks an endpoint for the map. If it is silent or has none, also asks through a new
    /// connection to a seed, which may reach another node. If both fail, the result is that of the
    /// endpoint.
    async fn hedged_map(
        &self,
        call: &Call,
        endpoint: &dyn Endpoint,
        time: Duration,
    ) -> Result<PartitionMap, CallError> {
        let is_final = |result: &Result<PartitionMap, CallError>| match result {
            Ok(map) => !map.partitions.is_empty(),
            Err(error) => {
                matches!(error, CallError::Denied(_) | CallError::Reject(Reject::Invalid { .. }))
            }
        };
        let mut own = pin!(limited(call, endpoint, time, endpoint.send(GetMap, time), false));
        let mut other = pin!(async {
            let spare = self.peers.spare()?;
            let time = self.attempt_time(call).ok()?;
            let map = spare
                .endpoint
                .send(GetMap, time)
                .await
                .ok()
                .filter(|map| !map.partitions.is_empty())?;
            self.peers.adopt(spare);
            Some(map)
        });
        let result = match timeout(SLOW_AFTER, &mut own).await {
            Ok(result) => result,
            Err(_) if endpoint.last_transfer().is_some_and(|last| last.elapsed() < SLOW_AFTER) => {
                own.await
            }
            Err(_) => match select(&mut own, &mut other).await {
                Either::Left((result, _)) => result,
                Either::Right((Some(map), _)) => return Ok(map),
                Either::Right((None, own)) => return own.await,
            },
        };
        if is_final(&result) { result } else { other.await.map_or(result, Ok) }
    }

    /// Installs a map received from a node, unless it is empty.
    pub(crate) fn install_received(&self, map: PartitionMap) {
        if !map.partitions.is_empty() {
            self.replaced.refuted();
            self.map.install(map);
            self.peers.keep_only(&self.map.view().map);
        }
    }

    /// Returns a random node that responded to its last call.
    pub(crate) fn any_node(&self) -> Option<Arc<dyn Endpoint>> {
        let mut everyone = self.peers.everyone(&self.map.view().map);
        everyone.retain(|endpoint| endpoint.contact() == Contact::Answers);
        everyone.get(self.pace.pick(everyone.len())).cloned()
    }

    /// Refreshes the map, and waits before the next attempt unless the new map can be used at once.
    pub(super) async fn refresh_and_pause(
        &self,
        call: &mut Call,
        seen: u64,
        why: &str,
    ) -> Result<(), CallError> {
        if let Err(error) = self.refresh(call, seen).await {
            call.note_error(error);
        } else if call.history.last_error.is_none() {
            call.note_error(CallError::unavailable(why));
        }
        if self.map.view().generation > seen
            && call.history.pauses == 0
            && call.history.redirects <= REDIRECTS_MAX
        {
            call.history.pauses += 1;
            return Ok(());
        }
        self.pause(call, Duration::ZERO).await
    }

    /// Retries until a node returns a map that is not empty.
    pub(crate) async fn refresh_until_known(&self, mut call: Call) -> Result<(), CallError> {
        loop {
            let seen = self.map.view().generation;
            call.history.attempts += 1;
            match self.refresh(&call, seen).await {
                Ok(()) => return Ok(()),
                Err(error) if self.is_hopeless(&error) => return Err(error),
                Err(error) => call.note_error(error),
            }
            self.pause(&mut call, Duration::ZERO).await?;
        }
    }
}

/// Sorts by descending `likelihood`. That function is called only once for each element, because
/// its result may change during the sort, and sorting by an inconsistent order may panic.
fn likely_first<T, L: Ord>(all: &mut [T], likelihood: impl Fn(&T) -> L) {
    all.sort_by_cached_key(|one| Reverse(likelihood(one)));
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn peers_that_come_and_go_while_they_are_sorted_do_no_harm() {
        let asked = Cell::new(0_u64);
        // With more than twenty elements, the standard library's sort can detect an inconsistent
        // order.
        for _ in 0..100 {
            let mut all: Vec<u64> = (0..50).collect();
            likely_first(&mut all, |_| {
                asked.set(asked.get() + 1);
                asked.get().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 63 == 0
            });
            all.sort_unstable();
            assert_eq!(all, (0..50).collect::<Vec<_>>());
        }
        let mut all = vec![1, 2, 3, 4];
        likely_first(&mut all, |one| one % 2 == 0);
        assert_eq!(all, [2, 4, 1, 3], "the order stays inside of each class");
    }
}
