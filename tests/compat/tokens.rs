//! A restored token belongs to the secret that its backup names, or else to that of the new
//! cluster.

use kontiki::access::AuthorityId;
use kontiki::admin::SplitLimit;
use kontiki::{Client, ClientOptions, Error, Node, Secret, UserToken};
use kontiki_launcher::{ASK_EVERY, DEADLINE, ensure, until};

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

/// The backup is from cluster level 17, which stored no authorities.
#[tokio::test(flavor = "multi_thread")]
async fn a_token_without_an_authority_is_bound_to_the_secret_after_a_restore() -> Result<(), Error>
{
    let scratch = tempfile::tempdir().expect("a folder");
    let at = |name: &str| scratch.path().join(name);
    sample::unpack(&sample::folder().join("unbound-token-backup.tar.gz"), scratch.path());
    let line = |name: &str| std::fs::read_to_string(at(name)).expect("readable").trim().to_owned();
    let token = UserToken::from(line("token"));

    kontiki_backup::Restore::new(at("full")).into_directory(at("restored")).run().await?;
    let builder = Node::builder(at("restored")).listen("127.0.0.1:0");
    let node = builder.secret(line("secret")).start().await?;
    node.ready(DEADLINE).await?;

    let authority = token.key()?.authority;
    let options =
        ClientOptions { token: Some(token), timeout: DEADLINE, ..ClientOptions::default() };
    Client::connect_with([node.addr()], options).await?.put("k", "v").await?;
    until(DEADLINE, ASK_EVERY, async || {
        let users = node.client().users().await.expect("listed").users;
        ensure(authority.is_some() && users["ann"].keys[0].authority == authority, "no authority")
    })
    .await
    .expect("the token is bound");
    node.stop().await;
    Ok(())
}
