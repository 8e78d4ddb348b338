//! The handle of a running node. `assembly` lists the node's parts, and `running` stops them again.
//!
//! ```text
//!   start: threads ─> options ─> sockets ─> directory, identity ─> engine, log, groups ─> loops ─> services
//!   stop:  save majorities ─> hand leaderships over ─> loops, services ─> upkeep ─> connections cut ─> groups ─> directory ─> threads
//! ```
//!
//! Nothing here terminates the host process. Every failure is an error of
//! [`NodeBuilder::start`](crate::NodeBuilder::start) or a fault in [`Node::status`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use kontiki_client::Client;
use kontiki_client::admin::{NodeStatus, Problem, StopCheck};
use kontiki_client::rpc::Endpoint;
use kontiki_raft::Groups;
use kontiki_types::access::Fingerprint;
use kontiki_types::{Error, ErrorKind, NodeId, PartitionMap};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use crate::base::env::Env;
use crate::base::env::threads::{self, OwnRuntime, Threads};
use crate::base::options::NodeOptions;
use crate::cluster::access::access_change;
use crate::cluster::members::leave;
use crate::start::assembly::{Assembled, assemble};
use crate::start::ending;
use crate::state::metrics::Form;
use crate::state::{Cause, status};

/// How often readiness is checked for callers of [`Node::ready`].
const READY_EVERY: Duration = Duration::from_millis(10);

/// A running node. Dropping it stops it immediately, without transferring its leaderships.
/// [`Node::stop`] stops it gracefully.
pub struct Node {
    parts: Assembled,
    threads: Threads,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.id())
            .field("addr", &self.parts.addr)
            .finish_non_exhaustive()
    }
}

/// Starting and stopping.
impl Node {
    pub(super) async fn start(options: NodeOptions) -> Result<Self, Error> {
        ending::wait().await;
        // The program may change its working directory later.
        let data_dir =
            std::path::absolute(&options.data_dir).unwrap_or_else(|_| options.data_dir.clone());
        let options = NodeOptions { data_dir, ..options };
        let mut env = Env::production();
        if let Some(make) = options.dial {
            env.dial = make();
        }

        let threads = options.threads;
        let Some((own, starting)) = threads.start().await? else {
            return Ok(Self { parts: Self::boxed_start(env, options, None).await?, threads });
        };
        let unfinished = ending::UnfinishedStart::new(own.ended.clone());
        let start = Self::boxed_start(env, options, Some(own.clone())).in_current_span();
        let task = AbortOnDropHandle::new(own.handle.spawn(own.users.track_future(start)));
        drop(starting);
        let parts = match task.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(started) => started?,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_)) => {
                return Err(Error::new(
                    ErrorKind::Stopped,
                    "the runtime has shut down while the node was starting",
                ));
            }
        };
        unfinished.finish();
        Ok(Self { parts, threads })
    }

    pub(super) async fn start_in(env: Env, options: NodeOptions) -> Result<Self, Error> {
        Ok(Self { parts: Self::boxed_start(env, options, None).await?, threads: Threads::Shared })
    }

    /// Boxes the start future, which contains all loops and services. As an `async fn` it would be
    /// compiled in each crate that awaits it. Boxed, it is compiled only once.
    #[inline(never)]
    fn boxed_start(
        env: Env,
        options: NodeOptions,
        own: Option<OwnRuntime>,
    ) -> BoxFuture<'static, Result<Assembled, Error>> {
        Box::pin(assemble(env, options, own))
    }

    /// Waits until the node has received its replicas and they have caught up with their leaders.
    /// For a new node, that includes copying their data. Afterwards, only a fault on the node
    /// itself makes it unready. On timeout, it returns `Unavailable` with what was still missing.
    pub async fn ready(&self, within: Duration) -> Result<(), Error> {
        let waited = timeout(within, async {
            while !self.parts.this.standing.is_ready() {
                sleep(READY_EVERY).await;
            }
        });
        waited.await.map_err(|_| {
            let why = self
                .parts
                .this
                .standing
                .not_ready()
                .unwrap_or_else(|| "it became ready just now".to_owned());
            let message =
                format!("{} is not ready after {} ms: {why}", self.id(), within.as_millis());
            Error::with_source(ErrorKind::Unavailable, message, std::io::Error::other(why))
        })
    }

    /// Checks whether the cluster would keep serving without this node. See [`Client::can_stop`].
    ///
    /// That is never so for a node that holds the only replica of a partition. Stop a single node
    /// without waiting for this check.
    pub async fn can_stop(&self) -> Result<StopCheck, Error> {
        self.parts.clients.host.can_stop(&[self.id()]).await
    }

    /// Stops the node gracefully. It transfers its leaderships to nodes that can take them
    /// immediately, refuses new requests, briefly lets running ones finish, and releases the data
    /// directory. A single node first stores how much of each TTL is left, and spends up to two
    /// seconds on overdue upkeep, such as removing old versions.
    ///
    /// Usually takes well under two seconds, and under fifteen if the disk hangs. In that case the
    /// directory is released once the disk responds. Idempotent, and runs to completion even if the
    /// caller stops waiting.
    ///
    /// If the stop would end a partition's majority while new nodes run, as in a deployment, the
    /// node first moves that replica to another node, which takes as long as the copy. It stays a
    /// member.
    pub async fn stop(&self) {
        let Some(running) = self.parts.running.lock().take() else { return };
        if running.stop().await.is_ok() {
            tracing::info!(node = %self.id(), "the node has stopped");
        }
    }

    /// Leaves the cluster for good: moves this node's replicas to other nodes, waits until it is no
    /// longer a member, and stops. Call it instead of [`Node::stop`] if the data directory will not
    /// come back. Afterwards, the directory can be deleted.
    ///
    /// If the other nodes cannot hold the replicas, the node serves on, and waits for a replacement
    /// to join. One of three nodes waits only 20 seconds, or half of `within`, if a node has joined
    /// in the last ten minutes. The other two then become a voter and its learner.
    ///
    /// Several nodes may leave at once. Finish your own calls first, because a cluster with a
    /// secret refuses the client of a node that has left.
    ///
    /// If the directory is started again with [`join`](crate::NodeBuilder::join), it joins the same
    /// cluster as a new node.
    ///
    /// # Errors
    ///
    /// An error does not stop the node, so call this again or call [`Node::stop`]. Once the cluster
    /// has accepted the request, it goes on moving the replicas, even if this call fails or is
    /// dropped.
    ///
    /// - `Unavailable` if the node has not left `within` this time. The message says what it was
    ///   waiting for.
    /// - `Stopped` if the node was stopped first.
    /// - `Storage` if its data directory is [lost](Node::lost), or is not the one that the cluster
    ///   knows.
    #[doc(alias = "decommission", alias = "drain")]
    pub async fn leave(&self, within: Duration) -> Result<(), Error> {
        let this = &self.parts.this;
        let _until_stopped = this.standing.leave_calls.token();

        Box::pin(leave::run(this, &self.parts.clients.host, within)).await?;
        tracing::info!(node = %self.id(), "the node has left its cluster");

        self.stop().await;
        Ok(())
    }
}

