//! Creates a folder of compatibility test data in tests/compat/data, using the program that
//! `KONTIKI_RELEASED` names. `KONTIKI_KEEP` gives the folder's name, after the program's cluster
//! level.
//!
//! ```text
//!   one.tar.gz     the directory of a single node with four partitions, killed after its last
//!                  write
//!   three.tar.gz   the directories of three members, killed at once
//!   backup.tar.gz  a full backup of the single node, and an incremental one on top of it
//!   left.json      a description of their contents
//! ```

use std::collections::BTreeMap;
use std::path::Path;

use kontiki::access::Right;
use kontiki::{Client, Level, Node};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE, Server};
use kontiki_tests::{program, progress};

use super::left::{self, CUTS, Left};
use super::{pinned, released, sample};

async fn restart(cluster: &mut Cluster) {
    for id in 1..=cluster.nodes().len() as u64 {
        cluster.node(id).stop().await;
        cluster.node(id).start();
        cluster.node(id).ready().await.unwrap_or_else(|why| panic!("{why}"));
    }
}

/// Revokes a node's TLS key directly in the data directory of a single node, as a restore does.
/// Revoking it by removing a node would need certificates and a second node.
async fn revoke(server: &mut Server, level_max: Level) {
    server.stop().await;
    let data_dir = server.data().to_owned();
    let listen = server.addr().to_owned();
    let node = Node::builder(data_dir)
        .listen(listen)
        .level_max(level_max)
        .start()
        .await
        .expect("it opens");
    node.ready(DEADLINE).await.expect("ready");
    node.revoke_node_keys(&left::revoked()).await.expect("revoked");
    node.stop().await;
    server.start();
    server.ready().await.unwrap_or_else(|why| panic!("{why}"));
}

async fn backup(cluster: &Cluster, to: &Path, base: Option<&Path>) {
    let mut args = vec!["--endpoints".to_owned(), cluster.addrs().join(","), "backup".to_owned()];
    args.extend(["--to".to_owned(), to.display().to_string()]);
    args.extend(
        base.into_iter().flat_map(|base| ["--base".to_owned(), base.display().to_string()]),
    );
    program::end(program::command_of(&released(), args)).await.expect_ok();
}

/// Fills a cluster that runs the released program, restarts it halfway, and kills it at the end. If
/// the folder `backups` is given, two backups are written there.
async fn fill(mut cluster: Cluster, backups: Option<&Path>) -> (Cluster, Left) {
    for id in 1..=cluster.nodes().len() as u64 {
        cluster.node(id).run_by(&released());
    }

    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    left::begin(&client).await;

    let level = progress::level_risen(&client, DEADLINE).await.expect("the level rises");
    left::namespaces(&client).await;
    left::successor(&client).await;
    pinned::begin(&client).await;
    left::ends(&client, left::HALVES[0]).await;
    let mut counted = vec![left::counters(&client, left::HALVES[0]).await];

    let has_revoked = backups.is_some();
    if has_revoked {
        revoke(cluster.node(1), level).await;
    }
    let adopted = left::adopted(&client).await;
    left::check(&client, cluster.nodes().len()).await;

    restart(&mut cluster).await;
    if let Some(folder) = backups {
        backup(&cluster, &folder.join("full"), None).await;
    }
    left::ends(&client, left::HALVES[1]).await;
    counted.push(left::counters(&client, left::HALVES[1]).await);
    pinned::end(&client).await;
    pinned::logins(&client).await;
    left::raised_limits(&client).await;
    left::strict(&client).await;

    let mut left = Left {
        has_logins: true,
        has_ends: true,
        has_namespaces: true,
        has_pinned: true,
        has_revoked,
        has_successor: true,
        counted,
        is_checked: true,
        ..left::end(&client, cluster.addrs(), sample::now_ms()).await
    };

    left.requests.push(adopted);
    if let Some(folder) = backups {
        backup(&cluster, &folder.join("incremental"), Some(&folder.join("full"))).await;
    }

    finish(&client, &mut left).await;
    cluster.kill_all().await;
    (cluster, left)
}

/// Makes the last changes, which no backup holds.
async fn finish(client: &Client, left: &mut Left) {
    client.add_user("kept", Some(DEADLINE)).await.expect("added");
    client.grant("kept", [Right::Read.on_prefix("a/")]).await.expect("granted");

    left::reasons(client).await;
    left.has_reasons = true;

    left::reshape(client).await;
    left.is_reshaped = true;

    left::check(client, left.addrs.len()).await;
    left.readmitted = Some(left::membership(client).await);

    // Leave a transaction lock, a commit decision and the outcome of an else branch in the store.
    // None of them changes a row.
    kontiki_tests::abandoned::prepare(client, "a/last", "c/last", "never").await.expect("prepared");
    let failing = kontiki::WriteBatch::new().if_absent("b/last");
    client
        .write_or_else(failing, kontiki::WriteBatch::new().delete("a/absent"))
        .await
        .expect("written");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes test data with an older program: docs/internals/formats/README.md"]
async fn keep() {
    let to = sample::new_folder();
    let backups = tempfile::tempdir().expect("a folder");
    let cuts = || Cuts::At(CUTS.map(str::to_owned).to_vec());
    let lone = Cluster::of(|folder| vec![Server::alone_with(folder, &cuts())]);
    let (one, in_one) = fill(lone, Some(backups.path())).await;
    sample::pack(&to.join("one.tar.gz"), one.folder(), &["node-1"]);
    sample::pack(&to.join("backup.tar.gz"), backups.path(), &["full", "incremental"]);
    let (three, in_three) = fill(Cluster::prepare(3, cuts()), None).await;
    sample::pack(&to.join("three.tar.gz"), three.folder(), &["node-1", "node-2", "node-3"]);
    sample::describe(&to, &BTreeMap::from([("one", in_one), ("three", in_three)]));
}
