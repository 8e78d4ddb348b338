//! The options of the etcd front end.

use std::time::Duration;

use futures::stream::BoxStream;
use kontiki_client::Client;
use kontiki_tls::Certificates;
use kontiki_types::address::{of_https, without_url};
use kontiki_types::limits::PINNED_OPS_MAX;
use kontiki_types::namespace::{DEFAULT_NAME, check_name};
use kontiki_types::{Bytes, Error, ErrorKind};

/// The allowed range of `progress_every`, `compact_after` and `token_ttl`.
const PERIODS: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(366 * 24 * 3600);

/// Streams a backup of the named namespace as one file.
pub(crate) type WriteSnapshot = fn(Client, String) -> BoxStream<'static, Result<Bytes, Error>>;

/// The scheme with which an address was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scheme {
    Http,
    /// The address refuses plaintext.
    Https,
    Unstated,
}

/// Splits an address into its `host:port` and its scheme.
fn split(addr: &str) -> (&str, Scheme) {
    let other = if addr.contains("://") { Scheme::Http } else { Scheme::Unstated };
    of_https(addr).map_or((without_url(addr), other), |plain| (plain, Scheme::Https))
}

/// How an address is served.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Served {
    pub scheme: Scheme,
    /// Whether it serves only metrics and health checks.
    pub is_monitoring_only: bool,
}

impl Served {
    /// Returns the name of the option that lists the address.
    pub(crate) fn option(self) -> &'static str {
        if self.is_monitoring_only { "etcd.metrics" } else { "etcd.listen" }
    }
}

/// Options of the etcd front end (`docs/etcd/migrate.md`), which needs the cargo feature `etcd`. It
/// is disabled by default.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EtcdOptions {
    /// The `host:port` on which to serve etcd's gRPC API, JSON gateway and plain HTTP pages. Port 0
    /// selects any free port.
    pub listen: Option<String>,
    /// The `host:port` at which clients reach this node. Clients replace their endpoints with the
    /// advertised addresses of all members. Default: `listen`, with the host of the node's own
    /// address if `listen` is a wildcard address. An address with `http://` or `https://` is
    /// advertised with that scheme.
    pub advertise: Option<String>,
    /// The name of the pinned (etcd-compatible, single-partition) namespace to serve, which is
    /// created if it does not exist. Must be the same on all nodes. Default `etcd`.
    pub namespace: String,
    /// The etcd version that the node reports. Clients enable features based on it. Default
    /// `3.5.33`.
    pub version: String,
    /// The interval between progress notifications for an idle watcher that requests them. Default
    /// 10 min.
    pub progress_every: Duration,
    /// History older than this is compacted. Default: only clients compact, as in etcd.
    pub compact_after: Option<Duration>,
    /// A token expires at a node once it has not been used there for this long. Default 5 min, as
    /// in etcd.
    pub token_ttl: Duration,
    /// While etcd's authentication is disabled, answer every login with a dummy token, for clients
    /// that cannot continue without a token. By default, `Authenticate` fails in that state, as in
    /// etcd.
    pub any_password: bool,
    /// While etcd's authentication is disabled, let every client certificate from a trusted
    /// authority read and write all keys on this port, whatever its name. By default, a certificate
    /// must name a user if the cluster requires authentication. While it is enabled, a closed
    /// cluster with this option accepts no password without a certificate.
    pub any_certificate: bool,
    pub(crate) is_tls_only: bool,
    pub(crate) is_tls13_only: bool,
    /// Further addresses to listen on, as they were given, including their schemes.
    more_listen: Vec<String>,
    more_advertise: Vec<String>,
    metrics: Vec<String>,
    pub(crate) is_open: bool,
    pub(crate) certificates: Option<Certificates>,
    pub(crate) has_client_cert_auth: bool,
    pub(crate) txn_ops_max: usize,
    pub(crate) request_bytes_max: usize,
    pub(crate) kept_revisions: Option<u64>,
    pub(crate) origins: Vec<String>,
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
            token_ttl: Duration::from_secs(300),
            any_password: false,
            any_certificate: false,
            is_tls_only: false,
            is_tls13_only: false,
            more_listen: Vec::new(),
            more_advertise: Vec::new(),
            metrics: Vec::new(),
            is_open: false,
            certificates: None,
            has_client_cert_auth: false,
            txn_ops_max: PINNED_OPS_MAX,
            request_bytes_max: 1536 * 1024,
            kept_revisions: None,
            origins: Vec::new(),
        }
    }
}

