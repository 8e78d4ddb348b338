//! The production implementation of `Guard`. It rebuilds its configuration when the certificate
//! files are replaced, or when a certificate that it generated itself is a month old. TLS sessions
//! are never resumed, so each handshake sees the current certificates.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, io};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_types::access::{AuthorityId, Caller, EXPIRY_WARNING_MS, Proof, ROOT, relative_time};
use kontiki_types::{Denial, Error};
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName,
    OtherError, ServerConfig, SignatureScheme, SupportedProtocolVersion,
};
use tokio::io::BufReader;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::certificates::{self, Certificates, Loaded};
use crate::guard::{Credentials, Guard, Handshake, Io, NodeCredentials, Own, READ_BUFFER_BYTES};
use crate::issue::{AUTHORITY_NAME, DAY_MS, Holder, NODE_HOST, YEAR_MS, authority_id};
use crate::line::config;
use crate::path::Usage;
use crate::provider::{provider, provider_of_default_features};
use crate::signature::{check_key, verify_tls12_signature};
use crate::verify::Trust;
use crate::x509::Parsed;

/// A certificate generated from the secret is renewed after this time.
const RENEW_AFTER_MS: u64 = 30 * DAY_MS;
/// The delay before a failed rebuild of the TLS configuration is retried. A retry can succeed if
/// the new certificate was not valid yet.
const AGAIN_AFTER_MS: u64 = 1000;

type Clock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// A guard that secures connections with TLS, using the given credentials. It requires TLS 1.3
/// until [`Guard::allow_tls12`] is called.
pub struct Tls {
    inputs: Inputs,
    state: Mutex<State>,
    allows_tls12: AtomicBool,
}

/// What each configuration of a guard is built from.
struct Inputs {
    credentials: Credentials,
    provider: Arc<CryptoProvider>,
    wall_ms: Clock,
    /// Whether the certificates are unrelated to the cluster's: see [`Tls::separate`].
    is_separate: bool,
}

struct State {
    built: Arc<Built>,
    /// The certificate files used in the last attempt to build the TLS configuration. `at_ms` is
    /// the time of that attempt, and `failure` is its error, if any.
    files: Option<Arc<Loaded>>,
    at_ms: u64,
    failure: Option<Error>,
}

/// The configurations for one set of TLS versions.
struct Configs {
    client: Arc<ClientConfig>,
    /// The server configuration, which only a node has.
    server: Option<Arc<ServerConfig>>,
}

struct Built {
    verifier: Arc<Verifier>,
    tls13: Configs,
    with_tls12: Configs,
    own: Own,
    /// The time from which the credential should be replaced.
    due_ms: Option<u64>,
    /// The trusted authorities that are derived from a cluster secret.
    secret_authorities: Vec<AuthorityId>,
    /// Whether the certificate's names identify a node to clients that connect to this node's own
    /// addresses.
    is_named: bool,
}

impl Built {
    /// Checks that this configuration may replace `former`. A node certificate that clients accept
    /// must not be replaced by one that they would reject.
    fn instead_of(self, former: &Self, now_ms: u64) -> Result<Self, Error> {
        if former.is_named && !self.is_named {
            return Err(config(
                "the new certificate has no subjectAltName for the host of this node; issue it \
                 with one",
            ));
        }
        if self.tls13.server.is_some()
            && self.own.expires_ms <= Some(now_ms)
            && self.own.expires_ms < former.own.expires_ms
        {
            return Err(config("the new certificate has expired; issue another"));
        }
        Ok(self)
    }
}

impl Tls {
    /// Creates the guard. Fails with `ErrorKind::Config` if the credentials cannot be read, or if
    /// other nodes would not accept this node's credentials.
    pub fn new(credentials: Credentials) -> Result<Self, Error> {
        Self::create(credentials, provider()?, false)
    }

    /// Like [`Tls::new`] in a build without the feature `aws-lc-rs`. Cargo unifies features, so
    /// this is how a test in the program's workspace gets the cryptography of a default service.
    pub fn of_default_features(credentials: Credentials) -> Result<Self, Error> {
        Self::create(credentials, provider_of_default_features()?, false)
    }

    /// Creates the guard of a port that has its own certificate and authorities. Every proof is
    /// anonymous, so those authorities cannot vouch for a node. Without authorities, clients are
    /// not asked for a certificate.
    pub fn separate(certificates: Certificates, node: NodeCredentials) -> Result<Self, Error> {
        Self::create(
            Credentials {
                certificates: Some(certificates),
                node: Some(node),
                ..Credentials::default()
            },
            provider()?,
            true,
        )
    }

