//! Creates the namespaces of an old cluster in a new one, where they get ids of their own.

use std::collections::BTreeMap;

use kontiki_client::Client;
use kontiki_types::namespace::{Namespace, NamespaceChange, QuotaChange, Quotas};
use kontiki_types::{Error, NamespaceId};

use crate::format::row::Pinned;
use crate::report::Reporter;

/// The namespaces of the new cluster, indexed by the ids that they had in the old cluster.
pub(crate) struct Targets {
    default: Client,
    old: Vec<Namespace>,
    pub(super) pinned: Pinned,
    clients: BTreeMap<NamespaceId, Client>,
}

/// Creates a namespace without quotas.
pub(crate) async fn create(client: &Client, name: &str, is_pinned: bool) -> Result<Client, Error> {
    if is_pinned {
        client.pin_namespace(name).await
    } else {
        client.create_namespace(name, QuotaChange::default()).await
    }
}

impl Targets {
    /// Creates a mapping that directs the rows of the old namespace `old` to an existing namespace.
    pub(crate) fn one(old: NamespaceId, client: &Client, pinned: Pinned) -> Self {
        Self {
            default: client.clone(),
            old: Vec::new(),
            pinned,
            clients: BTreeMap::from([(old, client.clone())]),
        }
    }

    /// Creates each namespace with its name and aliases. Quotas are set later, so that they do not
    /// throttle the rows.
    pub(crate) async fn create(
        default: &Client,
        old: Vec<Namespace>,
        pinned: Pinned,
    ) -> Result<Self, Error> {
        let mut clients = BTreeMap::from([(NamespaceId::DEFAULT, default.clone())]);
        for Namespace { id, name, aliases, .. } in &old {
            if *id == NamespaceId::DEFAULT {
                continue;
            }
            let first = aliases.first().unwrap_or(name);
            clients.insert(*id, create(default, first, pinned.contains_key(id)).await?);
            let later: Vec<String> = aliases.iter().chain([name]).skip(1).cloned().collect();
            for to in later {
                default
                    .change_namespace(NamespaceChange::Rename {
                        name: first.clone(),
                        to,
                        keep: true,
                    })
                    .await?;
            }
        }
        Ok(Self { default: default.clone(), old, pinned, clients })
    }

    /// Returns a map from the old id to the new id of each namespace that is not pinned.
    pub(crate) fn unpinned_ids(&self) -> BTreeMap<NamespaceId, NamespaceId> {
        let unpinned = self.clients.iter().filter(|(old, _)| !self.pinned.contains_key(*old));
        unpinned.map(|(old, client)| (*old, client.namespace_id())).collect()
    }

    /// Replaces the clients after the node has restarted.
    pub(crate) fn reconnect(&mut self, default: &Client) {
        self.default = default.clone();
        for client in self.clients.values_mut() {
            *client = default.rpc().in_namespace(client.namespace_id());
        }
    }

    /// Returns the client for the new namespace that corresponds to the id `old`, if that namespace
    /// has been created.
    pub(crate) fn known(&self, old: NamespaceId) -> Option<&Client> {
        self.clients.get(&old)
    }

    /// Returns the client for a namespace's rows. If the rows survived but the namespace's metadata
    /// did not, creates a namespace that is named after the old id.
    pub(crate) async fn for_rows(
        &mut self,
        old: NamespaceId,
        reporter: &Reporter,
    ) -> Result<Client, Error> {
        if let Some(known) = self.known(old) {
            return Ok(known.clone());
        }
        let name = format!("recovered-{old}");
        reporter.note(format!("the name of the namespace {old} is lost; its keys are in {name}"));
        let client = create(&self.default, &name, self.pinned.contains_key(&old)).await?;
        self.clients.insert(old, client.clone());
        Ok(client)
    }

    /// Sets the quotas, and deletes the namespaces that were marked as deleted in the old cluster.
    pub(crate) async fn finish(&self) -> Result<(), Error> {
        for Namespace { id, name, quotas, gone_at_ms, .. } in &self.old {
            let mut quotas = *quotas;
            // Only a pinned (etcd-compatible) namespace may have the quota `total_bytes`. Drop the
            // quota otherwise: if all replicas of a namespace are lost, a recovery cannot know that
            // the namespace was pinned.
            if !self.pinned.contains_key(id) {
                quotas.total_bytes = Quotas::UNLIMITED;
            }
            if quotas != Quotas::default() {
                self.default
                    .change_namespace(NamespaceChange::SetQuotas {
                        name: name.clone(),
                        quotas: quotas.into(),
                    })
                    .await?;
            }
            if gone_at_ms.is_some() {
                self.default
                    .change_namespace(NamespaceChange::Delete { name: name.clone(), now: false })
                    .await?;
            }
        }
        Ok(())
    }
}