impl EtcdOptions {
    /// Refuses connections without TLS, even while the cluster is open (unauthenticated). The node
    /// then needs a secret or certificates. By default the port accepts both TLS and plaintext,
    /// like the node's gRPC port.
    #[must_use]
    pub fn tls_only(self) -> Self {
        Self { is_tls_only: true, ..self }
    }

    /// Refuses TLS 1.2. By default the port accepts it, like etcd's, because some etcd clients
    /// speak nothing newer.
    #[must_use]
    pub fn tls13_only(self) -> Self {
        Self { is_tls13_only: true, ..self }
    }

    /// Serves etcd clients on this `host:port` as well as on `listen`. An address with `https://`
    /// refuses plaintext, and one with `http://` accepts plaintext. An address without a scheme
    /// follows [`EtcdOptions::tls_only`].
    #[must_use]
    pub fn also_listen(mut self, addr: impl Into<String>) -> Self {
        self.more_listen.push(addr.into());
        self
    }

    /// Adds a `host:port` to the addresses at which clients reach this node.
    #[must_use]
    pub fn also_advertise(mut self, addr: impl Into<String>) -> Self {
        self.more_advertise.push(addr.into());
        self
    }

    /// Serves only metrics and health checks on this `host:port`, without asking for a user, like
    /// etcd's `--listen-metrics-urls`.
    #[must_use]
    pub fn listen_metrics(mut self, addr: impl Into<String>) -> Self {
        self.metrics.push(addr.into());
        self
    }

    /// Admits clients without credentials as etcd does, even in a closed cluster. They may read the
    /// metrics, and until etcd's authentication is enabled they may make every call, including
    /// those that change users and members. The node's other ports stay closed.
    #[must_use]
    pub fn open(self) -> Self {
        Self { is_open: true, ..self }
    }

    /// Gives this port its own certificate and key, like etcd's `--cert-file` and `--key-file`.
    /// Only addresses with `http://` then accept plaintext. The node still needs a secret or
    /// certificates for its other ports.
    ///
    /// With authorities, as with etcd's `--trusted-ca-file`, every TLS connection needs a client
    /// certificate from one of them. Its holder is admitted as by [`EtcdOptions::open`]. These
    /// authorities are not trusted on any other port.
    #[must_use]
    pub fn certificates(self, certificates: Certificates) -> Self {
        Self { certificates: Some(certificates), ..self }
    }

    /// Identifies a caller without a token by the common name of its certificate, like etcd's
    /// `--client-cert-auth`. This needs [`EtcdOptions::certificates`] with authorities.
    #[must_use]
    pub fn client_cert_auth(self) -> Self {
        Self { has_client_cert_auth: true, ..self }
    }

    /// Sets the maximum number of operations in a transaction that this node accepts. Default 128.
    /// A number above [`PINNED_RAISED_OPS_MAX`](kontiki_types::limits::PINNED_RAISED_OPS_MAX) is
    /// lowered to that, with a warning.
    #[must_use]
    pub fn max_txn_ops(self, count: usize) -> Self {
        Self { txn_ops_max: count, ..self }
    }

    /// Sets the maximum size of a write request that this node accepts. Default 1.5 MiB. A size
    /// above [`PINNED_RAISED_BYTES_MAX`](kontiki_types::limits::PINNED_RAISED_BYTES_MAX) is lowered
    /// to that, with a warning.
    #[must_use]
    pub fn max_request_bytes(self, bytes: usize) -> Self {
        Self { request_bytes_max: bytes, ..self }
    }

    /// Compacts all history except the newest `count` revisions, every 5 minutes. If
    /// `compact_after` is set too, history is compacted only once both options allow it, at the
    /// interval that `compact_after` determines. As in etcd, the default of 0 disables this option.
    #[must_use]
    pub fn keep_revisions(self, count: u64) -> Self {
        Self { kept_revisions: (count > 0).then_some(count), ..self }
    }

    /// Lets the web pages of these origins, such as `https://admin.example.com`, call the port from
    /// a browser. The origin `*` stands for all. By default, no page may.
    #[must_use]
    pub fn allow_origins(self, origins: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let plain =
            origins.into_iter().map(|origin| origin.into().trim_end_matches('/').to_lowercase());
        Self { origins: plain.collect(), ..self }
    }

