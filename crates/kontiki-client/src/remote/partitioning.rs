//! The calls of the service `Partitioning`.

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, TryFutureExt as _};
use kontiki_proto::convert::Space;
use kontiki_proto::v1::{self, partitioning_client::PartitioningClient};
use kontiki_types::partitioning::{PartitionSettings, ReplicaReport, SettingsChange};
use kontiki_types::reshape::{Bound, ReshapeStep, Reshaped};
use kontiki_types::{CallError, PartitionId, Reply, encoding, key};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::Remote;
use crate::endpoint::Answer;

impl Remote {
    pub(super) fn send_reshape(
        &self,
        bound: Bound,
        at: &Bytes,
        timeout: Duration,
    ) -> Answer<Reshaped> {
        let key = at.slice(key::NAMESPACE_PREFIX_BYTES.min(at.len())..);
        let namespace_id = Space::of(at).field();
        let message =
            v1::ReshapeRequest { key, local_only: true, namespace: String::new(), namespace_id };
        let answer = self.partitioning(message, timeout, move |mut node, request| async move {
            match bound {
                Bound::Add => node.split(request).await,
                Bound::Remove => node.merge(request).await,
            }
        });
        answer.ok_into().boxed()
    }

    pub(super) fn send_settings(
        &self,
        change: SettingsChange,
        timeout: Duration,
    ) -> Answer<PartitionSettings> {
        let message =
            v1::PartitionSettingsRequest { change: Some(change.into()), local_only: true };
        let answer = self.partitioning(message, timeout, |mut node, request| async move {
            node.settings(request).await
        });
        Box::pin(async { Ok(answer.await?.try_into()?) })
    }

    pub(super) fn send_report(
        &self,
        settings: Option<PartitionSettings>,
        timeout: Duration,
    ) -> Answer<Vec<ReplicaReport>> {
        let message = v1::ReportRequest { settings: settings.map(Into::into) };
        let answer = self.partitioning(message, timeout, |mut node, request| async move {
            node.report(request).await
        });
        Box::pin(async {
            Ok(answer
                .await?
                .replicas
                .into_iter()
                .map(TryInto::try_into)
                .collect::<Result<_, _>>()?)
        })
    }

    pub(super) fn send_step(
        &self,
        partition: PartitionId,
        step: &ReshapeStep,
        timeout: Duration,
    ) -> Answer<Reply> {
        let message = v1::ReshapeStepRequest {
            partition_id: partition.0,
            step: encoding::encode(step).into(),
        };
        let answer = self.partitioning(message, timeout, |mut node, request| async move {
            node.step(request).await
        });
        Box::pin(async {
            encoding::decode(&answer.await?.reply)
                .map_err(|error| CallError::ambiguous(format!("the reply does not parse: {error}")))
        })
    }

    fn partitioning<M, T, F>(
        &self,
        message: M,
        timeout: Duration,
        send: impl FnOnce(PartitioningClient<Channel>, Request<M>) -> F,
    ) -> Answer<T>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let this = self.clone();
        let call = send(self.node.partitioning.clone(), self.request(message, timeout));
        Box::pin(async move { this.call(timeout, false, call).await.map(Response::into_inner) })
    }
}
