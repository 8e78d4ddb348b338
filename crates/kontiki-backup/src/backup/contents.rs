//! Determines what a new backup contains: its namespaces, its version, the users, and the cluster's
//! name and split keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kontiki_client::{Client, ScanOptions};
use kontiki_types::access::{Fingerprint, Mode, Users};
use kontiki_types::logins::Logins;
use kontiki_types::namespace::{DEFAULT_NAME, Namespace, Quotas, Selection};
use kontiki_types::pinned::{Call, Freshness, Query, Revision};
use kontiki_types::{ClusterId, Descriptor, Error, ErrorKind, NamespaceId, NodeId, Version, key};

use crate::error::{ErrorExt as _, internal};
use crate::format::manifest::{Base, Manifest};
use crate::format::row::Pinned;
use crate::format::settings::SavedSettings;
use crate::report::{Reporter, show_bytes};

/// The namespace in which backup schedules hold their elections. Its keys are leased, so they need
/// no backup.
pub(crate) const ELECTIONS: &str = kontiki_types::namespace::BACKUP_ELECTIONS;
/// The prefix of all keys of those elections.
pub(crate) const ELECTION_PREFIX: &str = "backups-";
/// The number of namespaces whose snapshot versions are requested concurrently.
const ASKED_AT_ONCE: usize = 16;

/// Builds the manifest for a backup of one namespace or of all. It lists no part files yet.
pub(super) async fn manifest(
    client: &Client,
    only: Option<&str>,
    cluster: ClusterId,
    base: Option<Base>,
    reporter: &Reporter,
) -> Result<Manifest, Error> {
    // Request the cluster status first, as a permission check: a caller that may not see the status
    // would not get the full list of namespaces.
    let (name, mut users) = match only {
        Some(_) => (String::new(), mode_of(client).await?),
        None => (name_of(client).await?, users_of(client, reporter).await?),
    };

    let namespaces = namespaces(client, only, reporter).await?;
    for Namespace { name, quotas, .. } in
        namespaces.iter().filter(|namespace| namespace.quotas.reads != Quotas::UNLIMITED)
    {
        let most = show_bytes(quotas.reads.saturating_mul(4096));
        reporter.note(format!(
            "the read quota of {name} limits the backup to {most} a second; raise it during the \
             backup"
        ));
    }

    // The new version must not be below the base backup's, which may come from a write to a
    // namespace that has since been deleted.
    let after = base.as_ref().map_or(Version::ZERO, |base| base.version);
    let least = Version::from_ms(users.now_ms).max(after);
    let map = client.refresh_map().await?;
    let mut pinned = Pinned::new();
    let mut others = Vec::new();
    for namespace in &namespaces {
        let own = client.namespace_of(namespace);
        if map.lookup(&key::internal(namespace.id, b"")).is_some_and(Descriptor::is_pinned) {
            pinned.insert(namespace.id, revision(&own).await?);
        } else {
            others.push(own);
        }
    }

    let mut version = after;
    for group in others.chunks(ASKED_AT_ONCE) {
        let asked: Vec<_> =
            group.iter().map(|own| version_from(own.clone(), least, reporter.clone())).collect();
        version = try_join_all(asked).await?.into_iter().fold(version, Version::max);
    }

    let (revoked, settings) = match only {
        None => (revoked_keys(client, reporter).await?, settings_of(client).await?),
        Some(_) => Default::default(),
    };

    let logins = if only.is_none() || !pinned.is_empty() {
        logins_of(client, &mut users, reporter).await?
    } else {
        Logins::default()
    };
    let map = client.map();
    let starts =
        map.partitions.iter().filter_map(|partition| key::split_internal(&partition.range.start));
    let has_default = only.is_none_or(|name| name == DEFAULT_NAME);
    let split_keys =
        starts.filter(|(id, user)| has_default && *id == NamespaceId::DEFAULT && !user.is_empty());
    let manifest = Manifest::new(
        cluster,
        version,
        base,
        split_keys.map(|(_, user)| Bytes::copy_from_slice(user)).collect(),
    );
    let mut manifest = manifest
        .of_cluster_called(name)
        .of_namespaces(&namespaces, only.is_some())
        .with_pinned(&pinned);
    manifest.settings = settings;
    Ok(manifest.with_users(users).with_revoked(&revoked).with_logins(&logins))
}

/// Adds the users and the revoked keys to the manifest of a backup of one namespace, if the caller
/// may see them.
pub(super) async fn with_rules(
    manifest: Manifest,
    client: &Client,
    reporter: &Reporter,
) -> Result<Manifest, Error> {
    let mut users = users_of(client, reporter).await?;
    let revoked = revoked_keys(client, reporter).await?;
    let logins = logins_of(client, &mut users, reporter).await?;
    Ok(manifest.with_users(users).with_revoked(&revoked).with_logins(&logins))
}

/// Returns a snapshot version for the namespace, after trying to advance its clock to `least`.
///
/// The clock of an idle partition stays at the time of its last write. Retention is measured from a
/// version's timestamp, so such an old version could be garbage-collected soon after the next
/// write, while this backup or the next incremental one still needs it.
async fn version_from(
    client: Client,
    least: Version,
    reporter: Reporter,
) -> Result<Version, Error> {
    // Only warn on failure, because a cluster that accepts no writes, such as one with full disks,
    // may still be readable.
    if let Err(error) = client.rpc().advance_clock("", least).await
        && error.kind() != ErrorKind::NoNamespace
    {
        reporter.note(format!(
            "the backup gets the version of the last write, which may expire early: {error}"
        ));
    }
    match client.snapshot_version().await {
        // The namespace was just deleted. It will be dropped from the backup when reading its rows
        // fails too.
        Err(error) if error.kind() == ErrorKind::NoNamespace => Ok(Version::ZERO),
        version => version,
    }
}

