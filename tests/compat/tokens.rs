//! A saved backup of format 9 keeps the secret that its token belongs to.

use kontiki::access::AuthorityId;
use kontiki::{Node, Secret};

use super::sample;

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_token_stays_bound_to_its_secret() {
    let scratch = tempfile::tempdir().expect("a folder");
    sample::unpack(&sample::folder().join("token-backup.tar.gz"), scratch.path());
    let data = scratch.path().join("restored");
    kontiki_backup::Restore::new(scratch.path().join("full")).into_directory(&data).run().await.expect("restored");

    let node = Node::builder(data).secret(Secret::from_bytes([2; 32]).expose()).start().await.expect("it opens");
    let users = node.client().users().await.expect("listed").users;
    assert_eq!(users["ann"].keys[0].authority, Some(AuthorityId(0xc5d6_c2cd_bbe9_88a1_u64.to_be_bytes())));
    assert_eq!(node.client().get("kept").await.expect("read").expect("it is there").value, "1");
    node.stop().await;
}
