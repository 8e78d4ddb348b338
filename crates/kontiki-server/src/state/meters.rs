//! Counts the load of the partitions that this node leads, and keeps their size and load figures.
//! `cluster/placement/measure.rs` creates and reads the meters.
//!
//! **Invariant:** counting a request takes no lock and allocates nothing, except for roughly a
//! hundred samples per second on a heavily loaded partition.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64};

use arc_swap::ArcSwap;
use kontiki_placement::load::{Sample, price};
use kontiki_types::lease::append_prefix;
use kontiki_types::partitioning::{Capacity, Figures};
use kontiki_types::read::{Changes, ReadData, Scan};
use kontiki_types::txn::TxnStep;
use kontiki_types::{Bytes, Op, PartitionId, Read, Write};
use parking_lot::Mutex;

use super::allowance::Allowance;

/// The target number of key samples per tick. The actual number may be up to twice this.
const SAMPLES_PER_TICK: u64 = 64;
/// The maximum number of samples kept per tick, in case the load jumps.
const SAMPLES_MAX: usize = 512;
/// A value of `sample_shift` so large that no request is ever sampled.
const NO_SAMPLES: u32 = 63;

/// The meters of the partitions that this node leads.
#[derive(Default)]
pub(crate) struct Meters {
    led: ArcSwap<BTreeMap<PartitionId, Arc<Meter>>>,
    /// The resources of this node.
    pub(crate) capacity: Mutex<Capacity>,
    /// Limits the thorough measurements of partitions.
    pub(crate) allowance: Allowance,
}

/// Counts a call as in flight on its partition until this value is dropped.
pub(crate) struct InFlight(Arc<Costs>);

impl InFlight {
    /// Like [`Meters::read`], without looking for the partition again.
    pub(crate) fn read(&self, read: &Read, data: &ReadData) {
        self.0.read(read, data);
    }
}

/// The cost of a partition's requests, and samples of their keys.
#[derive(Default)]
struct Costs {
    /// The total cost of all requests so far, according to the cost model.
    price_ns: AtomicU64,
    /// A request is sampled each time that its cost takes `price_ns` past a multiple of
    /// `1 << sample_shift`.
    sample_shift: AtomicU32,
    samples: Mutex<Vec<Sample>>,
}

/// The load counters of one partition. They are valid until its leader changes, or it is split or
/// merged.
#[derive(Default)]
pub(crate) struct Meter {
    pub(crate) range_epoch: u64,
    /// Each call in flight holds a clone.
    costs: Arc<Costs>,
    /// The total cost of applying all writes so far.
    apply_ns: AtomicU64,
    writes: AtomicU64,
    written_bytes: AtomicU64,
    /// Measures concurrency. It rises by 3 for a call that starts while another is in flight, and
    /// falls by 1 for any other call.
    overlap: AtomicI64,
    /// The size figures, once the size has been estimated.
    pub(crate) size: Mutex<Option<SizeFigures>>,
    /// All figures, once size and load are known.
    pub(crate) figures: Mutex<Option<Figures>>,
}

/// The part of [`Figures`] that comes from the engine.
#[derive(Clone)]
pub(crate) struct SizeFigures {
    pub(crate) bytes: u64,
    pub(crate) is_unverified: bool,
    pub(crate) stored_bytes: u64,
    pub(crate) split_key: Option<Bytes>,
    pub(crate) stored_split_key: Option<Bytes>,
    pub(crate) lease_split_key: Option<Bytes>,
    pub(crate) writes_at_end: bool,
}

impl Meters {
    pub(crate) fn all(&self) -> Arc<BTreeMap<PartitionId, Arc<Meter>>> {
        self.led.load_full()
    }

    pub(crate) fn set(&self, led: BTreeMap<PartitionId, Arc<Meter>>) {
        self.led.store(Arc::new(led));
    }

    /// Returns the figures of a partition, if they were measured at this range epoch.
    pub(crate) fn figures(&self, partition: PartitionId, range_epoch: u64) -> Option<Figures> {
        self.led
            .load()
            .get(&partition)
            .filter(|meter| meter.range_epoch == range_epoch)?
            .figures
            .lock()
            .clone()
    }

    /// Records the start of a read. [`InFlight::read`] counts its cost later.
    pub(crate) fn begin_read(&self, partition: PartitionId) -> Option<InFlight> {
        self.led.load().get(&partition).map(|meter| meter.begin())
    }

    /// Records the start of a write of `bytes` bytes, and counts its cost.
    pub(crate) fn write(
        &self,
        partition: PartitionId,
        write: &Write<Bytes>,
        bytes: usize,
    ) -> Option<InFlight> {
        self.led.load().get(&partition).map(|meter| {
            meter.write(write.ops.len(), write.conditions.len(), bytes, write.ops.iter());
            meter.begin()
        })
    }

    /// Records the start of a transaction step, and counts its cost.
    pub(crate) fn step(&self, partition: PartitionId, step: &TxnStep) -> Option<InFlight> {
        let part = step.part()?;
        self.led.load().get(&partition).map(|meter| {
            meter.write(
                part.ops().count(),
                part.conditions().count(),
                step.size_bytes(),
                part.ops(),
            );
            meter.begin()
        })
    }

