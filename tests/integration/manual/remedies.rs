//! Runs the commands that problems and other commands print.

use super::backup::{end_all, paste_on, three_members};
use super::blocks;
use super::shell::Shell;

/// Waits until `doctor` lists a problem, and returns the commands in its remedy.
async fn commands_for(shell: &mut Shell, code: &str) -> Vec<String> {
    shell.until(&format!("kontiki doctor | grep -A1 ' {code}:' > remedy"), &[]).await;
    let remedy = shell.line("grep 'what to do' remedy").await;
    remedy.split('`').filter(|text| text.starts_with("kontiki ")).map(str::to_owned).collect()
}

#[tokio::test]
async fn one_node_of_three_becomes_a_cluster_with_the_same_numbered_list() {
    let Some(mut shell) = three_members().await else { return };
    shell.until("kontiki node can-stop 1", &[]).await;
    shell.line("kontiki check").await;
    end_all(&mut shell).await;

    // All machines start without their volumes, and create a second cluster. Only one of the
    // volumes is found again.
    shell.line("mv var/lib/kontiki-2 found && rm -r var/lib").await;
    for id in 1..=3 {
        paste_on(&mut shell, id, blocks::LOST_DISKS_START).await;
    }
    shell.until("kontiki node can-stop 2", &[]).await;
    end_all(&mut shell).await;
    shell.line("rm -r var/lib/kontiki-2 && mv found var/lib/kontiki-2").await;
    for id in 1..=3 {
        paste_on(&mut shell, id, blocks::LOST_DISKS_START).await;
    }
    shell.line("export KONTIKI_ENDPOINTS=10.0.0.2:7601").await;
    shell
        .until(
            "kontiki doctor | grep -A1 ' two-clusters:'",
            &[&["what to do", "lists no-majority"]],
        )
        .await;

    let commands = commands_for(&mut shell, "no-majority").await;
    let [recover] = &commands[..] else { panic!("other commands: {commands:?}") };
    assert_eq!(
        commands_for(&mut shell, "node-down").await,
        [""; 0],
        "no node can be removed without a majority"
    );

    end_all(&mut shell).await;
    shell.line("mv var/lib/kontiki-2 survivor && rm -r var/lib").await;
    let said = shell
        .line(&recover.replace("NEW_DIR", "var/lib/kontiki-2").replace("DIR", "survivor"))
        .await;
    let start = said
        .lines()
        .find_map(|line| line.strip_prefix("start it: "))
        .expect("it says how to start it");
    let (start, _) = start.split_once("# closed").expect("it asks for the secret");
    shell.line(&format!("{start} --listen 10.0.0.2:7601 &")).await;
    for id in [1, 3] {
        paste_on(&mut shell, id, blocks::LOST_DISKS_START).await;
    }
    shell.until("kontiki node can-stop 1", &[]).await;

    // Every machine can go back to its usual command.
    end_all(&mut shell).await;
    for id in 1..=3 {
        paste_on(&mut shell, id, blocks::LOST_DISKS_START).await;
    }
    shell.nothing_is_lost().await;
    shell.until("kontiki doctor", &[&["no problems"]]).await;
}

#[tokio::test]
async fn a_namespace_with_more_replicas_than_nodes_gets_its_own_command() {
    let Some(mut shell) = three_members().await else { return };
    shell.until("kontiki namespace create orders", &[]).await;
    shell.until("kontiki replicas set 5 -n orders", &[]).await;

    let commands = commands_for(&mut shell, "too-few-replicas").await;
    assert_eq!(commands, ["kontiki replicas set 3 -n orders"]);
    shell.line(&commands[0]).await;
    shell.until("kontiki doctor", &[&["no problems"]]).await;
}
