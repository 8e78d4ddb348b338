//! A program as it could be written for version 0.1.2 (commit 49fecbd). It uses what the versions 0.1.1 and 0.1.2 added.

use std::time::Duration;

use kontiki::recipes::{SchemaError, Table, Watched};
use kontiki::{Client, Error, Level, NodeBuilder, NodeId, Problem, Severity, StopCheck};
use kontiki_backup::{Compared, Listed, Restore, S3, Schedule};

implements!(Clone + Eq + Send + Sync + Unpin + 'static: Compared, Problem, StopCheck);
implements!(Copy + Eq + Send + Sync + Unpin + 'static: SchemaError, Severity);

const _: [Severity; 3] = [Severity::Note, Severity::Warning, Severity::Critical];
const _: [SchemaError; 2] = [SchemaError::Outdated, SchemaError::UnfinishedIndex];
const _: fn(NodeBuilder, Level) -> NodeBuilder = |builder, level| builder.threads(2).share_runtime().level_max(level);
const _: fn(Watched<u64>) -> Watched<u64> = |watched| watched.keep_unknown_fields();
const _: fn(Problem) -> ([String; 3], Option<NodeId>) = |one| ([one.code, one.summary, one.remedy], one.node);
const _: fn(Listed) -> (Option<String>, bool) = |listed| (listed.history, listed.is_proven);
const _: fn(Compared) -> (usize, u64, u64) = |compared| (compared.chain.len(), compared.rows, compared.skipped);
const _: fn(Schedule, Duration) -> Schedule = Schedule::prove_every;
const _: fn(S3) -> S3 = |s3| s3.virtual_hosted().encryption("aws:kms").kms_key("key").bucket_key(true).customer_key("key");
const _: fn(S3) -> S3 = |s3| s3.container("url").container_token("token").container_token_file("file");
const _: fn(Restore, Client) = |restore, client| {
    tokio::spawn(async move { restore.history("1a2b3c4d").named("full").compare(&client).await });
};

/// The calls run in a task, because a signature does not say that its future is `Send`.
#[tokio::test(start_paused = true)]
async fn it_runs() -> Result<(), Error> {
    tokio::spawn(run()).await.expect("it does not panic")
}

async fn run() -> Result<(), Error> {
    let node: kontiki::testing::Node = kontiki::testing::node().await;
    let client = node.client();
    let old = Table::<u64, String>::new(&client, "users")?.version(1);
    old.put(&7_u64, &"anna".to_owned()).await?;
    let new = Table::<u64, String>::new(&client, "users")?.version(2);
    assert_eq!(new.upgrade(|_, name| Ok(name.to_uppercase())).await?, 1);
    assert_eq!(new.get(&7_u64).await?.as_deref(), Some("ANNA"));
    let refused = old.put(&8_u64, &"ben".to_owned()).await.expect_err("version 1 may no longer write");
    assert_eq!(SchemaError::of(&refused), Some(SchemaError::Outdated));

    for problems in [node.problems().await?, client.problems().await?] {
        assert!(problems.iter().all(|problem| problem.severity != Severity::Critical), "{problems:?}");
    }
    let check = node.can_stop().await?;
    assert_eq!(check.is_safe(), check.obstacle().is_none());
    assert_eq!(client.can_stop(&[node.id()]).await?, check);
    node.stop().await;
    Ok(())
}
