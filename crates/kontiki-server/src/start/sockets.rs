//! The ports of a node.

use std::io;
use std::net::SocketAddr;

use futures::future::BoxFuture;
use kontiki_types::{Error, ErrorKind};

use crate::base::env::{Accepted, Env, Listener};
use crate::base::options::{LISTEN_ANYWHERE, NodeOptions, TlsOnly};
use crate::start::own_port::is_name;

pub(super) struct Sockets {
    pub grpc: Box<dyn Listener>,
    pub addr: String,
    pub http: Option<(Box<dyn Listener>, String)>,
    /// The listeners for etcd clients, in the order of `EtcdOptions::listens`.
    pub etcd: Vec<(Box<dyn Listener>, String)>,
    /// How many files and connections the process may have open.
    pub descriptors_max: u64,
    pub tls_only: TlsOnly,
}

impl Sockets {
    pub(super) async fn take(
        env: &Env,
        options: &NodeOptions,
        tls_only: TlsOnly,
    ) -> Result<Self, Error> {
        let (grpc, addr) = if options.listens() {
            listen(env, "listen", &options.listen).await?
        } else {
            (Box::new(NoPort) as _, LISTEN_ANYWHERE.to_owned())
        };
        if options.listens()
            && let Some(warning) = loopback_warning(&options.listen, &addr)
        {
            tracing::warn!("{warning}");
        }

        let http = match &options.http_listen {
            Some(address) => Some(listen(env, "http_listen", address).await?),
            None => None,
        };
        let mut etcd = Vec::new();
        for (address, kind) in options.etcd.listens() {
            etcd.push(listen(env, kind.option(), address).await?);
        }
        Ok(Self { grpc, addr, http, etcd, descriptors_max: env.listen.descriptors_max(), tls_only })
    }
}

async fn listen(
    env: &Env,
    option: &str,
    address: &str,
) -> Result<(Box<dyn Listener>, String), Error> {
    let taken = env
        .listen
        .listen(address.to_owned())
        .await
        .and_then(|listener| Ok((listener.local_addr()?, listener)));
    match taken {
        Ok((addr, listener)) => Ok((listener, addr)),
        Err(error) => {
            let advice = match error.kind() {
                std::io::ErrorKind::AddrInUse => {
                    "another process uses that port: stop it, or choose another port"
                }
                std::io::ErrorKind::AddrNotAvailable => {
                    "this machine has no such address: correct the host"
                }
                std::io::ErrorKind::PermissionDenied => {
                    "this process may not use that port: choose one above 1023"
                }
                _ => "correct the address",
            };
            let message =
                format!("{option} is {address}, which cannot be listened on: {error}; {advice}");
            Err(Error::with_source(ErrorKind::Config, message, error))
        }
    }
}

/// Warns of a host name that was bound on loopback. Debian and Ubuntu map a machine's own name to
/// 127.0.1.1.
fn loopback_warning(listen: &str, bound: &str) -> Option<String> {
    let bound = bound
        .parse::<SocketAddr>()
        .ok()
        .filter(|bound| bound.ip().is_loopback() && is_name(listen))?;
    Some(format!(
        "listen is {listen}, which leads to the loopback address {} here, so no other machine can \
         reach this node; correct /etc/hosts, or listen on 0.0.0.0:{} and give the name in \
         advertise",
        bound.ip(),
        bound.port()
    ))
}

/// The listener of a node without a gRPC port.
struct NoPort;

impl Listener for NoPort {
    fn local_addr(&self) -> io::Result<String> {
        Ok(LISTEN_ANYWHERE.to_owned())
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(std::future::pending())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_leads_to_loopback_draws_a_warning() {
        assert!(
            loopback_warning("db1:7601", "127.0.1.1:7601")
                .is_some_and(|warning| warning.contains("127.0.1.1"))
        );
        for (listen, bound) in
            [("db1:1", "10.0.0.1:1"), ("localhost:1", "[::1]:1"), ("127.0.0.1:0", "127.0.0.1:1")]
        {
            assert_eq!(loopback_warning(listen, bound), None);
        }
    }
}
