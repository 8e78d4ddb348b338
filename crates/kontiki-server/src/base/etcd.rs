//! The options of the front end for clients of etcd.

use std::time::Duration;

use kontiki_types::namespace::{DEFAULT_NAME, check_name};
use kontiki_types::{Error, ErrorKind};

/// The shortest and the longest time between progress notifications, and age of history.
const PERIODS: std::ops::RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(366 * 24 * 3600);

/// The front end for clients of etcd (`docs/etcd.md`). It needs the cargo feature `etcd`. Default: there is none.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EtcdOptions {
    /// Where to serve etcd's gRPC, its JSON gateway and its plain pages, `host:port`; port 0 takes any free one.
    pub listen: Option<String>,
    /// The `host:port` at which clients reach it: they replace their endpoints by those of all members. Default: `listen`;
    /// if that names all interfaces, with the host of the node's own address.
    pub advertise: Option<String>,
    /// The pinned namespace, which is created if it is not there; the same on all nodes. Default `etcd`.
    pub namespace: String,
    /// The version of etcd that is reported. Clients switch features on by it. Default `3.5.33`.
    pub version: String,
    /// Between two progress notifications of a quiet watcher that asks for them. Default 10 min.
    pub progress_every: Duration,
    /// History that is older is compacted. Default: only clients compact, as in etcd.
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
    /// Refuses connections without TLS, even while the cluster is open. The node then needs a secret or certificates.
    /// Default: the port takes TLS and plaintext side by side, as the node's own does.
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
