//! Routes the calls about namespaces. They go to the leader of the system partition, except that
//! each node reports its own usage.

use kontiki_types::namespace::{NamespaceChange, NamespaceList, Selection, UsageQuery, Usages};
use kontiki_types::{CallError, NodeId};

use super::access::system;
use super::{Aim, Call, Failure, Router, Target};

impl Router {
    /// Returns the current namespaces.
    pub(crate) async fn namespaces(
        &self,
        selection: &Selection,
        mut call: Call,
    ) -> Result<NamespaceList, CallError> {
        let send = |target: &Target, (), time| target.endpoint.namespaces(selection.clone(), time);
        Ok(self.perform(&mut call, Aim::Leader, system, send).await.map_err(Failure::into_call)?.1)
    }

    /// Changes a namespace exactly once, and returns the version of the access rules that contains
    /// the change.
    pub(crate) async fn change_namespace(
        &self,
        change: &NamespaceChange,
        call: Call,
    ) -> Result<u64, CallError> {
        change.check()?;
        self.change_rules(call, |endpoint, after, time| {
            endpoint.change_namespace(change.clone(), after, time)
        })
        .await
    }

    /// Returns the resource usage of namespaces, as measured on one node.
    pub(crate) async fn usages(
        &self,
        node: NodeId,
        query: &UsageQuery,
        call: Call,
    ) -> Result<Usages, CallError> {
        let map = self.map_with(node, &call).await;
        self.ask_node(
            &map,
            node,
            &call,
            |endpoint, time| endpoint.usages(query.clone(), time),
            |_| node,
        )
        .await
    }
}
