//! Runs the examples of the user manual, so that a mistake in the manual is found here and not by
//! an operator who has lost a disk. A drill pastes code blocks into a shell.
//!
//! ```text
//!   document ── blocks ── shell      finds a page's code blocks; names those that drills use; pastes them
//!   client                           keys, leases, watches, partitions and namespaces, on one node
//!   operations, backup               clusters that grow, shrink and lose disks
//!   repair                           the commands within the sentences of the pages for outages
//!   remedies                         the commands that problems and `recover` print
//!   snapshots                        volume snapshots: started as they are, cloned and restored
//!   etcd, security, settings         etcdctl; certificates; settings files and options of a server
//!   programs                         the Rust examples that need real files and ports, and the
//!                                    tutorial
//!   grpc                             the requests of the grpcurl examples
//!   coverage                         every block is run by a test, or is exempt with a reason
//!   statements                       the pages' links, limits and lists agree with the code
//! ```
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test that reads documents and starts a shell"
)]

mod backup;
mod blocks;
mod client;
mod coverage;
mod document;
mod etcd;
mod grpc;
mod operations;
mod programs;
mod remedies;
mod repair;
mod security;
mod settings;
mod shell;
mod snapshots;
mod statements;

use shell::Shell;

impl Shell {
    /// Writes a key that must survive the drill.
    async fn write_a_key(&mut self) {
        self.until("kontiki put drill/before 'still here'", &[]).await;
    }

    async fn nothing_is_lost(&mut self) {
        self.until("kontiki get drill/before", &[&["still here"]]).await;
        self.line("kontiki put drill/after 'it takes writes'").await;
    }
}
