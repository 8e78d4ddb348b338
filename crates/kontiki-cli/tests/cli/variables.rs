//! Tests that harmless empty variables count as unset, and that whitespace and quotes around a
//! value are ignored.

use std::process::Stdio;

use nix::sys::signal::Signal;

use crate::{DEADLINE, Server, command, run};

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_variable_is_refused_or_counts_as_unset() {
    let (_, help, _) = run(&mut command(&["server", "--help"])).await;
    // The help is wrapped to the terminal's width, so a name may be on the next line.
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    let names = help.split("[env: ").skip(1).filter_map(|rest| rest.split([']', '=']).next());
    let refused = "CONFIG SECRET_FILE TLS_CERT TLS_KEY TLS_CA JOIN MEMBERS CLUSTER_NAME LEVEL_MAX \
                   RETENTION RULES_MAX_AGE LEAVE_TIMEOUT BACKUP_TO NAMESPACE ENDPOINTS";
    let is_refused = |name: &str| refused.split(' ').any(|one| name == format!("KONTIKI_{one}"));
    let empty: Vec<_> = names.filter(|name| !is_refused(name)).map(|name| (name, "")).collect();
    assert!(empty.len() > 15 && empty.contains(&("KONTIKI_HTTP", "")), "{empty:?}");
    let server = Server::start(&["--zone=", "--advertise", ""], &empty, Stdio::inherit()).await;
    let (code, _, err) = run(server.command(&["put", "a", "1"]).envs(empty)).await;
    assert_eq!(code, Some(0), "{err}");

    let (code, _, err) =
        run(server.command(&["delete", "--all"]).env("KONTIKI_NAMESPACE", "")).await;
    assert!(code == Some(2) && err.contains("KONTIKI_NAMESPACE is empty"), "{err}");
    assert_eq!(server.ok(&["get", "a"]).await, "1\n");
    assert!(server.stop().await.success());
}

#[tokio::test]
async fn a_backup_takes_no_namespace_from_the_environment() {
    let mut backup = command(&["backup", "--to", "b"]);
    let (code, _, err) = run(backup.env("KONTIKI_NAMESPACE", "orders")).await;
    assert!(code == Some(2) && err.contains("`-n orders`"), "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_variable_of_the_debian_package_yields_to_a_secret_for_good() {
    let was_open = ("KONTIKI_WAS_OPEN", "1");
    let folder = tempfile::tempdir().expect("a folder");
    let data = folder.path().join("data");
    let mut server = Server::start_in(folder, &[], &[was_open], Stdio::inherit()).await;
    server.process.signal(Signal::SIGTERM).expect("its own child");
    server.process.ended(DEADLINE).await.expect("it ends in time");

    let secret = "7".repeat(64);
    let variables = [was_open, ("KONTIKI_SECRET", &secret)];
    let mut server = Server::start_in(server._folder, &[], &variables, Stdio::inherit()).await;
    assert_eq!(server.run(&["get", "a"]).await.0, Some(6));
    server.process.signal(Signal::SIGTERM).expect("its own child");
    server.process.ended(DEADLINE).await.expect("it ends in time");

    let mut again = command(&["server", "--listen", &server.addr, "--data"]);
    let (code, _, err) = run(again.arg(&data).envs([was_open])).await;
    assert!(code == Some(2) && err.contains("was closed by a secret"), "{err}");
    let mut recover = command(&["recover", "--force", "--from", "data", "--to", "new"]);
    let (code, out, err) = run(recover.current_dir(server._folder.path())).await;
    assert!(code == Some(0) && out.contains("# closed"), "{out}{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn quotes_and_spaces_that_no_shell_has_removed_are_no_part_of_a_value() {
    let variables = [
        ("KONTIKI_PARTITIONS", "\"4\""),
        ("KONTIKI_REPLICAS", " 1 "),
        ("KONTIKI_LOG", "'info'"),
        ("KONTIKI_LOG_FORMAT", "\"json\""),
    ];
    let server = Server::start(&[], &variables, Stdio::inherit()).await;
    let (_, out, err) = run(server
        .command(&["partitions"])
        .env("KONTIKI_OUTPUT", "\"JSON\"")
        .env("KONTIKI_TIMEOUT", " 20s"))
    .await;
    let partitions: serde_json::Value =
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{error}: {out}{err}"));
    assert_eq!(partitions["partitions"].as_array().map(Vec::len), Some(5), "4 and the system's");
    assert!(server.stop().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_runs_with_a_longer_heartbeat_and_refuses_one_out_of_range() {
    let folder = tempfile::tempdir().expect("a folder");
    let data = folder.path().join("data");
    let path = folder.path().join("log");
    let mut refused =
        command(&["server", "--heartbeat", "2s", "--listen", "127.0.0.1:0", "--data"]);
    let (code, _, err) = run(refused.arg(&data)).await;
    assert!(
        code == Some(2)
            && err.contains("--heartbeat is `2s`: give a time from 100ms to 300ms")
            && !data.exists(),
        "{err}"
    );

    let log = std::fs::File::create(&path).expect("created");
    let server =
        Server::start(&[], &[("KONTIKI_HEARTBEAT", "200ms"), ("KONTIKI_LOG", "info")], log.into())
            .await;
    server.ok(&["put", "a", "1"]).await;
    assert!(server.stop().await.success());
    let log = std::fs::read_to_string(&path).expect("read");
    assert!(
        log.contains("the heartbeat interval is 200 ms, and the election timeout 700 to 1200 ms"),
        "{log}"
    );
}

#[tokio::test]
async fn a_log_level_shows_the_routine_of_openraft_only_on_request() {
    for (filter, shows) in [("info", false), ("info,openraft=info", true)] {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let server =
            Server::start(&[], &[("KONTIKI_LOG", filter)], file.reopen().expect("it opens").into())
                .await;
        assert!(server.stop().await.success());

        let log = std::fs::read_to_string(file.path()).expect("it is text");
        assert_eq!(
            log.lines().any(|line| line.contains("INFO") && line.contains(" openraft::")),
            shows,
            "{filter}: {log}"
        );
    }
}

#[tokio::test]
async fn a_mistake_in_a_variable_names_it() {
    let (code, _, err) =
        run(command(&["server", "--data", "d"]).env("KONTIKI_DEAD_AFTER", "soon")).await;
    assert!(code == Some(2) && err.contains("the variable KONTIKI_DEAD_AFTER is `soon`"), "{err}");
    let (code, _, err) = run(command(&["status"]).env("KONTIKI_OUTPUT", "yaml")).await;
    assert!(code == Some(2) && err.contains("that of the variable KONTIKI_OUTPUT"), "{err}");
    let (code, _, err) = run(command(&["get"]).env("KONTIKI_OUTPUT", "json")).await;
    let error: serde_json::Value = serde_json::from_str(&err).expect("a mistake as JSON");
    assert_eq!((code, &error["error"]["exit_code"]), (Some(2), &serde_json::json!(2)));
}
