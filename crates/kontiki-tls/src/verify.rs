//! Decides which identity a certificate proves. `chain` and `path` decide whether it is trusted,
//! and this module assigns its role.
//!
//! ```text
//!   trusted for a server, and named as a node ──> node
//!   trusted for a client                      ──> the user that it names
//!   otherwise                                 ──> only its key, which may belong to a token
//! ```
//!
//! A role can come from the common name, or from the text of any type of alternative name, whereas
//! a name constraint covers only one type of name. A name therefore confers a role only if the
//! constraints also allow it as the type (DNS name, IP address or URI) that its text looks like.

use std::net::IpAddr;
use std::sync::Arc;

use kontiki_types::access::{Caller, Proof, ROOT, check_user_name};
use kontiki_types::limits::LOGIN_NAME_BYTES_MAX;
use kontiki_types::{ClusterId, Error, StoreId};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;

use crate::chain;
use crate::guard::Leaf;
use crate::issue::{DAY_MS, NODE_HOST, STORE_URI, TOKEN_NAME, authority_name};
use crate::line::config;
use crate::names::{Name, Verdict};
use crate::path::{Path, Usage, check_verdict, is_for};
use crate::x509::{Parsed, quoted};

/// How long nodes still accept each other after the earliest expiry on a certification path. This
/// grace period lets the cluster keep its quorums while an operator replaces the certificate.
const GRACE_MS: u64 = 7 * DAY_MS;
/// The maximum number of a certificate's names that are tried as user names. They are sent with
/// each forwarded call.
const USER_NAMES_MAX: usize = 8;

/// The certificate authorities that one end of a connection trusts, and the name patterns that
/// identify nodes.
pub(crate) struct Trust {
    pub provider: Arc<CryptoProvider>,
    authorities: Vec<Parsed>,
    node_names: Vec<String>,
    /// Whether this end of the connection is a node.
    is_node: bool,
    /// The hosts in the local certificate, if this end of the connection is a node with certificate
    /// files.
    pub own_hosts: Vec<String>,
}

/// A peer's leaf certificate, and the other certificates sent with it.
struct Presented {
    leaf: Parsed,
    above: Vec<Parsed>,
}

