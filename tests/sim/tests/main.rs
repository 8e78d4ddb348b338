//! The tests of the simulator, as one program.

mod budgets;
mod older_copy;
mod seeds;

kontiki_testing::deterministic!();
