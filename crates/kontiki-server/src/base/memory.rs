//! Divides a node's memory budget among its caches, memtables and buffers. Every share is a ceiling: nothing is allocated
//! in advance. `docs/internals/memory.md` has the resulting sizes.

use kontiki_storage::engine::RocksOptions;
use kontiki_types::limits::{MEMORY_BYTES_MIN, REQUEST_BYTES_MAX, SCAN_PAGE_BYTES_MAX, TAIL_BYTES_MAX};
use kontiki_types::{Error, ErrorKind};

use crate::base::options::{AdmissionOptions, NodeOptions};

const MIB: usize = 1024 * 1024;
/// The part of the memory budget that is set aside for code, stacks, connections, replicas, compaction buffers, and freed memory
/// that the allocator has not returned yet. `bench size --part budget` checks that it is enough.
const RESERVED_BYTES: usize = 112 * MIB;
/// The maximum size of the row cache. The row cache is cleared as a whole rather than trimmed, so beyond this size the block
/// cache makes better use of the memory.
const ROW_CACHE_BYTES_MAX: usize = 64 * MIB;
/// The bytes of memory budget that are required for each small call in flight. A call actually uses about a tenth of this amount.
const BYTES_PER_CALL: usize = 64 * 1024;
/// The bytes of memory budget that are required for each background thread of the engine. A compaction's buffers take a few MiB
/// of the reserved part.
const BYTES_PER_JOB: usize = 32 * MIB;

/// The memory settings of a `NodeBuilder`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemorySettings {
    pub(crate) budget_bytes: Option<usize>,
    pub(crate) cache_bytes: Option<usize>,
    pub(crate) background_jobs: Option<u32>,
    /// Whether the caller supplied the engine's options as a whole. If not, only the options that differ from their defaults
    /// count as set explicitly.
    pub(crate) is_engine_given: bool,
    /// The same for the limits of admission.
    pub(crate) is_admission_given: bool,
}

/// The shares of the memory budget that have no field in [`NodeOptions`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shares {
    pub(crate) row_cache_bytes: usize,
    pub(crate) log_cache_bytes: usize,
    pub(crate) event_buffer_bytes: usize,
    pub(crate) response_bytes: usize,
    /// The memory for the keys that a range delete holds while it is applied. This memory is used rarely and only briefly, so no
    /// other share is reduced for it.
    pub(crate) range_bytes: usize,
}

impl MemorySettings {
    /// Derives the options that were not set explicitly from the memory budget, and returns the shares that are not options.
    /// Returns `None` if there is no budget.
    pub(crate) fn apply(self, options: &mut NodeOptions) -> Result<Option<Shares>, Error> {
        let NodeOptions { engine, admission, .. } = options;
        engine.block_cache_bytes = self.cache_bytes.unwrap_or(engine.block_cache_bytes);
        engine.background_jobs_max = self.background_jobs.unwrap_or(engine.background_jobs_max);
        let Some(budget) = self.budget_bytes else { return Ok(None) };
        if budget < MEMORY_BYTES_MIN {
            let why = format!("memory is {budget} bytes, too little for a node; give at least {} MiB", MEMORY_BYTES_MIN / MIB);
            return Err(Error::new(ErrorKind::Config, why));
        }
        let divided = budget - reserved(budget);
        // Most other shares stop growing at their defaults, so the cache gets up to half of a large budget.
        let cache_share = (divided / 4).max((budget / 2).saturating_sub(256 * MIB));
        let shares = Shares {
            row_cache_bytes: (divided / 16).min(ROW_CACHE_BYTES_MAX),
            log_cache_bytes: divided / 32,
            event_buffer_bytes: (divided / 32).min(TAIL_BYTES_MAX),
            response_bytes: divided / 16,
            range_bytes: budget / 2,
        };

        let usual = RocksOptions::default();
        let memtables = engine.memtables_max.max(2) as usize;
        if !self.is_engine_given {
            if self.cache_bytes.is_none() && engine.block_cache_bytes == usual.block_cache_bytes {
                engine.block_cache_bytes = cache_share;
            }
            lower(&mut engine.memtable_bytes, usual.memtable_bytes, divided / 4 / memtables);
            self.fit_jobs(engine, usual.background_jobs_max, budget);
        }
        if engine.block_cache_bytes.saturating_add(engine.memtable_bytes.saturating_mul(memtables)) > cache_share + divided / 4 {
            tracing::warn!("the cache and the memtables are set above their share of the memory budget; the node may exceed it");
        }

        if !self.is_admission_given {
            let usual = AdmissionOptions::default();
            lower(&mut admission.write_bytes_max, usual.write_bytes_max, (divided / 8).max(REQUEST_BYTES_MAX));
            lower(&mut admission.scans_max, usual.scans_max, shares.response_bytes / SCAN_PAGE_BYTES_MAX as usize);
            lower(&mut admission.reads_max, usual.reads_max, divided / BYTES_PER_CALL);
            lower(&mut admission.forwards_max, usual.forwards_max, divided / BYTES_PER_CALL);
        }
        Ok(Some(shares))
    }

