//! Pastes the commands of docs/operations.md, docs/backup.md and README.md into a shell, so that a mistake in a document is
//! found here and not by an operator who has lost a disk.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test that reads documents and starts a shell")]

mod document;
mod shell;

use document::Document;
use shell::Shell;

const OPERATIONS: &str = "docs/operations.md";
const BACKUP: &str = "docs/backup.md";
const GROW: &str = "Start with one node and add others";
const REMOVE: &str = "Remove a node";
const RESTART: &str = "Restart a node";

impl Shell {
    /// Pastes all commands under a heading of a document, at once.
    async fn drill(&mut self, document: &str, heading: &str) -> Vec<String> {
        let commands = Document::read(document).commands(heading, self.folder());
        self.line(&commands.join("\n")).await;
        commands
    }

    /// Runs the commands under a heading of docs/operations.md, and repeats the last one until its output matches `lines`.
    async fn drill_says(&mut self, heading: &str, lines: &[&[&str]]) {
        let commands = self.drill(OPERATIONS, heading).await;
        self.until(commands.last().expect("not empty"), lines).await;
    }

    /// Returns a shell in which the documented commands have grown a cluster to three nodes. It holds a key that must survive.
    async fn grown() -> Option<Self> {
        let mut shell = Self::open().await?;
        shell.drill_says(GROW, &[&["n1", "active"], &["n2", "7602", "active"], &["n3", "7603", "active"]]).await;
        // Wait until every partition has three replicas, and the ids of all data directories are registered.
        for (what, times) in [("\"replicas\":2", "3"), ("\"store\":\"", "3")] {
            shell.until(&format!("kontiki -o json node list | grep -o '{what}' | wc -l"), &[&[times]]).await;
        }
        shell.until("! kontiki partitions | grep -E 'joining|leaving'", &[]).await;
        shell.line("kontiki put drill/before 'still here'").await;
        Some(shell)
    }

    async fn nothing_is_lost(&mut self) {
        self.until("kontiki get drill/before", &[&["still here"]]).await;
        self.line("kontiki put drill/after 'it takes writes'").await;
    }
}

#[tokio::test]
async fn a_node_is_removed_and_readmitted() {
    let Some(mut shell) = Shell::grown().await else { return };
    shell.drill(OPERATIONS, REMOVE).await;
    shell.until("kontiki node list", &[&["n3", "gone"], &["n4", "7604", "active"]]).await;
    shell.until("! pgrep -f 'kontiki server --data ./n3 '", &[]).await;
    shell.nothing_is_lost().await;
    shell.drill_says("Readmit a node", &[&["n3", "gone"], &["n5", "7603", "active"]]).await;
    shell.nothing_is_lost().await;
}

#[tokio::test]
async fn the_number_of_replicas_is_changed() {
    let Some(mut shell) = Shell::grown().await else { return };
    let commands = Document::read(OPERATIONS).commands("Change the number of replicas", shell.folder());
    let said = shell.line(&commands.join("\n")).await;
    for promised in ["the cluster has 1 replica", "orders has 3 replicas", "the cluster has 3 replicas", "3 (inherited)"] {
        assert!(said.contains(promised), "`{promised}` is missing:\n{said}");
    }
    shell.nothing_is_lost().await;
}

#[tokio::test]
async fn a_node_is_restarted_and_then_given_up() {
    let Some(mut shell) = Shell::grown().await else { return };
    shell.line("kontiki node can-stop 2 --wait").await;
    shell.drill(OPERATIONS, RESTART).await;
    shell.until("! pgrep -f 'kontiki server --data ./n2 '", &[]).await;
    shell.nothing_is_lost().await;
    // Restart the node with its original command.
    let grow = Document::read(OPERATIONS).commands(GROW, shell.folder());
    shell.line(grow.iter().find(|line| line.contains("./n2 ")).expect("it is started there")).await;
    shell.until("kontiki status", &[&["n2", "ready"]]).await;
    // Add a node that can take over the second node's replicas. This time the second node does not come back.
    let remove = Document::read(OPERATIONS).commands(REMOVE, shell.folder());
    shell.line(&remove[0]).await;
    shell.drill(OPERATIONS, RESTART).await;
    shell.until("! pgrep -f 'kontiki server --data ./n2 '", &[]).await;
    shell.drill(OPERATIONS, "Replace a dead node").await;
    shell.until("kontiki node list", &[&["n2", "gone"], &["n4", "active"]]).await;
    shell.nothing_is_lost().await;
}

