//! The existing namespace that `restore --into --replace` replaces. This module checks that it can
//! be replaced, and ensures that the restored namespace issues higher versions than the old one
//! did.

use kontiki_client::Client;
use kontiki_types::namespace::Namespace;
use kontiki_types::pinned::Revision;
use kontiki_types::{Error, NamespaceId, Version};

use crate::backup::contents::revision;
use crate::backup::pages::replaced_name;
use crate::error::usage;
use crate::load::versions::raise_clocks;

/// How far above the old namespace's last observed version the restored namespace's versions start.
/// The margin is needed because the old namespace accepts writes until all nodes have learned of
/// the replacement.
const MARGIN_MS: u64 = 2000;

/// An existing namespace that has passed the checks for being replaced.
pub(crate) struct Replaced {
    /// The namespace's client, or `None` if the namespace is deleted and accepts no writes.
    client: Option<Client>,
    is_pinned: bool,
}

impl Replaced {
    /// Checks, before any row is written, that `old` can be replaced. `is_pinned` says whether the
    /// replacement is a pinned (etcd-compatible) namespace, and `all` lists the cluster's
    /// namespaces.
    pub(crate) async fn check(
        client: &Client,
        old: &Namespace,
        all: &[Namespace],
        is_pinned: bool,
    ) -> Result<Self, Error> {
        let own = client.namespace_of(old);
        let name = &old.name;
        if old.id == NamespaceId::DEFAULT {
            return Err(usage(format!(
                "the namespace {name} is built in and cannot be replaced in one step; restore with \
                 `--into copy`, and either give your clients that namespace, or stop them, delete \
                 the keys of {name}, and run `kontiki -n copy export FILE` and \
                 `kontiki import FILE`; or restore the whole cluster with --data"
            )));
        }

        if own.is_pinned().await? != is_pinned {
            let (pinned, other) = if is_pinned {
                ("the backup's namespace", &name[..])
            } else {
                (&name[..], "the backup's namespace")
            };
            return Err(usage(format!(
                "{pinned} is pinned, and {other} is not; choose another backup, or another name"
            )));
        }

        let kept_as = replaced_name(old.id);
        if all.iter().any(|other| other.is_called(&kept_as)) {
            return Err(usage(format!(
                "--replace keeps the old {name} under the name {kept_as}, which is taken; free it \
                 first with `kontiki namespace rename {kept_as} NEW_NAME`"
            )));
        }
        Ok(Self { client: old.gone_at_ms.is_none().then_some(own), is_pinned })
    }

    /// Returns the namespace's current revision, if it is pinned (etcd-compatible) and not deleted.
    pub(crate) async fn revision(&self) -> Result<Option<Revision>, Error> {
        let Some(client) = self.client.as_ref().filter(|_| self.is_pinned) else { return Ok(None) };
        Ok(Some(revision(client).await?))
    }

    /// Ensures that `successor`, the restored namespace, issues only versions or revisions above
    /// all those of this namespace.
    pub(crate) async fn raise_successor(&self, successor: &Client) -> Result<(), Error> {
        match (&self.client, self.revision().await?) {
            (_, Some(reached)) if reached >= revision(successor).await? => Err(usage(format!(
                "the namespace has reached revision {reached} meanwhile, so the restored copy \
                 would reuse revisions"
            ))),
            (Some(client), None) => {
                let newest = client.snapshot_version().await?;
                raise_clocks(successor, Version::from_ms(newest.ms() + MARGIN_MS)).await
            }
            _ => Ok(()),
        }
    }
}
