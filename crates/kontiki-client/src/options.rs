//! The settings of a client. The defaults suit a service in the same network as the cluster.

use std::time::Duration;

use kontiki_tls::{Certificates, Credentials, Secret, UserToken};
use kontiki_types::{Error, ErrorKind};
use rand::RngExt as _;
use rand::rand_core::UnwrapErr;

/// The timeouts, retries and credentials of a [`Client`](crate::Client).
#[derive(Clone, Debug, PartialEq)]
pub struct ClientOptions {
    /// The timeout of a whole call, including all retries. For a scan it applies to each page.
    /// `Client::with_timeout` overrides it. Default 10 s.
    pub timeout: Duration,
    /// How long one attempt may go without progress before the client tries another node. Time
    /// spent transferring data over a slow network does not count, and large writes get extra time
    /// for replication. Default 2 s.
    pub attempt_timeout: Duration,
    /// How long an attempt waits for a connection. A connection that takes longer is still
    /// established in the background, and used by a later attempt. Default 1 s.
    pub connect_timeout: Duration,
    /// The interval between HTTP/2 pings on every connection, including idle ones. Only pings can
    /// detect a connection that has failed silently. Default 1 s.
    pub keep_alive_interval: Duration,
    /// How long a ping may stay unanswered before the connection is closed, unless other data
    /// arrives. Default 1 s.
    pub keep_alive_timeout: Duration,
    /// The backoff before the first retry. The backoff doubles with each retry, and the actual
    /// delay is a random 50% to 100% of the backoff. Default 10 ms.
    pub backoff_min: Duration,
    /// The maximum backoff before any retry. Default 250 ms, so that the client finds a new leader
    /// soon after an election, which takes about a second.
    pub backoff_max: Duration,
    /// The number of retries allowed in a burst. Each call that succeeds at its first attempt
    /// restores a fifth of a retry. While the budget is exhausted, every retry uses `backoff_max`
    /// as its backoff, so that retries do not overload a struggling cluster. Default 256.
    pub retry_budget: u32,
    /// The number of consecutive failures to reach a node that opens its circuit breaker.
    /// Default 3.
    pub breaker_failures: u32,
    /// How long a circuit breaker stays open before it lets one attempt through. Default 1 s.
    pub breaker_open: Duration,
    /// The seed for the jitter and for the choice among replicas, for reproducible runs. Default:
    /// random.
    pub seed: Option<u64>,
    /// The authentication token of a user. Default: none.
    ///
    /// If any of `token`, `certificates` and `secret` is set, the client uses only TLS. It
    /// authenticates with the first of these three that it has.
    pub token: Option<UserToken>,
    /// The certificate authorities with which the client verifies nodes, and optionally the
    /// client's own certificate. Default: none.
    pub certificates: Option<Certificates>,
    /// The cluster's secret, which authenticates the client as `root`. Default: none.
    pub secret: Option<Secret>,
    /// The names that identify a certificate as belonging to a node, such as `*.kv.example`.
    /// Default: the host that the client connects to.
    pub node_names: Vec<String>,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(1),
            keep_alive_interval: Duration::from_secs(1),
            keep_alive_timeout: Duration::from_secs(1),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_millis(250),
            retry_budget: 256,
            breaker_failures: 3,
            breaker_open: Duration::from_secs(1),
            seed: None,
            token: None,
            certificates: None,
            secret: None,
            node_names: Vec::new(),
        }
    }
}

impl ClientOptions {
    /// Validates the options. Fails with an `ErrorKind::Config` error that names the invalid
    /// option.
    pub fn check(&self) -> Result<(), Error> {
        let positive = [
            ("timeout", self.timeout),
            ("attempt_timeout", self.attempt_timeout),
            ("connect_timeout", self.connect_timeout),
            ("keep_alive_interval", self.keep_alive_interval),
            ("keep_alive_timeout", self.keep_alive_timeout),
            ("backoff_min", self.backoff_min),
        ];
        if let Some((name, _)) = positive.iter().find(|(_, value)| value.is_zero()) {
            return Err(Error::new(
                ErrorKind::Config,
                format!("client option {name} is 0; give it a duration above 0"),
            ));
        }
        if self.backoff_max < self.backoff_min {
            let message = format!(
                "client option backoff_max is {:?}, less than backoff_min, {:?}; make it at least \
                 that",
                self.backoff_max, self.backoff_min
            );
            return Err(Error::new(ErrorKind::Config, message));
        }
        Ok(())
    }

    pub(crate) fn credentials(&self) -> Credentials {
        let Self { token, certificates, secret, node_names, .. } = self.clone();
        Credentials { token, certificates, secret, node_names, node: None }
    }

    /// Returns the configured seed, or a random one.
    #[allow(
        clippy::disallowed_types,
        reason = "the one place where a client that was given no seed draws one"
    )]
    pub(crate) fn seed_or_random(&self) -> u64 {
        self.seed.unwrap_or_else(|| UnwrapErr(rand::rngs::SysRng).random())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_pass_and_nonsense_is_named() {
        ClientOptions::default().check().expect("defaults make sense");
        let zero = ClientOptions { attempt_timeout: Duration::ZERO, ..Default::default() };
        let error = zero.check().expect_err("0");
        assert_eq!(error.kind(), ErrorKind::Config);
        assert!(error.to_string().contains("attempt_timeout"), "{error}");
        let crossed = ClientOptions { backoff_max: Duration::from_millis(1), ..Default::default() };
        assert!(crossed.check().expect_err("crossed").to_string().contains("backoff_max"));
    }
}
