//! The calls that Kontiki's nodes and tools make through a client, and applications never do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::access::{Fingerprint, Mode, OnBehalf};
use kontiki_types::check::CheckedSpan;
use kontiki_types::command::Route;
use kontiki_types::lease::{LeaseRef, Lifetimes};
use kontiki_types::logins::{LoginChange, Logins};
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport};
use kontiki_types::txn::{Branch, ReadRange, StepReply, Txn, TxnStep};
use kontiki_types::{
    CallError, Descriptor, Error, KeyRange, NamespaceId, NodeId, NodeInfo, PartitionId, ReadLevel,
    Reject, Version, WriteReply, key, limits, pinned,
};

use super::access::AccessChanged;
use super::keys::user;
use super::{Client, Seen, Shared};
use crate::dial::Dial;
use crate::endpoint::Endpoint;
use crate::endpoint::cluster_change::{ClusterChange, Join, Joined};
use crate::endpoint::interceptor::Interceptor;
use crate::endpoint::request::{
    ChangeCluster, ChangeLogins, GetLogins, GetReports, GetRevokedKeys, GetStatus, TransferLeader,
    TypedRequest,
};
use crate::endpoint::status::NodeStatus;
use crate::options::ClientOptions;
use crate::remote::{KnownCluster, Remote};
use crate::router::peers::Peers;
use crate::router::{Extent, Recency};

/// Creates the client that is embedded in a node. Requests for `node` are function calls on
/// `local`, and requests for other nodes go through `dial`. The first call fetches the partition
/// map. Must be used inside a tokio runtime.
///
/// After the node has stopped, the client continues with the other nodes. If none of them is
/// available, its calls soon fail with `ErrorKind::Stopped`.
///
/// Invalid options are replaced by the defaults. The credentials in the options are ignored,
/// because `dial` is responsible for securing the connections.
pub fn embedded_client(
    node: NodeId,
    local: Arc<dyn Endpoint>,
    dial: Arc<dyn Dial>,
    options: ClientOptions,
) -> Client {
    let options = if options.check().is_ok() { options } else { ClientOptions::default() };
    // The cluster id is looked up for each new connection. A node of a new cluster learns the
    // id only after it starts, but before its partition map has the addresses of other nodes.
    let (own, kept) = (Arc::clone(&local), options.clone());
    let label = dial.process_label().into();
    let connect = move |addr: &str| {
        let known = KnownCluster::is(own.cluster());
        Remote::of_client(addr, dial.clone(), &kept, known, Some(own.clone()))
    };
    let peers = Peers::new(Some((node, local)), Vec::new(), Box::new(connect));
    Client::over(Arc::new(Shared::new(peers, &options, label)), &options)
}

/// A view of a [`Client`] with the calls of nodes and tools. Its keys are mostly internal keys,
/// which begin with their namespace.
#[derive(Clone, Copy, Debug)]
pub struct Rpc<'a>(pub(super) &'a Client);

/// Requests.
impl Rpc<'_> {
    /// Sends a request to its destination, and retries until it is answered.
    pub async fn send<R: TypedRequest>(self, request: R) -> Result<R::Reply, CallError> {
        self.0.router().ask(request, self.0.call()).await
    }

    /// Sends a request once, to one node.
    pub async fn send_to<R: TypedRequest>(
        self,
        node: NodeId,
        request: R,
    ) -> Result<R::Reply, CallError> {
        self.0.ask_node(node, request).await
    }
}

/// Other clients.
impl Rpc<'_> {
    /// Returns a clone that waits at most `attempt_max` per attempt for an unresponsive node. Nodes
    /// use it for polling.
    pub fn with_attempts_of(self, attempt_max: Duration) -> Client {
        Client { attempt_max, ..self.0.clone() }
    }

    /// Returns a clone for requests that a node forwards on behalf of `callers`. If this client
    /// already acts for other callers, `callers` are appended to that list.
    pub fn on_behalf(self, mut callers: OnBehalf) -> Client {
        if let Some(before) = &self.0.on_behalf {
            callers.callers.splice(..0, before.callers.iter().cloned());
        }
        Client { on_behalf: Some(Arc::new(callers)), ..self.0.clone() }
    }

    /// Returns a client for the namespace with this id.
    pub fn in_namespace(self, id: NamespaceId) -> Client {
        Client {
            namespace: id.max(NamespaceId::DEFAULT),
            named_at: Version::ZERO,
            ..self.0.clone()
        }
    }

    /// Returns another embedded client of the same node, whose requests pass through the
    /// interceptor. For the test kit.
    pub fn intercepted(self, interceptor: Arc<dyn Interceptor>, options: &ClientOptions) -> Client {
        let mut shared = Shared::new(
            Arc::clone(&self.0.router().peers).intercepted(interceptor),
            options,
            self.0.process_label(),
        );
        shared.router.learn_with(self.0.router());
        Client::over(Arc::new(shared), options)
    }
}

