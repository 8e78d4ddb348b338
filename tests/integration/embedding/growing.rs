//! An existing store gets a port and a secret, and a service holds the cluster level.

use std::path::Path;

use kontiki::access::{AccessChange, Mode};
use kontiki::{Client, ClientOptions, Error, ErrorKind, Level, Node, NodeBuilder, Secret};
use kontiki_backup::{Backup, Restore};
use kontiki_launcher::DEADLINE;

fn secret() -> Secret {
    Secret::from_bytes([7; 32])
}

fn listening(dir: &Path) -> NodeBuilder {
    Node::builder(dir).listen("127.0.0.1:0")
}

/// Runs a node for one write, and drops it without a flush.
async fn run(builder: NodeBuilder) {
    let node = builder.start().await.expect("it starts");
    node.client().with_timeout(DEADLINE).put("user/7", "Anna").await.expect("written");
}

async fn admits_strangers(node: &Node) -> bool {
    let options = ClientOptions { timeout: DEADLINE, ..ClientOptions::default() };
    match async {
        Client::connect_with([node.addr()], options).await?.put("stranger", "was here").await
    }
    .await
    {
        Ok(_) => true,
        Err(error) if error.kind() == ErrorKind::Denied => false,
        Err(error) => panic!("{error}"),
    }
}

async fn set_mode(node: &Node, mode: Mode) -> Result<(), Error> {
    node.client()
        .with_timeout(DEADLINE)
        .change_access(AccessChange::SetMode { mode, force: false })
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_store_is_closed_by_a_secret_and_so_is_its_backup() -> Result<(), Error> {
    let folder = tempfile::tempdir().unwrap();
    let at = |name| folder.path().join(name);
    run(listening(&at("first"))).await;

    let first = listening(&at("first")).secret(secret()).start().await?;
    assert!(!admits_strangers(&first).await);
    for mode in [Mode::Open, Mode::Rehearsing] {
        let refusal = set_mode(&first, mode).await.unwrap_err();
        assert!(refusal.message().contains("KONTIKI_INSECURE=1"), "{refusal}");
    }

    let backup = Backup::new(&first.client().with_timeout(DEADLINE), at("backup")).run().await?;
    assert!(Restore::new(&backup.location).into_directory(at("restored")).run().await?.is_closed);

    let second = listening(&at("second")).secret(secret()).join([first.addr()]).start().await?;
    second.ready(DEADLINE).await?;
    assert!(second.client().with_timeout(DEADLINE).get("user/7").await?.is_some());
    assert!(!admits_strangers(&second).await);
    assert_eq!(second.status().access.mode, Mode::Closed);

    second.stop().await;
    first.stop().await;
    for name in ["first", "second"] {
        let refusal = listening(&at(name)).start().await.unwrap_err();
        assert!(refusal.message().contains("was closed by a secret"), "{name}: {refusal}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_insecure_start_opens_a_store_that_a_secret_has_closed() -> Result<(), Error> {
    let folder = tempfile::tempdir().unwrap();
    let plain = || listening(folder.path());
    run(plain()).await;
    run(plain().secret(secret())).await;
    assert_eq!(plain().start().await.unwrap_err().kind(), ErrorKind::Config);

    run(plain().insecure()).await;
    assert!(admits_strangers(&plain().start().await?).await);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_insecure_node_with_a_secret_admits_strangers_until_the_cluster_is_closed()
-> Result<(), Error> {
    let folder = tempfile::tempdir().unwrap();
    let both = || listening(folder.path()).secret(secret()).insecure();

    let node = both().start().await?;
    assert!(admits_strangers(&node).await);
    set_mode(&node, Mode::Closed).await?;
    assert!(!admits_strangers(&node).await);
    node.stop().await;

    assert!(!admits_strangers(&both().start().await?).await, "the switch opens no closed cluster");
    let refusal = listening(folder.path()).insecure().start().await.unwrap_err();
    assert!(refusal.message().contains("closed cluster"), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_insecure_node_with_a_secret_joins_members_without_tls() -> Result<(), Error> {
    let folder = tempfile::tempdir().unwrap();
    let first = listening(&folder.path().join("first")).start().await?;
    let second = listening(&folder.path().join("second"))
        .secret(secret())
        .insecure()
        .join([first.addr()])
        .start()
        .await?;
    second.ready(DEADLINE).await?;
    assert!(admits_strangers(&second).await);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_listen_address_is_a_mistake() {
    let folder = tempfile::tempdir().unwrap();
    let error = Node::builder(folder.path()).listen("").start().await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Config && error.message().contains("listen is empty"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_name_or_list_creates_no_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let node = || Node::builder(folder.path()).listen("127.0.0.1:0");
    let none = Vec::<String>::new;
    for (builder, named) in [
        (node().cluster_name(""), "cluster_name is empty"),
        (node().join(none()), "join or members is empty"),
        (node().member_addresses(none()), "join or members is empty"),
        (node().members(Vec::<(u64, String)>::new()), "join or members is empty"),
    ] {
        let error = builder.start().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Config && error.message().contains(named), "{error}");
    }

    // A member knows its cluster without the list.
    run(node()).await;
    run(node().join(none())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_held_level_stays() -> Result<(), Error> {
    let folder = tempfile::tempdir().unwrap();
    let held = || Node::builder(folder.path()).level_max(Level::OLDEST);
    run(held()).await;
    assert_eq!(held().start().await?.status().cluster_level, Level::OLDEST);
    Ok(())
}
