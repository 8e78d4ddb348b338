//! Passes the versions that a program has received on to a watch and a condition. Both must notice
//! the next write, and only that.

use futures::TryStreamExt as _;
use kontiki_client::{ScanOptions, WatchOptions, WriteBatch};
use kontiki_testing::{Cluster, Outcome};
use kontiki_types::{Bytes, ErrorKind, ReadLevel, Version, key};
use tokio::time::{Duration, timeout};

use super::at;
use super::program::{Program, Read, Record};

const DELIVERED_WITHIN: Duration = Duration::from_secs(5);

pub(super) async fn check(cluster: &Cluster, program: Program, record: Record) -> Outcome {
    for (key, version) in record.versions {
        pass_on(cluster, key, version).await?;
    }

    // A scan's version holds for its whole range, also for a partition that lags and that the limit
    // leaves unread.
    let options = match program.read {
        Read::Scan => ScanOptions::prefix("d/"),
        Read::LimitedScan => ScanOptions::prefix("d/").limit(1),
        _ => return Ok(()),
    };

    let client = cluster.client().await?;
    let clock = client.rpc().clock("d/a", ReadLevel::Linearizable).await?.value;
    client.rpc().advance_clock("d/a", Version::from_ms(clock.ms() + 1_000)).await?;

    let scan =
        async move |client: kontiki_client::Client, _| client.scan_pages(options).try_next().await;
    let page = at(cluster, program.place, "d/a", scan).await??.ok_or("a scan has no page")?;
    pass_on(cluster, "d/z/last".into(), page.version).await
}

async fn pass_on(cluster: &Cluster, key: Bytes, version: Version) -> Outcome {
    // A new client has seen no version that its write would have to exceed.
    let client = cluster.client().await?;
    let write = WriteBatch::new()
        .if_unchanged(key.clone(), key::successor(&key), version)
        .put(key.clone(), "changed");
    let written = client.write(write.clone()).await?.version;

    if !client.write(write).await.is_err_and(|error| error.kind() == ErrorKind::ConditionFailed) {
        return Err(format!(
            "a condition from version {version} has missed the write to {key:?} at {written}"
        )
        .into());
    }

    let mut watch = client.watch(WatchOptions::key(key.clone()).after_version(version));
    let first_event = async {
        loop {
            let update = watch.next().await.expect("a watch ends only after an error")?;
            if let Some(event) = update.events.first() {
                return Ok::<_, kontiki_types::Error>(event.version);
            }
        }
    };
    match timeout(DELIVERED_WITHIN, first_event).await.ok().transpose()? {
        Some(delivered) if delivered == written => Ok(()),
        other => Err(format!(
            "a watch of {key:?} from version {version} has delivered {other:?} instead of {written}"
        )
        .into()),
    }
}
