//! The metrics of namespaces. They are read from the node's own counts at each scrape, so a rename
//! shows at once.

use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

use crate::state::tenants::{Counts, Kind, Limit, Tenants};

/// How many of the busiest namespaces get their own latency histogram. Each histogram has 23 time
/// series.
const TIMED_MAX: usize = 64;
/// The label for all other namespaces. It is not a valid namespace name.
const OTHERS: &str = "(other)";

pub(super) struct NamespaceMetrics(pub(super) Arc<Tenants>);

impl fmt::Debug for NamespaceMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NamespaceMetrics")
    }
}

impl Collector for NamespaceMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut all = self.0.counts();
        let mut counter = |name, help, label, values: [&str; 3], of: fn(&Counts) -> [u64; 3]| {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (namespace, counts) in &all {
                for (value, count) in
                    values.into_iter().zip(of(counts)).filter(|(_, count)| *count > 0)
                {
                    let labels = [("namespace", namespace.as_str()), (label, value)];
                    family
                        .encode_family(&labels)?
                        .encode_counter::<NoLabelSet, _, u64>(&count, None)?;
                }
            }
            Ok::<_, fmt::Error>(())
        };
        let kinds = Kind::NAMED.map(|(_, name)| name);
        let limits = Limit::NAMED.map(|(_, name)| name);
        counter(
            "namespace_calls",
            "Reads, scan pages and writes that were admitted",
            "kind",
            kinds,
            |counts| counts.calls,
        )?;
        counter(
            "namespace_call_bytes",
            "Bytes of the keys and values of admitted calls",
            "kind",
            kinds,
            |counts| counts.bytes,
        )?;
        counter(
            "namespace_refusals",
            "Calls refused by a quota or a share",
            "limit",
            limits,
            |counts| counts.refusals,
        )?;

        let help = "Bytes of the newest versions in the partitions that this node leads, estimated";
        let mut sizes = encoder.encode_descriptor(
            "namespace_size",
            help,
            Some(&Unit::Bytes),
            MetricType::Gauge,
        )?;
        for (namespace, counts) in &all {
            sizes
                .encode_family(&[("namespace", namespace.as_str())])?
                .encode_gauge(&(counts.led_bytes as i64))?;
        }

        all.sort_by_key(|(_, counts)| Reverse(counts.timed()));
        let mut others = Counts::default();
        all.drain(TIMED_MAX.min(all.len())..).for_each(|(_, counts)| others.add_times(&counts));
        all.push((OTHERS.to_owned(), others));
        let help = "Duration of a call, including its wait in the queue";
        let mut times = encoder.encode_descriptor(
            "namespace_call_duration",
            help,
            Some(&Unit::Seconds),
            MetricType::Histogram,
        )?;
        for (namespace, counts) in all.iter().filter(|(_, counts)| counts.timed() > 0) {
            let labels = [("namespace", namespace.as_str())];
            let sum = counts.took.as_secs_f64();
            times.encode_family(&labels)?.encode_histogram::<NoLabelSet>(
                sum,
                counts.timed(),
                &counts.buckets(),
                None,
            )?;
        }
        Ok(())
    }
}
