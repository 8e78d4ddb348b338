//! The tests that inject real faults into real processes, as one program.
#![cfg(target_os = "linux")]

mod failing_tables;
mod kernel;
mod short;
mod trouble;
