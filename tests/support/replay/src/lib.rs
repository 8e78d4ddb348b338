//! Stands in for libFuzzer, so that `make check` compiles the targets in `tests/fuzz` with the
//! dependencies that it has checked anyway. Each becomes a program that replays one input, such as
//! a finding:
//!
//! ```text
//! cargo run --features kontiki-replay/targets --bin x509 < FINDING
//! ```

use std::io::Read as _;

/// Defines a `main` that passes the standard input to a fuzz target.
#[macro_export]
macro_rules! fuzz_target {
    ($target:expr) => {
        fn main() -> std::io::Result<()> {
            $crate::replay($target)
        }
    };
}

/// Passes the standard input to a fuzz target.
pub fn replay(target: fn(&[u8])) -> std::io::Result<()> {
    let mut input = Vec::new();
    std::io::stdin().read_to_end(&mut input)?;
    target(&input);
    Ok(())
}
