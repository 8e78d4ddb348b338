//! The command line, in two steps: `typed` parses it into `low`, and `high` is the checked form. Commands see only
//! `high`, so a mistake in the last argument is found before the first byte is sent.

pub mod access;
pub mod coordination;
mod copies;
pub mod etcd;
pub mod high;
pub mod low;
pub mod namespace;
pub mod partition;
pub mod server;
pub mod typed;

pub use copies::{BackupTo, Recover, Restore, RestoreInto};
pub use high::{Condition, Export, HighArgs, Import, KeySpan, Scan, Source, Target, Task};
pub use low::{LogFormat, LowArgs, OutputFormat};
pub use server::ServerArgs;
