//! Measures the partitions that this node leads: their load at every tick, and their size when they
//! have changed. It also measures the node's disk.
//!
//! ```text
//!   requests ──> Meter ── every tick ──> Gauge ──┬──> Figures ──> reports, metrics
//!   engine ── size::measure, when it is due ─────┘
//! ```
//!
//! A partition's size is not estimated again while its clock stands still, unless compactions may
//! still shrink it. The estimates of all other partitions share about 1% of a CPU core. An estimate
//! is urgent, and skips the queue, only after a split or merge, or after writes that may have taken
//! the partition over the size limit.
//!
//! These estimates are quick samples. A doubtful one is verified at once or, if the allowance for
//! that is spent, in turn. Until then, it is reported as unverified.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_placement::load::{Gauge, Periods, price};
use kontiki_placement::{LEASE_PERCENT_MAX, adaptive_settings, least_split_bytes};
use kontiki_raft::Group;
use kontiki_storage::size::{Precision, Size};
use kontiki_types::partitioning::{Figures, Hot, PartitionSettings};
use kontiki_types::{Fault, PartitionId, Version};
use tokio::time::Instant;

use crate::base::env::DataDirs;
use crate::state::meters::{Meter, SizeFigures};
use crate::state::sizes;
use crate::state::this_node::ThisNode;

/// The bytes that non-urgent size estimates may read per tick, as counted in `Size::effort_bytes`.
const EFFORT_BYTES_PER_TICK: u64 = 8 * 1024 * 1024;
/// A size estimate is urgent only if the bytes written since the last one exceed both the
/// partition's size and the cost of that estimate, divided by this number.
const URGENT_PARTS: u64 = 16;
/// A partition counts as being appended to if the versions of its last keys are at most this much
/// older than its clock.
const END_WRITTEN_MS_MAX: u64 = 1000;
/// The number of ticks between measurements of the stored bytes of a partition without writes.
const SLOW_TICKS: u32 = 60;
/// A partition without writes is estimated again if its stored bytes exceed its live bytes by at
/// least this much.
const OLD_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// Runs until the node stops.
pub(crate) async fn run(this: ThisNode, dirs: Arc<dyn DataDirs>) {
    let periods = dirs.measuring();
    let millicores = dirs.millicores();
    this.meters.capacity.lock().millicores = millicores;
    // Run the loops concurrently, so that a slow disk does not delay the load measurements.
    tokio::select! {
        biased;
        () = this.stopping.cancelled() => {}
        () = follow_loads(&this, periods) => {}
        () = follow_sizes(&this, periods) => {}
    }
}

/// The load of one partition.
struct Load {
    meter: Arc<Meter>,
    /// Measures the load including the cost of Raft log entries. Fixed load limits and hot key
    /// detection use it.
    gauge: Gauge,
    /// Measures the load without the cost of Raft log entries. It gets key samples only while the
    /// load limit is adaptive.
    calls: Gauge,
    /// Measures the time spent applying writes. It gets no key samples.
    apply: Gauge,
    /// The settings that `gauge` used for the last tick.
    settings: PartitionSettings,
    /// The time of the last tick. The following fields hold the counters at that time.
    ticked: Instant,
    price_ns: u64,
    apply_ns: u64,
    writes: u64,
    applied_index: u64,
}

async fn follow_loads(this: &ThisNode, periods: Periods) {
    let mut loads: BTreeMap<PartitionId, Load> = BTreeMap::new();
    loop {
        this.dormancy.pause(periods.tick).await;
        let mut before = std::mem::take(&mut loads);
        let mut has_new_meters = false;
        for group in this.replicas.all().iter().filter(|group| group.is_leader()) {
            let range_epoch = group.descriptor().epoch.bounds;
            let load = match before
                .remove(&group.partition())
                .filter(|load| load.meter.range_epoch == range_epoch)
            {
                Some(load) => load.tick(this, group),
                None => {
                    has_new_meters = true;
                    Load::new(group, range_epoch, periods)
                }
            };

            let figures = load.figures(group);
            this.metrics.partitions.figures(group.partition(), figures.as_ref());
            *load.meter.figures.lock() = figures;
            loads.insert(group.partition(), load);
        }

        before.keys().for_each(|gone| this.metrics.partitions.figures(*gone, None));
        if has_new_meters || !before.is_empty() {
            this.meters.set(
                loads.iter().map(|(partition, load)| (*partition, load.meter.clone())).collect(),
            );
        }

        if let Some(groups) = this.replicas.groups() {
            this.metrics
                .partitions
                .child_starts(&groups.take_birth_times(), groups.births_waiting());
            this.metrics.partitions.write_window.set(groups.widest_window() as u64);
        }
    }
}

