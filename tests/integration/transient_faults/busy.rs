//! Health probes are still answered promptly during an import that saturates the disk. The import's
//! size can be set for measurements: `KONTIKI_TEST_IMPORT_MIB=1024 make test-all ARGS='--show
//! transient_faults::busy'`.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use kontiki_tests::processes::Server;
use kontiki_tests::program;
use tokio::time::{Instant, sleep};

use super::Alone;

const VARIABLE: &str = "KONTIKI_TEST_IMPORT_MIB";
const IMPORT_MIB: u64 = 256;
const LINE_BYTES: u64 = 8 * 1024;
const ASK_EVERY: Duration = Duration::from_millis(5);
/// The limit on the 99th percentile of the probes' latency.
const ANSWER_WITHIN: Duration = Duration::from_millis(100);

fn write_lines(path: &Path, mib: u64) {
    let mut file = BufWriter::new(File::create(path).expect("the file can be written"));
    let text: String = super::value(7).iter().map(|byte| char::from(b'a' + byte % 26)).collect();
    for at in 0..mib * 1024 * 1024 / LINE_BYTES {
        let from = usize::try_from(at * 97 % (text.len() as u64 - LINE_BYTES)).expect("small");
        let value = &text[from..from + LINE_BYTES as usize];
        writeln!(file, "{{\"key\":\"{:04x}/{at}\",\"value\":\"{value}\"}}", at * 7919 % 65521)
            .expect("the file can be written");
    }
    file.flush().expect("the file can be written");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn an_import_leaves_time_for_others() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("lines.jsonl");
    let mib =
        std::env::var(VARIABLE).map_or(IMPORT_MIB, |mib| mib.parse().expect("a number of MiB"));
    write_lines(&file, mib);

    let server = Server::alone(folder.path());
    let alone = Alone::start(folder, server).await;
    let args = [
        "--endpoints",
        alone.server.addr(),
        "import",
        "--concurrency",
        "32",
        &file.to_string_lossy(),
    ];
    let mut import = program::command(args)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the import starts");
    let mut answers = Vec::new();
    let begun = Instant::now();
    let status = loop {
        if let Some(status) = import.try_wait().expect("own children can be asked") {
            break status;
        }
        let asked = Instant::now();
        let (code, body) = alone.server.http_get("/livez").await.expect("it lives");
        assert_eq!(code, 200, "{body}");
        answers.push(asked.elapsed());
        sleep(ASK_EVERY).await;
    };
    assert!(status.success(), "{status}");

    answers.sort();
    let late = answers[answers.len() * 99 / 100];
    let last = answers[answers.len() - 1];
    println!(
        "{mib} MiB in {:?}: of {} probes, 99 % were answered within {late:?}, all within {last:?}",
        begun.elapsed(),
        answers.len()
    );
    assert!(late < ANSWER_WITHIN, "99 % were answered within {late:?}, the last after {last:?}");
}