    /// Caps the default number of background threads, which follows the cores, at what the budget can afford.
    fn fit_jobs(self, engine: &mut RocksOptions, default: u32, budget: usize) {
        if self.background_jobs.is_none() && engine.background_jobs_max == default {
            engine.background_jobs_max = default.min(u32::try_from(budget / BYTES_PER_JOB).unwrap_or(u32::MAX));
        }
    }
}

/// Returns the part of the budget that is set aside before the shares are computed. It is at most half, because the smallest
/// budgets need the other half for their shares.
fn reserved(budget: usize) -> usize {
    RESERVED_BYTES.min(budget / 2)
}

/// Caps an option at its share of the budget, unless it was changed from its default.
fn lower(option: &mut usize, default: usize, share: usize) {
    if *option == default {
        *option = share.min(default);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn within(budget_bytes: usize) -> MemorySettings {
        MemorySettings { budget_bytes: Some(budget_bytes), ..MemorySettings::default() }
    }

    fn lone() -> NodeOptions {
        NodeOptions { data_dir: "d".into(), ..NodeOptions::default() }
    }

    #[test]
    fn the_shares_of_any_budget_are_valid_and_fit_into_it() {
        for budget in (0..20).map(|power| MEMORY_BYTES_MIN << power).chain([777 * MIB + 1, usize::MAX]) {
            let mut options = lone();
            let shares = within(budget).apply(&mut options).expect("enough").expect("a budget");
            options.check().expect("valid");
            let engine = options.engine.block_cache_bytes + 3 * options.engine.memtable_bytes;
            // The journals and the runs of deleted keys each take a quarter as much as the row cache.
            let caches = shares.row_cache_bytes / 2 * 3 + shares.log_cache_bytes + shares.event_buffer_bytes;
            // The pool for control requests adds a quarter of `write_bytes_max`. A response exists in up to three forms while it
            // is sent.
            let calls = options.admission.write_bytes_max / 4 * 5 + 3 * shares.response_bytes;
            assert!(reserved(budget) + engine + caches + calls <= budget, "{budget}: {options:?} {shares:?}");
        }
    }

    #[test]
    fn a_small_budget_caps_the_background_threads_of_a_large_machine_unless_they_are_set() {
        let jobs = |background_jobs, budget| {
            let mut engine = RocksOptions { background_jobs_max: 16, ..RocksOptions::default() };
            MemorySettings { background_jobs, ..within(budget) }.fit_jobs(&mut engine, 16, budget);
            engine.background_jobs_max
        };
        assert_eq!([jobs(None, 128 * MIB), jobs(None, 512 * MIB), jobs(Some(16), 128 * MIB)], [4, 16, 16]);
    }

    #[test]
    fn without_a_budget_the_defaults_stay() {
        let mut options = lone();
        assert!(MemorySettings::default().apply(&mut options).expect("valid").is_none());
        assert_eq!((options.engine, options.admission), (RocksOptions::default(), AdmissionOptions::default()));
    }

    #[test]
    fn explicit_options_win_even_if_they_equal_the_defaults() {
        let mut options = lone();
        options.admission.write_bytes_max = 100 * MIB;
        MemorySettings { cache_bytes: Some(128 * MIB), ..within(256 * MIB) }.apply(&mut options).expect("valid");
        let sizes = [options.engine.block_cache_bytes, options.engine.memtable_bytes, options.admission.write_bytes_max];
        assert_eq!(sizes, [128 * MIB, 12 * MIB, 100 * MIB]);

        let mut options = lone();
        MemorySettings { is_engine_given: true, ..within(256 * MIB) }.apply(&mut options).expect("valid");
        assert_eq!((options.engine, options.admission.write_bytes_max), (RocksOptions::default(), 18 * MIB));
    }
}
