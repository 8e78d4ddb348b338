//! Decides what a certificate proves. rustls and webpki check signatures and chains; this file adds the roles.
//!
//! ```text
//!   trusted for a server, and named as a node ──> node
//!   trusted for a client                      ──> the user that it names
//!   else                                      ──> only its key, which may be that of a token
//! ```

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kontiki_types::access::{Caller, Fingerprint, Proof, ROOT, check_user_name, relative_time};
use kontiki_types::{ClusterId, Error, StoreId, key};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, RootCertStore};
use x509_cert::Version;
use x509_cert::der::{Encode as _, EncodeValue};
use x509_cert::ext::pkix::NameConstraints;

use crate::issue::{DAY_MS, NODE_HOST, STORE_URI, TOKEN_NAME, authority_name};
use crate::line::config;
use crate::x509::Parsed;

/// Nodes accept each other's certificates for this long after their end: the cluster keeps its majorities while an
/// operator replaces them.
const GRACE_MS: u64 = 7 * DAY_MS;
/// Names of one certificate that are tried as users: they travel with each forwarded call.
const USER_NAMES_MAX: usize = 8;

#[derive(Clone, Copy)]
enum Usage {
    Server,
    Client,
}

/// The authorities that one end trusts, and the names of nodes.
pub(crate) struct Trust {
    pub provider: Arc<CryptoProvider>,
    authorities: Vec<Parsed>,
    roots: Arc<RootCertStore>,
    /// `None` if no trusted certificate may sign others.
    clients: Option<Arc<dyn ClientCertVerifier>>,
    node_names: Vec<String>,
    /// The key of this end, if it is a node.
    own_node: Option<Fingerprint>,
}

impl Trust {
    pub(crate) fn new(
        trusted: &[CertificateDer<'_>],
        node_names: &[String],
        own_node: Option<Fingerprint>,
    ) -> Result<Self, Error> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut roots = RootCertStore::empty();
        let mut authorities = Vec::new();
        for (der, parsed) in trusted.iter().filter_map(|der| Some((der, Parsed::from_der(der).ok()?))) {
            // webpki lets every trust anchor sign.
            roots.add_parsable_certificates(parsed.may_sign().then(|| der.clone()));
            authorities.push(parsed);
        }
        if authorities.is_empty() {
            return Err(config("there is no authority by which to recognise the nodes; give its certificate (--tls-ca) as well"));
        }
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build().ok();
        Ok(Self { provider, authorities, roots, clients, node_names: node_names.to_vec(), own_node })
    }

    /// The first authority that follows from a secret.
    pub(crate) fn secret_authority(&self) -> Option<&[u8]> {
        self.authorities.iter().find(|one| one.common_name == Some(authority_name(one.raw_key()))).map(Parsed::raw_key)
    }

