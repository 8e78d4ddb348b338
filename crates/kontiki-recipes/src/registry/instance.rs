//! The stored form of an instance. The key is `svc/NAME/ID`, where `ID` is its lease id, and the
//! value is `{"address":"host:port","zone":"a"}`. Readers ignore unknown fields.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::uri::Authority;
use kontiki_types::{Error, ErrorKind, Reject, key, limits};
use serde::{Deserialize, Serialize};

use crate::calls::NAME_BYTES_MAX;
use crate::mirror::Rows;

/// One process that provides a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Instance {
    /// The address at which callers reach it, as `host:port`.
    pub address: String,
    /// The zone that it runs in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

impl Instance {
    /// Creates an instance with the address `host:port`.
    pub fn at(address: impl Into<String>) -> Self {
        Self { address: address.into(), zone: None }
    }

    /// Sets its zone.
    #[must_use]
    pub fn zone(self, zone: impl Into<String>) -> Self {
        Self { zone: Some(zone.into()), ..self }
    }

    pub(super) fn authority(&self) -> Result<Authority, Error> {
        let is_plain =
            |at: &Authority| !at.host().is_empty() && at.port_u16().is_some_and(|port| port > 0);
        self.address
            .parse()
            .ok()
            .filter(|at| is_plain(at) && !self.address.contains('@'))
            .ok_or_else(|| {
                let shown = key::display(self.address.as_bytes());
                Reject::invalid(format!(
                    "`{shown}` is not a valid instance address; give host:port, such as \
                     10.0.0.7:9000"
                ))
                .into()
            })
    }

    pub(super) fn to_json(&self) -> Result<Bytes, Error> {
        self.authority()?;
        let failed = |error| {
            Error::with_source(ErrorKind::Internal, "an instance cannot be encoded as JSON", error)
        };
        serde_json::to_vec(self).map(Bytes::from).map_err(failed)
    }
}

/// Validates a service name, and returns the prefix of its keys.
pub(super) fn prefix(service: &str) -> Result<Bytes, Error> {
    limits::at_most("size in bytes of the name of a service", service.len(), NAME_BYTES_MAX)?;
    if service.is_empty() || service.contains('/') {
        let shown = key::display(service.as_bytes());
        return Err(Reject::invalid(format!(
            "`{shown}` is not a valid service name; give one without `/`, such as `search`"
        ))
        .into());
    }
    Ok(format!("svc/{service}/").into())
}

/// Returns the newest instance at each address. Rows that are not valid instances are logged and
/// skipped.
pub(super) fn instances(rows: &Rows) -> Vec<Instance> {
    let mut oldest_first: Vec<_> = rows.iter().collect();
    oldest_first.sort_by_key(|(_, (_, version))| *version);
    let mut by_address = BTreeMap::new();
    for (key, (json, _)) in oldest_first {
        match serde_json::from_slice::<Instance>(json)
            .ok()
            .filter(|instance| instance.authority().is_ok())
        {
            Some(instance) => drop(by_address.insert(instance.address.clone(), instance)),
            None => tracing::warn!(
                key = key::display(key),
                r#"a row of the registry is not {{"address":"host:port"}}"#
            ),
        }
    }
    by_address.into_values().collect()
}
