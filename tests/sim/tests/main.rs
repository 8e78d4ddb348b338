//! The tests of the simulator, as one program.

mod budgets;
mod distance;
mod health;
mod older_copy;
mod overload;
mod replica_checks;
mod seeds;
mod slow_calls;
mod spans;

kontiki_testing::deterministic!();