    /// The earliest end in a chain, its authority included.
    pub(crate) fn expires_ms(&self, chain: &[CertificateDer<'_>]) -> Option<u64> {
        let chain: Vec<_> = chain.iter().filter_map(|der| Parsed::from_der(der).ok()).collect();
        let above = self.authorities.iter().filter(|authority| chain.iter().any(|one| one.is_issued_by(authority)));
        chain.iter().map(|one| one.expires_ms).chain(above.map(|authority| authority.expires_ms).max()).min()
    }

    /// Checks that a chain is that of a node, reached at one of `hosts`. The error completes "the certificate ...".
    pub(crate) fn check_node(&self, chain: &[CertificateDer<'_>], hosts: &[&str], now_ms: u64) -> Result<(), String> {
        let leaf = leaf(chain)?;
        self.check_server(&leaf, chain, now_ms)?;
        if self.names_a_node(&leaf, hosts) {
            return Ok(());
        }
        let names = leaf.names().take(USER_NAMES_MAX).map(|name| quoted(name)).collect::<Vec<_>>().join(", ");
        Err(if self.node_names.is_empty() {
            format!(
                "has no subjectAltName for {}, and names {names}; connect by a host that it lists, or give --node-names",
                hosts.join(", ")
            )
        } else {
            format!("names {names}, which --node-names {} does not cover", self.node_names.join(","))
        })
    }

    /// What a client has proven by holding the key of this chain. `hosts` are those of the members.
    pub(crate) fn prove(&self, chain: &[CertificateDer<'_>], hosts: &[&str], now_ms: u64) -> Proof {
        let Ok(leaf) = leaf(chain) else { return Proof::of(Caller::Anonymous) };
        let key = leaf.fingerprint();
        if leaf.common_name.as_deref() == Some(TOKEN_NAME) {
            return Proof::of(Caller::Key(key));
        }
        if self.names_a_node(&leaf, hosts) && self.check_server(&leaf, chain, now_ms).is_ok() {
            let store = leaf.uris.iter().find_map(|uri| ClusterId::parse(uri.strip_prefix(STORE_URI)?)).map(|id| StoreId(id.0));
            let flaw = check_dates(&leaf, now_ms).err().map(|why| format!("the certificate {why}"));
            return Proof { flaw, until_ms: Some(leaf.expires_ms + GRACE_MS), ..Proof::of(Caller::Node { key, store }) };
        }
        match self.check_chain(&leaf, chain, Usage::Client, now_ms).and_then(|()| user_names(&leaf)) {
            Ok(names) => Proof { until_ms: Some(leaf.expires_ms), ..Proof::of(Caller::Certified(names)) },
            Err(why) => Proof { flaw: Some(format!("the caller's certificate {why}")), ..Proof::of(Caller::Key(key)) },
        }
    }

    /// Whether a client that dials one of `hosts` takes the chain for that of a node, by its names.
    pub(crate) fn is_named_for(&self, chain: &[CertificateDer<'_>], hosts: &[&str]) -> bool {
        leaf(chain).is_ok_and(|leaf| self.has_node_name(&leaf, hosts))
    }

    fn names_a_node(&self, leaf: &Parsed, hosts: &[&str]) -> bool {
        self.has_node_name(leaf, hosts) || self.node_names.is_empty() && self.own_node == Some(leaf.fingerprint())
    }

    fn has_node_name(&self, leaf: &Parsed, hosts: &[&str]) -> bool {
        if !self.node_names.is_empty() {
            return leaf.names().any(|name| self.node_names.iter().any(|pattern| matches(pattern, name)));
        }
        let is_for = |host: &&str| leaf.hosts.iter().any(|name| covers(name, host));
        leaf.hosts.iter().any(|name| name == NODE_HOST) || hosts.iter().any(is_for)
    }

    fn check_server(&self, leaf: &Parsed, chain: &[CertificateDer<'_>], now_ms: u64) -> Result<(), String> {
        let has_grace = self.own_node.is_some() && (leaf.expires_ms..leaf.expires_ms + GRACE_MS).contains(&now_ms);
        self.check_chain(leaf, chain, Usage::Server, if has_grace { leaf.expires_ms.saturating_sub(1) } else { now_ms })
    }

    fn check_chain(&self, leaf: &Parsed, chain: &[CertificateDer<'_>], usage: Usage, now_ms: u64) -> Result<(), String> {
        check_dates(leaf, now_ms)?;
        // A self-signed certificate that is listed as an authority vouches for itself.
        if self.authorities.iter().any(|authority| authority.certificate == leaf.certificate) {
            return Ok(());
        }
        let (now, algorithms) = (UnixTime::since_unix_epoch(Duration::from_millis(now_ms)), self.algorithms());
        let checked = match usage {
            _ if leaf.certificate.tbs_certificate.version == Version::V1 => self.check_version_1(leaf),
            Usage::Client => match &self.clients {
                Some(clients) => clients.verify_client_cert(&chain[0], &chain[1..], now).map(drop),
                None => Err(CertificateError::UnknownIssuer.into()),
            },
            Usage::Server => ParsedCertificate::try_from(&chain[0])
                .and_then(|parsed| verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, &chain[1..], now, algorithms)),
        };
        checked.map_err(|error| explain(leaf, usage, &error))
    }

    fn algorithms(&self) -> &'static [&'static dyn rustls::pki_types::SignatureVerificationAlgorithm] {
        self.provider.signature_verification_algorithms.all
    }

    /// `openssl x509 -req` without extensions makes certificates of version 1, which webpki does not read. One counts if
    /// an authority without name constraints has signed it directly.
    fn check_version_1(&self, leaf: &Parsed) -> Result<(), rustls::Error> {
        let signed = &leaf.certificate;
        let body = signed.tbs_certificate.to_der().map_err(|_| CertificateError::BadEncoding)?;
        let has_signed = |authority: &Parsed| {
            let issuer = &authority.certificate.tbs_certificate;
            let kinds = (value(&issuer.subject_public_key_info.algorithm), value(&signed.signature_algorithm));
            let mut fitting = self
                .algorithms()
                .iter()
                .filter(|one| one.public_key_alg_id().as_ref() == kinds.0 && one.signature_alg_id().as_ref() == kinds.1);
            leaf.is_issued_by(authority)
                && authority.may_sign()
                && matches!(issuer.get::<NameConstraints>(), Ok(None))
                && fitting.any(|one| one.verify_signature(authority.raw_key(), &body, signed.signature.raw_bytes()).is_ok())
        };
        let is_valid = signed.tbs_certificate.extensions.is_none() && self.authorities.iter().any(has_signed);
        if is_valid { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
    }
}

/// The DER of a value without its tag and length.
fn value(of: &impl EncodeValue) -> Vec<u8> {
    let mut buffer = [0; 256];
    let mut writer = x509_cert::der::SliceWriter::new(&mut buffer);
    of.encode_value(&mut writer).and_then(|()| writer.finish()).map(<[u8]>::to_vec).unwrap_or_default()
}

fn leaf(chain: &[CertificateDer<'_>]) -> Result<Parsed, String> {
    Parsed::from_der(chain.first().ok_or("is missing")?).map_err(|error| format!("is no valid X.509: {error}"))
}

fn check_dates(leaf: &Parsed, now_ms: u64) -> Result<(), String> {
    if now_ms >= leaf.expires_ms {
        return Err(format!("expired {}; replace it", relative_time(leaf.expires_ms, now_ms)));
    }
    if now_ms < leaf.begins_ms {
        return Err(format!("becomes valid {}; check the clocks", relative_time(leaf.begins_ms, now_ms)));
    }
    Ok(())
}

fn explain(leaf: &Parsed, usage: Usage, error: &rustls::Error) -> String {
    use CertificateError::{BadSignature, Expired, ExpiredContext, InvalidPurpose, InvalidPurposeContext, UnknownIssuer};
    let foreign = || {
        format!(
            "is signed by {}, which is not trusted; use the secret, token or authority of this cluster",
            quoted(&leaf.issuer())
        )
    };

    match (error, usage) {
        (rustls::Error::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. }), Usage::Server) => {
            "is not for a server; a node needs one with extendedKeyUsage serverAuth".to_owned()
        }
        (rustls::Error::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. }), Usage::Client) => {
            "is not for a client; a user needs one with extendedKeyUsage clientAuth, a node one that --node-names covers"
                .to_owned()
        }
        (rustls::Error::InvalidCertificate(Expired | ExpiredContext { .. }), _) => {
            "depends on an intermediate certificate that has expired; replace the chain".to_owned()
        }
        (rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature), _) => foreign(),
        _ if leaf.is_issued_by(leaf) => foreign(),
        _ if leaf.may_sign() => "is that of an authority; issue one with basicConstraints CA:FALSE".to_owned(),
        (error, _) => format!("is not accepted: {error}"),
    }
}

/// The names under which a certificate may be a user. Only the exact common name makes it `root`.
fn user_names(leaf: &Parsed) -> Result<Vec<String>, String> {
    let is_root = leaf.common_name.as_deref() == Some(ROOT);
    let names = leaf.names().map(|name| name.to_ascii_lowercase()).filter(|name| is_root || name != ROOT);
    let names: Vec<_> = names.filter(|name| check_user_name(name).is_ok()).take(USER_NAMES_MAX).collect();
    if names.is_empty() {
        let name = quoted(leaf.names().next().map_or("", String::as_str));
        return Err(format!("names {name}, which no user can be called; give it a common name of a-z 0-9 . _ -"));
    }
    Ok(names)
}

/// Text of a stranger, made fit for a log.
fn quoted(text: &str) -> String {
    format!("`{}`", key::display(text.as_bytes()))
}

/// Whether a name in a certificate is valid for a host (RFC 9525).
fn covers(name: &str, host: &str) -> bool {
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
    let Some((before, after)) = pattern.split_once('*') else { return pattern.eq_ignore_ascii_case(name) };
    let Some((start, rest)) = name.split_at_checked(before.len()) else { return false };
    // No label of a host name is longer.
    let label = rest.find(['.', '/']).unwrap_or(rest.len()).min(63);
    start.eq_ignore_ascii_case(before) && (0..=label).filter_map(|taken| rest.get(taken..)).any(|rest| matches(after, rest))
}