/// Data.
impl Rpc<'_> {
    /// Applies a write with internal keys. One that is only a range delete may stop early.
    pub fn commit_or_page(
        self,
        txn: Txn,
    ) -> impl Future<Output = Result<Seen<(Branch, WriteReply)>, Error>> {
        self.0.commit_or_page(txn)
    }

    /// Like [`Client::delete_range_with`], but an empty bound is no bound, as in the gRPC services.
    pub async fn delete_pages(self, start: Bytes, end: Bytes) -> Result<Seen<u64>, Error> {
        self.0.delete_pages(start, end).await
    }

    /// Returns whether the given ranges of internal keys are unchanged since they were read.
    pub async fn validate(self, reads: Vec<ReadRange>) -> Result<bool, Error> {
        self.0.validate(reads, Recency::Linearizable).await
    }

    /// Reads the clock (the latest version) of the partition that contains `key`. An empty key
    /// selects the first partition.
    pub async fn clock(
        self,
        key: impl AsRef<[u8]>,
        level: ReadLevel,
    ) -> Result<Seen<Version>, Error> {
        self.0.clock(key, level).await
    }

    /// Like [`Rpc::commit_or_page`], but with the result and error types of `Endpoint::commit`.
    pub async fn commit_for_caller(self, mut txn: Txn) -> Result<(Branch, WriteReply), CallError> {
        let written =
            self.0.router().write(&mut txn, Version::ZERO, Extent::Any, &mut self.0.call()).await?;
        Ok((written.branch, written.reply))
    }

    /// Sends a request to the client's namespace, which must be pinned (etcd-compatible).
    pub async fn pinned(self, call: pinned::Call) -> Result<pinned::Answer, CallError> {
        self.0.router().pinned(self.0.namespace, call, self.0.call()).await
    }

    /// Advances the clock of the partition that contains `key` to at least `to`. An empty key
    /// selects the first partition.
    pub async fn advance_clock(
        self,
        key: impl AsRef<[u8]>,
        to: Version,
    ) -> Result<Seen<Version>, Error> {
        let key = key::internal(self.0.namespace, key.as_ref());
        let (partition, clock) = self
            .0
            .router()
            .advance_at(&key, to, self.0.call())
            .await
            .map_err(|error| self.0.failed(error))?;
        Ok(self.0.seen(partition, clock, 0, clock))
    }

    /// Applies one step of a two-phase commit. After an error, the step may have been applied.
    pub async fn step(
        self,
        route: Route,
        step: &TxnStep,
        waits: bool,
    ) -> Result<StepReply, CallError> {
        self.0.router().step(route, step, waits, self.0.call()).await
    }

    /// Returns a random delay for the given number of consecutive conflicts.
    pub fn conflict_backoff(self, conflicts: u32) -> Duration {
        self.0.router().backoff(conflicts)
    }

    /// Renews leases, or with `only_look` just queries them. Their home keys must be internal keys.
    /// Returns the TTL of each lease in ms, or 0 for a lease that no longer exists.
    pub async fn renew_leases(
        self,
        leases: &[LeaseRef],
        only_look: bool,
    ) -> Result<Vec<u64>, Error> {
        self.0
            .router()
            .renew_all(leases, only_look, self.0.call())
            .await
            .map_err(|error| self.0.failed(error))
    }

    /// Returns one page of [`Client::lifetimes`].
    pub async fn lifetimes_page(
        self,
        start: &[u8],
        end: &[u8],
        version: Version,
    ) -> Result<Lifetimes, Error> {
        let router = self.0.router();
        let range = KeyRange::in_namespace(self.0.namespace, start, end);
        limits::check_range(&range)?;
        if range.is_empty() {
            return Ok((Vec::new(), None));
        }
        let ((page, resume), subrange) = router
            .lifetimes(&range, version, self.0.call())
            .await
            .map_err(|error| self.0.failed(error))?;
        Ok((page, resume.or_else(|| (subrange.end != range.end).then(|| user(&subrange.end)))))
    }
}

