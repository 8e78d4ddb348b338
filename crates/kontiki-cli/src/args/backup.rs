//! The arguments of `backup` and its subcommands, as clap parses them.

use clap::{Args, Subcommand};

use crate::settings::TypedLocation;
use crate::values::{amounts, times};

/// Arguments of `backup`.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "\
        After a failure or an interruption, the same command starts over. A directory is a \
        complete backup once it holds the file MANIFEST. Keep the base of an incremental backup: \
        restoring needs it. Keys attached to a lease are left out; the TTL of a key runs on in the \
        backup."
)]
pub struct BackupArgs {
    /// Directory to write to: new, empty, or that of an interrupted backup; or s3://BUCKET/PREFIX,
    /// with the usual AWS_ variables
    #[arg(long, value_name = "DIR", required = true, value_parser = TypedLocation::parser())]
    pub to: Option<TypedLocation>,
    /// Write only what has changed since this backup, which may be incremental itself and must be
    /// younger than the servers' --retention
    #[arg(long, value_name = "DIR", value_parser = TypedLocation::parser())]
    pub base: Option<TypedLocation>,
    /// Do not verify the base and the backups that it continues, for a chain whose older backups
    /// are kept elsewhere
    #[arg(long, requires = "base")]
    pub skip_chain_check: bool,
    /// Size in bytes at which a new part file begins; an interruption loses at most one part
    #[arg(long, value_name = "BYTES", hide = true, value_parser = amounts::bytes)]
    pub part_bytes: Option<u64>,
    /// A subcommand to run instead of making a backup.
    #[command(subcommand)]
    pub other: Option<BackupCommand>,
}

/// The subcommands of `backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Verify every byte of a backup and of the backups it is based on, and optionally compare it
    /// with the cluster
    Verify(VerifyArgs),
    /// List the backups in a location, such as that of a schedule, with their times in UTC
    List {
        /// A directory or s3://BUCKET/PREFIX that holds backups, or one backup, whose chain is
        /// listed
        #[arg(value_parser = TypedLocation::parser())]
        location: TypedLocation,
    },
}

/// Arguments of `backup verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// The backup: a directory, s3://BUCKET/PREFIX, or a file of `etcdctl snapshot save`
    #[arg(value_parser = TypedLocation::parser())]
    pub dir: TypedLocation,
    /// New location of a base backup that was moved; may be given several times
    #[arg(long, value_name = "DIR", value_parser = TypedLocation::parser())]
    pub base: Vec<TypedLocation>,
    /// Which of several backups is verified.
    #[command(flatten)]
    pub choice: ChoiceArgs,
    /// Also compare the rows with those that the running cluster had at the backup's version, which
    /// must be within its --retention
    #[arg(long)]
    pub compare: bool,
}

/// The arguments that choose one of the backups in a location.
#[derive(Debug, Args)]
pub struct ChoiceArgs {
    /// Choose the newest backup at or before this time, among the backups in the location or in its
    /// chain: 2026-01-05T02:30:00Z, 2026-01-05T03:30:00+01:00, "1 hour ago", latest, or the name of
    /// a backup
    #[arg(long, value_name = "TIME", value_parser = times::at)]
    pub at: Option<times::At>,
    /// Choose among the backups of this history, or of the cluster with this id;
    /// `kontiki backup list` shows both
    #[arg(long, value_name = "ID")]
    pub history: Option<String>,
}