impl Load {
    fn new(group: &Group, range_epoch: u64, periods: Periods) -> Self {
        let meter = Arc::new(Meter::new(range_epoch));
        let applied_index = group.reader().applied_index();
        let [gauge, calls, apply] = [periods; 3].map(Gauge::new);
        let settings = PartitionSettings::default();
        Self {
            meter,
            gauge,
            calls,
            apply,
            settings,
            ticked: Instant::now(),
            price_ns: 0,
            apply_ns: 0,
            writes: 0,
            applied_index,
        }
    }

    fn tick(mut self, this: &ThisNode, group: &Group) -> Self {
        let ticked = Instant::now();
        let price_ns = self.meter.price_ns();
        let applied_index = group.reader().applied_index();
        let elapsed = ticked - self.ticked;
        let requests_ns = price_ns.wrapping_sub(self.price_ns);
        let apply_ns = self.meter.apply_ns();

        let told = this.repartitioning.received_settings();
        let millicores = this.meters.capacity.lock().millicores;
        self.apply.tick(elapsed, apply_ns.wrapping_sub(self.apply_ns), Vec::new(), &told);

        let loads = (self.calls.load_us().unwrap_or(0), self.apply.load_us().unwrap_or(0));
        let adaptive = adaptive_settings(told, millicores, loads);

        let samples = self.meter.take_samples();
        let calls_overlap = self.meter.take_overlap();
        let writes = self.meter.writes();
        // A split does not speed up sequential calls, such as those of a single caller, so their
        // samples are not used to choose a split key.
        let of_calls =
            if adaptive.is_some() && calls_overlap { samples.clone() } else { Vec::new() };
        let calls_ns = requests_ns + writes.wrapping_sub(self.writes) * price::REPLICATED_WRITE_NS;
        self.calls.tick(elapsed, calls_ns, of_calls, &adaptive.unwrap_or(told));

        let entries_ns = applied_index.saturating_sub(self.applied_index) * price::ENTRY_NS;
        self.gauge.tick(elapsed, requests_ns + entries_ns, samples, &told);

        let wants_samples =
            self.gauge.wants_samples() || (adaptive.is_some() && self.calls.wants_samples());
        self.meter.sample_for(wants_samples.then_some(requests_ns));
        Self { settings: told, ticked, price_ns, apply_ns, writes, applied_index, ..self }
    }

    fn figures(&self, group: &Group) -> Option<Figures> {
        let size = self.meter.size.lock().clone()?;
        let mut figures = Figures::default();
        figures.load_us = self.gauge.load_us()?;
        figures.peak_load_us = self.gauge.peak_load_us();
        figures.hot = self.gauge.hot(&self.settings);
        figures.size_bytes = size.bytes;
        figures.is_size_unverified = size.is_unverified;
        figures.size_cut = size.split_key;
        figures.writes_at_end = size.writes_at_end;
        figures.apply_us = self.apply.load_us()?;
        figures.peak_apply_us = self.apply.peak_load_us();
        figures.calls_us = self.calls.load_us()?;
        figures.peak_calls_us = self.calls.peak_load_us();
        if let Some(Hot::Cut { at, left_load_us }) = self.calls.hot(&self.settings) {
            figures.calls_cut = Some(at);
            figures.left_calls_us = left_load_us;
        }
        figures.stored_bytes = Some(size.stored_bytes);
        figures.stored_cut = size.stored_split_key;
        figures.lease_cut = size.lease_split_key;
        figures.lease_percent = lease_percent(group);
        Some(figures)
    }
}

/// Returns how full the partition's most heavily used lease limit is, in percent. Returns 0 for a
/// pinned partition, which has different limits and is never split.
fn lease_percent(group: &Group) -> u64 {
    if group.reader().has_ends() && !group.descriptor().is_pinned() {
        group.reader().ends().fullest_percent()
    } else {
        0
    }
}

/// The latest size estimate of one partition, and the partition's counters when the estimate
/// started.
struct Estimate {
    meter: Arc<Meter>,
    at: Instant,
    clock: Version,
    written_bytes: u64,
    size: Size,
    /// The cost in bytes read, without that of verifying a doubtful sample.
    effort_bytes: u64,
    /// When the last measurement ended that was better than a quick sample.
    verified_at: Option<Instant>,
}

impl Estimate {
    /// Returns whether compactions may have removed old versions since the estimate.
    fn may_have_shrunk(&self, periods: Periods) -> bool {
        self.size.stored_bytes >= self.size.live_bytes.saturating_add(OLD_BYTES_MIN)
            && self.at.elapsed() >= periods.tick * SLOW_TICKS
    }

    fn is_urgent(&self, limit_bytes: u64) -> bool {
        let written = self.meter.written_bytes() - self.written_bytes;
        let Size { live_bytes, effort_bytes, .. } = self.size;
        live_bytes.saturating_add(written) > limit_bytes
            && written > live_bytes.max(effort_bytes) / URGENT_PARTS
    }
}

