//! Tests the everyday API of a service that embeds Kontiki: tuple keys, read and resume tokens as
//! text, batches in transactions, a node without a port, and how a node lives in its host: its
//! threads, its logs and its growth.

mod growing;
mod hosts;
mod inline;
mod keys;
mod logs;
mod node;
mod speed;
mod test_node;
mod text;
mod threads;
mod transactions;

use proptest::test_runner::{Config, RngSeed};

/// The settings of the property tests, which try the same cases in every run.
fn seeded() -> Config {
    Config {
        cases: 1000,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..Config::default()
    }
}
