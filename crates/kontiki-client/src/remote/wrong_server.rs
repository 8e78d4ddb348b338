//! Recognises a server that is not the gRPC port of a Kontiki node: a node's HTTP or etcd port, or
//! another program. The transport's own error for such a server ("frame with invalid size",
//! "Unimplemented") does not help the user.

use std::error::Error as _;
use std::sync::Arc;

use kontiki_types::key;
use parking_lot::Mutex;
use tonic::{Code, Status};

/// The first line that the server has sent on the latest connection, if the server did not speak
/// HTTP/2.
#[derive(Clone, Debug, Default)]
pub(super) struct Greeting(Arc<Mutex<Option<String>>>);

impl Greeting {
    /// Starts observing a new connection. The returned closure must be called with all bytes read
    /// from it.
    pub(super) fn observe(&self) -> impl FnMut(&[u8]) + Send + use<> {
        *self.0.lock() = None;
        let mut unseen = Some(self.clone());
        move |bytes: &[u8]| {
            // HTTP/2 begins with the length of a small frame in three bytes, so its first byte is
            // zero.
            if let Some(greeting) = unseen.take_if(|_| !bytes.is_empty())
                && bytes[0] != 0
            {
                let line = bytes.split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default();
                *greeting.0.lock() = Some(key::display(line));
            }
        }
    }

    /// Returns an explanation for the user if the error shows that the server is not the gRPC port
    /// of a Kontiki node. The error must come from a call that every node implements.
    pub(super) fn explain(&self, addr: &str, status: &Status) -> Option<String> {
        if !status.details().is_empty() {
            return None;
        }
        let is_refusal = matches!(
            status.code(),
            Code::Unimplemented | Code::Unauthenticated | Code::PermissionDenied
        );
        let answer = match self.0.lock().as_deref() {
            Some(line) if line.ends_with("takes only TLS") => {
                return Some(format!(
                    "{addr} takes only TLS; give this caller a token, the secret or certificates"
                ));
            }
            Some(line) => format!("`{line}`, which is not HTTP/2"),
            None if is_refusal && status.source().is_none() => {
                format!("{:?}: {}", status.code(), status.message())
            }
            None => return None,
        };
        Some(format!(
            "no Kontiki node serves gRPC at {addr}: the server there answers {answer}; give the \
             address of a node's --listen, not of its --http or --etcd"
        ))
    }
}
