//! Counts the work between two marker functions. This program's allocator counts allocations, and
//! callgrind, which is given the functions' names, counts instructions and atomic operations.

use std::alloc::System;

use stats_alloc::{INSTRUMENTED_SYSTEM, Stats, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// callgrind resets its counts when this function is entered.
pub(crate) const BEGIN: &str = "*::counting_begins";
/// callgrind dumps its counts when this function is entered.
pub(crate) const END: &str = "*::counting_ends";

/// The allocator's statistics when counting began.
pub(crate) struct Begun(Stats);

/// The allocations of Rust code. RocksDB's C++ allocations are not counted, although its
/// instructions are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Allocated {
    pub(crate) allocations: usize,
    pub(crate) bytes: usize,
    /// The atomic operations that counting them took.
    pub(crate) own_atomics: usize,
}

#[inline(never)]
pub(crate) fn counting_begins() -> Begun {
    Begun(ALLOCATOR.stats())
}

#[inline(never)]
pub(crate) fn counting_ends(begun: &Begun) -> Allocated {
    let Stats { allocations, deallocations, reallocations, bytes_allocated, .. } =
        ALLOCATOR.stats() - begun.0;
    let own_atomics = 2 * (allocations + deallocations) + 3 * reallocations;
    Allocated { allocations: allocations + reallocations, bytes: bytes_allocated, own_atomics }
}
