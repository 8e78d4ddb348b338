//! Tests a real server under transient machine problems. The server survives them, resumes by
//! itself, and keeps every acknowledged write.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: it starts servers and looks at their files"
)]

mod busy;
mod descriptors;
mod full;

use std::time::Duration;

use kontiki_client::Client;
use kontiki_tests::processes::{DEADLINE, Server};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

const VALUE_BYTES: usize = 1024 * 1024;
/// More values than the server ever holds in memory.
const VALUES_MAX: u64 = 1000;

/// A single server, and the number of writes that it has acknowledged.
struct Alone {
    server: Server,
    client: Client,
    written: u64,
    _folder: TempDir,
}

fn key(at: u64) -> String {
    format!("key/{at:04}")
}

/// Returns an incompressible value.
fn value(at: u64) -> Vec<u8> {
    let mut state = (at + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    (0..VALUE_BYTES / 8).flat_map(|_| next()).collect()
}

impl Alone {
    async fn start(folder: TempDir, mut server: Server) -> Self {
        server.start();
        server.ready().await.unwrap_or_else(|why| panic!("{why}"));
        let client = Client::connect([server.addr()])
            .await
            .expect("it answers")
            .with_timeout(Duration::from_secs(2));
        Self { server, client, written: 0, _folder: folder }
    }

    /// Writes until the server rejects a write.
    async fn write_until_refused(&mut self) {
        while self.client.put(key(self.written), value(self.written)).await.is_ok() {
            self.written += 1;
            assert!(self.written < VALUES_MAX, "nothing comes of its trouble");
        }
    }

    /// Checks that the server is live but reports that it is not ready.
    async fn says_so(&self) {
        let until = Instant::now() + DEADLINE;
        while self.server.http_get("/readyz").await.expect("it lives").0 != 503 {
            assert!(Instant::now() < until, "it takes no writes, and says that it is ready");
            sleep(Duration::from_millis(20)).await;
        }
        let (code, body) = self.server.http_get("/livez").await.expect("it lives");
        assert_eq!(code, 200, "{body}");
    }

    /// Checks that the same process accepts writes again after the problem has passed, and has lost
    /// nothing.
    async fn goes_on(&mut self) {
        let until = Instant::now() + DEADLINE;
        while let Err(error) = self.client.put("after", "it works again").await {
            assert!(
                Instant::now() < until,
                "its trouble has passed, and it takes no writes: {error}"
            );
            sleep(Duration::from_millis(100)).await;
        }
        self.server.ready().await.unwrap_or_else(|why| panic!("{why}"));
        for at in 0..self.written {
            let row = self.client.get(key(at)).await.expect("got");
            assert!(
                row.is_some_and(|row| row.value == value(at)),
                "{} was acknowledged, and is not there",
                key(at)
            );
        }
    }
}
