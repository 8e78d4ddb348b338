//! Tests importing files as other systems save them, and imports for which no checkpoint can be stored.

use std::process::Stdio;

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;

use crate::Server;

const ROWS: &str = "{\"key\":\"a\",\"value\":\"å\"}\n{\"key\":\"b\",\"value\":\"2\"}";

#[tokio::test(flavor = "multi_thread")]
async fn rows_come_from_every_form_of_text_and_from_pipes() {
    let server = Server::start(&[], &[], Stdio::inherit()).await;
    let folder = tempfile::tempdir().expect("a folder");
    let marked = format!("\u{feff}{ROWS}").replace('\n', "\r\n");
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let forms = [("plain", ROWS.as_bytes().to_vec()), ("marked", marked.into_bytes()), ("utf16", utf16), ("pipe", ROWS.into())];
    for (name, bytes) in forms {
        let path = folder.path().join(name);
        if name == "pipe" {
            mkfifo(&path, Mode::S_IRWXU).expect("a pipe with a name");
        }
        // Write on another thread, because a write to a named pipe blocks until the pipe has a reader.
        let to = path.clone();
        let writing = tokio::task::spawn_blocking(move || std::fs::write(to, bytes));
        let writing = if name == "pipe" { Some(writing) } else { writing.await.map(|_| None).expect("written") };
        assert!(server.ok(&["import", &path.to_string_lossy()]).await.starts_with("imported 2 rows"), "{name}");
        if let Some(writing) = writing {
            writing.await.expect("no panic").expect("written");
        }
        assert_eq!(server.ok(&["get", "a"]).await, "å\n", "{name}");
        assert_eq!(server.ok(&["delete", "--range", "a", "c"]).await, "deleted 2 keys\n", "{name}");
    }
    assert_eq!(std::fs::read_dir(folder.path()).expect("listed").count(), 4, "no checkpoint is left");
    assert!(server.stop().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_goes_on_where_no_checkpoint_can_be_written() {
    let server = Server::start(&[], &[], Stdio::inherit()).await;
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("rows.jsonl").to_string_lossy().into_owned();
    let import = ["import", &path, "--state", "/proc/none/state"];
    std::fs::write(&path, format!("{ROWS}\nnonsense\n")).expect("written");
    let (code, _, err) = server.run(&import).await;
    let words = ["writing the checkpoint /proc/none/state failed", "line 3 of", "2 rows put; use --state FILE"];
    assert!(code == Some(2) && words.iter().all(|word| err.contains(word)), "{err}");
    std::fs::write(&path, ROWS).expect("written");
    assert!(server.ok(&import).await.starts_with("imported 2 rows"));
    assert!(server.stop().await.success());
}
