//! The options for encryption and access control, and the guard that follows from them.

use std::sync::Arc;
use std::time::Duration;

use kontiki_tls::{Certificates, Credentials, Guard, NodeCredentials, Secret};
use kontiki_types::{Error, ErrorKind, StoreId};

use crate::base::env::Env;

/// A node with contact confirms its rules more often than this, also during an election.
pub(crate) const RULES_CURRENT_WITHIN: Duration = Duration::from_secs(5);

/// Encryption and access control. A node with a secret or certificates speaks TLS, and a cluster that it creates is
/// closed. Default: neither.
#[derive(Clone, Debug, Default)]
pub struct SecurityOptions {
    /// The cluster's secret, the same on all nodes. The node makes its own certificate from it.
    pub secret: Option<Secret>,
    /// The node's certificate and key, and the authorities that it trusts. With the secret as well, the node shows this
    /// certificate, if there is one, and trusts both.
    pub certificates: Option<Certificates>,
    /// The names that make a certificate that of a node, such as `*.kv.example`. Default: a certificate is that of a
    /// node if it is valid for a server at a member's host.
    pub node_names: Vec<String>,
    /// Serve `/metrics` without a key, also in a closed cluster. Default false.
    pub http_open: bool,
    /// Refuse users when the rules could not be confirmed for this long; at least 5 s. Default: a node that is cut off
    /// goes on with the rules that it has.
    pub rules_max_age: Option<Duration>,
}

impl SecurityOptions {
    pub(crate) fn has_credentials(&self) -> bool {
        self.secret.is_some() || self.certificates.is_some()
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let wrong = match self.rules_max_age {
            Some(age) if age < RULES_CURRENT_WITHIN => {
                format!("rules_max_age is {age:?}; give at least {RULES_CURRENT_WITHIN:?}: an election must not lock users out")
            }
            _ if !self.node_names.is_empty() && self.certificates.is_none() => {
                "node_names is given without certificates; give these too, or leave it out".to_owned()
            }
            _ if self.node_names.iter().any(|name| name.trim_matches('*').is_empty()) => {
                "node_names has a pattern without any text, which would make users nodes; give one such as node-*".to_owned()
            }
            _ => return Ok(()),
        };
        Err(Error::new(ErrorKind::Config, wrong))
    }

    /// The guard of one port; `None` without credentials.
    pub(crate) fn guard(
        &self,
        env: &Env,
        store: StoreId,
        addrs: Vec<String>,
        protocol: &'static str,
    ) -> Result<Option<Arc<dyn Guard>>, Error> {
        let Self { secret, certificates, node_names, .. } = self.clone();
        let node = Some(NodeCredentials { store, addrs, protocol, wall_ms: env.wall_ms.clone() });
        self.has_credentials()
            .then(|| env.dial.guard(Credentials { token: None, certificates, secret, node_names, node }))
            .transpose()
    }
}
