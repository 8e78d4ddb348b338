//! The node's share of the series that etcd's alerting rules and dashboard read: its peers, its
//! disk and its process. They have etcd's names, and appear only on the port for etcd's clients.
#![cfg_attr(
    not(feature = "etcd"),
    allow(dead_code, reason = "only the port for etcd's clients reports these series")
)]

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use kontiki_types::NodeId;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::Form;
use super::health::{Fsyncs, encode_fsyncs, gauge};
use crate::base::env::process::Process;
use crate::state::origin::Traffic;
use crate::state::peers::{KnownPeers, Pings};

/// Renders the series in the Prometheus text format.
pub(crate) fn text(peers: &KnownPeers, fsyncs: Option<Fsyncs>, quota_bytes: Option<u64>) -> String {
    let scrape = Scrape {
        pings: peers.pings(),
        traffic: peers.traffic.clone(),
        fsyncs,
        quota_bytes,
        process: Process::now(),
    };
    let mut registry = Registry::default();
    let mut text = String::new();
    registry.register_collector(Box::new(scrape));
    encode_registry(&mut text, &registry).expect("invariant: writing to a String does not fail");
    Form::Text.write(text)
}

/// The values of one scrape.
#[derive(Debug)]
struct Scrape {
    pings: BTreeMap<NodeId, Pings>,
    traffic: Arc<Traffic>,
    fsyncs: Option<Fsyncs>,
    quota_bytes: Option<u64>,
    process: Option<Process>,
}

fn counter(encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, value: f64) -> fmt::Result {
    encoder
        .encode_descriptor(name, help, None, MetricType::Counter)?
        .encode_counter::<NoLabelSet, _, u64>(&value, None)
}

impl Scrape {
    fn encode_peers(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Pings that another member did not answer";
        let mut failures = encoder.encode_descriptor(
            "etcd_network_peer_sent_failures",
            help,
            None,
            MetricType::Counter,
        )?;
        for (node, pings) in &self.pings {
            let labels = [("To", node.to_string())];
            failures
                .encode_family(&labels)?
                .encode_counter::<NoLabelSet, _, u64>(&pings.failures, None)?;
        }
        let name = "etcd_network_peer_round_trip_time_seconds";
        let help = "Round-trip time of pings to another member";
        let mut round_trips = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (node, pings) in &self.pings {
            let labels = [("To", node.to_string())];
            pings.round_trips.encode(round_trips.encode_family(&labels)?)?;
        }
        let sent = self.traffic.sent_bytes.load(Relaxed);
        let received = self.traffic.received_bytes.load(Relaxed);
        counter(
            encoder,
            "etcd_network_peer_sent_bytes",
            "Bytes of Raft traffic sent to other members",
            sent as f64,
        )?;
        counter(
            encoder,
            "etcd_network_peer_received_bytes",
            "Bytes of Raft traffic from other members",
            received as f64,
        )
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let encoder = &mut encoder;
        self.encode_peers(encoder)?;
        if let Some(fsyncs) = &self.fsyncs {
            encode_fsyncs(encoder, "etcd_disk_wal_fsync_duration", fsyncs)?;
        }
        if let Some(bytes) = self.quota_bytes {
            gauge(encoder, "etcd_server_quota_backend_bytes", "The quota of the namespace", bytes)?;
        }
        let Some(process) = &self.process else { return Ok(()) };
        gauge(
            encoder,
            "process_resident_memory_bytes",
            "Resident memory of the process",
            process.resident_bytes,
        )?;
        counter(
            encoder,
            "process_cpu_seconds",
            "Processor time of the process",
            process.cpu_seconds,
        )?;
        gauge(
            encoder,
            "process_open_fds",
            "Open files and connections of the process",
            process.open_files,
        )?;
        gauge(
            encoder,
            "process_max_fds",
            "The limit of open files and connections",
            process.open_files_max,
        )
    }
}
