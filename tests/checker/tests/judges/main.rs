//! Tests the checkers with golden histories (`histories/`), a reference that tries every order, and
//! deliberately wrong checkers that the golden histories must catch.
//!
//! ```text
//!   histories/*.txt ── golden ──┐
//!   simulate (seed) ── random ──┼── the checkers ── same verdict as `naive`?
//!                     speed, formats
//! ```
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests read their golden files and take the time"
)]

mod formats;
mod golden;
mod naive;
mod random;
mod shrinking;
mod simulate;
mod speed;
mod windows;
