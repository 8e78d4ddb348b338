//! A stand-in for TLS in the simulated network, implementing `Guard`. It sends identities in plain
//! text, so that access control can be tested deterministically. Real TLS would not work, because a
//! seed cannot reproduce its random numbers. As in TLS 1.3, the handshake takes one round trip.
//!
//! ```text
//!   each way, the client first:  0x16 ++ length (u16) ++ (caller, its authorities)
//! ```

use std::io;

use futures::future::BoxFuture;
use kontiki_tls::{Credentials, Guard, Handshake, Io, Own, TLS_FIRST_BYTE, authority_id, sha256};
use kontiki_types::access::{AuthorityId, Caller, Fingerprint, Proof, ROOT};
use kontiki_types::{Denial, Error, ErrorKind, encoding};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// A stand-in for TLS in which each end sends its identity and its trusted certificate authorities
/// in plain text.
#[derive(Clone)]
pub(crate) struct Tags {
    caller: Caller,
    authorities: Vec<Vec<u8>>,
}

impl Tags {
    pub(crate) fn new(credentials: &Credentials) -> Result<Self, Error> {
        let (caller, authorities) = match (
            &credentials.token,
            &credentials.certificates,
            &credentials.secret,
            &credentials.node,
        ) {
            (Some(token), ..) => (Caller::Key(token.key()?.fingerprint), vec![token.authority()?]),
            (None, None, Some(secret), None) => {
                (Caller::Certified(vec![ROOT.to_owned()]), secret.authorities()?)
            }
            (None, None, Some(secret), Some(node)) => (
                Caller::Node { key: Fingerprint(sha256(&node.store.0)), store: Some(node.store) },
                secret.authorities()?,
            ),
            _ => {
                return Err(Error::new(
                    ErrorKind::Config,
                    "a simulated network takes no certificates; give a secret or a token",
                ));
            }
        };
        Ok(Self { caller, authorities })
    }

    async fn send(&self, io: &mut dyn Io) -> io::Result<()> {
        let tag = encoding::encode(&(&self.caller, &self.authorities));
        io.write_all(&[&[TLS_FIRST_BYTE][..], &(tag.len() as u16).to_be_bytes(), &tag].concat())
            .await
    }

    /// Reads the peer's identity. Returns `None` if the two ends have no certificate authority in
    /// common.
    async fn receive(&self, io: &mut dyn Io) -> io::Result<Option<Caller>> {
        if io.read_u8().await? != TLS_FIRST_BYTE {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                Denial::UntrustedNode.because("the node speaks no TLS"),
            ));
        }
        let mut tag = vec![0; io.read_u16().await?.into()];
        io.read_exact(&mut tag).await?;
        let (caller, authorities): (Caller, Vec<Vec<u8>>) =
            encoding::decode(&tag).map_err(io::Error::other)?;
        Ok(authorities
            .iter()
            .any(|authority| self.authorities.contains(authority))
            .then_some(caller))
    }
}

impl Guard for Tags {
    fn connect(
        &self,
        mut io: Box<dyn Io>,
        addr: &str,
    ) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let own = self.clone();
        let foreign = Denial::UntrustedNode.because(format!("{addr} has another secret"));
        Box::pin(async move {
            own.send(&mut io).await?;
            own.receive(&mut io)
                .await?
                .map(|_| io)
                .ok_or_else(|| io::Error::new(io::ErrorKind::PermissionDenied, foreign))
        })
    }

    fn accept_with_leaf(&self, mut io: Box<dyn Io>) -> BoxFuture<'static, Handshake> {
        let own = self.clone();
        Box::pin(async move {
            let caller = own.receive(&mut io).await?.unwrap_or(Caller::Anonymous);
            own.send(&mut io).await?;
            Ok((io, Proof::of(caller), None))
        })
    }

    fn trusts(&self, authority: AuthorityId) -> bool {
        self.authorities.iter().any(|key| authority_id(key) == Some(authority))
    }

    fn own(&self) -> Own {
        Own { authority: self.authorities.first().cloned().unwrap_or_default(), ..Own::default() }
    }
}
