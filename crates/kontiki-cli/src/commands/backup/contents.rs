//! Decides what a new backup holds: its namespaces, its version, the users, and the cluster's name and cuts.

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki::access::{Mode, Users};
use kontiki::namespace::{DEFAULT_NAME, Namespace, Selection};
use kontiki::pinned::{Call, Freshness, Query};
use kontiki::{Client, ClusterId, Descriptor, Error, ErrorKind, Level, NamespaceId, PartitionSettings, Quotas, Version, key};

use crate::backup::{Base, Manifest};
use crate::commands::access::unless_denied;
use crate::commands::partition::set_with;
use crate::failure::Failure;
use crate::lasting::Pinned;
use crate::log::say;
use crate::values::show_bytes;

/// Namespaces whose versions are asked for at once.
const ASKED_AT_ONCE: usize = 16;

/// The manifest of a backup of one namespace or of all, without its parts.
pub async fn manifest(client: &Client, only: Option<&str>, cluster: ClusterId, base: Option<Base>) -> Result<Manifest, Failure> {
    // The status comes first: only a caller that may see it is told of all namespaces.
    let (name, users) = match only {
        Some(_) => (String::new(), mode_of(client).await?),
        None => (name_of(client).await?, users_of(client).await?),
    };
    let namespaces = namespaces(client, only).await?;
    for Namespace { name, quotas, .. } in namespaces.iter().filter(|namespace| namespace.quotas.reads != Quotas::UNLIMITED) {
        let most = show_bytes(quotas.reads.saturating_mul(4096));
        say(&format!("kontiki: the quota of reads of {name} lets the backup read {most} a second at most; raise it meanwhile"));
    }
    let version_of = async |namespace| match client.namespace_of(namespace).snapshot_version().await {
        // It is left out when its turn comes.
        Err(error) if error.kind() == ErrorKind::NoNamespace => Ok(Version::ZERO),
        version => version,
    };
    let (map, mut pinned) = (client.refresh_map().await?, Pinned::new());
    for namespace in namespaces.iter().filter(|one| map.lookup(&key::internal(one.id, b"")).is_some_and(Descriptor::is_pinned)) {
        let newest = client.namespace_of(namespace).pinned(Call::Query(Query::Members, Freshness::Linearizable)).await;
        pinned.insert(namespace.id, newest.map_err(Error::from)?.revision);
    }
    let versions = stream::iter(namespaces.iter().filter(|namespace| !pinned.contains_key(&namespace.id))).map(version_of);
    let version = versions.buffer_unordered(ASKED_AT_ONCE).try_fold(Version::ZERO, async |all, one| Ok(all.max(one))).await?;
    // The newest write of the base may be of a namespace that has gone since.
    let version = version.max(base.as_ref().map_or(Version::ZERO, |base| base.version));
    let map = client.map();
    let starts = map.partitions.iter().filter_map(|partition| key::split_internal(&partition.range.start));
    let has_default = only.is_none_or(|name| name == DEFAULT_NAME);
    let cuts = starts.filter(|(id, user)| has_default && *id == NamespaceId::DEFAULT && !user.is_empty());
    if only.is_none() {
        mention_settings(client).await;
    }
    let manifest = Manifest::new(cluster, version, base, cuts.map(|(_, user)| Bytes::copy_from_slice(user)).collect());
    Ok(manifest.of_cluster_called(name).of_namespaces(&namespaces, only.is_some()).with_pinned(&pinned).with_users(users))
}

async fn namespaces(client: &Client, only: Option<&str>) -> Result<Vec<Namespace>, Failure> {
    if client.refresh_map().await?.level < Level::NAMESPACES && only.is_none_or(|name| name == DEFAULT_NAME) {
        return Ok(vec![Namespace::new(NamespaceId::DEFAULT, DEFAULT_NAME)]);
    }
    let all = client.list_namespaces(only.map_or(Selection::All, |name| Selection::Named(name.to_owned()))).await?.namespaces;
    let (in_use, deleted): (Vec<_>, Vec<_>) = all.into_iter().partition(|namespace| namespace.gone_at_ms.is_none());
    deleted.iter().for_each(|namespace| say(&format!("kontiki: the deleted namespace {} is left out", namespace.name)));
    Ok(in_use)
}

/// What the cluster is called, as any of its nodes says; empty: they are all too old to say it.
async fn name_of(client: &Client) -> Result<String, Failure> {
    let advised = |error| Failure::from(error).with_advice("a backup of one namespace does not need that: give --namespace");
    let statuses = unless_denied(client.status().await?).map_err(advised)?;
    let mut names = statuses.into_iter().filter_map(|(_, status)| Some(status.ok()?.cluster_name));
    Ok(names.find(|name| !name.is_empty()).unwrap_or_default())
}

/// Whether the cluster is closed, without its users; `None`: it is too old to have any.
async fn mode_of(client: &Client) -> Result<Option<Users>, Failure> {
    if client.map().level < Level::ACCESS {
        return Ok(None);
    }
    Ok(Some(Users { mode: client.users().await?.mode, ..Users::default() }))
}

/// The same with the users, if the caller is told of all.
async fn users_of(client: &Client) -> Result<Option<Users>, Failure> {
    let Some(only_mode) = mode_of(client).await? else { return Ok(None) };
    if only_mode.mode == Mode::Closed {
        say("kontiki: the backup is not encrypted");
    }
    // The audit rows need the same right, and say so.
    match client.audit(u64::MAX, false).try_next().await {
        Ok(_) => Ok(Some(client.users().await?)),
        Err(error) if error.kind() == ErrorKind::Denied => {
            say("kontiki: the backup holds no users: that needs admin on the whole store");
            Ok(Some(only_mode))
        }
        Err(error) => Err(error.into()),
    }
}

/// Tells of settings that a restored cluster would lack. The backup does not depend on the answer.
async fn mention_settings(client: &Client) {
    if client.map().level >= Level::SPLITS
        && let Ok(settings) = client.partition_settings().await
        && settings != PartitionSettings::default()
    {
        say(&format!("kontiki: the backup holds no partition settings; after a restore, run: {}", set_with(settings)));
    }
}
