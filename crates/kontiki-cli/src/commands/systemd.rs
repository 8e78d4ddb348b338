//! Reports the state of a server to systemd, by the protocol of sd_notify(3). Without the variable
//! `NOTIFY_SOCKET` it does nothing.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use kontiki::Node;
use tokio::time::sleep;

/// The interval between status updates until the node is ready.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// The socket and address for notifications, if systemd has asked for them.
pub struct Notifier(Option<(UnixDatagram, SocketAddr)>);

impl Notifier {
    /// Uses the socket that the environment names.
    pub fn from_environment() -> Self {
        let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
            return Self(None);
        };
        let open = || {
            let socket = UnixDatagram::unbound()?;
            socket.set_nonblocking(true)?;
            Ok::<_, io::Error>((socket, address(&name)?))
        };
        Self(
            open()
                .inspect_err(|error| {
                    tracing::warn!(
                        %error,
                        "NOTIFY_SOCKET cannot be used; systemd is not notified"
                    )
                })
                .ok(),
        )
    }

    /// Sends lines of the form `NAME=VALUE`. Returns `true` if the receiver was busy, in which case
    /// the caller can try again.
    pub fn send(&self, state: &str) -> bool {
        let Some((socket, address)) = &self.0 else { return false };
        match socket.send_to_addr(state.as_bytes(), address) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
            Err(error) => {
                tracing::warn!(%error, state, "a notification could not be sent to NOTIFY_SOCKET")
            }
            Ok(_) => {}
        }
        false
    }

    /// Tells systemd what the node is waiting for, and then that the node is ready. Never returns.
    pub async fn report_readiness(&self, node: &Node) -> Infallible {
        if self.0.is_some() {
            let mut reported = String::new();
            while let Err(error) = node.ready(REPORT_EVERY).await {
                // The message also says how long this one poll has waited, which would mean nothing
                // to an operator.
                let why = std::error::Error::source(&error)
                    .unwrap_or(&error)
                    .to_string()
                    .replace('\n', " ");
                if why != reported && !self.send(&format!("STATUS=not ready: {why}")) {
                    reported = why;
                }
            }
            while self.send(&format!("READY=1\nSTATUS=serving as {} at {}", node.id(), node.addr()))
            {
                sleep(REPORT_EVERY).await;
            }
        }
        std::future::pending().await
    }
}

/// Returns the socket address for `name`, which is a path or, if it begins with `@`, the name of an
/// abstract socket.
fn address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_encoded_bytes().strip_prefix(b"@") {
        return <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}
