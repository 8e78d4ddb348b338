//! Parses the command line in two steps: `typed` parses it into the raw arguments of `low`, and `high` validates them.
//! Commands see only `high`, so a mistake in any argument is reported before anything is sent.

pub mod access;
mod console;
pub mod coordination;
mod copies;
mod counter;
pub mod etcd;
pub mod high;
pub mod low;
pub mod namespace;
pub mod partition;
pub mod server;
pub mod typed;

pub use copies::{BackupTo, Recover, Restore, RestoreInto};
pub use high::{Condition, Expiry, Export, HighArgs, Import, KeySpan, Scan, Source, Target, Task};
pub use low::{LogFormat, LowArgs, OutputFormat};
pub use server::ServerArgs;
