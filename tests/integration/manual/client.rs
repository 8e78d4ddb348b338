//! Pastes the client commands that need only one node, or the local cluster.

use super::blocks;
use super::shell::Shell;

#[tokio::test]
async fn the_node_of_the_readme_serves_the_commands_of_the_other_pages() {
    let Some(mut shell) = Shell::open().await else { return };
    shell.allow_a_slow_start().await;
    for block in [
        blocks::FIRST_STEPS,
        blocks::KEYS,
        blocks::FILES,
        blocks::EXPLAIN,
        blocks::LEASES,
        blocks::WATCH_ROWS,
        blocks::WATCH_JSON,
        blocks::TRANSACTIONS,
        blocks::ALLOW_MERGES,
        blocks::SPLIT_AND_MERGE,
        blocks::NAMESPACES,
        blocks::COPY_NAMESPACE,
        blocks::REPLACE_NAMESPACE,
    ] {
        shell.paste(block).await;
    }
    for namespace in ["orders", "orders-copy"] {
        shell.until(&format!("kontiki -n {namespace} get 4711"), &[&["open"]]).await;
    }
}

#[tokio::test]
async fn the_local_cluster_is_broken_and_healed() {
    let Some(mut shell) = Shell::open().await else { return };
    shell.allow_a_slow_start().await;
    shell.paste(blocks::LOCAL_CLUSTER).await;
    shell.paste(blocks::LOCAL_MEMBERS).await;
    shell.paste(blocks::LOCAL_SETTINGS).await;
}