/// Access to a running node.
impl Node {
    /// Returns an in-process client. It reaches this node by function calls and other nodes over
    /// the network. After this node has stopped, the client continues with the other nodes. If none
    /// of them serves, its calls fail quickly with `ErrorKind::Stopped`.
    pub fn client(&self) -> Client {
        self.parts.clients.host.clone()
    }

    /// Replaces the client that [`Node::client`] returns. For the test kit.
    #[doc(hidden)]
    pub fn set_client(&mut self, client: Client) {
        self.parts.clients.host = client;
    }

    /// Returns the address on which the node listens for gRPC, with the port that was actually
    /// bound. The port is 0 if the node was started without [`listen`](crate::NodeBuilder::listen).
    pub fn addr(&self) -> &str {
        &self.parts.addr
    }

    /// Returns the address on which the node serves `/metrics`, `/livez` and `/readyz`, if any.
    pub fn http_addr(&self) -> Option<&str> {
        self.parts.http_addr.as_deref()
    }

    /// Lets `pages` answer the requests for `/` on the HTTP port, from callers that may read
    /// `/metrics`. Only the first call has an effect. The `kontiki` program passes its web console
    /// here, so that this crate need not depend on the console.
    #[doc(hidden)]
    pub fn serve_pages(
        &self,
        pages: impl Fn(&::http::Request<()>) -> BoxFuture<'static, ::http::Response<bytes::Bytes>>
        + Send
        + Sync
        + 'static,
    ) {
        let _ = self.parts.probes.pages.set(Box::new(pages));
    }

    /// Returns the address on which the node serves etcd clients, if any. If there are several,
    /// returns the first.
    pub fn etcd_addr(&self) -> Option<&str> {
        self.parts.etcd_addr.as_deref()
    }

    /// Returns this node's id in its cluster.
    pub fn id(&self) -> NodeId {
        self.parts.this.node
    }