    /// Counts a call to a pinned partition: a write of `written` bytes, or a read if that is
    /// `None`. No key is sampled, because a pinned partition is never split.
    pub(crate) fn pinned(&self, partition: PartitionId, keys: usize, written: Option<usize>) {
        match (self.led.load().get(&partition), written) {
            (Some(meter), Some(bytes)) => meter.write(keys, 0, bytes, std::iter::empty()),
            (Some(meter), None) => meter.costs.count(price::read_ns(keys), std::iter::empty()),
            (None, _) => {}
        }
    }

    /// Counts a read that was answered with `data`.
    pub(crate) fn read(&self, partition: PartitionId, read: &Read, data: &ReadData) {
        if let Some(meter) = self.led.load().get(&partition) {
            meter.costs.read(read, data);
        }
    }
}

impl Meter {
    pub(crate) fn new(range_epoch: u64) -> Self {
        let meter = Self { range_epoch, ..Self::default() };
        meter.sample_for(None);
        meter
    }

    /// Returns the total cost of all requests so far.
    pub(crate) fn price_ns(&self) -> u64 {
        self.costs.price_ns.load(Relaxed)
    }

    /// Returns the total cost of applying all writes so far.
    pub(crate) fn apply_ns(&self) -> u64 {
        self.apply_ns.load(Relaxed)
    }

    /// Returns whether more than a quarter of the calls since the last check have found another
    /// call in flight.
    pub(crate) fn take_overlap(&self) -> bool {
        self.overlap.swap(0, Relaxed) > 0
    }

    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Relaxed)
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Relaxed)
    }

    /// Takes the key samples collected since the last call.
    pub(crate) fn take_samples(&self) -> Vec<Sample> {
        std::mem::take(&mut self.costs.samples.lock())
    }

    /// Sets the sampling rate for an expected total request cost per tick. `None` disables
    /// sampling.
    pub(crate) fn sample_for(&self, tick_price_ns: Option<u64>) {
        let shift = tick_price_ns.map_or(NO_SAMPLES, |price_ns| {
            (price_ns / SAMPLES_PER_TICK).max(price::read_ns(1)).ilog2()
        });
        self.costs.sample_shift.store(shift, Relaxed);
    }

    fn begin(&self) -> InFlight {
        self.overlap.fetch_add(if Arc::strong_count(&self.costs) > 1 { 3 } else { -1 }, Relaxed);
        InFlight(self.costs.clone())
    }

    fn write<'a>(
        &self,
        count: usize,
        conditions: usize,
        bytes: usize,
        ops: impl Iterator<Item = &'a Op<Bytes>>,
    ) {
        self.apply_ns.fetch_add(price::apply_ns(count, conditions), Relaxed);
        self.writes.fetch_add(1, Relaxed);
        self.written_bytes.fetch_add(bytes as u64, Relaxed);
        // Sample an append by its prefix. A split at its routing key (`slot`) would separate that
        // key from the keys that the append creates.
        let key = |op: &'a Op<Bytes>| {
            if let Op::Append { slot, .. } = op { append_prefix(slot) } else { op.key() }
        };
        self.costs.count(price::write_ns(count, bytes), ops.map(key));
    }
}

impl Costs {
    fn read(&self, read: &Read, data: &ReadData) {
        match (read, data) {
            (Read::Get { keys }, _) => {
                self.count(price::read_ns(keys.len()), keys.iter().map(AsRef::as_ref))
            }
            (Read::Scan(Scan { range, .. }), ReadData::Page { rows, .. }) => {
                let ends = rows.first().into_iter().chain(rows.last()).map(|row| row.key.as_ref());
                self.count(
                    price::scan_ns(rows.len()),
                    ends.chain(rows.is_empty().then_some(range.start.as_ref())),
                );
            }
            (Read::Count(Scan { range, .. }), ReadData::Count { rows, resume }) => {
                let ends = std::iter::once(&range.start).chain(resume).map(AsRef::as_ref);
                self.count(price::scan_ns(*rows as usize), ends);
            }
            // A read of changes scans its whole range, however little has changed.
            (Read::Changes(Changes { range, .. }), ReadData::Changes { changes, .. }) => {
                let end = if range.end.is_empty() { &[0xff][..] } else { range.end.as_ref() };
                self.count(price::scan_ns(changes.len()), [range.start.as_ref(), end].into_iter());
            }
            _ => self.count(price::read_ns(0), std::iter::empty()),
        }
    }

    fn count<'a>(&self, price_ns: u64, keys: impl Iterator<Item = &'a [u8]>) {
        let before = self.price_ns.fetch_add(price_ns, Relaxed);
        let shift = self.sample_shift.load(Relaxed);
        let times = (before.wrapping_add(price_ns) >> shift).saturating_sub(before >> shift);
        if times > 0
            && let Some(sample) = Sample::of(keys)
        {
            let mut samples = self.samples.lock();
            let room = SAMPLES_MAX - samples.len();
            samples.extend(std::iter::repeat_n(sample, room.min(times as usize)));
        }
    }
}
