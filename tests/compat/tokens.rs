//! A restored token belongs to the secret that its backup names, or else to that of the new
//! cluster.

use kontiki::access::{AuthorityId, Right};
use kontiki::{Client, ClientOptions, Error, Level, Node, Secret, SplitLimit};
use kontiki_launcher::DEADLINE;

use super::sample;

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_backup_keeps_its_settings_and_the_secret_of_its_token() {
    let scratch = tempfile::tempdir().expect("a folder");
    sample::unpack(&sample::folder().join("token-backup.tar.gz"), scratch.path());
    let data = scratch.path().join("restored");
    kontiki_backup::Restore::new(scratch.path().join("full"))
        .into_directory(&data)
        .run()
        .await
        .expect("restored");

    let node = Node::builder(data)
        .secret(Secret::from_bytes([2; 32]).expose())
        .start()
        .await
        .expect("it opens");
    let users = node.client().users().await.expect("listed").users;
    assert_eq!(
        users["ann"].keys[0].authority,
        Some(AuthorityId(0xc5d6_c2cd_bbe9_88a1_u64.to_be_bytes()))
    );
    assert_eq!(node.client().get("kept").await.expect("read").expect("it is there").value, "1");
    let factors = node.client().replication().await.expect("read");
    assert_eq!((factors.cluster, Vec::from_iter(factors.namespaces.into_values())), (5, vec![1]));
    let limits = node.client().partition_settings().await.expect("read");
    assert_eq!((limits.split_size, limits.split_load), (SplitLimit::At(1 << 30), SplitLimit::Off));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_without_an_authority_works_after_a_restore() -> Result<(), Error> {
    let scratch = tempfile::tempdir().expect("a folder");
    let at = |name: &str| scratch.path().join(name);
    let builder = |name: &str| {
        Node::builder(at(name)).listen("127.0.0.1:0").secret(Secret::from_bytes([2; 32]))
    };

    let old = builder("old").level_max(Level(17)).start().await?;
    let root = old.client().with_timeout(DEADLINE);
    let (token, _) = root.add_user("ann", None).await?;
    root.grant("ann", [Right::Write.everywhere()]).await?;
    let backup = kontiki_backup::Backup::new(&root, at("backup")).run().await?;
    old.stop().await;

    kontiki_backup::Restore::new(&backup.location).into_directory(at("restored")).run().await?;
    let restored = builder("restored").start().await?;
    restored.ready(DEADLINE).await?;
    let options =
        ClientOptions { token: Some(token), timeout: DEADLINE, ..ClientOptions::default() };
    Client::connect_with([restored.addr()], options).await?.put("k", "v").await?;
    restored.stop().await;
    Ok(())
}
