//! Uses volume snapshots that were taken at different times, while their nodes were running.

use super::backup::{end_all, paste_on, three_members};
use super::blocks;
use super::shell::Shell;

/// Copies a directory while its node is paused, as a volume snapshot does.
async fn take_snapshot(shell: &mut Shell, id: u64, data: &str) {
    shell
        .line(&format!("pid=$(pgrep -f 'kontiki server --config ./{id}.toml'); kill -STOP $pid"))
        .await;
    shell.until("! grep -h '^State' /proc/$pid/task/*/status | grep -v stopped", &[]).await;
    shell.line(&format!("mkdir -p mnt && cp -a {data} mnt/snapshot-{id} && kill -CONT $pid")).await;
}

#[tokio::test]
async fn they_are_cloned_beside_the_cluster_and_restored_in_its_place() {
    let Some(mut shell) = three_members().await else { return };
    shell.until("kontiki node can-stop 1", &[]).await;
    take_snapshot(&mut shell, 1, "var/lib/kontiki").await;
    shell.until("kontiki put drill/between 'in two snapshots'", &[]).await;
    take_snapshot(&mut shell, 2, "var/lib/kontiki-2").await;
    take_snapshot(&mut shell, 3, "var/lib/kontiki-3").await;
    shell.until("kontiki put drill/late 'in none'", &[]).await;

    shell.paste(blocks::CLONE_SNAPSHOTS).await;
    shell.paste_with(blocks::CLONE_JOIN, &[("/var/lib/staging", "/var/lib/staging-2")]).await;
    let staging = "kontiki --endpoints 10.0.0.5:7601";
    shell.until(&format!("{staging} get drill/between"), &[&["in two snapshots"]]).await;
    shell.line(&format!("{staging} delete --all")).await;
    shell.until("kontiki get drill/between", &[&["in two snapshots"]]).await;

    end_all(&mut shell).await;
    shell.line("mv var/lib aside").await;
    paste_on(&mut shell, 1, blocks::RESTORE_SNAPSHOTS).await;
    shell.until("kontiki get drill/between", &[&["in two snapshots"]]).await;
    for id in [2, 3] {
        paste_on(&mut shell, id, blocks::LOST_DISKS_START).await;
    }
    shell.paste(blocks::LOST_DISKS_WAIT).await;
    let (code, said) = shell.try_line("kontiki get drill/late").await;
    assert_eq!(code, 1, "it was written after the snapshots: {said}");
    shell.nothing_is_lost().await;
}
