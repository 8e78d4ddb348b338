//! Parses the command line in two stages. The module `typed` produces the raw arguments defined in
//! `low`, and the module `high` validates them. Commands see only validated arguments, so a mistake
//! in any argument is reported before a request is sent.

pub mod access;
mod backup;
pub mod check;
mod console;
pub mod coordination;
mod copies;
mod counter;
mod effect;
mod empty;
pub mod etcd;
pub mod high;
pub mod local;
pub mod low;
pub mod namespace;
pub mod node;
pub mod partition;
pub mod recipes;
#[cfg(test)]
mod reference;
pub mod replicas;
mod shared;
pub mod typed;

pub use copies::{BackupTo, Restore, RestoreInto, RestorePrefix};
pub use effect::warnings;
pub use empty::refuse_empty;
pub use high::{Expiry, Export, Guarded, HighArgs, Import, Source, Target, Task};
pub use low::{LowArgs, OutputFormat};
