//! A lease that is ended when its owner is dropped, so that others need not wait for its TTL.

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use kontiki_client::{Client, Lease, Seen, WriteBatch};
use kontiki_types::{Error, WriteReply};
use tokio::runtime::Handle;

type Granting = Shared<BoxFuture<'static, Result<Seen<WriteReply>, Error>>>;

/// See the module.
pub(crate) struct Tenancy {
    pub(crate) lease: Lease,
    /// The write that grants the lease, while it is under way. An end that overtook it would leave its keys for a TTL.
    granting: Option<Granting>,
    is_over: bool,
}

impl Tenancy {
    /// Sends the first write of a new lease. A caller that is cancelled meanwhile leaves nothing behind.
    pub(crate) async fn begin(client: &Client, lease: Lease, first: WriteBatch) -> Result<(Self, Seen<WriteReply>), Error> {
        let client = client.clone();
        let granting = async move { client.write_with(first, None).await }.boxed().shared();
        let mut tenancy = Self { lease, granting: Some(granting.clone()), is_over: false };
        let written = granting.await;
        tenancy.granting = None;
        Ok((tenancy, written?))
    }

    /// Ends the lease with its keys. After an error it ends by its TTL.
    pub(crate) async fn end(mut self) -> Result<(), Error> {
        let ended = self.lease.end().await;
        self.is_over = true;
        ended
    }
}

impl Drop for Tenancy {
    fn drop(&mut self) {
        // Without a runtime nothing can be sent: the lease ends by its TTL.
        let (false, Ok(runtime)) = (self.is_over, Handle::try_current()) else { return };
        let (lease, granting) = (self.lease.clone(), self.granting.take());
        runtime.spawn(async move {
            if let Some(granting) = granting {
                drop(granting.await);
            }
            if let Err(error) = lease.end().await {
                tracing::debug!(%error, ?lease, "a dropped lease is left to its TTL");
            }
        });
    }
}
