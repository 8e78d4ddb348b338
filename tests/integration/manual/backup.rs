//! Pastes the commands that back up, restore and recover a whole cluster.

use super::blocks;
use super::document::{Block, steps};
use super::shell::Shell;

/// Starts cluster members on the hosts that the backup page uses, each with its data directory.
async fn hosts(shell: &mut Shell, data: &[&str]) {
    let members: Vec<String> =
        (1..=data.len()).map(|id| format!("{id}=10.0.0.{id}:7601")).collect();
    let replicas = data.len();
    shell.add_hosts(data.len()).await;
    shell.export_a_secret().await;
    for (id, data) in (1..).zip(data) {
        let line = format!(
            "kontiki server --data {data} --node-id {id} --listen 10.0.0.{id}:7601 --members {} \
             --replicas {replicas} &",
            members.join(",")
        );
        // Do not wait for this member to respond, because it cannot serve until the others have
        // started.
        assert_eq!(shell.try_line(&line).await.0, 0);
    }
    shell.line("export KONTIKI_ENDPOINTS=10.0.0.1:7601").await;
    shell.until("kontiki status", &[]).await;
    shell.write_a_key().await;
}

/// Kills all servers in the shell.
pub(super) async fn end_all(shell: &mut Shell) {
    shell.line("kill -KILL $(pgrep -f 'kontiki server ')").await;
    shell.until("! pgrep -f 'kontiki server '", &[]).await;
}

#[tokio::test]
async fn a_backup_is_made_and_restored() {
    let Some(mut shell) = Shell::open().await else { return };
    hosts(&mut shell, &["./h1", "./h2", "./h3"]).await;
    let all = steps(&blocks::BACK_UP.adapted(&[], shell.folder()));
    let [full, incremental, verify] = &all[..] else { panic!("other commands: {all:?}") };
    shell.run(full).await;
    shell.line("kontiki put drill/between 'in the second one'").await;
    shell.run(incremental).await;
    shell.run(verify).await;
    shell.paste(blocks::PROVE).await;
    shell.line("kontiki put drill/late 'in none'").await;
    end_all(&mut shell).await;

    let said =
        shell.paste_with(blocks::POINT_IN_TIME, &[("1 day ago", "2099-01-05T14:30:00Z")]).await;
    assert!(
        said.lines()
            .any(|line| line.contains("the newest backup") && line.contains("/backups/0230")),
        "{said}"
    );
    shell.line("rm -r ./var/lib").await;

    shell.paste(blocks::RESTORE).await;
    shell.until("kontiki get drill/between", &[&["in the second one"]]).await;
    let (code, said) = shell.try_line("kontiki get drill/late").await;
    assert_eq!(code, 1, "it was written after the backup: {said}");
    let said = shell.paste(blocks::REHEARSE).await;
    assert!(said.contains("drill/between") && !said.contains("drill/late"), "{said}");
    shell.nothing_is_lost().await;
}

/// Pastes a block on one of three machines, each of which has its own settings file.
pub(super) async fn paste_on(shell: &mut Shell, id: u64, block: Block) {
    let file = format!("./{id}.toml");
    shell.paste_with(block, &[("/etc/kontiki/server.toml", file.as_str())]).await;
}

/// Returns a shell with five machines. The first three run a cluster with the settings of the page,
/// which holds a key.
pub(super) async fn three_members() -> Option<Shell> {
    let mut shell = Shell::open().await?;
    shell.add_hosts(5).await;
    shell.export_a_secret().await;
    // The first machine uses the data directory from the page.
    for (id, disk) in
        [(1, "/var/lib/kontiki"), (2, "/var/lib/kontiki-2"), (3, "/var/lib/kontiki-3")]
    {
        let node_id = format!("node_id = {id}");
        let listen = format!("listen = \"10.0.0.{id}");
        let own = [
            ("node_id = 2", node_id.as_str()),
            ("listen = \"10.0.0.2", listen.as_str()),
            ("/var/lib/kontiki", disk),
        ];
        shell.save(blocks::LOST_DISKS_SETTINGS, &own, &format!("{id}.toml"));
        paste_on(&mut shell, id, blocks::LOST_DISKS_START).await;
    }
    shell.line("export KONTIKI_ENDPOINTS=10.0.0.1:7601").await;
    shell.write_a_key().await;
    Some(shell)
}

#[tokio::test]
async fn three_disks_are_lost() {
    let Some(mut shell) = three_members().await else { return };
    shell.paste(blocks::BACK_UP).await;
    end_all(&mut shell).await;
    shell.line("rm -r ./var/lib").await;

    paste_on(&mut shell, 1, blocks::LOST_DISKS_RESTORE).await;
    shell.until("kontiki get drill/before", &[&["still here"]]).await;
    for id in [2, 3] {
        paste_on(&mut shell, id, blocks::LOST_DISKS_START).await;
    }
    shell.paste(blocks::LOST_DISKS_WAIT).await;
    let nodes: [&[&str]; 3] = [
        &["n1", "10.0.0.1", "active"],
        &["n2", "10.0.0.2", "active"],
        &["n3", "10.0.0.3", "active"],
    ];
    shell.until("kontiki node list", &nodes).await;
    // Kill the first node, to check that the other two have all the data.
    shell
        .line(
            "kill -KILL $(pgrep -f 'kontiki server --config ./1.toml'); export \
             KONTIKI_ENDPOINTS=10.0.0.2:7601",
        )
        .await;
    shell.nothing_is_lost().await;
}

#[tokio::test]
async fn a_majority_is_lost_for_good() {
    let Some(mut shell) = Shell::open().await else { return };
    let second = shell.folder().join("var/lib/kontiki-2");
    let third = shell.folder().join("mnt/disk-of-3");
    let second = second.to_string_lossy().into_owned();
    let third = third.to_string_lossy().into_owned();
    shell.line("mkdir -p ./var/lib ./mnt").await;
    hosts(&mut shell, &["./h1", &second, &third, "./h4", "./h5"]).await;
    end_all(&mut shell).await;
    shell.line("rm -rf ./h1 ./h4 ./h5").await;
    shell.paste(blocks::RECOVER).await;
    shell.nothing_is_lost().await;
}

#[tokio::test]
async fn the_only_copy_is_damaged() {
    let Some(mut shell) = Shell::open().await else { return };
    shell.line("kontiki server --data ./old &").await;
    shell.write_a_key().await;
    shell
        .line(
            "head -c 150000 /dev/urandom | base64 -w 1000 | sed \
             's/.*/{\"key\":\"k&\",\"value\":\"v\"}/' | kontiki import -",
        )
        .await;
    shell.line("kill -TERM $(pgrep -f 'kontiki server ')").await;
    shell.until("! pgrep -f 'kontiki server '", &[]).await;
    shell
        .line("printf bad | dd of=$(ls -S old/data/*.sst | head -1) bs=1 seek=100000 conv=notrunc")
        .await;
    shell.paste(blocks::ONLY_COPY).await;
    shell.nothing_is_lost().await;
}