    fn create(
        credentials: Credentials,
        provider: Arc<CryptoProvider>,
        is_separate: bool,
    ) -> Result<Self, Error> {
        let wall_ms: Clock = match &credentials.node {
            Some(node) => node.wall_ms.clone(),
            None => Arc::new(|| UnixTime::now().as_secs() * 1000),
        };
        let files = credentials.certificates.as_ref().map(Certificates::loaded);
        let inputs = Inputs { credentials, provider, wall_ms, is_separate };
        let built = Arc::new(build(&inputs, files.as_deref())?);
        let state = Mutex::new(State { built, files, at_ms: (inputs.wall_ms)(), failure: None });
        Ok(Self { inputs, state, allows_tls12: AtomicBool::new(false) })
    }

    /// Returns the configurations that this guard uses, and the oldest TLS version that they allow.
    fn configs<'b>(&self, built: &'b Built) -> (&'b Configs, &'static str) {
        if self.allows_tls12.load(Ordering::Relaxed) {
            (&built.with_tls12, "1.2")
        } else {
            (&built.tls13, "1.3")
        }
    }

    fn current(&self) -> Arc<Built> {
        let mut state = self.state.lock();
        let files = self.inputs.credentials.certificates.as_ref().map(Certificates::loaded);
        let now_ms = (self.inputs.wall_ms)();
        let is_replaced = files.as_ref().map(Arc::as_ptr) != state.files.as_ref().map(Arc::as_ptr);
        let lasts_ms = if state.failure.is_some() { AGAIN_AFTER_MS } else { RENEW_AFTER_MS };
        if is_replaced || now_ms.abs_diff(state.at_ms) >= lasts_ms {
            let built = build(&self.inputs, files.as_deref());
            match built.and_then(|new| new.instead_of(&state.built, now_ms)) {
                Ok(built) => {
                    state.built = Arc::new(built);
                    state.failure = None;
                }
                Err(error) => state.failure = Some(error),
            }
            state.files = files;
            state.at_ms = now_ms;
        }
        state.built.clone()
    }
}

/// The host of `host:port`.
fn host_of(addr: &str) -> &str {
    addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']'])
}

/// Returns the certificate that this end presents.
fn identity(
    credentials: &Credentials,
    files: Option<&Loaded>,
    now_ms: u64,
) -> Result<Option<Arc<CertifiedKey>>, Error> {
    let until_ms = now_ms.saturating_add(YEAR_MS);
    let issued = match (
        &credentials.token,
        files.and_then(|files| files.identity.clone()),
        &credentials.secret,
        &credentials.node,
    ) {
        (Some(token), ..) => token.to_pem()?,
        (None, Some(identity), ..) => return Ok(Some(identity)),
        (None, None, Some(secret), None) => secret.issue(&Holder::User(ROOT), now_ms, until_ms)?,
        (None, None, Some(secret), Some(node)) => {
            let hosts = node.addrs.iter().map(|addr| host_of(addr)).chain([
                "localhost",
                "127.0.0.1",
                "::1",
            ]);
            let mut hosts: Vec<_> = hosts
                .filter(|host| ServerName::try_from(*host).is_ok())
                .map(str::to_owned)
                .collect();
            hosts.sort();
            hosts.dedup();
            secret.issue(
                &Holder::Node { name: "Kontiki node", hosts: &hosts, store: Some(node.store) },
                now_ms,
                until_ms,
            )?
        }
        (None, None, None, Some(_)) => {
            return Err(config(
                "the node has no certificate of its own; give it one with its key (--tls-cert, \
                 --tls-key)",
            ));
        }
        (None, None, None, None) => return Ok(None),
    };
    certificates::identity(&issued).map(Some)
}

fn trusted(
    credentials: &Credentials,
    files: Option<&Loaded>,
) -> Result<Vec<CertificateDer<'static>>, Error> {
    let of_secret = credentials.secret.as_ref().map(|secret| secret.authority_pem()).transpose()?;
    let of_token = credentials.token.as_ref().map(|token| token.anchor()).transpose()?.flatten();
    let mut all = Vec::new();
    for pem in of_secret.iter().chain(&of_token) {
        all.extend(certificates::authorities(pem)?);
    }
    all.extend(files.into_iter().flat_map(|files| files.authorities.clone()));
    Ok(all)
}

