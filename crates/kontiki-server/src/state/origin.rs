//! The origin of a call: its connection, and the callers on whose behalf it is made.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use kontiki_client::dial::Activity;
use kontiki_tls::Leaf;
use kontiki_types::access::{Caller, OnBehalf, Proof, ROOT};
use tokio::sync::{Notify, Semaphore};

/// The maximum number of concurrent health and reflection calls on one unauthenticated connection,
/// if the cluster requires authentication. Each call holds buffers.
const PUBLIC_CALLS_MAX: usize = 16;

/// The names of an etcd client that has all permissions only because etcd's authentication is
/// disabled. A node that knows it to be enabled refuses them, so a node with outdated rules cannot
/// forward such a call. Older nodes take the first name.
pub(crate) const ETCD_ANONYMOUS: [&str; 2] = [ROOT, "(etcd guest)"];

/// Returns whether a caller has the names [`ETCD_ANONYMOUS`].
pub(crate) fn is_etcd_anonymous(caller: &Caller) -> bool {
    matches!(caller, Caller::Certified(names) if *names == ETCD_ANONYMOUS)
}

/// The bytes on the connections that carry Raft messages between this node and its peers.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub sent_bytes: AtomicU64,
    pub received_bytes: AtomicU64,
}

impl Traffic {
    pub(crate) fn note_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn note_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Relaxed);
    }
}

/// The other end of an incoming connection.
pub(crate) struct Link {
    /// The peer's address, without the port.
    pub host: String,
    /// The identity that the peer proved in the handshake.
    pub proof: Proof,
    /// The peer's certificate, if it has a path to a trusted authority.
    pub leaf: OnceLock<Leaf>,
    /// Set by the connection's first authorized call. Until then, the connection may be evicted in
    /// favour of newer ones.
    pub admitted: OnceLock<()>,
    /// Counts this connection among its host's open connections that presented no credentials.
    pub keyless: OnceLock<Arc<()>>,
    /// Notified when the peer's certificate is refused. The node then closes the connection,
    /// because the next handshake may present an acceptable certificate.
    pub refused: Notify,
    /// The slots for the connection's calls that need no authentication.
    pub public_calls: Arc<Semaphore>,
    /// Tracks the connection's traffic, and holds the ping timeout after which a silent peer is
    /// disconnected.
    pub activity: Arc<Activity>,
    /// Set once the connection carries Raft messages. From then on, its bytes are added to these
    /// counters.
    pub traffic: OnceLock<Arc<Traffic>>,
}

impl Link {
    pub(crate) fn new(addr: &str, proof: Proof) -> Arc<Self> {
        let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host).to_owned();
        Arc::new(Self {
            host,
            proof,
            leaf: OnceLock::new(),
            admitted: OnceLock::new(),
            keyless: OnceLock::new(),
            refused: Notify::new(),
            public_calls: Arc::new(Semaphore::new(PUBLIC_CALLS_MAX)),
            activity: Arc::default(),
            traffic: OnceLock::new(),
        })
    }
}

/// The connection and the callers behind a call. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Origin {
    /// `None` for a function call inside this process.
    pub link: Option<Arc<Link>>,
    /// The callers on whose behalf the call is made.
    pub on_behalf: Option<Arc<OnBehalf>>,
    /// Whether this call has already been counted as a would-be refusal in rehearsal mode (a dry
    /// run of access control).
    pub is_counted: bool,
}

impl Origin {
    /// The program that embeds the node, which has all permissions.
    pub(crate) const EMBEDDED: Self = Self { link: None, on_behalf: None, is_counted: false };

    pub(crate) fn over(link: Arc<Link>) -> Self {
        Self { link: Some(link), ..Self::EMBEDDED }
    }

    /// Returns whether the connection's peer has presented a certificate that may confer
    /// permissions.
    pub(crate) fn has_certificate(&self) -> bool {
        self.link
            .as_ref()
            .is_some_and(|link| link.proof.caller != Caller::Anonymous || link.leaf.get().is_some())
    }

    /// Returns whether the connection's peer has presented the credentials of a node.
    pub(crate) fn is_from_node(&self) -> bool {
        self.link.as_ref().is_some_and(|link| matches!(link.proof.caller, Caller::Node { .. }))
    }

    /// Returns the account to which this connection's memory is charged. The number is unique among
    /// the open connections.
    pub(crate) fn account(&self) -> usize {
        self.link.as_ref().map_or(0, |link| Arc::as_ptr(link).addr())
    }

    /// Returns this origin with `callers` appended to the chain of callers on whose behalf the call
    /// is made.
    pub(crate) fn naming(&self, mut callers: Arc<OnBehalf>) -> Self {
        if let Some(before) = &self.on_behalf {
            let all = Arc::make_mut(&mut callers);
            all.callers.splice(..0, before.callers.iter().cloned());
            all.rules_version = all.rules_version.max(before.rules_version);
        }
        Self { link: self.link.clone(), on_behalf: Some(callers), is_counted: self.is_counted }
    }
}
