//! The test kit: a Kontiki cluster inside one test, in one thread and in simulated time, with faults, and without
//! ports, files or real waiting. The code of every layer is that of production. The network, the disks and the clocks
//! below it are simulated, all from one seed.
//!
//! ```
//! use kontiki_testing::Cluster;
//!
//! Cluster::builder().run(|cluster| async move {
//!     let client = cluster.client().await?;
//!     client.put("user/7", "Anna").await?;
//!
//!     let leader = cluster.leader_of("user/7").await?;
//!     cluster.power_cut(leader).await?;
//!
//!     let row = client.get("user/7").await?.expect("what was acknowledged is there");
//!     assert_eq!(row.value.as_ref(), b"Anna");
//!     Ok(())
//! });
//! ```
//!
//! Applications use it as `kontiki::testing`, by the feature `testing` of `kontiki` in their `dev-dependencies`;
//! `docs/testing.md` is the guide. Start at [`Cluster::builder`].
//!
//! # Time
//!
//! Time is simulated and jumps from one event to the next: ten seconds of `tokio::time::sleep` cost only the work that
//! the cluster does in them. Time moves in steps of 1 ms, and code between two `await`s takes no time. Use tokio's
//! clock; `std::time::Instant` shows simulated time only in programs that call [`deterministic!`].
//!
//! # Seeds
//!
//! All random choices derive from the seed ([`Builder::seed`]). In programs that call [`deterministic!`], so do the
//! entropy and the clocks that libraries read, and the same seed gives exactly the same run. The condition is that the
//! process has done the same before, because libraries keep counters for a whole process. That holds for a test alone
//! in its process: `cargo test -- --exact NAME`, and every test under cargo-nextest. Beside other tests a run is valid
//! too, but may differ from the run of the same seed alone.
//!
//! # What is simulated, and what is not
//!
//! A power cut loses or tears unsynced data, sector by sector; a dead machine sends nothing; a connection that loses a
//! message stalls. The engine is in memory, so a run does not find faults of RocksDB, the kernel or real sockets.
//! Everything runs on one thread, so code that blocks or needs a second thread does not work in a run.
//!
//! # The parts
//!
//! The modules are public for simulators that need more than [`Cluster`] offers.
//!
//! ```text
//!   builder     the settings of a cluster, and its run            cluster   the cluster, as the test uses it
//!   stage       the driver: steps of time, and orders between them
//!   machines    turmoil's hosts: step, kill, revive
//!     links     faults of the network between them
//!     host      what a machine keeps when its process dies: disks, engine, clock
//!       env     the seams of the production node, over all that
//!       applies replicas that stand still; the first state of children
//!       clock   the true time, and wall clocks that may be wrong
//!   look        the state of all nodes
//!   dice, story random numbers from the seed; the events of a run as text
//!   interpose   entropy and clocks of libraries                   panics    panics of tasks, which tokio would hide
//! ```
//!
//! **Invariant:** no decision here depends on a real clock, entropy, the order of a hash map or an address in memory.
//!
//! **Invariant:** no other crate names turmoil.

pub mod applies;
mod builder;
pub mod clock;
mod cluster;
pub mod dice;
pub mod env;
mod failure;
pub mod host;
pub mod interpose;
pub mod links;
pub mod look;
pub mod machines;
pub mod panics;
mod stage;
pub mod story;
mod tags;

pub use builder::{Builder, Outcome};
pub use cluster::{Cluster, DiskFault, Machine};
pub use env::{SimulatedDial, SimulatedListen};
pub use failure::{Failure, SEED_VARIABLE};
pub use host::Hang;
