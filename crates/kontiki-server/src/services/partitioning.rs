//! `kontiki.v1.Partitioning`: splits, merges, their settings, and the reports of replicas.

use std::time::Duration;

use kontiki_client::rpc::EndpointExt as _;
use kontiki_client::rpc::request::{ApplyReshapeStep, ChangeBoundary, ChangeSettings, GetReports};
use kontiki_proto::v1;
use kontiki_proto::v1::partitioning_server::Partitioning;
use kontiki_types::reshape::Bound;
use kontiki_types::{PartitionId, Reject, encoding};
use tonic::{Request, Response, Status};

use super::implement::implement;
use super::{NodeService, administering, client_failed, counted, failed, space_of};
use crate::local::Local;

impl NodeService {
    /// Runs `work` with the request's caller and timeout, and counts the call in the metrics.
    async fn answer<M, T>(
        &self,
        method: &'static str,
        request: Request<M>,
        work: impl AsyncFnOnce(Local, M, Duration) -> Result<T, Status>,
    ) -> Result<Response<T>, Status> {
        let (local, time, message) = self.open(request);
        counted(&self.local, method, work(local, message, time).await)
    }

    async fn reshape(
        &self,
        local: Local,
        bound: Bound,
        mut asked: v1::ReshapeRequest,
        time: Duration,
    ) -> Result<v1::ReshapeResponse, Status> {
        let space = space_of(&local, &mut asked).map_err(failed)?;
        if asked.local_only {
            let reshaped =
                local.send(ChangeBoundary { bound, at: space.key(&asked.key) }, time).await;
            return reshaped.map(Into::into).map_err(failed);
        }
        let client = administering(&self.client, &local, time).rpc().in_namespace(space.id());
        let reshaped = match bound {
            Bound::Add => client.split_at(asked.key).await,
            Bound::Remove => client.merge_at(asked.key).await,
        };
        reshaped.map(Into::into).map_err(client_failed)
    }
}

implement!(
    #[async_trait]
    impl Partitioning for NodeService {
        async fn split(
            &self,
            request: Request<v1::ReshapeRequest>,
        ) -> Result<Response<v1::ReshapeResponse>, Status> {
            self.answer("Partitioning/Split", request, |local, asked, time| {
                self.reshape(local, Bound::Add, asked, time)
            })
            .await
        }

        async fn merge(
            &self,
            request: Request<v1::ReshapeRequest>,
        ) -> Result<Response<v1::ReshapeResponse>, Status> {
            self.answer("Partitioning/Merge", request, |local, asked, time| {
                self.reshape(local, Bound::Remove, asked, time)
            })
            .await
        }

        async fn settings(
            &self,
            request: Request<v1::PartitionSettingsRequest>,
        ) -> Result<Response<v1::PartitionSettings>, Status> {
            let work = |local: Local, asked: v1::PartitionSettingsRequest, time| async move {
                let change = asked.change.map(Into::into).unwrap_or_default();
                self.ask(&local, ChangeSettings { change }, asked.local_only, time)
                    .await
                    .map(Into::into)
            };
            self.answer("Partitioning/Settings", request, work).await
        }

        async fn report(
            &self,
            request: Request<v1::ReportRequest>,
        ) -> Result<Response<v1::ReportResponse>, Status> {
            let work = |local: Local, asked: v1::ReportRequest, time| async move {
                let settings = asked.settings.map(TryInto::try_into).transpose().map_err(failed)?;
                let reports = local.send(GetReports { settings }, time).await.map_err(failed)?;
                Ok(v1::ReportResponse { replicas: reports.into_iter().map(Into::into).collect() })
            };
            self.answer("Partitioning/Report", request, work).await
        }

        async fn step(
            &self,
            request: Request<v1::ReshapeStepRequest>,
        ) -> Result<Response<v1::ReshapeStepResponse>, Status> {
            let work = |local: Local, asked: v1::ReshapeStepRequest, time| async move {
                let step = encoding::decode(&asked.step).map_err(|error| {
                    failed(Reject::invalid(format!("the step does not parse: {error}")))
                })?;
                let request = ApplyReshapeStep { partition: PartitionId(asked.partition_id), step };
                let reply = local.send(request, time).await.map_err(failed)?;
                Ok(v1::ReshapeStepResponse { reply: encoding::encode(&reply).into() })
            };
            self.answer("Partitioning/Step", request, work).await
        }
    }
);