async fn follow_sizes(this: &ThisNode, periods: Periods) {
    let mut estimates = BTreeMap::<PartitionId, Estimate>::new();
    let mut debt_bytes = 0_u64;
    loop {
        // Run more often than the load loop, so that a new meter has a size by its first tick.
        this.dormancy.pause(periods.tick / 2).await;
        debt_bytes = debt_bytes.saturating_sub(EFFORT_BYTES_PER_TICK / 2);
        let meters = this.meters.all();
        let limit_bytes = least_split_bytes(&this.repartitioning.received_settings());
        estimates.retain(|partition, last| {
            meters.get(partition).is_some_and(|meter| Arc::ptr_eq(meter, &last.meter))
        });
        let mut due = Vec::new();
        for (partition, meter) in meters.iter() {
            let Some(group) = this.replicas.get(*partition) else { continue };
            match estimates.get(partition) {
                Some(last)
                    if last.clock == group.reader().clock() && !last.may_have_shrunk(periods) => {}
                Some(last) if !last.is_urgent(limit_bytes) => {
                    due.push((Some(last.at), group, meter))
                }
                _ => due.push((None, group, meter)),
            }
        }
        // Urgent estimates come first, then those that have waited longest.
        due.sort_by_key(|(since, ..)| *since);
        for (since, group, meter) in due {
            if since.is_some_and(|since| {
                debt_bytes >= EFFORT_BYTES_PER_TICK / 2 || since.elapsed() < periods.tick
            }) {
                break;
            }
            let effort_bytes = update(this, &group, meter, Precision::Quick, &mut estimates).await;
            debt_bytes += if since.is_some() { effort_bytes } else { 0 };
        }

        let unverified =
            estimates.iter().filter(|(_, last)| last.size.precision == Precision::Quick);
        let next = unverified
            .min_by_key(|(_, last)| last.verified_at)
            .map(|(id, last)| (*id, last.meter.clone()));
        if this.meters.allowance.allows_in_turn()
            && let Some((partition, meter)) = next
            && let Some(group) = this.replicas.get(partition)
        {
            update(this, &group, &meter, Precision::Thorough, &mut estimates).await;
        }
    }
}

/// Replaces a partition's estimate, and returns the cost in bytes read.
async fn update(
    this: &ThisNode,
    group: &Group,
    meter: &Arc<Meter>,
    precision: Precision,
    estimates: &mut BTreeMap<PartitionId, Estimate>,
) -> u64 {
    let partition = group.partition();
    match estimate(this, group, meter, precision, estimates.get(&partition)).await {
        Ok(Some(estimate)) => {
            let effort_bytes = estimate.effort_bytes;
            estimates.insert(partition, estimate);
            effort_bytes
        }
        Ok(None) => 0,
        Err(fault) => {
            tracing::debug!(%partition, %fault, "the size could not be estimated");
            0
        }
    }
}

/// Estimates the partition's size and stores it in the meter. Returns `None` if the partition has
/// been split or merged since the meter was created.
async fn estimate(
    this: &ThisNode,
    group: &Group,
    meter: &Arc<Meter>,
    precision: Precision,
    last: Option<&Estimate>,
) -> Result<Option<Estimate>, Fault> {
    let descriptor = group.descriptor();
    let clock = group.reader().clock();
    let written_bytes = meter.written_bytes();
    if descriptor.epoch.bounds != meter.range_epoch {
        return Ok(None);
    }

    let last_size = last.map(|last| &last.size);
    let allowance = Some(&this.meters.allowance);
    let (mut size, effort_bytes) =
        sizes::measure(this, group, &descriptor.range, precision, last_size, allowance).await?;
    if let Some(last_size) = last_size {
        size = size.after(last_size);
    }

    let mut lease_split_key = None;
    if lease_percent(group) > LEASE_PERCENT_MAX {
        let expiry = group.reader().ends();
        lease_split_key = this.disk.blocking(move || expiry.middle()).await?;
    }

    *meter.size.lock() = Some(SizeFigures {
        bytes: size.live_bytes,
        is_unverified: size.precision == Precision::Quick,
        stored_bytes: size.stored_bytes,
        split_key: size.middle.clone(),
        stored_split_key: size.stored_middle.clone(),
        lease_split_key,
        writes_at_end: size
            .end_written
            .is_some_and(|written| written.ms() + END_WRITTEN_MS_MAX >= clock.ms()),
    });
    let at = Instant::now();
    let verified_at = if size.precision == Precision::Quick {
        last.and_then(|last| last.verified_at)
    } else {
        Some(at)
    };
    Ok(Some(Estimate {
        meter: meter.clone(),
        at,
        clock,
        written_bytes,
        size,
        effort_bytes,
        verified_at,
    }))
}
