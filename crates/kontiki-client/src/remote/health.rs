//! Asks the standard gRPC health service whether a node is ready.

use std::time::Duration;

use kontiki_proto::codec::Codec;
use kontiki_types::CallError;
use tonic::Status;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;

use super::Remote;
use crate::endpoint::request::NodeResponse;

/// The value of `grpc.health.v1.HealthCheckResponse.status` for a node that is ready.
const SERVING: u32 = 1;

impl Remote {
    pub(super) async fn send_health(self, timeout: Duration) -> Result<NodeResponse, CallError> {
        let mut grpc = Grpc::new(self.node.channel.clone());
        let request = self.request((), timeout);
        let check = async move {
            grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            // An empty request asks about the whole node. The response's only field is a number, so
            // it can be decoded as a plain number.
            let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
            grpc.unary(request, path, Codec::<(), u32>::default()).await
        };
        Ok(NodeResponse::Health(self.call(timeout, false, check).await?.into_inner() == SERVING))
    }
}
