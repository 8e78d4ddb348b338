//! Orders of events that seeds seldom draw, scripted step by step.

mod causes;
mod leases;
mod replicas;
mod reshapes;
mod scene;
mod transactions;