    /// The current status of the node.
    pub fn status(&self) -> NodeStatus {
        status::now(&self.parts.this)
    }

    /// Returns what is wrong with the cluster as this node sees it, the most urgent first.
    /// `kontiki doctor` prints the same list.
    pub async fn problems(&self) -> Result<Vec<Problem>, Error> {
        self.parts.clients.host.problems().await
    }

    /// Lists a problem of this node's settings that only the `kontiki` program can see.
    #[doc(hidden)]
    pub fn note_problem(&self, problem: Problem) {
        self.parts.this.problems.note("program", [problem.on(self.id())]);
    }

    /// Returns the node's metrics in the Prometheus text format 0.0.4, as `/metrics` serves them.
    /// Use it to serve them from your own HTTP endpoint. It needs no port and checks no permission.
    pub fn metrics(&self) -> String {
        status::metrics_text(&self.parts.this, Form::Text)
    }

    /// Returns a function that sets the metrics of scheduled backups: their interval, and the time
    /// of the newest one. It exists for `kontiki-backup`, on which this crate cannot depend.
    #[doc(hidden)]
    pub fn backup_gauges(&self) -> Arc<dyn Fn(Duration, Option<SystemTime>) + Send + Sync> {
        let gauges = self.parts.this.metrics.backups.clone();
        Arc::new(move |interval: Duration, newest: Option<SystemTime>| gauges.set(interval, newest))
    }

    /// Like [`Node::backup_gauges`], but sets the schedule's problems, and the time of its newest
    /// proven backup.
    #[doc(hidden)]
    pub fn backup_findings(&self) -> Arc<dyn Fn(Vec<Problem>, Option<SystemTime>) + Send + Sync> {
        let backups = self.parts.this.metrics.backups.clone();
        Arc::new(move |problems: Vec<Problem>, proven: Option<SystemTime>| {
            backups.set_findings(problems, proven)
        })
    }

    /// Returns why the node as a whole has failed, if it has. Individual replicas that have stopped
    /// are reported by [`Node::status`].
    pub fn fault(&self) -> Option<String> {
        self.parts.this.standing.fault()
    }

    /// Waits until the node no longer takes part in the cluster and must be restarted, and returns
    /// the reason. The usual one is that its data directory was deleted, moved or replaced. With an
    /// empty directory, it then joins as a new node.
    ///
    /// This also returns, with the kind `Unavailable`, if the next start will join the cluster as a
    /// new node. In that case, stop the node and start it again with the same options. That happens
    /// when a former member has been [readmitted](Client::readmit), when the cluster completes a
    /// [leave](Node::leave) that a restart had interrupted, and when a node without data discovers
    /// a cluster that it should join, such as one that expects a member at its address.
    ///
    /// It also returns if a copy of the directory runs elsewhere. The message then explains how to
    /// proceed.
    pub async fn lost(&self) -> Error {
        let standing = &self.parts.this.standing;
        let why = standing.lost().await;
        Error::new(
            if standing.has(Cause::StartsAgain) {
                ErrorKind::Unavailable
            } else {
                ErrorKind::Storage
            },
            why,
        )
    }

    /// The replicas, for tools that observe a node from inside its process; `None` once it has
    /// stopped. Holding them keeps the data directory open.
    #[doc(hidden)]
    pub fn groups(&self) -> Option<Arc<Groups>> {
        self.parts.this.replicas.groups()
    }

    /// The node's copy of the partition map, even if it withholds the map from callers. For the
    /// simulator's invariants.
    #[doc(hidden)]
    pub fn held_map(&self) -> PartitionMap {
        Arc::unwrap_or_clone(self.parts.this.standing.advertised_map())
    }

    /// Revokes the certificate keys of nodes that a former cluster had removed. For `restore` and
    /// `recover`, whose node is the only voter.
    #[doc(hidden)]
    pub async fn revoke_node_keys(
        &self,
        keys: &BTreeMap<Fingerprint, NodeId>,
    ) -> Result<(), Error> {
        if !keys.is_empty() {
            access_change::revoke_keys(&self.parts.this, keys).await?;
        }
        Ok(())
    }

    /// This node as an endpoint, for tests and tools that do their own routing.
    #[doc(hidden)]
    pub fn endpoint(&self) -> Arc<dyn Endpoint> {
        self.parts.clients.endpoint.clone()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.parts.abandon();
        if matches!(self.threads, Threads::Own(_)) {
            threads::finish_before_exit(self.parts.ended.clone());
        }
    }
}

#[cfg(test)]
mod tests;