/// Returns etcd's accounts and roles. If etcd's authentication is enabled and the caller may not
/// see them, records in `users` that the cluster requires authentication instead, so that a restore
/// does not expose the keys.
async fn logins_of(
    client: &Client,
    users: &mut Users,
    reporter: &Reporter,
) -> Result<Logins, Error> {
    let logins = client.rpc().logins().await?;
    if logins.enabled && logins.accounts.is_empty() {
        reporter.note(
            "the backup holds no users of etcd, and restores as a closed cluster: they need admin \
             on the whole store",
        );
        users.mode = Mode::Closed;
        return Ok(Logins::default());
    }
    Ok(logins)
}

/// Returns the revoked public keys of removed nodes, if the caller may see them.
async fn revoked_keys(
    client: &Client,
    reporter: &Reporter,
) -> Result<BTreeMap<Fingerprint, NodeId>, Error> {
    match client.rpc().revoked_node_keys().await {
        Err(error) if error.kind() == ErrorKind::Denied => {
            if client.map().nodes.iter().any(|node| !node.state.is_member()) {
                reporter.note(
                    "the backup does not hold the revoked keys of removed nodes: that needs admin \
                     on the whole store",
                );
            }
            Ok(BTreeMap::new())
        }
        revoked => revoked,
    }
}

async fn namespaces(
    client: &Client,
    only: Option<&str>,
    reporter: &Reporter,
) -> Result<Vec<Namespace>, Error> {
    let all = client
        .list_namespaces(only.map_or(Selection::All, |name| Selection::Named(name.to_owned())))
        .await?
        .namespaces;
    let (mut in_use, deleted): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|namespace| namespace.gone_at_ms.is_none());
    deleted.iter().for_each(|namespace| {
        reporter.note(format!("the deleted namespace {} is left out", namespace.name))
    });
    let elections =
        in_use.iter().position(|namespace| only.is_none() && namespace.name == ELECTIONS);
    if let Some(at) = elections
        && !holds_other_keys(client.namespace_of(&in_use[at])).await?
    {
        in_use.remove(at);
    }
    Ok(in_use)
}

/// Returns whether the namespace for the elections of backup schedules also holds other keys, and
/// must therefore be backed up.
async fn holds_other_keys(client: Client) -> Result<bool, Error> {
    for around in [
        ScanOptions::range("", ELECTION_PREFIX),
        ScanOptions::range(key::prefix_end(ELECTION_PREFIX.as_bytes()), ""),
    ] {
        match client.scan(around.keys_only().limit(1)).try_next().await {
            Ok(None) => {}
            Ok(Some(_)) => return Ok(true),
            // Skip the namespace if it is missing or access is denied. A backup job with grants on
            // just the users' namespaces must keep working after a schedule adds this namespace.
            Err(error) if matches!(error.kind(), ErrorKind::Denied | ErrorKind::NoNamespace) => {
                return Ok(false);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

/// Returns the cluster's name as reported by any node, or an empty string if all nodes are too old
/// to report it.
async fn name_of(client: &Client) -> Result<String, Error> {
    let statuses = client.status().await?;
    if statuses.iter().all(|(_, status)| status.is_err())
        && let Some(denied) = statuses
            .iter()
            .filter_map(|(_, status)| status.as_ref().err())
            .find(|error| error.kind() == ErrorKind::Denied)
    {
        return Err(denied
            .clone()
            .with_advice("a backup of one namespace does not need that: give --namespace"));
    }
    let mut names = statuses.into_iter().filter_map(|(_, status)| Some(status.ok()?.cluster_name));
    Ok(names.find(|name| !name.is_empty()).unwrap_or_default())
}

/// Returns whether the cluster requires authentication, and its wall-clock time, but no users.
async fn mode_of(client: &Client) -> Result<Users, Error> {
    let Users { mode, now_ms, .. } = client.users().await?;
    Ok(Users { mode, now_ms, ..Users::default() })
}

/// Like `mode_of`, but includes the users if the caller is allowed to see all of them.
async fn users_of(client: &Client, reporter: &Reporter) -> Result<Users, Error> {
    let only_mode = mode_of(client).await?;
    if only_mode.mode == Mode::Closed {
        reporter.note("the backup is not encrypted");
    }
    // Test the permission by reading the audit log. That call needs the same permission as listing
    // all users, but unlike the listing it fails if the permission is missing.
    match client.audit(u64::MAX, false).try_next().await {
        Ok(_) => client.users().await,
        Err(error) if error.kind() == ErrorKind::Denied => {
            reporter.note("the backup holds no users: that needs admin on the whole store");
            Ok(only_mode)
        }
        Err(error) => Err(error),
    }
}

/// Returns the replication factors and the split limits.
async fn settings_of(client: &Client) -> Result<SavedSettings, Error> {
    Ok(SavedSettings::new(&client.replication().await?, client.partition_settings().await?))
}

/// Returns the id of the cluster, which a client knows once it has fetched the map.
pub(crate) fn cluster_of(client: &Client) -> Result<ClusterId, Error> {
    client.cluster().ok_or_else(|| internal("the cluster did not report its id"))
}

/// Returns the current revision of the client's namespace, which must be pinned (etcd-compatible).
pub(crate) async fn revision(client: &Client) -> Result<Revision, Error> {
    Ok(client.rpc().pinned(Call::Query(Query::Members, Freshness::Linearizable)).await?.revision)
}
