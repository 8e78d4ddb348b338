//! What Kontiki's nodes count themselves. Counts depend far less on the noise of a machine than
//! rates do.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::usage::threads_ms;

/// The timeout of one request for the metrics.
const SCRAPE_WITHIN: Duration = Duration::from_secs(2);

/// The totals of all nodes. A total is missing if a node does not report it, as older versions do
/// for messages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counters {
    /// The fsyncs of the Raft logs.
    pub(super) fsyncs: Option<f64>,
    /// The messages that carried appends from leaders to followers.
    pub(super) append_messages: Option<f64>,
    /// The CPU time of RocksDB's compaction threads.
    pub(super) compaction_ms: Option<f64>,
}

impl Counters {
    pub(super) async fn read(cluster: &Cluster) -> Self {
        let Some(ports) = &cluster.http else { return Self::default() };
        let mut scrapes = Vec::new();
        for addr in ports.addrs() {
            let text = timeout(SCRAPE_WITHIN, scrape(&addr)).await.ok().and_then(Result::ok);
            scrapes.push(text.unwrap_or_default());
        }

        let total = |name| scrapes.iter().map(|text| value_in(text, name)).sum();
        Self {
            fsyncs: total("log_fsync_seconds_count"),
            append_messages: total("raft_append_messages_total"),
            compaction_ms: cluster
                .pids()
                .into_iter()
                .map(|pid| threads_ms(pid, "rocksdb:low"))
                .sum(),
        }
    }

    pub(super) fn since(self, before: Self) -> Self {
        let increase = |after: Option<f64>, before: Option<f64>| Some(after? - before?);
        Self {
            fsyncs: increase(self.fsyncs, before.fsyncs),
            append_messages: increase(self.append_messages, before.append_messages),
            compaction_ms: increase(self.compaction_ms, before.compaction_ms),
        }
    }
}

/// Returns a node's response to a request for its metrics, including the HTTP headers.
async fn scrape(addr: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(addr).await?;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;

    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

/// Finds the value of a metric, which is named without the `kontiki_` prefix.
fn value_in(metrics: &str, name: &str) -> Option<f64> {
    metrics.lines().find_map(|line| {
        let rest = line.strip_prefix("kontiki_")?.strip_prefix(name)?;
        let value = if rest.starts_with('{') { rest.split_once('}')?.1 } else { rest };
        value.strip_prefix(' ')?.trim().parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_found_by_its_whole_name() {
        let metrics = "# HELP kontiki_sent x\n\
                       kontiki_sent_bytes 7\n\
                       kontiki_sent{node=\"1\"} 5\n";
        assert_eq!(value_in(metrics, "sent"), Some(5.0));
        assert_eq!(value_in(metrics, "sent_bytes"), Some(7.0));
        assert_eq!(value_in(metrics, "absent"), None);
    }
}
