//! Warns about settings that have no effect.

use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::CommandFactory as _;
use kontiki::admin::{PartitionMap, key};
use kontiki::{Error, ErrorKind};
use kontiki_client::Client;
use tokio::time::sleep;

use crate::args::LowArgs;
use crate::settings::Credentials;

/// The polling interval while the cluster is being created or cannot respond yet.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// The maximum number of polls. A limit is needed because nodes of the first Kontiki version never
/// report the replication factor.
const ASKED_MAX: usize = 600;

/// Warns about `KONTIKI_` variables that are not settings. A typo would otherwise silently leave a
/// setting at its default.
pub fn variables() {
    for name in unknown(std::env::vars_os().map(|(name, _)| name)) {
        tracing::warn!(
            "the variable {name} is not a setting, and has no effect; `kontiki server --help` \
             lists the settings"
        );
    }
}

fn unknown(names: impl Iterator<Item = OsString>) -> Vec<String> {
    let command = LowArgs::command();
    let settings: Vec<_> = command
        .get_arguments()
        .chain(command.get_subcommands().flat_map(clap::Command::get_arguments))
        .collect();
    let is_setting = |name: &String| {
        settings.iter().any(|arg| arg.get_env().is_some_and(|known| known == name.as_str()))
    };
    // Ignore the variables that Kubernetes sets in every container if there is a service named
    // `kontiki`.
    let is_of_service = |name: &String| {
        name.contains("_SERVICE_") || name.contains("_PORT_") || name.ends_with("_PORT")
    };
    let names = names
        .filter_map(|name| name.into_string().ok())
        .filter(|name| name.starts_with("KONTIKI_"));
    names
        .filter(|name| {
            !is_setting(name)
                && !Credentials::VARIABLES.contains(&name.as_str())
                && !is_of_service(name)
        })
        .collect()
}

/// The settings that the user specified and that take effect only when a cluster is created.
#[derive(Debug, Default)]
pub struct Given {
    /// The number of replicas per partition.
    pub replicas: Option<u32>,
    /// The split keys.
    pub split_keys: Option<Vec<Bytes>>,
}

/// Waits until the cluster exists, and warns about each setting in `given` that differs from what
/// the cluster was created with.
pub async fn settled(client: Client, given: Given) {
    if given.replicas.is_none() && given.split_keys.is_none() {
        return;
    }
    for _ in 0..ASKED_MAX {
        match in_effect(&client).await {
            Ok(Some((map, replicas))) => {
                return differing(&given, &map, replicas)
                    .iter()
                    .for_each(|why| tracing::warn!("{why}"));
            }
            Err(error) if error.kind() == ErrorKind::Stopped => return,
            Ok(None) | Err(_) => sleep(ASK_EVERY).await,
        }
    }
}

/// Returns the partition map and the replication factor, or `None` if no node reports the factor
/// yet.
async fn in_effect(client: &Client) -> Result<Option<(Arc<PartitionMap>, u32)>, Error> {
    let map = client.refresh_map().await?;
    let statuses = client.status().await?;
    let mut told = statuses
        .iter()
        .filter_map(|(_, status)| status.as_ref().ok())
        .map(|status| status.replicas);
    Ok(told.find(|replicas| *replicas > 0).map(|replicas| (map, replicas)))
}

fn differing(given: &Given, map: &PartitionMap, replicas: u32) -> Vec<String> {
    let mut differing = Vec::new();
    if let Some(given) = given.replicas.filter(|given| *given != replicas) {
        differing.push(format!(
            "replicas is {given}, which has no effect: this cluster was created with {replicas}, \
             or has been set to that since; `kontiki replicas set N` changes it"
        ));
    }
    // Additional split keys are not a mistake, because the cluster may have split since its
    // creation.
    let split_keys = split_keys(map);
    let missing: Vec<&Bytes> = given
        .split_keys
        .iter()
        .flatten()
        .filter(|split_key| split_keys.binary_search(split_key).is_err())
        .collect();
    if let Some(first) = missing.first() {
        differing.push(format!(
            "partitions and boundaries have no effect once a cluster is created: this one lacks {} \
             of their split keys, the first at {}; `kontiki partition split --at KEY` adds one",
            missing.len(),
            key::display(first),
        ));
    }
    differing
}

fn split_keys(map: &PartitionMap) -> Vec<Bytes> {
    let starts = map.partitions.iter().filter_map(|held| key::split_internal(&held.range.start));
    let mut split_keys: Vec<_> = starts
        .map(|(_, user)| Bytes::copy_from_slice(user))
        .filter(|user| !user.is_empty())
        .collect();
    split_keys.sort();
    split_keys
}

#[cfg(test)]
mod tests {
    use kontiki::admin::{Descriptor, KeyRange, NamespaceId, PartitionId};

    use super::*;

    #[test]
    fn a_variable_with_a_typing_mistake_is_found_and_those_of_kubernetes_are_not() {
        let names = [
            "KONTIKI_NODEID",
            "KONTIKI_NODE_ID",
            "KONTIKI_OUTPUT",
            "KONTIKI_SERVICE_HOST",
            "KONTIKI_PORT_7601_TCP",
            "PATH",
        ];
        assert_eq!(unknown(names.into_iter().map(OsString::from)), ["KONTIKI_NODEID"]);
    }

    #[test]
    fn what_differs_from_the_cluster_that_is_there_is_named_with_what_is_in_effect() {
        let start = |user: &[u8]| key::internal(NamespaceId::DEFAULT, user);
        let of = |id, from: &[u8], to: &[u8]| {
            Descriptor::new(PartitionId(id), KeyRange::new(start(from), start(to)), &[])
        };
        let map = PartitionMap {
            partitions: vec![of(2, b"", b"g"), of(3, b"g", b"p"), of(4, b"p", b"z")],
            ..PartitionMap::default()
        };
        let at = |split_keys: &[&'static str]| {
            Some(
                split_keys
                    .iter()
                    .map(|split_key| Bytes::from_static(split_key.as_bytes()))
                    .collect(),
            )
        };
        let told = |replicas, split_keys| differing(&Given { replicas, split_keys }, &map, 3);
        assert_eq!(told(None, None), Vec::<String>::new());
        assert_eq!(told(Some(3), at(&["g", "p"])), Vec::<String>::new());
        let both = told(Some(5), at(&["h"]));
        assert!(
            both[0].contains("replicas is 5, which has no effect: this cluster was created with 3"),
            "{both:?}"
        );
        assert!(both[1].contains("lacks 1 of their split keys, the first at h"), "{both:?}");
        assert_eq!(told(None, at(&["p"])), Vec::<String>::new(), "it has split since");
    }
}
