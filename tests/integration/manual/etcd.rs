//! Pastes the examples that use `etcdctl`.

use super::blocks;
use super::shell::Shell;

#[tokio::test]
async fn etcdctl_writes_compacts_and_saves_a_snapshot() {
    let Some(mut shell) = Shell::open().await else { return };
    for block in
        [blocks::ETCD_START, blocks::ETCD_QUOTA, blocks::ETCD_COMPACT, blocks::ETCD_SNAPSHOT]
    {
        shell.paste(block).await;
    }
    shell.until("etcdctl get greeting", &[&["hello"]]).await;
}

#[tokio::test]
async fn keys_are_imported_and_then_protected_by_passwords() {
    let Some(mut shell) = Shell::open().await else { return };
    shell.paste(blocks::ETCD_LARGER_REQUESTS).await;
    // A second cluster stands in for etcd.
    shell.add_hosts(2).await;
    shell
        .line(
            "kontiki server --data ./source --listen 127.0.0.1:7602 --etcd \
             10.0.0.1:2379,10.0.0.2:2379 --insecure &",
        )
        .await;
    shell.until("etcdctl --endpoints 10.0.0.1:2379 put /service/leader imported", &[]).await;
    shell.until("etcdctl endpoint health", &[]).await;
    shell.paste(blocks::ETCD_IMPORT).await;
    shell.until("etcdctl get /service/leader", &[&["imported"]]).await;

    let said = shell.paste(blocks::ETCD_PASSWORDS).await;
    assert!(said.lines().any(|line| line == "imported"), "{said}");
    let (code, said) = shell.try_line("etcdctl get /service/leader").await;
    assert_ne!(code, 0, "it needs a password now: {said}");
}