fn build(inputs: &Inputs, files: Option<&Loaded>) -> Result<Built, Error> {
    let Inputs { credentials, provider, wall_ms, is_separate } = inputs;
    let now_ms = wall_ms();
    let identity = identity(credentials, files, now_ms)?;
    let chain = identity.as_ref().map_or(&[][..], |identity| &identity.cert);
    let leaf = chain.first().and_then(|der| Parsed::from_der(der).ok());
    let key = leaf.as_ref().map(Parsed::fingerprint);
    let is_from_file = files.is_some_and(|files| files.identity.is_some());

    let mut node_names = credentials.node_names.clone();
    if credentials.secret.is_some() && !node_names.is_empty() {
        // While a cluster migrates from a secret to certificate files, some nodes still present
        // certificates generated from the secret, so accept their host name too.
        node_names.push(NODE_HOST.to_owned());
    }

    let authorities = trusted(credentials, files)?;
    let asks_clients = !is_separate || !authorities.is_empty();

    // A port that asks for no certificates verifies none. It lists its own chain only to learn when
    // that expires.
    let listed = if asks_clients { &authorities[..] } else { chain };
    let mut trust = Trust::new(provider.clone(), listed, &node_names, credentials.node.is_some())?;
    if credentials.node.is_some() && !is_separate {
        trust.own_hosts = leaf.filter(|_| is_from_file).map(|leaf| leaf.hosts).unwrap_or_default();
        trust
            .check_node(chain, &[], now_ms)
            .map_err(|why| config(format!("the certificate of this node {why}")))?;
    }

    let hosts: Vec<_> =
        credentials.node.iter().flat_map(|node| &node.addrs).map(|addr| host_of(addr)).collect();
    let is_named = credentials.node.is_some() && trust.is_named_for(chain, &hosts);
    let usage = if credentials.node.is_some() { Usage::Server } else { Usage::Client };
    let own = Own {
        key: key.filter(|_| is_from_file),
        expires_ms: match &credentials.token {
            Some(token) => token.key()?.expires_ms,
            None => trust.earliest(chain, usage, |one| one.expires_ms),
        },
        authority: trust.secret_authorities().next().unwrap_or_default().to_vec(),
        warning: None,
    };

    let due_ms = match credentials.token {
        Some(_) => own.expires_ms.map(|end| end.saturating_sub(EXPIRY_WARNING_MS)),
        None => trust.earliest(chain, usage, due_ms),
    };

    let secret_authorities = trust.secret_authorities().filter_map(authority_id).collect();
    let verifier = Arc::new(Verifier { trust, wall_ms: wall_ms.clone(), asks_clients });
    let shown = identity.map(|identity| Arc::new(SingleCertAndKey::from(identity)));
    let configs = |versions: &[&'static SupportedProtocolVersion]| {
        Configs::new(versions, &verifier, shown.clone(), credentials.node.as_ref())
            .map_err(|error| config(format!("TLS cannot be set up: {error}")))
    };
    let tls13 = configs(&[&TLS13])?;
    let with_tls12 = configs(&[&TLS13, &TLS12])?;
    Ok(Built { verifier, tls13, with_tls12, own, due_ms, secret_authorities, is_named })
}

/// Returns the time from which a certificate should be replaced. A short-lived one is due in the
/// last quarter of its life, because tools such as cert-manager renew it when a third is left.
fn due_ms(one: &Parsed) -> u64 {
    let is_backdated =
        one.certificate.tbs_certificate().issuer().to_string().contains(AUTHORITY_NAME);
    let issued_ms = one.begins_ms + if is_backdated { YEAR_MS } else { 0 };
    one.expires_ms - EXPIRY_WARNING_MS.min(one.expires_ms.saturating_sub(issued_ms) / 4)
}

impl Configs {
    fn new(
        versions: &[&'static SupportedProtocolVersion],
        verifier: &Arc<Verifier>,
        shown: Option<Arc<SingleCertAndKey>>,
        node: Option<&NodeCredentials>,
    ) -> Result<Self, rustls::Error> {
        let provider = verifier.trust.provider.clone();
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)?;
        let client = client.dangerous().with_custom_certificate_verifier(verifier.clone());
        let mut client = match shown.clone() {
            Some(shown) => client.with_client_cert_resolver(shown),
            None => client.with_no_client_auth(),
        };
        client.alpn_protocols = vec![b"h2".to_vec()];
        client.resumption = Resumption::disabled();

        let server =
            ServerConfig::builder_with_provider(provider).with_protocol_versions(versions)?;
        let server = node.zip(shown).map(|(node, shown)| {
            let mut server =
                server.with_client_cert_verifier(verifier.clone()).with_cert_resolver(shown);
            server.alpn_protocols = node.protocol.split(',').map(Into::into).collect();
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
            Arc::new(server)
        });
        Ok(Self { client: Arc::new(client), server })
    }
}

