//! The settings of a client. The defaults suit a service in the same network as the cluster.

use std::time::Duration;

use kontiki_tls::{Certificates, Credentials, Secret, UserToken};
use kontiki_types::{Error, ErrorKind};

/// Settings of a [`crate::Client`].
#[derive(Clone, Debug, PartialEq)]
pub struct ClientOptions {
    /// The timeout of a whole call with all its retries; for a scan, of each page. Default 10 s. `Client::with_timeout`
    /// overrides it.
    pub timeout: Duration,
    /// How long one attempt may go without progress; then the client tries another node. The time that data spends on a
    /// slow network does not count, and large writes get more time to be replicated. Default 2 s.
    pub attempt_timeout: Duration,
    /// How long an attempt waits for a connection. A slower connect continues, and serves a later attempt. Default 1 s.
    pub connect_timeout: Duration,
    /// The interval of HTTP/2 pings on every connection, also while it is idle. Nothing else detects a connection that
    /// has died silently. Default 1 s.
    pub keep_alive_interval: Duration,
    /// A ping that is not answered for this long closes the connection, unless other data arrives. Default 1 s.
    pub keep_alive_timeout: Duration,
    /// The longest wait before the first retry. It doubles with each retry, and the real wait is a random part of it.
    /// Default 10 ms.
    pub backoff_min: Duration,
    /// The longest wait before any retry. Default 250 ms: an election takes about a second, and the client finds the
    /// new leader soon after.
    pub backoff_max: Duration,
    /// Retries in a burst. Each call that succeeds at its first attempt earns a fifth of a retry back. While none is
    /// left, every retry waits `backoff_max`, so that retries do not overload a struggling cluster. Default 256.
    pub retry_budget: u32,
    /// Failures in a row to reach a node that open its circuit breaker. Default 3.
    pub breaker_failures: u32,
    /// An open breaker lets one attempt through after this long. Default 1 s.
    pub breaker_open: Duration,
    /// The seed of the jitter and of the choice among replicas, for reproducible runs. Default: random.
    pub seed: Option<u64>,
    /// The token of a user. With a token, certificates or the secret the client uses only TLS, and shows the first of
    /// these that it has. Default: none.
    pub token: Option<UserToken>,
    /// The authorities by which the client recognises nodes, and its own certificate, if it has one. Default: none.
    pub certificates: Option<Certificates>,
    /// The cluster's secret, which makes the client `root`. Default: none.
    pub secret: Option<Secret>,
    /// The names that make a certificate that of a node, such as `*.kv.example`. Default: the host that is dialled.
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
    /// Checks the values. `ErrorKind::Config` names the one that is wrong.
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
            return Err(Error::new(ErrorKind::Config, format!("client option {name} is 0; give it a duration above 0")));
        }
        if self.backoff_max < self.backoff_min {
            let message = format!(
                "client option backoff_max is {:?}, less than backoff_min, {:?}; make it at least that",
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

    /// The given seed, or a random one.
    #[allow(clippy::disallowed_methods, reason = "the one place where a client that was given no seed draws one")]
    pub(crate) fn seed_or_random(&self) -> u64 {
        self.seed.unwrap_or_else(|| rand::Rng::random(&mut <rand::rngs::SmallRng as rand::SeedableRng>::from_os_rng()))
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
