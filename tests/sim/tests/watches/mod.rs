//! Watches over several partitions: their order, and what it costs.

mod cost;
mod order;
