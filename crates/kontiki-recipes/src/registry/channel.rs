//! A tower service that balances gRPC calls over the instances that are connected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use kontiki_client::Dial;
use kontiki_types::ErrorKind;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;

use super::connection::{Connection, Pool, Unanswered, keep};
use super::instance::Instance;
use crate::live::Live;

/// How long a call waits for a connected instance.
const INSTANCE_TIMEOUT: Duration = Duration::from_secs(5);

/// A load-balancing channel for tonic's generated clients. It is cheap to clone, and its
/// connections close when the last clone is dropped.
///
/// Each call picks two connected instances and goes to the less busy one. An instance that is
/// silent for 500 ms is pinged, and disconnected if it stays silent for another 500 ms. Calls
/// already sent to it fail with `Unavailable` and are not retried. A call that was not sent yet
/// goes to another instance, waiting up to 5 s for one to connect.
///
/// Servers must allow pings at this rate. Servers built with tonic do.
#[derive(Clone, Debug)]
pub struct Channel(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    service: String,
    zone: Option<String>,
    open: watch::Receiver<Vec<Arc<Connection>>>,
    /// A round-robin counter, so that equally busy instances are chosen in rotation.
    turn: AtomicUsize,
    _following: AbortOnDropHandle<()>,
}

impl Channel {
    pub(super) fn over(
        service: &str,
        instances: Live<Vec<Instance>>,
        zone: Option<String>,
        dial: Arc<dyn Dial>,
    ) -> Self {
        let (pool, open) = watch::channel(Vec::new());
        let following = AbortOnDropHandle::new(tokio::spawn(follow(instances, dial, pool)));
        Self(Arc::new(Shared {
            service: service.to_owned(),
            zone,
            open,
            turn: AtomicUsize::new(0),
            _following: following,
        }))
    }
}

/// Runs one connection task for each instance. While the watch fails, the last known instances are
/// kept.
async fn follow(mut instances: Live<Vec<Instance>>, dial: Arc<dyn Dial>, pool: Pool) {
    let mut tasks = BTreeMap::new();
    loop {
        let mut old = std::mem::take(&mut tasks);
        for instance in instances.now() {
            let name = (instance.address.clone(), instance.zone.clone());
            let begin = || {
                AbortOnDropHandle::new(tokio::spawn(keep(
                    instance,
                    Arc::clone(&dial),
                    pool.clone(),
                )))
            };
            let task = old.remove(&name).unwrap_or_else(begin);
            tasks.insert(name, task);
        }
        drop(old);

        // A node or runtime that has stopped never starts again.
        if instances.changed().await.is_err_and(|error| error.kind() == ErrorKind::Stopped) {
            return std::future::pending().await;
        }
    }
}

impl Shared {
    fn choose(&self, pool: &[Arc<Connection>]) -> Option<Arc<Connection>> {
        let mut open: Vec<_> = pool.iter().filter(|connection| connection.is_open()).collect();
        if self.zone.is_some() && open.iter().any(|connection| connection.zone == self.zone) {
            open.retain(|connection| connection.zone == self.zone);
        }
        let first = self.turn.fetch_add(1, Relaxed).checked_rem(open.len())?;
        [open[first], open[(first + 1) % open.len()]]
            .into_iter()
            .min_by_key(|connection| connection.calls())
            .cloned()
    }

    async fn call(self: Arc<Self>, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        let mut open = self.open.clone();
        let deadline = Instant::now() + INSTANCE_TIMEOUT;
        while Instant::now() < deadline {
            let chosen = self.choose(&open.borrow_and_update());
            match chosen {
                Some(connection) => match connection.send(request).await {
                    Ok(response) => return Ok(response.map(Body::new)),
                    Err(Unanswered::Failed(status)) => return Err(status),
                    Err(Unanswered::NotSent(unsent)) => request = *unsent,
                },
                None if matches!(timeout_at(deadline, open.changed()).await, Ok(Ok(()))) => {}
                None => break,
            }
        }
        let service = &self.service;
        let waited = INSTANCE_TIMEOUT.as_secs();
        Err(Status::unavailable(format!(
            "no instance of `{service}` has answered for {waited} s; the call was not sent"
        )))
    }
}

impl tower::Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Arc::clone(&self.0).call(request).boxed()
    }
}