impl Presented {
    fn read(chain: &[CertificateDer<'_>]) -> Result<Self, String> {
        let (leaf, above) = chain.split_first().ok_or("is missing")?;
        let leaf =
            Parsed::from_der(leaf).map_err(|error| format!("is not valid X.509: {error}"))?;
        Ok(Self {
            leaf,
            above: above.iter().filter_map(|der| Parsed::from_der(der).ok()).collect(),
        })
    }
}

impl Trust {
    pub(crate) fn new(
        provider: Arc<CryptoProvider>,
        trusted: &[CertificateDer<'_>],
        node_names: &[String],
        is_node: bool,
    ) -> Result<Self, Error> {
        let authorities: Vec<_> =
            trusted.iter().filter_map(|der| Parsed::from_der(der).ok()).collect();
        // An unreadable certificate in the trusted list is ignored, unless it may have issued
        // another trusted authority. That case is an error, because the unreadable certificate's
        // constraints on that authority would go unchecked.
        let lacks_issuer =
            |one: &&Parsed| !authorities.iter().any(|issuer| one.is_issued_by(issuer));
        let unreadable = trusted.iter().find_map(|der| Parsed::from_der(der).err());
        if let (Some(error), Some(below)) = (unreadable, authorities.iter().find(lacks_issuer)) {
            return Err(config(format!(
                "one of the authorities (--tls-ca) cannot be read ({error}), and it may be the \
                 issuer of {}; remove or replace it",
                below.shown()
            )));
        }
        if authorities.is_empty() {
            return Err(config(
                "there is no authority by which to recognise the nodes; give its certificate \
                 (--tls-ca) as well",
            ));
        }
        Ok(Self {
            provider,
            authorities,
            node_names: node_names.to_vec(),
            is_node,
            own_hosts: Vec::new(),
        })
    }

    /// Returns the public keys of the trusted authorities that are derived from a cluster secret,
    /// newest first.
    pub(crate) fn secret_authorities(&self) -> impl Iterator<Item = &[u8]> {
        self.authorities
            .iter()
            .filter(|one| one.common_name == Some(authority_name(one.raw_key())))
            .map(Parsed::raw_key)
    }

    /// Returns the earliest `date` of the certificates in a chain, including its authorities.
    pub(crate) fn earliest(
        &self,
        chain: &[CertificateDer<'_>],
        usage: Usage,
        date: fn(&Parsed) -> u64,
    ) -> Option<u64> {
        let presented = Presented::read(chain).ok()?;
        let of_path = |path: &Path<'_>| {
            path.check(usage).map(|()| path.certificates.iter().copied().map(date).min())
        };
        let found = self.paths(&presented).and_then(|paths| first_valid(&paths, of_path));
        // A client need not trust the authority of its own certificate, so there may be no valid
        // path. In that case, use the chain as presented.
        found.unwrap_or_else(|_| presented.above.iter().chain([&presented.leaf]).map(date).min())
    }

    /// Checks that a chain identifies a node that was reached at one of `hosts`. The error text
    /// completes the sentence "the certificate ...".
    pub(crate) fn check_node(
        &self,
        chain: &[CertificateDer<'_>],
        hosts: &[&str],
        now_ms: u64,
    ) -> Result<(), String> {
        let presented = Presented::read(chain)?;
        first_valid(&self.paths(&presented)?, |path| self.check_node_path(path, hosts, now_ms))
    }

    /// Returns the identity that a client has proven by holding the private key of this chain's
    /// leaf. Naming a member's host makes no node, because other services have certificates for the
    /// same hosts.
    pub(crate) fn examine(
        &self,
        chain: &[CertificateDer<'_>],
        now_ms: u64,
    ) -> (Proof, Option<Leaf>) {
        let Ok(presented) = Presented::read(chain) else {
            return (Proof::of(Caller::Anonymous), None);
        };
        let leaf = &presented.leaf;
        let key = presented.leaf.fingerprint();
        if leaf.common_name.as_deref() == Some(TOKEN_NAME) {
            return (Proof::of(Caller::Key(key)), None);
        }

        let as_node = |path: &Path<'_>| {
            self.check_node_path(path, &[], now_ms)?;
            let store = leaf
                .uris
                .iter()
                .find_map(|uri| ClusterId::parse(uri.strip_prefix(STORE_URI)?))
                .map(|id| StoreId(id.0));
            let flaw =
                path.check_dates(now_ms, 0).err().map(|why| format!("the certificate {why}"));
            Ok(Proof {
                flaw,
                until_ms: Some(path.expires_ms() + GRACE_MS),
                ..Proof::of(Caller::Node { key, store })
            })
        };

        let as_user = |path: &Path<'_>| {
            path.check_dates(now_ms, 0)?;
            path.check(Usage::Client)?;
            Ok(Proof {
                until_ms: Some(path.expires_ms()),
                ..Proof::of(Caller::Certified(self.user_names(path)?))
            })
        };

        let is_meant_as_node = self.names_of_node(leaf, &[]).next().is_some()
            && leaf.extensions.as_ref().is_ok_and(|extensions| is_for(extensions, Usage::Server));
        let flawed = |why: String, until_ms: Option<u64>| Proof {
            flaw: Some(format!("the caller's certificate {why}")),
            until_ms,
            ..Proof::of(Caller::Key(key))
        };

        let paths = match self.paths(&presented) {
            Ok(paths) => paths,
            Err(why) => return (flawed(why, None), None),
        };

        // A valid client certificate that names no user still gets an expiry in its proof. That
        // expiry shows that an authority vouches for the certificate.
        let expiry = |path: &Path<'_>| {
            path.check_dates(now_ms, 0)
                .and_then(|()| path.check(Usage::Client))
                .map(|()| path.expires_ms())
        };
        let as_client = first_valid(&paths, as_user)
            .unwrap_or_else(|why| flawed(why, first_valid(&paths, expiry).ok()));
        let proof = match is_meant_as_node.then(|| first_valid(&paths, as_node)) {
            Some(Ok(proof)) => proof,
            Some(Err(why)) if as_client.flaw.is_some() => flawed(why, as_client.until_ms),
            _ => as_client.clone(),
        };

        let is_allowed = |name: &String| {
            let mut used =
                paths.iter().filter(|path| expiry(path).is_ok() == as_client.until_ms.is_some());
            name.len() <= LOGIN_NAME_BYTES_MAX
                && used.any(|path| self.check_role_name(path, name, name == ROOT).is_ok())
        };
        let common_name = leaf.common_name.clone().filter(is_allowed);
        (proof, Some(Leaf { common_name, as_client }))
    }