#[tokio::test]
async fn partitions_are_cut_and_merged() {
    let Some(mut shell) = Shell::grown().await else { return };
    shell.drill_says("Split and merge by hand", &[&["-inf .. \"import/\""], &["\"import/\" .. +inf", "ms/s"]]).await;
    shell.until("kontiki partition settings", &[&["split-size", "1.0 GiB"]]).await;
    shell.until("kontiki get import/zebra", &[&["striped"]]).await;
    shell.nothing_is_lost().await;
}

#[tokio::test]
async fn a_disk_is_lost() {
    let Some(mut shell) = Shell::grown().await else { return };
    shell.drill_says("Replace a lost disk", &[&["n3", "gone"], &["n4", "7603", "active"]]).await;
    shell.nothing_is_lost().await;
}

#[tokio::test]
async fn a_node_moves_to_another_address() {
    let Some(mut shell) = Shell::grown().await else { return };
    shell.drill_says("Move a node to another address", &[&["n2", "127.0.0.1:7612", "active"]]).await;
    shell.until("kontiki status", &[&["n2", "127.0.0.1:7612", "ready"]]).await;
    shell.nothing_is_lost().await;
}

#[tokio::test]
async fn a_closed_cluster_gets_a_user_that_only_reads() {
    let Some(mut shell) = Shell::open().await else { return };
    let commands = Document::read(OPERATIONS).commands("Start a closed cluster with a read-only user", shell.folder());
    let said = shell.try_line(&commands.join("\n")).await.1;
    for promised in commands.iter().filter_map(|command| Some(command.split_once(" # ")?.1)) {
        assert!(said.lines().any(|line| line.starts_with(promised)), "`{promised}` is missing:\n{said}");
    }
    shell.until("kontiki --secret-file secret access", &[&["n1", "closed"], &["n2", "closed"], &["n3", "closed"]]).await;
}

/// Starts cluster members on the hosts that the backup page uses, each with its data directory.
async fn hosts(shell: &mut Shell, data: &[&str]) {
    let members: Vec<String> = (1..=data.len()).map(|id| format!("{id}=10.0.0.{id}:7601")).collect();
    let replicas = data.len();
    for (id, data) in (1..).zip(data) {
        shell.line(&format!("ip address add 10.0.0.{id}/32 dev lo")).await;
        let line = format!(
            "kontiki server --data {data} --node-id {id} --listen 10.0.0.{id}:7601 --members {} --replicas {replicas} &",
            members.join(",")
        );
        // A member does not serve on its own, so do not wait for it.
        assert_eq!(shell.try_line(&line).await.0, 0);
    }
    shell.line("export KONTIKI_ENDPOINTS=10.0.0.1:7601").await;
    shell.until("kontiki status", &[]).await;
    shell.line("kontiki put drill/before 'still here'").await;
}

/// Kills all servers in the shell.
async fn end_all(shell: &mut Shell) {
    shell.line("kill -KILL $(pgrep -f 'kontiki server ')").await;
    shell.until("! pgrep -f 'kontiki server '", &[]).await;
}

#[tokio::test]
async fn a_backup_is_made_and_restored() {
    let Some(mut shell) = Shell::open().await else { return };
    hosts(&mut shell, &["./h1", "./h2", "./h3"]).await;
    let commands = Document::read(BACKUP).commands("Back up", shell.folder());
    assert_eq!(commands.len(), 3, "a full one, an incremental one, a look at it: {commands:?}");
    shell.line(&commands[0]).await;
    shell.line("kontiki put drill/between 'in the second one'").await;
    shell.line(&commands[1]).await;
    shell.line(&commands[2]).await;
    shell.line("kontiki put drill/late 'in none'").await;
    end_all(&mut shell).await;
    shell.drill(BACKUP, "Restore").await;
    shell.until("kontiki get drill/between", &[&["in the second one"]]).await;
    let (code, said) = shell.try_line("kontiki get drill/late").await;
    assert_eq!(code, 1, "it was written after the backup: {said}");
    let rehearsal = Document::read(BACKUP).commands("Rehearse a restore", shell.folder());
    let said = shell.line(&rehearsal.join("\n")).await;
    assert!(said.contains("drill/between") && !said.contains("drill/late"), "{said}");
    shell.nothing_is_lost().await;
}

