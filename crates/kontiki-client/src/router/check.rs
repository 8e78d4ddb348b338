//! Routes the spans of replica checks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::check::CheckedSpan;
use kontiki_types::command::Route;
use kontiki_types::{CallError, Descriptor, PartitionMap, Retry};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Aim, Call, Failure, Location, Router, Target};
use crate::endpoint::EndpointExt as _;
use crate::endpoint::request::CheckSpan;

impl Router {
    /// Checks one span of the partition that holds `key`, and returns that partition's descriptor
    /// with the result. The span begins at the position in `resume` if the route in `resume` has
    /// the partition's id and current range epoch. Otherwise it begins at the start of the
    /// partition.
    pub(crate) async fn check_span(
        &self,
        key: &[u8],
        resume: Option<&(Route, Bytes)>,
        discard_diverged: bool,
        mut call: Call,
    ) -> Result<(Descriptor, CheckedSpan), CallError> {
        let place = |map: &PartitionMap| {
            map.index_of(key)
                .map_or(Location::Nowhere, |at| Location::At(at, map.partitions[at].clone()))
        };

        // If the call fails as unavailable, return the error of its longest attempt, which names
        // the missing replica. The errors of the last attempts are less informative, because those
        // attempts have little time or go to followers.
        let clearest: Arc<Mutex<Option<(Duration, CallError)>>> = Arc::default();
        let send = |target: &Target, descriptor: Descriptor, time| {
            let is_same = |route: &Route| {
                (route.partition, route.epoch.bounds) == (descriptor.id, descriptor.epoch.bounds)
            };
            let from = resume
                .filter(|(route, _)| is_same(route))
                .map(|(_, from)| from.clone())
                .unwrap_or_default();
            let reply = target
                .endpoint
                .send(CheckSpan { route: target.route, from, discard_diverged }, time);

            let clearest = clearest.clone();
            let since = Instant::now();
            let note = move |error: &CallError| {
                let mut clearest = clearest.lock();
                let took = since.elapsed();
                if is_unavailable(error)
                    && clearest.as_ref().is_none_or(|(longest, _)| took >= *longest)
                {
                    *clearest = Some((took, error.clone()));
                }
            };
            Box::pin(async move { Ok((descriptor, reply.await.inspect_err(note)?)) }) as _
        };

        let explain = |failure: Failure| match (failure.into_call(), clearest.lock().take()) {
            (error, Some((_, clearer))) if is_unavailable(&error) => clearer,
            (error, _) => error,
        };
        Ok(self.perform(&mut call, Aim::Leader, place, send).await.map_err(explain)?.1)
    }
}

fn is_unavailable(error: &CallError) -> bool {
    matches!(error, CallError::Retry(Retry::Unavailable { .. }))
}