    /// Returns whether the chain's names would identify a node to a client that connects to one of
    /// `hosts`.
    pub(crate) fn is_named_for(&self, chain: &[CertificateDer<'_>], hosts: &[&str]) -> bool {
        Presented::read(chain)
            .is_ok_and(|presented| self.names_of_node(&presented.leaf, hosts).next().is_some())
    }

    /// Checks that a chain is trusted for a usage, regardless of its names.
    #[cfg(test)]
    pub(crate) fn check_chain(
        &self,
        chain: &[CertificateDer<'_>],
        usage: Usage,
        now_ms: u64,
    ) -> Result<(), String> {
        let presented = Presented::read(chain)?;
        first_valid(&self.paths(&presented)?, |path| {
            path.check_dates(now_ms, 0).and_then(|()| path.check(usage))
        })
    }

    /// Returns the paths to the listed authorities, latest expiry first.
    fn paths<'a>(&'a self, presented: &'a Presented) -> Result<Vec<Path<'a>>, String> {
        let algorithms = self.provider.signature_verification_algorithms.all;
        let mut paths =
            chain::paths(&presented.leaf, &presented.above, &self.authorities, algorithms)?;
        paths.sort_by_key(|path| std::cmp::Reverse(path.expires_ms()));
        Ok(paths)
    }

    fn check_node_path(&self, path: &Path<'_>, hosts: &[&str], now_ms: u64) -> Result<(), String> {
        path.check_dates(now_ms, if self.is_node { GRACE_MS } else { 0 })?;
        path.check(Usage::Server)?;
        let leaf = path.certificates[0];
        let as_node: Vec<_> = self.names_of_node(leaf, hosts).collect();
        if !as_node.is_empty() {
            return first_valid(&as_node, |name| self.check_role_name(path, name, true));
        }
        let names = leaf
            .names()
            .take(USER_NAMES_MAX)
            .map(|name| quoted(name))
            .collect::<Vec<_>>()
            .join(", ");
        Err(if self.node_names.is_empty() && hosts.is_empty() {
            format!(
                "names {names}, and nothing says that this marks a node; give all nodes \
                 --node-names with the names that only they have, such as 'db*.example.com', or \
                 issue certificates with the DNS name {NODE_HOST}"
            )
        } else if self.node_names.is_empty() {
            format!(
                "has no subjectAltName for {}, and names {names}; connect by a host that it lists, \
                 or give --node-names",
                hosts.join(", ")
            )
        } else {
            format!(
                "names {names}, which --node-names {} does not cover",
                self.node_names.join(",")
            )
        })
    }

    /// Returns the names in a certificate that identify it as a node's. `hosts` are those at which
    /// its holder was called.
    fn names_of_node<'a>(
        &'a self,
        leaf: &'a Parsed,
        hosts: &'a [&str],
    ) -> impl Iterator<Item = &'a String> {
        let by_pattern = leaf
            .names()
            .filter(|name| self.node_names.iter().any(|pattern| matches(pattern, name)));
        let is_called =
            move |name: &&String| *name == NODE_HOST || hosts.iter().any(|host| covers(name, host));
        by_pattern.chain(leaf.hosts.iter().filter(|_| self.node_names.is_empty()).filter(is_called))
    }

