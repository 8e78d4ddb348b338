//! `kontiki.v1.Partitioning`: splits, merges, their settings, and the reports of replicas.

use kontiki_client::rpc::request::{ApplyReshapeStep, ChangeBoundary, ChangeSettings, GetReports};
use kontiki_proto::v1;
use kontiki_types::access::Need;
use kontiki_types::reshape::Bound;
use kontiki_types::{PartitionId, Reject, encoding};

use super::failure::Failure;
use super::space_of;
use super::table::{Call, Method};

pub(super) const METHODS: &[Method] = &[
    Method::new("Partitioning/Report", Need::Observe, |call| call.unary(report)),
    Method::new("Partitioning/Settings", Need::Observe, |call| call.unary(settings)),
    Method::new("Partitioning/Split", Need::Admin, |call| call.unary(split)),
    Method::new("Partitioning/Merge", Need::Admin, |call| call.unary(merge)),
    Method::new("Partitioning/Step", Need::Node, |call| call.unary(step)),
];

async fn report(call: Call, asked: v1::ReportRequest) -> Result<v1::ReportResponse, Failure> {
    let settings = asked.settings.map(TryInto::try_into).transpose()?;
    let reports = call.here(GetReports { settings }).await?;
    Ok(v1::ReportResponse { replicas: reports.into_iter().map(Into::into).collect() })
}

async fn settings(
    call: Call,
    asked: v1::PartitionSettingsRequest,
) -> Result<v1::PartitionSettings, Failure> {
    let change = asked.change.map(Into::into).unwrap_or_default();
    Ok(call.ask(ChangeSettings { change }, asked.local_only).await?.into())
}

async fn split(call: Call, asked: v1::ReshapeRequest) -> Result<v1::ReshapeResponse, Failure> {
    change_boundary(call, Bound::Add, asked).await
}

async fn merge(call: Call, asked: v1::ReshapeRequest) -> Result<v1::ReshapeResponse, Failure> {
    change_boundary(call, Bound::Remove, asked).await
}

async fn change_boundary(
    call: Call,
    bound: Bound,
    mut asked: v1::ReshapeRequest,
) -> Result<v1::ReshapeResponse, Failure> {
    let space = space_of(&call.local, &mut asked)?;
    if asked.local_only {
        return Ok(call.here(ChangeBoundary { bound, at: space.key(&asked.key) }).await?.into());
    }

    let client = call.client().rpc().in_namespace(space.id());
    let reshaped = match bound {
        Bound::Add => client.split_at(asked.key).await,
        Bound::Remove => client.merge_at(asked.key).await,
    };
    Ok(reshaped?.into())
}

async fn step(
    call: Call,
    asked: v1::ReshapeStepRequest,
) -> Result<v1::ReshapeStepResponse, Failure> {
    let step = encoding::decode(&asked.step)
        .map_err(|error| Reject::invalid(format!("the step does not parse: {error}")))?;
    let partition = PartitionId(asked.partition_id);
    let reply = call.here(ApplyReshapeStep { partition, step }).await?;
    Ok(v1::ReshapeStepResponse { reply: encoding::encode(&reply).into() })
}
