//! Turns a panic in the application's code into the failure of one job, row or value. Stored data
//! that makes a callback panic would otherwise stop every process that meets it, again after each
//! restart.
//!
//! The callbacks get no mutable state of this crate, so a panic cannot leave any half changed.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs the application's code. The error describes its panic.
pub(crate) fn catch<T>(callback: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(callback)).map_err(describe)
}

pub(crate) fn describe(panic: Box<dyn Any + Send>) -> String {
    let message = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied());
    format!("the application's code panicked: {}", message.unwrap_or("the panic has no message"))
}