impl Guard for Tls {
    fn connect(&self, io: Box<dyn Io>, addr: &str) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let built = self.current();
        let (configs, oldest) = self.configs(&built);
        let connector = TlsConnector::from(configs.client.clone());
        let addr = addr.to_owned();
        async move {
            let name = ServerName::try_from(host_of(&addr).to_owned())
                .or_else(|_| ServerName::try_from(NODE_HOST));
            let io = BufReader::with_capacity(READ_BUFFER_BYTES, io);
            match connector.connect(name.map_err(io::Error::other)?, io).await {
                Ok(stream) => Ok(Box::new(stream) as Box<dyn Io>),
                Err(error) => Err(explain(&addr, oldest, error)),
            }
        }
        .boxed()
    }

    fn trusts(&self, authority: AuthorityId) -> bool {
        self.current().secret_authorities.contains(&authority)
    }

    fn accept_with_leaf(&self, io: Box<dyn Io>) -> BoxFuture<'static, Handshake> {
        let built = self.current();
        let is_separate = self.inputs.is_separate;
        let (configs, oldest) = self.configs(&built);
        let server = configs.server.clone();
        async move {
            let server =
                server.ok_or_else(|| io::Error::other("only a node accepts connections"))?;
            let stream = TlsAcceptor::from(server)
                .accept(io)
                .await
                .map_err(|error| explain_to_node(oldest, error))?;
            let Verifier { trust, wall_ms, .. } = built.verifier.as_ref();
            let (mut proof, leaf) = trust
                .examine(stream.get_ref().1.peer_certificates().unwrap_or_default(), wall_ms());
            if is_separate {
                proof = Proof {
                    caller: Caller::Anonymous,
                    ..leaf.as_ref().map_or(proof, |leaf| leaf.as_client.clone())
                };
            }
            Ok((Box::new(stream) as Box<dyn Io>, proof, leaf))
        }
        .boxed()
    }

    fn own(&self) -> Own {
        let own = self.current().own.clone();
        let now_ms = (self.inputs.wall_ms)();
        let what = if self.inputs.credentials.token.is_some() { "token" } else { "certificate" };
        let ending = own.expires_ms.filter(|_| self.due_ms() <= Some(now_ms)).map(|end| {
            let verb = if end > now_ms { "expires" } else { "expired" };
            format!("the {what} {verb} {}; replace it", relative_time(end, now_ms))
        });
        let failure = self
            .state
            .lock()
            .failure
            .as_ref()
            .map(|error| format!("the former certificates stay in use: {error}"));
        Own { warning: failure.or(ending), ..own }
    }

    fn due_ms(&self) -> Option<u64> {
        self.current().due_ms
    }

    fn allow_tls12(&self) {
        self.allows_tls12.store(true, Ordering::Relaxed);
    }
}

/// Converts a failed client handshake into a descriptive error. `oldest` is the oldest TLS version
/// that was offered.
fn explain(addr: &str, oldest: &str, error: io::Error) -> io::Error {
    let (kind, why) = match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>())
    {
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(why))) => {
            (io::ErrorKind::PermissionDenied, format!("the certificate of {addr} {why}"))
        }
        Some(rustls::Error::InvalidMessage(_)) => (
            io::ErrorKind::Unsupported,
            format!(
                "{addr} speaks no TLS; start that node with a secret or certificate, or connect \
                 without any"
            ),
        ),
        Some(rustls::Error::AlertReceived(AlertDescription::ProtocolVersion)) => (
            io::ErrorKind::PermissionDenied,
            format!("{addr} does not speak TLS {oldest}; allow that version there"),
        ),
        Some(other) => (
            io::ErrorKind::PermissionDenied,
            format!("the TLS handshake with {addr} failed: {other}"),
        ),
        None => {
            return io::Error::new(
                error.kind(),
                format!("the connection ended in the TLS handshake: {error}"),
            );
        }
    };
    io::Error::new(kind, Denial::UntrustedNode.because(why))
}