#[tokio::test]
async fn three_disks_are_lost() {
    const HEADING: &str = "Replace three lost disks";
    let Some(mut shell) = Shell::open().await else { return };
    let (page, folder) = (Document::read(BACKUP), shell.folder().to_owned());
    let commands = page.commands(HEADING, &folder);
    let [restore, first, others, wait] = &commands[..] else { panic!("other commands: {commands:?}") };
    // Each machine has its own settings file and disk. The first machine uses the paths from the document.
    let disk = |id| format!("{}/var/lib/kontiki{}", folder.display(), if id == 1 { String::new() } else { format!("-{id}") });
    let on = |id, line: &str| line.replace("/etc/kontiki/server.toml", &format!("./{id}.toml"));
    for id in 1..=3 {
        let settings = page.settings(HEADING).replace("node_id = 2", &format!("node_id = {id}"));
        let settings = settings.replace("\"10.0.0.2:", &format!("\"10.0.0.{id}:")).replace("/var/lib/kontiki", &disk(id));
        std::fs::write(folder.join(format!("{id}.toml")), settings).expect("written");
        shell.line(&format!("ip address add 10.0.0.{id}/32 dev lo")).await;
        assert_eq!(shell.try_line(&on(id, others)).await.0, 0);
    }
    shell.line("export KONTIKI_ENDPOINTS=10.0.0.1:7601").await;
    shell.until("kontiki put drill/before 'still here'", &[]).await;
    shell.drill(BACKUP, "Back up").await;
    end_all(&mut shell).await;
    shell.line("rm -r ./var/lib").await;

    shell.line(restore).await;
    assert_eq!(shell.try_line(&on(1, first)).await.0, 0);
    shell.until("kontiki get drill/before", &[&["still here"]]).await;
    for id in [2, 3] {
        assert_eq!(shell.try_line(&on(id, others)).await.0, 0);
    }
    shell.line(wait).await;
    let nodes: [&[&str]; 3] = [&["n1", "10.0.0.1", "active"], &["n2", "10.0.0.2", "active"], &["n3", "10.0.0.3", "active"]];
    shell.until("kontiki node list", &nodes).await;
    // The other two nodes must have all the data, so kill the first.
    shell.line("kill -KILL $(pgrep -f 'kontiki server --config ./1.toml'); export KONTIKI_ENDPOINTS=10.0.0.2:7601").await;
    shell.nothing_is_lost().await;
}

#[tokio::test]
async fn a_majority_is_lost_for_good() {
    let Some(mut shell) = Shell::open().await else { return };
    let (second, third) = (shell.folder().join("var/lib/kontiki-2"), shell.folder().join("mnt/disk-of-3"));
    let (second, third) = (second.to_string_lossy().into_owned(), third.to_string_lossy().into_owned());
    shell.line("mkdir -p ./var/lib ./mnt").await;
    hosts(&mut shell, &["./h1", &second, &third, "./h4", "./h5"]).await;
    end_all(&mut shell).await;
    shell.line("rm -rf ./h1 ./h4 ./h5").await;
    shell.drill(BACKUP, "Recover from a lost majority").await;
    shell.nothing_is_lost().await;
}

/// Removes the digits from a line, because write versions differ from run to run.
fn without_numbers(line: &str) -> String {
    line.chars().filter(|c| !c.is_ascii_digit()).collect()
}

#[tokio::test]
async fn the_readme_starts_a_store_and_shows_what_it_prints() {
    let Some(mut shell) = Shell::open().await else { return };
    let mut shown = 0;
    for command in Document::read("README.md").commands("Start, put, get", shell.folder()) {
        let printed = shell.line(&command).await;
        let Some((_, promised)) = command.split_once(" # ") else { continue };
        // The server prints its log into the same terminal.
        let is_printed = printed.lines().any(|line| without_numbers(line) == without_numbers(promised));
        assert!(is_printed, "`{command}` prints:\n{printed}");
        shown += 1;
    }
    assert!(shown >= 2, "a put and a get show what they print");
}
