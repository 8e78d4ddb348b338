//! Starts servers with the settings files and options that the manual shows.

use super::blocks;
use super::shell::Shell;

#[tokio::test]
async fn a_node_joins_with_a_settings_file_and_the_console_connects_to_it() {
    let Some(mut shell) = Shell::open().await else { return };
    shell.add_hosts(3).await;
    shell.export_a_secret().await;
    shell.line("kontiki server --data ./first --listen 10.0.0.2:7601 &").await;
    shell.save(blocks::SETTINGS, &[], "server.toml");
    shell.try_line("kontiki server --config server.toml &").await;
    shell
        .until("kontiki --endpoints 10.0.0.1:7601 node list", &[&["n2", "10.0.0.1:7601", "active"]])
        .await;
    shell.paste(blocks::CONSOLE).await;
}

/// Shows only that the server accepts the settings, because neither S3 nor a collector is running.
#[tokio::test]
async fn a_node_serves_with_a_backup_schedule_and_traces() {
    let Some(mut shell) = Shell::open().await else { return };
    shell.save(blocks::SCHEDULE, &[], "server.toml");
    shell
        .line(
            "export AWS_ACCESS_KEY_ID=drill AWS_SECRET_ACCESS_KEY=drill \
             AWS_ENDPOINT_URL_S3=http://127.0.0.1:9000",
        )
        .await;
    shell.line("export KONTIKI_CONFIG=server.toml").await;
    shell.paste(blocks::TRACES).await;
    shell.line("unset KONTIKI_CONFIG").await;
    shell.write_a_key().await;
}
