//! The client's network abstraction, which opens connections to nodes. Production uses TCP, and
//! simulations supply their own network.

pub(crate) mod activity;
pub(crate) mod connector;
mod frames;
pub(crate) mod home;
pub(crate) mod http2;
pub(crate) mod lookup;
pub(crate) mod monitor;
pub(crate) mod names;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use futures::future::BoxFuture;
pub use kontiki_tls::Io;
use kontiki_tls::{Credentials, Guard, Tls};
use kontiki_types::Error;
use parking_lot::Mutex;

pub use self::activity::{Activity, unless_stalled};
pub use self::connector::Connector;
pub use self::http2::Http2;
pub use self::lookup::look_up;
pub use self::monitor::{KeepAlive, Monitored};
pub use self::names::Names;
use crate::options::ClientOptions;

/// The whole process shares the last known addresses, because a node opens many short connections
/// whose timeouts are shorter than a slow lookup.
static NAMES: LazyLock<Names> = LazyLock::new(Names::default);

/// Opens connections to nodes. Implement it to run a client over a custom network.
pub trait Dial: Send + Sync + 'static {
    /// Connects to `addr` (`host:port`). It needs no timeout, because the caller applies
    /// `ClientOptions::connect_timeout`.
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>>;

    /// Like [`Dial::dial`], but if the host has several addresses, begins with the one at index
    /// `first`, modulo their number. The client calls it to leave a node that accepts connections
    /// but does not serve. The default ignores `first`, so a wrapper around [`TcpDial`] should
    /// forward this method too.
    fn dial_from(&self, addr: String, first: usize) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let _ = first;
        self.dial(addr)
    }

    /// Returns the addresses of a name, each of which [`Dial::dial`] accepts. The default knows
    /// none. Clients and new nodes call it to learn whether a name stands for several nodes.
    fn addresses_of_name(&self, addr: String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let _ = addr;
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Returns the name of this process in its network, such as `web-3[4711]`. A simulated network
    /// returns a fixed one, so that a run can be replayed.
    fn process_label(&self) -> String {
        format!("{}[{}]", hostname::get().unwrap_or_default().to_string_lossy(), std::process::id())
    }

    /// Returns the layer that secures connections with the given credentials. This is TLS, except
    /// in a simulated network.
    #[doc(hidden)]
    fn guard(&self, credentials: Credentials) -> Result<Arc<dyn Guard>, Error> {
        Ok(Arc::new(Tls::new(credentials)?))
    }
}

/// Connects over TCP. Nagle's algorithm is disabled, because it would delay small requests.
///
/// The addresses of a name are tried 250 ms apart. While a name server is slow or fails, the last
/// known ones are used.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpDial;

impl Dial for TcpDial {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        self.dial_from(addr, 0)
    }

    #[allow(
        clippy::disallowed_types,
        clippy::disallowed_methods,
        reason = "this is the network seam of the client"
    )]
    fn dial_from(&self, addr: String, first: usize) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        Box::pin(async move {
            let open = tokio::net::TcpStream::connect::<SocketAddr>;
            let stream = if let Ok(ip) = addr.parse::<SocketAddr>() {
                open(ip).await?
            } else {
                NAMES.connect(addr.clone(), first, look_up(addr), open).await?
            };
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn Io>)
        })
    }

    fn addresses_of_name(&self, addr: String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move { NAMES.addresses(addr.clone(), look_up(addr)).await })
    }
}

/// Wraps `dial` so that each connection begins with a name's address at index `first`.
pub fn rotated(dial: Arc<dyn Dial>, first: usize) -> Arc<dyn Dial> {
    Arc::new(Rotated { dial, first })
}

struct Rotated {
    dial: Arc<dyn Dial>,
    first: usize,
}

impl Dial for Rotated {
    fn guard(&self, credentials: Credentials) -> Result<Arc<dyn Guard>, Error> {
        self.dial.guard(credentials)
    }

    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        self.dial.dial_from(addr, self.first)
    }
}

/// Wraps `dial` so that it secures connections with the credentials in the options, if there are
/// any. A client with credentials never falls back to plaintext.
pub(crate) fn secured(
    dial: Arc<dyn Dial>,
    options: &ClientOptions,
) -> Result<Arc<dyn Dial>, Error> {
    let credentials = options.credentials();
    if credentials.is_empty() {
        if !credentials.node_names.is_empty() {
            tracing::warn!(
                "node names are given without an authority, token or secret, so no node is checked \
                 and no TLS is used"
            );
        }
        return Ok(dial);
    }
    Ok(Arc::new(Secured { guard: dial.guard(credentials)?, dial, warned: Mutex::default() }))
}

struct Secured {
    dial: Arc<dyn Dial>,
    guard: Arc<dyn Guard>,
    /// The last warning that was logged.
    warned: Mutex<Option<String>>,
}

impl Dial for Secured {
    fn guard(&self, credentials: Credentials) -> Result<Arc<dyn Guard>, Error> {
        self.dial.guard(credentials)
    }

    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        self.dial_from(addr, 0)
    }

    fn dial_from(&self, addr: String, first: usize) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        if let Some(warning) = self.guard.own().warning
            && self.warned.lock().replace(warning.clone()).as_ref() != Some(&warning)
        {
            tracing::warn!("{warning}");
        }
        let dialling = self.dial.dial_from(addr.clone(), first);
        let guard = self.guard.clone();
        Box::pin(async move { guard.connect(dialling.await?, &addr).await })
    }
}
