//! Runs the Rust examples that need real files and ports. `tests/support/examples` extracts them from their pages.

use std::path::PathBuf;

use super::blocks;
use super::shell::Shell;

fn manual() -> PathBuf {
    kontiki_launcher::programs::built("examples/manual")
}

#[tokio::test]
async fn the_programs_with_an_embedded_node_run() {
    let Some(mut shell) = Shell::open().await else { return };
    shell.add_hosts(3).await;
    let said = shell.line(&format!("'{}'", manual().display())).await;
    for promised in ["1 users", "None\nSome(\"https://example.com\")", "ms old"] {
        assert!(said.contains(promised), "`{promised}` is missing:\n{said}");
    }
}

/// Waits until a process of the tutorial's service is ready, which is when it opens its port.
async fn ready(shell: &mut Shell, id: u64) {
    shell.until(&format!("curl --silent 127.0.0.1:808{id}"), &[]).await;
}

#[tokio::test]
async fn the_service_of_the_tutorial_survives_the_loss_of_one_process() {
    let Some(mut shell) = Shell::open().await else { return };
    // The service is already compiled, so `cargo build` only has to put it in place.
    shell.line(&format!("cargo() {{ mkdir -p target/debug && ln -s '{}' target/debug/links; }}", manual().display())).await;
    shell.paste(blocks::LINKS_START).await;
    for id in 1..=3 {
        ready(&mut shell, id).await;
    }
    shell.paste(blocks::LINKS_CALL).await;
    shell.paste(blocks::LINKS_KILL_ONE).await;
    ready(&mut shell, 1).await;
    shell.paste(blocks::LINKS_KILL_TWO).await;
}
