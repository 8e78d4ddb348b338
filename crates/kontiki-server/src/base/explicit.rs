//! Records which options the application has set. A node adapts the others to its volume and its load.
//!
//! The fields of [`NodeOptions`] cannot be left out, so a field counts as set if it differs from its default. A builder method
//! sets its option whatever the value.

use crate::base::options::NodeOptions;

/// The options that were set through a method of the builder.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Explicit {
    pub(crate) listen: bool,
    pub(crate) snapshot_rate: bool,
    pub(crate) disk_reserve: bool,
    pub(crate) log: bool,
    pub(crate) log_retention: bool,
}

impl Explicit {
    /// Returns the disk reserve, if it is set.
    pub(crate) fn disk_reserve_bytes(self, options: &NodeOptions) -> Option<u64> {
        let bytes = options.snapshots.disk_reserve_bytes;
        (self.disk_reserve || bytes != NodeOptions::default().snapshots.disk_reserve_bytes).then_some(bytes)
    }

    /// Returns whether any limit of the log's retention is set.
    pub(crate) fn limits_log(self, options: &NodeOptions) -> bool {
        self.log_retention || options.log_retention != NodeOptions::default().log_retention
    }
}