    /// Returns each `host:port` to listen on. The addresses for metrics come last.
    pub(crate) fn listens(&self) -> Vec<(&str, Served)> {
        let mut all = Vec::new();
        for (addr, given) in self.listen.iter().chain(&self.more_listen).map(|addr| split(addr)) {
            let is_tls_only = match given {
                Scheme::Unstated => self.is_tls_only || self.certificates.is_some(),
                Scheme::Http | Scheme::Https => self.is_tls_only && all.is_empty(),
            };
            all.push((
                addr,
                Served {
                    scheme: if is_tls_only { Scheme::Https } else { given },
                    is_monitoring_only: false,
                },
            ));
        }
        let metrics = self.metrics.iter().map(|addr| split(addr));
        all.extend(
            metrics.map(|(addr, scheme)| (addr, Served { scheme, is_monitoring_only: true })),
        );
        all
    }

    /// Returns each `host:port` that was given to be advertised.
    pub(crate) fn advertised(&self) -> impl Iterator<Item = (&str, Scheme)> {
        self.advertise.iter().chain(&self.more_advertise).map(|addr| split(addr))
    }

    /// Returns whether the port admits callers by etcd's rules rather than the cluster's.
    pub(crate) fn follows_etcd(&self) -> bool {
        self.is_open || self.certificates.is_some()
    }

    pub(crate) fn has_own_authorities(&self) -> bool {
        self.certificates.as_ref().is_some_and(Certificates::has_authorities)
    }

    pub(crate) fn check(&self, has_credentials: bool) -> Result<(), Error> {
        let periods = [
            ("progress_every", Some(self.progress_every)),
            ("compact_after", self.compact_after),
            ("token_ttl", Some(self.token_ttl)),
        ];

        let numbers: Vec<_> = self.version.split('.').collect();
        let is_number = |number: &&str| {
            (1..=4).contains(&number.len()) && number.bytes().all(|byte| byte.is_ascii_digit())
        };
        let is_origin = |origin: &str| {
            origin
                .split_once("://")
                .is_some_and(|(_, host)| !host.is_empty() && !host.contains('/'))
        };
        let wrong = if self.listen.is_some() && !cfg!(feature = "etcd") {
            "etcd.listen is set, and this program has no front end for etcd; build it with the \
             feature `etcd` of kontiki"
                .to_owned()
        } else if self.listen.is_none() && !self.more_listen.is_empty() {
            "etcd.listen is not set, but further addresses are; give it the first of them"
                .to_owned()
        } else if self.listen.is_none() && !self.metrics.is_empty() {
            "etcd.metrics is set without etcd.listen; give both".to_owned()
        } else if self.certificates.is_some() && !has_credentials {
            "the etcd port has a certificate, but the node's own port would serve the same keys \
             unprotected; give the node a secret or certificates too"
                .to_owned()
        } else if self.has_client_cert_auth && !self.has_own_authorities() {
            "etcd.client_cert_auth is set, and the etcd port has no authorities; give them \
             (--etcd-trusted-ca-file)"
                .to_owned()
        } else if self.any_certificate && self.follows_etcd() {
            "etcd.any_certificate does not apply to an etcd port that is open or has its own \
             certificate; leave it out"
                .to_owned()
        } else if let Some(origin) =
            self.origins.iter().find(|origin| *origin != "*" && !is_origin(origin))
        {
            format!(
                "etcd.cors has {origin:?}; give a scheme and a host without a path, such as \
                 https://admin.example.com"
            )
        } else if self.txn_ops_max == 0 {
            "etcd.max_txn_ops is 0, which allows no transaction; give 1 or more".to_owned()
        } else if self.request_bytes_max < 1024 {
            format!("etcd.max_request_bytes is {} bytes; give 1KiB or more", self.request_bytes_max)
        } else if (self.is_tls_only
            || self.listens().iter().any(|(_, served)| served.scheme == Scheme::Https))
            && !has_credentials
        {
            "etcd.listen asks for TLS, and there are no credentials; give the node a secret or \
             certificates"
                .to_owned()
        } else if self.any_certificate && !has_credentials {
            "etcd.any_certificate is set, and there are no credentials; give the node certificates"
                .to_owned()
        } else if let Err(reject) = check_name(&self.namespace) {
            format!("etcd.namespace: {reject}")
        } else if self.namespace == DEFAULT_NAME {
            format!("etcd.namespace is {DEFAULT_NAME}, which cannot be pinned; give another name")
        } else if numbers.len() != 3 || !numbers.iter().all(is_number) {
            format!(
                "etcd.version is {:?}; give three numbers, such as 3.5.33: clients compare them",
                self.version
            )
        } else if let Some((name, Some(period))) = periods
            .into_iter()
            .find(|(_, period)| period.is_some_and(|period| !PERIODS.contains(&period)))
        {
            format!("etcd.{name} is {period:?}; give 100 ms to 366 days")
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Config, wrong))
    }
}
