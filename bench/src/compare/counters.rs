//! What Kontiki's nodes count themselves. Counts depend far less on the noise of a machine than rates do.

use crate::nodes::watch::{gauge_in, http};
use crate::processes::Servers;
use crate::usage::threads_ms;

/// The totals of all nodes. A total is missing if a node does not report it, as older versions do for messages.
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
    pub(super) async fn read(servers: &Servers) -> Self {
        let Some(ports) = &servers.settings().http else { return Self::default() };
        let mut scrapes = Vec::new();
        for addr in ports.addrs() {
            let (_, text) = http(&addr, "/metrics").await.unwrap_or_default();
            scrapes.push(text);
        }

        let total = |name| scrapes.iter().map(|text| Some(gauge_in(text, name)? as f64)).sum();
        Self {
            fsyncs: total("log_fsync_seconds_count"),
            append_messages: total("raft_append_messages_total"),
            compaction_ms: servers.pids().into_iter().map(|pid| threads_ms(pid, "rocksdb:low")).sum(),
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
