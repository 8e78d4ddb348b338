//! The ports of a node.

use std::io;
use std::net::SocketAddr;

use futures::future::BoxFuture;
use kontiki_types::{Error, ErrorKind};

use crate::base::env::{Accepted, Env, Listener};
use crate::base::options::{LISTEN_ANYWHERE, NodeOptions};

/// The sockets that a node listens on.
pub(super) struct Sockets {
    pub grpc: Box<dyn Listener>,
    pub addr: String,
    pub http: Option<(Box<dyn Listener>, String)>,
    /// How many files and connections the process may have open.
    pub descriptors_max: u64,
}

impl Sockets {
    /// The address for gRPC, if other machines can reach it.
    pub(super) fn exposed(&self) -> Option<String> {
        self.addr.parse::<SocketAddr>().is_ok_and(|addr| !addr.ip().to_canonical().is_loopback()).then(|| self.addr.clone())
    }

    pub(super) async fn take(env: &Env, options: &NodeOptions) -> Result<Self, Error> {
        let (grpc, addr) = if options.network {
            listen(env, "listen", &options.listen).await?
        } else {
            (Box::new(NoPort) as _, LISTEN_ANYWHERE.to_owned())
        };
        let http = match &options.http_listen {
            Some(address) => Some(listen(env, "http_listen", address).await?),
            None => None,
        };
        Ok(Self { grpc, addr, http, descriptors_max: env.listen.descriptors_max() })
    }
}

async fn listen(env: &Env, option: &str, address: &str) -> Result<(Box<dyn Listener>, String), Error> {
    let taken = env.listen.listen(address.to_owned()).await.and_then(|listener| Ok((listener.local_addr()?, listener)));
    match taken {
        Ok((addr, listener)) => Ok((listener, addr)),
        Err(error) => {
            let advice = match error.kind() {
                std::io::ErrorKind::AddrInUse => "another process uses that port: stop it, or choose another port",
                std::io::ErrorKind::AddrNotAvailable => "this machine has no such address: correct the host",
                std::io::ErrorKind::PermissionDenied => "this process may not use that port: choose one above 1023",
                _ => "correct the address",
            };
            let message = format!("{option} is {address}, which cannot be listened on: {error}; {advice}");
            Err(Error::with_source(ErrorKind::Config, message, error))
        }
    }
}

/// The listener of a node without a network.
struct NoPort;

impl Listener for NoPort {
    fn local_addr(&self) -> io::Result<String> {
        Ok(LISTEN_ANYWHERE.to_owned())
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(std::future::pending())
    }
}
