//! `kontiki.v1.Namespaces`: lists and changes namespaces, and reports their usage to other nodes.

use kontiki_client::rpc::EndpointExt as _;
use kontiki_client::rpc::request::{ChangeNamespace, GetUsages, ListNamespaces};
use kontiki_proto::convert::namespace::usages_to;
use kontiki_proto::v1;
use kontiki_proto::v1::namespaces_server::Namespaces;
use tonic::{Request, Response, Status};

use super::implement::implement;
use super::{NodeService, administering, client_failed, counted, failed};

implement!(
    #[async_trait]
    impl Namespaces for NodeService {
        async fn list(
            &self,
            request: Request<v1::ListNamespacesRequest>,
        ) -> Result<Response<v1::ListNamespacesResponse>, Status> {
            let (local, time, message) = self.open(request);
            let local_only = message.local_only;
            let request = ListNamespaces { selection: message.into() };
            let list = self.ask(&local, request, local_only, time).await;
            counted(&self.local, "Namespaces/List", list.map(Into::into))
        }

        async fn change(
            &self,
            request: Request<v1::ChangeNamespaceRequest>,
        ) -> Result<Response<v1::ChangeNamespaceResponse>, Status> {
            let (local, time, message) = self.open(request);
            let changed = match (message.after_version, message.try_into()) {
                (_, Err(reject)) => Err(failed(reject)),
                (Some(after), Ok(change)) => local
                    .send(ChangeNamespace { change, after }, time)
                    .await
                    .map(|version| (version, vec![]))
                    .map_err(failed),
                (None, Ok(change)) => {
                    let changed = administering(&self.client, &local, time)
                        .change_namespace(change)
                        .await
                        .map_err(client_failed);
                    changed.map(|changed| {
                        (changed.version, changed.unconfirmed.iter().map(|node| node.0).collect())
                    })
                }
            };
            let response = |(version, unconfirmed_node_ids)| v1::ChangeNamespaceResponse {
                version,
                unconfirmed_node_ids,
            };
            counted(&self.local, "Namespaces/Change", changed.map(response))
        }

        async fn usage(
            &self,
            request: Request<v1::UsageRequest>,
        ) -> Result<Response<v1::UsageResponse>, Status> {
            let (local, time, message) = self.open(request);
            let usages =
                local.send(GetUsages { query: message.into() }, time).await.map_err(failed);
            counted(
                &self.local,
                "Namespaces/Usage",
                usages.map(|usages| v1::UsageResponse { usages: usages_to(usages) }),
            )
        }
    }
);