    /// Returns the user names that a certificate may authenticate as. It authenticates as `root`
    /// only if its common name is exactly `root`.
    fn user_names(&self, path: &Path<'_>) -> Result<Vec<String>, String> {
        let leaf = path.certificates[0];
        let is_root = leaf.common_name.as_deref() == Some(ROOT);
        let names = leaf
            .names()
            .map(|name| name.to_ascii_lowercase())
            .filter(|name| is_root || name != ROOT);
        let names: Vec<_> =
            names.filter(|name| check_user_name(name).is_ok()).take(USER_NAMES_MAX).collect();
        if names.is_empty() {
            let name = quoted(leaf.names().next().map_or("", String::as_str));
            return Err(format!(
                "names {name}, which is not a valid user name; give it a common name of a-z 0-9 . \
                 _ -"
            ));
        }
        let check = |name: &String| self.check_role_name(path, name, name == ROOT);
        first_valid(&names, check)?;
        Ok(names.into_iter().filter(|name| check(name).is_ok()).collect())
    }

    /// Checks that the name constraints on a path allow a name that confers a role.
    ///
    /// The constraints do not restrict a name without a dot, or a type of name that they do not
    /// mention, so such a name is accepted. The exception is a name that would confer all rights,
    /// from an authority whose constraints exclude this node's hosts. That name is rejected,
    /// because such an authority was created for something other than this cluster.
    fn check_role_name(
        &self,
        path: &Path<'_>,
        text: &str,
        gives_all_rights: bool,
    ) -> Result<(), String> {
        let name = Name::by_appearance(text);
        let is_single_label = matches!(&name, Name::Dns(name) if !name.contains('.'));
        for (authority, constraints) in path.constrained() {
            let verdict = match constraints.judge(&name) {
                Verdict::NotPermitted if is_single_label => Verdict::Unconstrained,
                verdict => verdict,
            };
            check_verdict(verdict, &name, authority)?;

            let of_host = |host: &String| constraints.judge(&Name::by_appearance(host));
            if gives_all_rights
                && verdict == Verdict::Unconstrained
                && !self.own_hosts.iter().any(|host| of_host(host) == Verdict::Permitted)
                && let Some(host) =
                    self.own_hosts.iter().find(|host| of_host(host) != Verdict::Unconstrained)
            {
                return Err(format!(
                    "names {}, which would give it all rights, but the name constraints of the \
                     authority {} leave out the node {}; use the authority of the nodes",
                    quoted(text),
                    authority.shown(),
                    quoted(host)
                ));
            }
        }

        Ok(())
    }
}

/// Returns the result of the first candidate that passes. If none passes, returns the first
/// candidate's error.
fn first_valid<C, T>(
    candidates: &[C],
    check: impl Fn(&C) -> Result<T, String>,
) -> Result<T, String> {
    let mut results = candidates.iter().map(check);
    results.next().ok_or("is not trusted")?.or_else(|why| results.find_map(Result::ok).ok_or(why))
}

/// Whether a name in a certificate is valid for a host (RFC 9525).
pub(crate) fn covers(name: &str, host: &str) -> bool {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return name.parse() == Ok(ip);
    }
    let host = host.trim_end_matches('.');
    match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, parent))) => domain.eq_ignore_ascii_case(parent),
        _ => name.eq_ignore_ascii_case(host),
    }
}

/// Whether a name fits a pattern of `node_names`.
pub(crate) fn matches(pattern: &str, name: &str) -> bool {
    let Some((before, after)) = pattern.split_once('*') else {
        return pattern.eq_ignore_ascii_case(name);
    };
    let Some((start, rest)) = name.split_at_checked(before.len()) else { return false };
    // A label of a host name has at most 63 characters.
    let label = rest.find(['.', '/']).unwrap_or(rest.len()).min(63);
    start.eq_ignore_ascii_case(before)
        && (0..=label).filter_map(|taken| rest.get(taken..)).any(|rest| matches(after, rest))
}
