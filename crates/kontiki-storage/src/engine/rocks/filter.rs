//! RocksDB's compaction filter. It drops obsolete versions (see `horizons`) and throttles the
//! compaction (see `pace`). It is called from C++ for every record that a compaction writes, so it
//! must not panic.
//!
//! One filter sees the keys of one compaction in order. Subcompactions may split the versions of a
//! key between two filters, each of which then keeps one version. A later compaction drops the
//! older one.

use std::ffi::CStr;
use std::sync::Arc;

use rocksdb::CompactionDecision;
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};

use super::pace::{DutyCycle, Pace};
use crate::engine::horizons::{self, Horizons};

const NAME: &CStr = c"kontiki.horizons";

/// Makes a filter for each compaction.
pub(super) struct Filters {
    pub(super) horizons: Arc<Horizons>,
    pub(super) pace: Arc<Pace>,
}

/// The filter of one compaction.
pub(super) struct Filter {
    versions: horizons::Filter,
    /// The state of this compaction's throttle, or `None` if it is not throttled.
    duty_cycle: Option<(DutyCycle, Arc<Pace>)>,
}

impl CompactionFilterFactory for Filters {
    type Filter = Filter;

    fn create(&mut self, context: CompactionFilterContext) -> Filter {
        // A manual compaction is not throttled, because its caller is waiting.
        let duty_cycle =
            (!context.is_manual_compaction).then(|| (DutyCycle::begin(), Arc::clone(&self.pace)));
        Filter { versions: self.horizons.filter(), duty_cycle }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

impl CompactionFilter for Filter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        if let Some((duty_cycle, pace)) = &mut self.duty_cycle {
            duty_cycle.step(pace, key.len() + value.len());
        }
        if self.versions.drops(key, value) {
            CompactionDecision::Remove
        } else {
            CompactionDecision::Keep
        }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}
