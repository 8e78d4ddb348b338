//! Backs up, verifies and restores the key-value store Kontiki from inside a program. The `kontiki`
//! command uses this crate too, so your program and the command can read each other's backups.
//! `docs/operate/backup.md` describes what a backup holds.
//!
//! ```
//! use kontiki::Node;
//! use kontiki_backup::{Backup, Restore};
//!
//! # #[tokio::main(flavor = "multi_thread", worker_threads = 2)]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let scratch = tempfile::tempdir()?;
//! # let dir = scratch.path();
//! let node = Node::open(dir.join("data")).await?;
//! let client = node.client();
//! client.put("user/7", "Anna").await?;
//! let full = Backup::new(&client, dir.join("backups/full")).run().await?;
//!
//! client.put("user/8", "Bo").await?;
//! let next = Backup::new(&client, dir.join("backups/next")).base(&full.location).run().await?;
//! assert_eq!(next.rows, 1);
//! node.stop().await;
//!
//! let restored = Restore::new(&next.location).into_directory(dir.join("restored")).run().await?;
//! assert_eq!(restored.rows, 2);
//! # Ok(())
//! # }
//! ```
//!
//! | to | use |
//! |---|---|
//! | make a full or an incremental backup | [`Backup`] |
//! | let the cluster back itself up at intervals | [`Schedule`] |
//! | keep backups in a bucket | `S3`, with the feature `s3` |
//! | let an embedded node answer `etcdctl snapshot save` | [`etcd_snapshot`] |
//! | find the backups in a location | [`list`] |
//! | check every byte of a backup | [`Restore::verify`] |
//! | compare a backup with the running cluster | [`Restore::compare`] |
//! | restore as a new cluster | `Restore::into_directory`, with the default feature `rocksdb` |
//! | restore a point in time | [`Restore::at`] |
//! | restore one namespace into a running cluster | [`Restore::into_namespace`] |
//! | restore one table or prefix into a running cluster | [`Restore::into_table`], [`Restore::into_prefix`] |
//!
//! Everything except restoring into a directory needs only a `Client`, which may be embedded or
//! remote. All futures are `Send`. They need a tokio runtime, because files are read and written on
//! its blocking pool. Errors have the client's error type, and [`Cause`] identifies those that this
//! crate raises itself. The advice in error messages names command-line options, each of which has
//! a corresponding method here.
//!
//! Each module depends only on those below it:
//!
//! ```text
//!   schedule    elects a node, which backs up and prunes at intervals
//!   restore     selects a backup; restores it into a directory, a namespace or a prefix
//!   rebuild     builds a data directory from rows
//!   load        writes rows into namespaces
//!   backup      reads the cluster, and writes the parts and the manifest
//!   proof       compares a chain with the running cluster
//!   catalog     finds the backups in a location
//!   target      reserves a location for one backup
//!   summary     describes a backup
//!   format      manifests, parts, chains, and snapshots in one file
//!   store       local directories and S3
//!   pace  report  blocking  error
//! ```

mod backup;
mod blocking;
mod catalog;
mod error;
mod format;
mod load;
mod pace;
mod proof;
#[cfg(feature = "rocksdb")]
mod rebuild;
mod report;
mod restore;
mod schedule;
mod store;
mod summary;
mod target;

pub use backup::Backup;
pub use backup::snapshot::etcd_snapshot;
pub use catalog::{Listed, list};
pub use error::Cause;
pub use proof::Compared;
pub use report::Copied;
pub use restore::Restore;
#[cfg(feature = "rocksdb")]
pub use restore::directory::{DirectoryRestore, RestoredDirectory};
pub use restore::namespace::{NamespaceRestore, RestoredNamespace};
pub use restore::prefix::{PrefixRestore, RestoredPrefix};
pub use schedule::{Schedule, Scheduler};
pub use store::Location;
#[cfg(feature = "s3")]
pub use store::s3::S3;
pub use summary::Summary;

/// The items that other commands of the `kontiki` program share with backups.
pub mod shared {
    pub use kontiki_types::lease::{Expiring, wall_ms_between};

    pub use crate::format::row::{SavedRow, lifetimes};
    #[cfg(feature = "rocksdb")]
    pub use crate::rebuild::{Plan, place::TargetDir, tables::Intake};
    pub use crate::report::{
        millis, show_bytes, show_duration, show_time, time_of, timestamp, wall_ms,
    };
    pub use crate::restore::namespace::recreate_pinned;
    pub use crate::store::local::{names, remove_all, unless_missing};
}

#[cfg(test)]
mod tests;
