//! Watches over several partitions: where they start, their order, and what it costs.

mod cost;
mod order;
mod start;
