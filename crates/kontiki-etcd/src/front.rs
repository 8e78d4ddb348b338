//! The etcd front end of one node. It looks up the Kontiki namespace that holds the etcd data,
//! creates it on first use, and serves client connections.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kontiki_client::Client;
use kontiki_client::dial::Io;
use kontiki_types::namespace::NamespaceChange;
use kontiki_types::{Error, ErrorKind};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::host::{Caller, Host, Settings};
use crate::http;
use crate::services::{Current, Opened};
use crate::store::Store;

/// The delay between two attempts to find the namespace.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The longer delay after an error that only an operator can resolve.
const REFUSED_RETRY_AFTER: Duration = Duration::from_secs(1);
/// A new cluster normally creates the namespace for etcd within this time. If the namespace is
/// still missing, a warning is logged, and repeated at ten times this interval.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The etcd front end of one node. Cheap to clone.
#[derive(Clone)]
pub struct Front {
    client: Client,
    current: Arc<Current>,
}

impl Front {
    /// Creates a front end that sends its requests through the node's embedded `client`, until
    /// `stopping` is cancelled.
    pub fn new(
        host: Arc<dyn Host>,
        client: Client,
        settings: Settings,
        stopping: CancellationToken,
    ) -> Self {
        Self { client, current: Arc::new(Current::new(host, settings, stopping)) }
    }

    /// Serves the configured namespace until the node stops. While no namespace has the configured
    /// name, requests are rejected, because clients would mistake an empty store for the loss of
    /// all keys.
    pub async fn run(self) {
        let Current { host, settings, stopping, opened, .. } = &*self.current;
        let run = async {
            for served in 0..u64::MAX {
                let client = self.find(served > 0).await;
                // Use a new seed for each namespace served. Otherwise new leases would get the ids
                // that clients of the previous namespace are still renewing.
                let own = Settings { seed: settings.seed.wrapping_add(served), ..settings.clone() };
                let store = Arc::new(Store::new(host.clone(), own, client, stopping.child_token()));
                let denied = store
                    .run_background_tasks(|| drop(opened.send_replace(Opened::Yes(store.clone()))))
                    .await;
                tracing::warn!("the etcd namespace is no longer served: {denied}");
                opened.send_replace(Opened::Refused(denied.to_string()));
                store.ended.cancel();
                // If another namespace has replaced this one, serve the new namespace without
                // delay.
                if host
                    .pinned(&settings.namespace)
                    .is_none_or(|id| id == store.client.namespace_id())
                {
                    sleep(REFUSED_RETRY_AFTER).await;
                }
            }
        };
        stopping.run_until_cancelled(Box::pin(run)).await;
    }

    async fn find(&self, has_served: bool) -> Client {
        let Current { host, settings: Settings { namespace, .. }, opened, .. } = &*self.current;
        let mut warn_at = Instant::now() + WARN_AFTER;
        loop {
            if let Some(id) = host.pinned(namespace) {
                return self.client.rpc().in_namespace(id);
            }
            let error = match self.create(namespace, has_served).await {
                Ok(client) => return client,
                Err(error) => error,
            };
            let is_refused = matches!(error.kind(), ErrorKind::Invalid | ErrorKind::NoNamespace);
            let why = error.message().to_owned();
            let was_refused = matches!(*opened.borrow(), Opened::Refused(_));
            if Instant::now() >= warn_at || (is_refused && !was_refused) {
                tracing::warn!(namespace, "etcd clients are not served yet: {why}");
                warn_at = Instant::now() + 10 * WARN_AFTER;
            }
            opened.send_replace(if is_refused {
                Opened::Refused(why)
            } else {
                Opened::NotYet(why)
            });
            sleep(if is_refused { REFUSED_RETRY_AFTER } else { RETRY_AFTER }).await;
        }
    }

    /// Creates the namespace, unless it exists or has existed before.
    async fn create(&self, name: &str, has_served: bool) -> Result<Client, Error> {
        if has_served {
            return Err(NamespaceChange::freed_name(name).into());
        }
        self.client.change_namespace(NamespaceChange::PinOnce { name: name.to_owned() }).await?;
        self.client.namespace(name).await
    }

    /// Returns why all requests for keys are rejected, if they are.
    pub fn refusal(&self) -> Option<String> {
        match &*self.current.opened.borrow() {
            Opened::NotYet(why) | Opened::Refused(why) => Some(why.clone()),
            Opened::Yes(_) => None,
        }
    }

    /// Serves one HTTP/1 or HTTP/2 connection, until it closes or the node stops.
    pub fn serve(self, io: impl Io, caller: Arc<dyn Caller>) -> BoxFuture<'static, ()> {
        Box::pin(http::serve(io, self.current, caller))
    }
}
