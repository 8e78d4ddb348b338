//! Clients for other namespaces, and the calls that create, change and list namespaces.

use kontiki_types::namespace::{
    DEFAULT_NAME, Namespace, NamespaceChange, NamespaceList, QuotaChange, Remembered, Selection,
    check_name,
};
use kontiki_types::{Descriptor, Error, ErrorKind, KeyRange, NamespaceId, ReadLevel, Reject};

use super::Client;
use super::access::AccessChanged;
use crate::endpoint::request::{ChangeNamespace, ListNamespaces};

/// Namespaces.
impl Client {
    /// Returns a client for the keys of the named namespace. It shares this client's connections,
    /// partition map, sessions and read token. It stores the namespace id, so renaming the
    /// namespace does not affect it.
    ///
    /// Fails with `ErrorKind::NoNamespace` if the namespace does not exist or the caller has no
    /// permission in it.
    ///
    /// If the name previously belonged to another namespace, the returned client rejects versions
    /// (`ErrorKind::Version`) and sessions (`ErrorKind::Session`) that date from the time of that
    /// other namespace.
    ///
    /// ```
    /// # use kontiki_client::*;
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// client.create_namespace("billing", namespace::QuotaChange::default()).await?;
    ///
    /// let billing = client.namespace("billing").await?;
    /// billing.put("invoice/7", "paid").await?;
    /// assert_eq!(client.get("invoice/7").await?, None);
    /// # Ok(()) }
    /// ```
    #[doc(alias = "keyspace", alias = "tenant")]
    pub async fn namespace(&self, name: &str) -> Result<Self, Error> {
        if name == DEFAULT_NAME {
            return Ok(self.rpc().in_namespace(NamespaceId::DEFAULT));
        }
        check_name(name)?;
        let found = self.list_namespaces(Selection::Named(name.to_owned())).await?.namespaces.pop();
        let found = found.ok_or_else(|| {
            Error::new(ErrorKind::Internal, "the node returned no namespace for the name")
        })?;
        Ok(Self { named_at: found.named_at, ..self.rpc().in_namespace(found.id) })
    }

    /// Rejects a snapshot read at a version so old that this namespace's name may then have
    /// belonged to another namespace.
    pub(super) fn check_level(&self, level: &ReadLevel) -> Result<(), Reject> {
        match level {
            ReadLevel::Snapshot(version) => Remembered::Snapshot(*version).check(self.named_at),
            _ => Ok(()),
        }
    }

    /// Returns a client for a namespace that [`Client::namespaces`] has listed for this cluster.
    pub fn namespace_of(&self, listed: &Namespace) -> Self {
        self.rpc().in_namespace(listed.id)
    }

    /// Returns the id of the namespace that this client operates on.
    pub fn namespace_id(&self) -> NamespaceId {
        self.namespace
    }

    /// Lists the namespaces in which the caller has a permission, with their usage. A caller with
    /// the observe permission sees all namespaces.
    pub async fn namespaces(&self) -> Result<NamespaceList, Error> {
        self.list_namespaces(Selection::Measured).await
    }

    /// Like [`Client::namespaces`], but can select a single namespace or skip collecting the usage
    /// from all nodes.
    pub async fn list_namespaces(&self, selection: Selection) -> Result<NamespaceList, Error> {
        self.ask(ListNamespaces { selection }).await
    }

    /// Creates a namespace, and returns a client for it.
    pub async fn create_namespace(&self, name: &str, quotas: QuotaChange) -> Result<Self, Error> {
        self.change_namespace(NamespaceChange::Create { name: name.to_owned(), quotas }).await?;
        self.namespace(name).await
    }

    /// Creates a pinned namespace unless it already exists, and returns a client for it.
    ///
    /// A pinned namespace is an etcd-compatible namespace in a single partition. The returned
    /// client can read and watch it, but only etcd clients can write to it (see
    /// `docs/etcd/migrate.md`).
    #[doc(alias = "etcd")]
    pub async fn pin_namespace(&self, name: &str) -> Result<Self, Error> {
        if let Ok(known) = self.namespace(name).await
            && known.is_pinned().await?
        {
            return Ok(known);
        }
        self.change_namespace(NamespaceChange::Pin { name: name.to_owned() }).await?;
        self.namespace(name).await
    }

    /// Returns whether the client's namespace is pinned (etcd-compatible). This is fixed when the
    /// namespace is created.
    pub async fn is_pinned(&self) -> Result<bool, Error> {
        let start = KeyRange::namespace(self.namespace).start;
        Ok(self.refresh_map().await?.lookup(&start).is_some_and(Descriptor::is_pinned))
    }

    /// Changes a namespace, and waits up to 5 s for all members to apply the change.
    pub async fn change_namespace(&self, change: NamespaceChange) -> Result<AccessChanged, Error> {
        change.check().map_err(|reject| self.failed(reject.into()))?;
        let version = self.change_rules(|after| ChangeNamespace { change, after }).await;
        Ok(self.confirmed(version.map_err(|error| self.failed(error))?).await)
    }
}