/// Access rules.
impl Rpc<'_> {
    /// Returns the fingerprints of the certificate keys that were revoked because their nodes were
    /// removed. Requires the admin permission.
    pub async fn revoked_node_keys(self) -> Result<BTreeMap<Fingerprint, NodeId>, Error> {
        self.0.ask(GetRevokedKeys).await
    }

    /// Returns how strangers could read the keys of pinned namespaces, with the remedy, unless they
    /// cannot. With `needs_user`, the holder of a certificate that names no user is a stranger too.
    pub async fn etcd_exposure(self, needs_user: bool) -> Result<Option<String>, Error> {
        if self.logins().await?.enabled {
            return Ok(None);
        }

        const ENABLE: &str = "run `etcdctl auth enable` first";
        let exposure = |(node, status): (NodeInfo, Result<NodeStatus, Error>)| {
            let node = node.id;
            match status.map(|status| status.access) {
                Err(error) => Some(format!("{node} does not say whom it admits ({error})")),
                Ok(access) if access.mode != Mode::Closed => Some(format!(
                    "this cluster is open, so every caller could read them; {ENABLE}, or \
                     `kontiki access close`"
                )),
                Ok(access) if !access.etcd_needs_credentials => Some(format!(
                    "every caller could read them on {node}, which has --etcd-open or an older \
                     version; {ENABLE}"
                )),
                Ok(access) if needs_user && !access.etcd_needs_user => Some(format!(
                    "every holder of an etcd certificate could read them on {node}; {ENABLE}"
                )),
                Ok(_) => None,
            }
        };
        Ok(self.0.status().await?.into_iter().find_map(exposure))
    }

    /// Returns etcd's accounts and roles. A caller without the admin permission learns only whether
    /// etcd's authentication is enabled.
    pub async fn logins(self) -> Result<Logins, Error> {
        self.0.ask(GetLogins).await
    }

    /// Like [`Client::change_access`], for etcd's accounts and roles.
    pub async fn change_logins(self, change: LoginChange) -> Result<AccessChanged, CallError> {
        Ok(self.0.confirmed(self.commit_logins(&change).await?).await)
    }

    /// Like [`Rpc::change_logins`], but returns the new version of the access rules without
    /// waiting for the members.
    pub async fn commit_logins(self, change: &LoginChange) -> Result<u64, CallError> {
        self.0.change_rules(|after| ChangeLogins { change: change.clone(), after }).await
    }

    /// Returns whether a member confirms, within this client's timeout, that it enforces a version
    /// of the access rules.
    pub async fn is_enforced_by(self, node: NodeId, version: u64) -> bool {
        self.0.router().confirms(node, version, self.0.call()).await
    }
}

/// Members, placement and checks.
impl Rpc<'_> {
    /// Like [`Client::status`], but with a shorter timeout for some members. The placement driver
    /// uses it.
    pub async fn status_within(
        self,
        timeout: impl Fn(NodeId) -> Duration,
    ) -> Result<Vec<(NodeInfo, Result<NodeStatus, Error>)>, Error> {
        let map = self.0.map_for_all().await?;
        let ask = |node| {
            let client = self.with_attempts_of(timeout(node).min(self.0.attempt_max));
            async move { client.ask_node(node, GetStatus).await }
        };
        Ok(self.0.survey(&map, ask).await)
    }

    /// Adds a node to the cluster.
    pub async fn join(self, join: Join) -> Result<Joined, Error> {
        let joined = self.0.ask(ChangeCluster { change: ClusterChange::Join(join) }).await?;
        joined.ok_or_else(|| Reject::invalid("the response to a join has no node id").into())
    }

    /// Asks the leader `from` for a transfer that automatic placement may undo at any time.
    pub async fn place_leader(
        self,
        partition: PartitionId,
        from: NodeId,
        to: NodeId,
    ) -> Result<(), CallError> {
        // A request that reached `to` would count there as that of an operator.
        self.0.ask_node(from, TransferLeader { partition, to }).await?;
        self.0.router().map.set_leader(partition, to);
        Ok(())
    }

    /// Returns one node's reports on its replicas, and passes the settings for automatic splits and
    /// merges on to that node.
    pub async fn reports_of(
        self,
        node: NodeId,
        settings: Option<PartitionSettings>,
    ) -> Result<Vec<ReplicaReport>, CallError> {
        let mut reports = self.0.ask_node(node, GetReports { settings }).await?;
        // Another member may have taken over the address.
        reports.retain(|report| report.node == node);
        Ok(reports)
    }

    /// Checks the first span of the partition that holds an internal key.
    pub async fn check_first_span(self, key: &[u8]) -> Result<CheckedSpan, Error> {
        self.0.check_span(key, None, false).await.map(|(_, span)| span)
    }
}

/// What a node tells its own client.
impl Rpc<'_> {
    /// Adds partition descriptors to the cached partition map, unless no map has been fetched yet.
    pub fn learn(self, descriptors: &[Descriptor]) {
        if !self.0.map().partitions.is_empty() {
            self.0.router().map.learn(descriptors);
        }
    }

    /// Updates the cached leader of a partition. A node's replicas learn of a new leader before the
    /// client does.
    pub fn suggest_leader(self, partition: PartitionId, leader: NodeId) {
        self.0.router().map.set_leader(partition, leader);
    }

    /// Directs an embedded client's calls to a new leader. Its node calls this when one of its
    /// replicas learns of that leader.
    pub fn note_elected(self, partition: PartitionId, leader: NodeId) {
        self.0.router().note_elected(partition, leader);
    }

    /// Makes an embedded client forget the other nodes for good. Its node calls this when its
    /// cluster has rejected it.
    pub fn forget_map(self) {
        self.0.router().map.close();
    }
}
