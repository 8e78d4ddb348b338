//! The options for encryption and access control, and the `Guard` (the TLS layer) that is built
//! from them.

use std::sync::Arc;
use std::time::Duration;

use kontiki_tls::{Certificates, Credentials, Guard, NodeCredentials, Secret};
use kontiki_types::{Error, ErrorKind, StoreId};

use crate::base::env::Env;

/// A node that is in contact with its cluster confirms within this interval that its access rules
/// are current, even during an election.
pub(crate) const RULES_CURRENT_WITHIN: Duration = Duration::from_secs(5);

/// Encryption and access control. A node with a secret or certificates uses TLS, and is closed
/// (requires authentication). By default a node has neither, and may then listen only on loopback.
#[derive(Clone, Debug, Default)]
pub struct SecurityOptions {
    /// The cluster's secret, the same on all nodes. The node derives its own certificate from it.
    pub secret: Option<Secret>,
    /// The node's certificate and private key, and the certificate authorities that it trusts. If a
    /// secret is given too, the node presents this certificate (if any), and trusts both these
    /// authorities and the secret.
    pub certificates: Option<Certificates>,
    /// Name patterns that identify a certificate as a node's, such as `*.kv.example`. A node with a
    /// certificate of its own needs them, unless the nodes' certificates name
    /// `node.kontiki.internal`.
    pub node_names: Vec<String>,
    /// Let every caller do everything, even from other machines, until the cluster is closed
    /// explicitly. A node that also has credentials accepts both TLS and plaintext, so that a
    /// running cluster can be closed without downtime. Default false.
    pub insecure: bool,
    /// Serve `/metrics` to unauthenticated callers, even on other machines and in a closed cluster.
    /// Default false.
    pub http_open: bool,
    /// Refuse users' calls if the node has been unable to confirm for this long that its access
    /// rules are current. Must be at least 5 s. By default, an isolated node keeps using the rules
    /// that it has.
    pub rules_max_age: Option<Duration>,
}

impl SecurityOptions {
    pub(crate) fn has_credentials(&self) -> bool {
        self.secret.is_some() || self.certificates.is_some()
    }

    /// Whether the node requires authentication, whatever the access mode of its cluster.
    pub(crate) fn is_always_closed(&self) -> bool {
        self.has_credentials() && !self.insecure
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let wrong = match self.rules_max_age {
            Some(age) if age < RULES_CURRENT_WITHIN => {
                format!(
                    "rules_max_age is {age:?}; give at least {RULES_CURRENT_WITHIN:?}: an election \
                     must not lock users out"
                )
            }
            _ if !self.node_names.is_empty() && self.certificates.is_none() => {
                "node_names is given without certificates; give certificates too, or leave it out"
                    .to_owned()
            }
            _ if self.node_names.iter().any(|name| name.trim_matches('*').is_empty()) => {
                "node_names has a pattern without any text, which would make users nodes; give one \
                 such as node-*"
                    .to_owned()
            }
            _ => return Ok(()),
        };
        Err(Error::new(ErrorKind::Config, wrong))
    }

    /// Builds the `Guard` (the TLS layer) for one port. Returns `None` if the node has no
    /// credentials.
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
            .then(|| {
                env.dial.guard(Credentials { token: None, certificates, secret, node_names, node })
            })
            .transpose()
    }
}
