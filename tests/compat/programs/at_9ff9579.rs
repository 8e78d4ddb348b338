//! A program as it could be written at commit 9ff9579. It uses what this release added. The release added no exhaustive
//! struct or enum. Those that already existed are covered by the programs of the earlier releases.

use kontiki::namespace::Namespace;
use kontiki::{Error, ErrorKind, Level, Node, Version, limits};
use kontiki_client::Remote;
use tokio::time::Instant;

const _: Level = Level::CATCH_UP;
const _: fn(&Namespace) -> Version = |namespace| namespace.named_at;
const _: fn(Remote, Instant) -> Remote = Remote::yielding_until;
const _: [u64; 2] = [limits::CATCH_UP_LOG_BYTES_MAX, limits::CATCH_UP_LOG_ENTRIES_MAX];
const _: [usize; 8] = [
    limits::APPLY_BACKLOG_BYTES_MAX,
    limits::FORMER_NAMES_MAX,
    limits::GAPS_MAX,
    limits::MEMORY_BYTES_MIN,
    limits::PREFETCH_KEYS_MAX,
    limits::PREFETCH_THREADS_MAX,
    limits::SWEEP_RANGES_MAX,
    limits::SWEEP_TOMBSTONES_MIN,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_runs_within_the_smallest_memory_budget() -> Result<(), Error> {
    const MIB: usize = 1024 * 1024;
    let dir = tempfile::tempdir().expect("a folder");
    let too_small = Node::builder(dir.path()).memory(MIB).start().await;
    assert_eq!(too_small.err().map(|error| error.kind()), Some(ErrorKind::Config));

    let node = Node::builder(dir.path()).memory(128 * MIB).cache_size(8 * MIB).start().await?;
    let client = node.client();
    client.put("large", vec![7; MIB]).await?;
    assert_eq!(client.get("large").await?.expect("just written").value, vec![7; MIB]);
    node.stop().await;
    Ok(())
}
