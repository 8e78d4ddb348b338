//! The command `etcd`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueHint};

use crate::paths;

/// What to do with an etcd.
#[derive(Debug, Subcommand)]
pub enum EtcdCommand {
    /// Take over the keys and leases of a running etcd with their revisions, follow it, and say when to switch
    ///
    /// It fills the namespace of --namespace [default: etcd], which nothing may have written. That takes no writes of clients
    /// until Ctrl-C or SIGTERM finishes the import. An import that was cut off is run again.
    Import(EtcdImport),
}

/// Arguments of `etcd import`.
#[derive(Debug, Args)]
pub struct EtcdImport {
    /// Client URLs of the etcd, such as http://10.0.0.1:2379,http://10.0.0.2:2379
    #[arg(long, required = true, value_name = "URLS", value_delimiter = ',')]
    pub from: Vec<String>,
    /// Finish as soon as it has caught up: for an etcd whose writers are stopped
    #[arg(long)]
    pub once: bool,
    /// Authority of the etcd's certificates
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = paths::parser())]
    pub from_ca: Option<PathBuf>,
    /// Certificate to show to the etcd
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = paths::parser(), requires_all = ["from_key", "from_ca"])]
    pub from_cert: Option<PathBuf>,
    /// Key of that certificate
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = paths::parser(), requires = "from_cert")]
    pub from_key: Option<PathBuf>,
    /// User of the etcd that may read all keys; the variable keeps the password out of the list of processes
    #[arg(long, env = "KONTIKI_FROM_USER", hide_env_values = true, value_name = "NAME:PASSWORD")]
    pub from_user: Option<String>,
}
