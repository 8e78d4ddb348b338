//! A server that temporarily cannot write its RocksDB table (SST) files recovers by itself and
//! loses no data.
#![allow(clippy::disallowed_methods, reason = "a test: it starts a server and waits for it")]

use std::time::Duration;

use kontiki_chaos::preload::{self, Suffering, Told};
use kontiki_client::Client;
use kontiki_launcher::{ensure, eventually};
use kontiki_tests::processes::Server;

const VALUE_BYTES: usize = 1024 * 1024;
/// More values than the server ever holds in memory.
const VALUES_MAX: u64 = 1000;

fn key(at: u64) -> String {
    format!("key/{at:04}")
}

/// Makes writes or syncs fail for table files only, and checks that the server recovers.
async fn fails_and_goes_on(ill: Suffering) {
    let folder = tempfile::tempdir().expect("a folder");
    let told = Told::create(folder.path().join("told")).expect("written");
    let mut server = Server::alone(folder.path());
    let library = preload::install(folder.path()).expect("written");
    server.set_env("LD_PRELOAD", &library.to_string_lossy());
    server.set_env(preload::VARIABLE, &told.path().to_string_lossy());
    server.set_env(preload::FILES, ".sst");
    server.start();
    server.ready().await.unwrap_or_else(|why| panic!("{why}"));
    let client = Client::connect([server.addr()])
        .await
        .expect("it answers")
        .with_timeout(Duration::from_secs(2));

    told.tell(&ill).expect("written");
    let mut written = 0;
    while client.put(key(written), vec![written as u8; VALUE_BYTES]).await.is_ok() {
        written += 1;
        assert!(written < VALUES_MAX, "the disk fails, and nothing comes of it");
    }
    let unready = || async {
        ensure(server.http_get("/readyz").await.expect("it lives").0 == 503, "it takes no writes")
    };
    eventually("it says that it is not ready", unready).await;
    let (code, body) = server.http_get("/livez").await.expect("it lives");
    assert_eq!(code, 200, "{body}");

    told.tell(&Suffering::default()).expect("written");
    eventually("the server works again", || client.put("after", "it works again")).await;
    server.ready().await.unwrap_or_else(|why| panic!("{why}"));
    for at in 0..written {
        let row = client
            .get(key(at))
            .await
            .expect("got")
            .unwrap_or_else(|| panic!("{} was acknowledged, and is gone", key(at)));
        assert!(
            row.value.len() == VALUE_BYTES && row.value.iter().all(|byte| *byte == at as u8),
            "{} is another one",
            key(at)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_that_could_not_be_written_for_a_moment() {
    fails_and_goes_on(Suffering { write_errno: i64::from(libc::EIO), ..Suffering::default() })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_that_could_not_be_synced_for_a_moment() {
    fails_and_goes_on(Suffering { sync_errno: i64::from(libc::EIO), ..Suffering::default() }).await;
}
