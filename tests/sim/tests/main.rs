//! The tests of the simulator, as one program.

mod budgets;
mod older_copy;
mod replica_checks;
mod seeds;
mod slow_calls;

kontiki_testing::deterministic!();
