//! The command `etcd`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueHint};

use crate::paths;

/// What to do with an etcd.
#[derive(Debug, Subcommand)]
pub enum EtcdCommand {
    /// Import the keys, leases, users and roles of a running etcd, follow its changes, and report
    /// when to switch
    ///
    /// The target is the namespace of --namespace [default: etcd], which must never have been
    /// written to. It refuses client writes until Ctrl-C or SIGTERM finishes the import. If an
    /// import is interrupted, run it again.
    Import(EtcdImport),
}

/// Arguments of `etcd import`.
#[derive(Debug, Args)]
pub struct EtcdImport {
    /// Client URLs of the source etcd, such as http://10.0.0.1:2379,http://10.0.0.2:2379
    #[arg(long, required = true, value_name = "URLS", value_delimiter = ',')]
    pub from: Vec<String>,
    /// Finish as soon as the import has caught up: for an etcd whose writers are stopped
    #[arg(long)]
    pub once: bool,
    /// CA certificate with which to verify the source etcd
    #[arg(
        long,
        value_name = "FILE",
        value_hint = ValueHint::FilePath,
        value_parser = paths::parser()
    )]
    pub from_ca: Option<PathBuf>,
    /// Client certificate to present to the source etcd
    #[arg(
        long,
        value_name = "FILE",
        value_hint = ValueHint::FilePath,
        value_parser = paths::parser(),
        requires_all = ["from_key", "from_ca"]
    )]
    pub from_cert: Option<PathBuf>,
    /// Private key of --from-cert
    #[arg(
        long,
        value_name = "FILE",
        value_hint = ValueHint::FilePath,
        value_parser = paths::parser(),
        requires = "from_cert"
    )]
    pub from_key: Option<PathBuf>,
    /// An etcd user with the role root, or at least one that may read all keys; the environment
    /// variable keeps the password out of the process list
    #[arg(long, env = "KONTIKI_FROM_USER", value_name = "NAME:PASSWORD")]
    pub from_user: Option<String>,
    /// Import no users and roles, and copy the keys of a protected etcd even into a cluster that
    /// every caller may read
    #[arg(long)]
    pub keys_only: bool,
}
