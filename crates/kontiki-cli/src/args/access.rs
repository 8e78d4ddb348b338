//! The commands `user`, `access` and `cert`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use kontiki::access::Right;

use crate::paths;
use crate::values::amounts;

/// What to do with users.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Show the users with their grants and keys
    List,
    /// Create a user without permissions, and print its access token, once; for an existing user,
    /// print an additional token
    Add {
        /// The name: a-z 0-9 . _ -
        name: String,
        /// How long the token is valid, such as 90d [default: until it is removed]
        #[arg(long, value_parser = amounts::duration, value_name = "TIME")]
        valid: Option<Duration>,
        /// Create no token: the user authenticates with a certificate for its name from a CA in
        /// --tls-ca
        #[arg(long, conflicts_with = "valid")]
        no_token: bool,
    },
    /// Remove a user, or one of its tokens
    Remove {
        /// The user
        name: String,
        /// Only the token with this key, as `user list` shows it
        #[arg(long)]
        key: Option<String>,
    },
    /// Grant a user permissions on a --namespace, on a prefix, or on all namespaces
    Grant(GrantArgs),
    /// Revoke permissions, given exactly as they were granted
    Revoke(GrantArgs),
}

/// Arguments of `user grant` and `user revoke`.
#[derive(Debug, Args)]
pub struct GrantArgs {
    /// The user
    pub name: String,
    /// read, write, admin, observe (status and metrics); several with commas
    #[arg(required = true, value_parser = rights)]
    pub rights: Vec<Rights>,
    /// Only on keys with this prefix; may be given several times [default: the whole namespace]
    #[arg(long)]
    pub prefix: Vec<String>,
    /// Apply read and write to all namespaces, including future ones, as admin and observe do
    /// without --namespace and --prefix
    #[arg(long, conflicts_with = "prefix")]
    pub all_namespaces: bool,
}

/// The rights of one argument.
#[derive(Clone, Debug)]
pub struct Rights(pub Vec<Right>);

fn rights(typed: &str) -> Result<Rights, String> {
    let words = typed.split([',', ' ']).filter(|word| !word.is_empty());
    let each = words.map(|word| match word.to_lowercase().as_str() {
        "read" => Ok(&[Right::Read][..]),
        "write" => Ok(&[Right::Write][..]),
        "readwrite" => Ok(&[Right::Read, Right::Write][..]),
        "admin" => Ok(&[Right::Admin][..]),
        "observe" => Ok(&[Right::Observe][..]),
        _ => Err("give read, write, admin or observe; a prefix follows --prefix".to_owned()),
    });
    Ok(Rights(each.collect::<Result<Vec<_>, _>>()?.concat()))
}

/// What to do about access.
#[derive(Debug, Subcommand)]
pub enum AccessCommand {
    /// Show whether each node uses TLS and enforces access control, and which hosts call without
    /// credentials (the default)
    Status,
    /// Enable authentication: refuse callers without credentials, and calls without permission
    Close {
        /// Dry run: refuse nothing yet, but count what would be refused, for `access refusals`
        #[arg(long)]
        rehearse: bool,
        /// Close the cluster even if a member does not answer; that member needs the secret or a
        /// certificate to rejoin
        #[arg(long, conflicts_with = "rehearse")]
        force: bool,
    },
    /// Disable authentication: every caller may do everything; users and grants are kept
    Open,
    /// Show what the nodes have refused, or would refuse during a rehearsal
    Refusals,
    /// Show the audit log of administrative changes, oldest first
    Audit {
        /// Only audit rows with a number above this one
        #[arg(long, default_value_t = 0, value_parser = amounts::count::<u64>, value_name = "N")]
        after: u64,
        /// Keep printing new rows until interrupted
        #[arg(long, short)]
        follow: bool,
    },
}

/// Which certificate to make.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Write NAME.crt, NAME.key and ca.crt for a node that must not hold the secret; needs the
    /// secret, and no cluster
    Node {
        #[command(flatten)]
        files: CertArgs,
        /// Host names or IP addresses of the node in addition to NAME, for tools that check them
        #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
        host: Vec<String>,
    },
    /// As `user add`, but write NAME.crt, NAME.key and ca.crt, for curl, Prometheus and gRPC in
    /// other languages
    User(CertArgs),
    /// Print the certificate of the CA that is derived from the secret
    Ca,
}

/// Arguments of `cert node` and `cert user`.
#[derive(Debug, Args)]
pub struct CertArgs {
    /// The name: a-z 0-9 . _ -
    pub name: String,
    /// The directory for the files
    #[arg(long, default_value = ".", value_parser = paths::parser())]
    pub dir: PathBuf,
    /// How long the certificate is valid [default: 365d for a node; for a user, until its key is
    /// removed]
    #[arg(long, value_parser = amounts::duration, value_name = "TIME")]
    pub valid: Option<Duration>,
    /// Overwrite existing files
    #[arg(long)]
    pub force: bool,
}
