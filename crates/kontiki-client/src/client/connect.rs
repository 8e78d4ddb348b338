//! The usual ways to get a client. They have a module of their own, so that the reference begins
//! with them.

use std::sync::Arc;
use std::time::Duration;

use kontiki_types::Error;

use super::Client;
use crate::dial::TcpDial;
use crate::options::ClientOptions;

/// Connecting.
impl Client {
    /// Connects to a cluster, given the address of any of its nodes as `host:port` or as a URL.
    /// Pass several addresses, so that the client can connect while some nodes are down. An address
    /// may also be a load balancer, or a name for several nodes.
    ///
    /// Waits until it has fetched the partition map. Fails with `ErrorKind::Unavailable` if no
    /// address responds in time, and with `ErrorKind::Config` if the addresses lead to different
    /// clusters.
    ///
    /// ```no_run
    /// # use kontiki_client::*;
    /// # async fn connect() -> Result<(), Error> {
    /// let client = Client::connect(["10.0.0.1:7601", "10.0.0.2:7601"]).await?;
    /// # Ok(()) }
    /// ```
    pub async fn connect(
        addrs: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Self, Error> {
        Self::connect_with(addrs, ClientOptions::default()).await
    }

    /// Like [`Client::connect`], but with options.
    pub async fn connect_with(
        addrs: impl IntoIterator<Item = impl Into<String>>,
        options: ClientOptions,
    ) -> Result<Self, Error> {
        Self::connect_by(Arc::new(TcpDial), addrs, options).await
    }

    /// Returns a clone with a different timeout. The timeout covers a whole call, including its
    /// retries.
    ///
    /// ```
    /// # use kontiki_client::*;
    /// # use std::time::Duration;
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let impatient = client.with_timeout(Duration::from_millis(500));
    /// impatient.put("user/7", "Anna").await?;
    /// # Ok(()) }
    /// ```
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }
}
