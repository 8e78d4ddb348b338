//! The options of the etcd front end.

use std::time::Duration;

use futures::stream::BoxStream;
use kontiki_client::Client;
use kontiki_types::namespace::{DEFAULT_NAME, check_name};
use kontiki_types::{Bytes, Error, ErrorKind};

/// The allowed range of `progress_every` and `compact_after`.
const PERIODS: std::ops::RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(366 * 24 * 3600);

/// Streams a backup of the named namespace as one file.
pub(crate) type WriteSnapshot = fn(Client, String) -> BoxStream<'static, Result<Bytes, Error>>;

/// Options of the etcd front end (`docs/etcd.md`), which needs the cargo feature `etcd`. It is disabled by default.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EtcdOptions {
    /// The `host:port` on which to serve etcd's gRPC API, JSON gateway and plain HTTP pages. Port 0 selects any free port.
    pub listen: Option<String>,
    /// The `host:port` at which clients reach this node. Clients replace their endpoints with the advertised addresses of
    /// all members. Default: `listen`, with the host of the node's own address if `listen` is a wildcard address.
    pub advertise: Option<String>,
    /// The name of the pinned (etcd-compatible, single-partition) namespace to serve, which is created if it does not exist. Must
    /// be the same on all nodes. Default `etcd`.
    pub namespace: String,
    /// The etcd version that the node reports. Clients enable features based on it. Default `3.5.33`.
    pub version: String,
    /// The interval between progress notifications for an idle watcher that requests them. Default 10 min.
    pub progress_every: Duration,
    /// History older than this is compacted. Default: only clients compact, as in etcd.
    pub compact_after: Option<Duration>,
    pub(crate) is_tls_only: bool,
}

impl Default for EtcdOptions {
    fn default() -> Self {
        Self {
            listen: None,
            advertise: None,
            namespace: "etcd".to_owned(),
            version: "3.5.33".to_owned(),
            progress_every: Duration::from_secs(600),
            compact_after: None,
            is_tls_only: false,
        }
    }
}

impl EtcdOptions {
    /// Refuses connections without TLS, even while the cluster is open (unauthenticated). The node then needs a secret or
    /// certificates. By default the port accepts both TLS and plaintext, like the node's gRPC port.
    #[must_use]
    pub fn tls_only(self) -> Self {
        Self { is_tls_only: true, ..self }
    }

    pub(crate) fn check(&self, has_credentials: bool) -> Result<(), Error> {
        let periods = [("progress_every", Some(self.progress_every)), ("compact_after", self.compact_after)];
        let numbers: Vec<_> = self.version.split('.').collect();
        let is_number = |number: &&str| (1..=4).contains(&number.len()) && number.bytes().all(|byte| byte.is_ascii_digit());
        let wrong = if self.listen.is_some() && !cfg!(feature = "etcd") {
            "etcd.listen is set, and this program has no front end for etcd; build it with the feature `etcd` of kontiki"
                .to_owned()
        } else if self.is_tls_only && !has_credentials {
            "etcd.listen asks for TLS, and there are no credentials; give the node a secret or certificates".to_owned()
        } else if let Err(reject) = check_name(&self.namespace) {
            format!("etcd.namespace: {reject}")
        } else if self.namespace == DEFAULT_NAME {
            format!("etcd.namespace is {DEFAULT_NAME}, which cannot be pinned; give another name")
        } else if numbers.len() != 3 || !numbers.iter().all(is_number) {
            format!("etcd.version is {:?}; give three numbers, such as 3.5.33: clients compare them", self.version)
        } else if let Some((name, Some(period))) =
            periods.into_iter().find(|(_, period)| period.is_some_and(|period| !PERIODS.contains(&period)))
        {
            format!("etcd.{name} is {period:?}; give 100 ms to 366 days")
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Config, wrong))
    }
}
