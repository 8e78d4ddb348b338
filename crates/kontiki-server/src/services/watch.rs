//! `kontiki.v1.Watch`: streams of watch updates, and of changes to the partition map.

mod source;
mod stream;

use std::future::ready;

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use kontiki_proto::v1::watch_server::Watch;
use kontiki_proto::{convert, v1};
use tonic::{Request, Response, Status, Streaming};

use self::source::Sources;
use super::implement::implement;
use super::{NodeService, failed, origin};

implement!(
    #[async_trait]
    impl Watch for NodeService {
        type StreamStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;
        type PartitionsStream = BoxStream<'static, Result<v1::PartitionsResponse, Status>>;

        async fn stream(
            &self,
            request: Request<Streaming<v1::WatchRequest>>,
        ) -> Result<Response<Self::StreamStream>, Status> {
            let sources = Sources::new(
                self.local.called_from(origin(request.extensions())),
                self.client.clone(),
            );
            let responses = stream::responses(sources, request.into_inner().boxed());
            self.counted("Watch/Stream", ready(Ok(responses))).await
        }

        async fn partitions(
            &self,
            request: Request<v1::PartitionsRequest>,
        ) -> Result<Response<Self::PartitionsStream>, Status> {
            let origin = origin(request.extensions());
            let this = self.local.this().clone();
            let maps = self.local.called_from(origin.clone()).maps_now();
            let maps = maps.map_ok(move |map| {
                convert::partitions_response(
                    &this.authorizer.map_for(&origin, map.into()),
                    &this.replicas.leaders(),
                )
            });
            self.counted("Watch/Partitions", ready(Ok(maps.map_err(failed).boxed()))).await
        }
    }
);
