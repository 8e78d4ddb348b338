//! A saved backup of format 9 keeps the secret that its token belongs to, and the cluster's settings.

use kontiki::access::AuthorityId;
use kontiki::{Node, Secret, SplitLimit};

use super::sample;

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_backup_keeps_its_settings_and_the_secret_of_its_token() {
    let scratch = tempfile::tempdir().expect("a folder");
    sample::unpack(&sample::folder().join("token-backup.tar.gz"), scratch.path());
    let data = scratch.path().join("restored");
    kontiki_backup::Restore::new(scratch.path().join("full")).into_directory(&data).run().await.expect("restored");

    let node = Node::builder(data).secret(Secret::from_bytes([2; 32]).expose()).start().await.expect("it opens");
    let users = node.client().users().await.expect("listed").users;
    assert_eq!(users["ann"].keys[0].authority, Some(AuthorityId(0xc5d6_c2cd_bbe9_88a1_u64.to_be_bytes())));
    assert_eq!(node.client().get("kept").await.expect("read").expect("it is there").value, "1");
    let factors = node.client().replication().await.expect("read");
    assert_eq!((factors.cluster, Vec::from_iter(factors.namespaces.into_values())), (5, vec![1]));
    let limits = node.client().partition_settings().await.expect("read");
    assert_eq!((limits.split_size, limits.split_load), (SplitLimit::At(1 << 30), SplitLimit::Off));
    node.stop().await;
}