/// Converts a failed server handshake into a descriptive error. The kind is `PermissionDenied` if
/// the cause is a certificate or the TLS version, which the operator can fix.
fn explain_to_node(oldest: &str, error: io::Error) -> io::Error {
    use AlertDescription::{
        BadCertificate, CertificateExpired, CertificateUnknown, UnknownCA, UnsupportedCertificate,
    };
    use rustls::PeerIncompatible::{
        SupportedVersionsExtensionRequired, Tls12NotOffered, Tls12NotOfferedOrEnabled,
    };

    let why = match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(why))) => {
            format!("the caller's certificate {why}")
        }
        Some(rustls::Error::AlertReceived(UnknownCA)) => "the caller does not trust the authority \
            of this node's certificate; give it that authority, and append intermediate \
            certificates to the node's file"
            .to_owned(),
        Some(rustls::Error::AlertReceived(CertificateExpired)) => "the caller has refused this \
            node's certificate as expired; replace it, or check the clocks"
            .to_owned(),
        Some(rustls::Error::AlertReceived(
            BadCertificate | CertificateUnknown | UnsupportedCertificate,
        )) => "the caller has refused this node's certificate; its own error message says why"
            .to_owned(),
        Some(rustls::Error::PeerIncompatible(
            SupportedVersionsExtensionRequired | Tls12NotOffered | Tls12NotOfferedOrEnabled,
        )) => {
            format!("the caller does not speak TLS {oldest}; allow that version there")
        }
        _ => return error,
    };
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

/// Creates the error that aborts a handshake. `why` completes the sentence "the certificate ...".
fn refusal(why: String) -> rustls::Error {
    CertificateError::Other(OtherError(Arc::new(config(why)))).into()
}

/// The certificate verifier that rustls calls during a handshake.
struct Verifier {
    trust: Trust,
    wall_ms: Clock,
    /// Whether clients are asked for a certificate.
    asks_clients: bool,
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier").finish_non_exhaustive()
    }
}

pub(crate) type Signed = Result<HandshakeSignatureValid, rustls::Error>;

fn wrong_key() -> rustls::Error {
    refusal(
        "does not belong to the key that has signed the handshake; give a matching pair".to_owned(),
    )
}

impl Verifier {
    /// Parses the other end's certificate, and checks that its key is usable.
    fn leaf(&self, certificate: &[u8]) -> Result<Parsed, rustls::Error> {
        let leaf = Parsed::from_der(certificate)
            .map_err(|error| refusal(format!("is not valid X.509: {error}")))?;
        check_key(&leaf, self.trust.provider.signature_verification_algorithms.all)
            .map_err(refusal)?;
        Ok(leaf)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        above: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let chain: Vec<_> = [leaf].into_iter().chain(above).cloned().collect();
        match self.trust.check_node(&chain, &[&name.to_str()], (self.wall_ms)()) {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            Err(why) => Err(refusal(why)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Signed {
        let algorithms = &self.trust.provider.signature_verification_algorithms;
        verify_tls12_signature(message, &self.leaf(leaf)?, signature, algorithms)
            .ok_or_else(wrong_key)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Signed {
        let key = self.leaf(leaf)?.public_key.into();
        let algorithms = &self.trust.provider.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
            .map_err(|_| wrong_key())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for Verifier {
    fn offer_client_auth(&self) -> bool {
        self.asks_clients
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    /// Sends no list of accepted authorities, because Go clients would then withhold an access
    /// token's self-signed certificate.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    /// Accepts every certificate. The guard decides after the handshake which identity it proves.
    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Signed {
        ServerCertVerifier::verify_tls12_signature(self, message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Signed {
        ServerCertVerifier::verify_tls13_signature(self, message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
impl Tls {
    /// Restricts this guard to TLS 1.2, to imitate a program that supports nothing newer.
    pub(crate) fn only_tls12(self) -> Self {
        let files = self.inputs.credentials.certificates.as_ref().map(Certificates::loaded);
        let own =
            identity(&self.inputs.credentials, files.as_deref(), (self.inputs.wall_ms)()).unwrap();
        self.only_tls12_showing(own)
    }

    /// Like [`Tls::only_tls12`], with another certificate and key.
    pub(crate) fn only_tls12_showing(mut self, shown: Option<Arc<CertifiedKey>>) -> Self {
        let built = Arc::get_mut(&mut self.state.get_mut().built).unwrap();
        let shown = shown.map(|shown| Arc::new(SingleCertAndKey::from(shown)));
        built.with_tls12 =
            Configs::new(&[&TLS12], &built.verifier, shown, self.inputs.credentials.node.as_ref())
                .unwrap();
        self.allow_tls12();
        self
    }
}
