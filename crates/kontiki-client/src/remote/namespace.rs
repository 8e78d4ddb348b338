//! The calls of the service `Namespaces`.

use std::time::Duration;

use kontiki_proto::convert::namespace::{change_request, usages};
use kontiki_proto::v1::{self, namespaces_client::NamespacesClient};
use kontiki_types::namespace::{NamespaceChange, NamespaceList, Selection, UsageQuery, Usages};

use super::Remote;
use crate::endpoint::Answer;

impl Remote {
    pub(super) fn send_selection(
        &self,
        selection: Selection,
        timeout: Duration,
    ) -> Answer<NamespaceList> {
        let this = self.clone();
        let mut node = NamespacesClient::new(self.node.channel.clone());
        let request = self.request(v1::ListNamespacesRequest::from(selection), timeout);
        Box::pin(async move {
            Ok(this.call(timeout, false, node.list(request)).await?.into_inner().try_into()?)
        })
    }

    pub(super) fn send_namespace_change(
        &self,
        change: NamespaceChange,
        after: u64,
        timeout: Duration,
    ) -> Answer<u64> {
        let this = self.clone();
        let mut node = NamespacesClient::new(self.node.channel.clone());
        Box::pin(async move {
            let request = this.request(change_request(change, after)?, timeout);
            Ok(this.call(timeout, true, node.change(request)).await?.into_inner().version)
        })
    }

    pub(super) fn send_usage_query(&self, query: UsageQuery, timeout: Duration) -> Answer<Usages> {
        let this = self.clone();
        let mut node = NamespacesClient::new(self.node.channel.clone());
        let request = self.request(v1::UsageRequest::from(query), timeout);
        Box::pin(async move {
            Ok(usages(this.call(timeout, false, node.usage(request)).await?.into_inner().usages))
        })
    }
}
