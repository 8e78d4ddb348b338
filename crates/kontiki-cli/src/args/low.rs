//! The command line as clap parses it, before options are checked against each other. `high` turns
//! it into what the commands work with.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgGroup, Args, Parser, Subcommand, ValueEnum};
use kontiki::admin::PartitionId;
use kontiki::{Level, ReadLevel, limits};

use super::access::{AccessCommand, CertCommand, UserCommand};
use super::backup::{BackupArgs, ChoiceArgs};
use super::check::CheckArgs;
use super::console::ConsoleArgs;
use super::coordination::{LeaseCommand, LockArgs, WatchArgs};
use super::counter::AddArgs;
use super::etcd::EtcdCommand;
use super::local::LocalArgs;
use super::namespace::{self, NamespaceCommand};
use super::node::NodeCommand;
use super::partition::PartitionCommand;
use super::recipes::{LocksArgs, QueueCommand, TableCommand};
use super::replicas::ReplicasCommand;
use super::shared::{ConditionArgs, RangeArgs};
use crate::encoding::Encoding;
use crate::paths;
use crate::settings::{CredentialArgs, LogFormat, Mention, ServerArgs, TypedLocation};
use crate::values::addresses::{self, Addresses};
use crate::values::{self, NodeName, OneOf, amounts};

/// The help heading for options that every command except `server` takes. They are still declared
/// global, so that they can precede the command name.
const CLIENT_OPTIONS: &str = "Global options, of every command but server";
/// The options of `restore` that apply only to a new cluster.
const OF_NEW_CLUSTER: [&str; 6] =
    ["data", "partitions", "boundaries", "replicas", "cluster_name", "level_max"];

const AFTER_HELP: &str = "\
Exit codes:
  0    done
  1    the key does not exist, or a condition (--if-..., --min, --max) did not hold; nothing was written
  2    the request, an option or a setting is invalid or exceeds a limit; nothing was written
  3    unavailable or overloaded, and certainly not applied: safe to retry
  4    ambiguous: the write may have been applied; read before you retry
  5    a file or the data directory failed, or an address is in use
  6    denied: the cluster does not know the caller, a permission is missing, or no node is trusted
  7    the namespace has reached its quota of bytes; nothing was written
  70   a bug in Kontiki
  75   a lock or a lease was lost
  130  stopped by SIGINT; 128 plus the number of any other signal

Keys and values:
  Keys are typed as they are printed: \\xNN is any byte, and \\\\ is a backslash. Values are taken exactly as typed.
  JSON output is exact: the field name gives the encoding (key, key_hex, key_base64); import reads all three.

Start one node on this machine and use it:
  kontiki server --data ./data
  kontiki put greeting hello
  kontiki get greeting

Start three nodes instead:
  kontiki local";

/// Kontiki: an ordered key-value store, cut into partitions, each replicated by Raft. This is its
/// server and its client.
#[derive(Debug, Parser)]
#[command(name = "kontiki", version = env!("PROGRAM_VERSION_LINE"))]
#[command(after_help = AFTER_HELP, disable_help_subcommand = true, max_term_width = 110)]
#[command(mut_args = hide_variable, mut_subcommands = hide_variables)]
pub struct LowArgs {
    /// Options that every command takes.
    #[command(flatten)]
    pub global: Global,
    /// The credentials.
    #[command(flatten)]
    pub credentials: CredentialArgs,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// Keeps the value of an argument's variable out of the help, because it may be a credential.
fn hide_variable(arg: Arg) -> Arg {
    arg.hide_env_values(true)
}

fn hide_variables(command: clap::Command) -> clap::Command {
    command.mut_args(hide_variable).mut_subcommands(hide_variables)
}

/// Options that every command takes, before or after its name.
#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Addresses of nodes, HOST:PORT,... One that answers is enough: the client learns the others
    /// from it
    #[arg(
        long,
        help_heading = CLIENT_OPTIONS,
        global = true,
        env = "KONTIKI_ENDPOINTS",
        default_value = "127.0.0.1:7601",
        value_parser = addresses::list,
        value_name = "ADDRS"
    )]
    pub endpoints: Vec<Addresses>,
    /// The namespace of the keys, of a grant, or (only as an option) of a backup
    /// [default: `default`; for grants and backups, all]
    #[arg(
        long,
        short,
        global = true,
        help_heading = CLIENT_OPTIONS,
        env = "KONTIKI_NAMESPACE",
        value_parser = namespace::name,
        value_name = "NAME"
    )]
    pub namespace: Option<String>,
    /// Timeout of one call, including its retries: 500ms, 10s, 1m30s
    #[arg(
        long,
        global = true,
        help_heading = CLIENT_OPTIONS,
        env = "KONTIKI_TIMEOUT",
        default_value = "10s",
        value_parser = amounts::duration,
        value_name = "TIME"
    )]
    pub timeout: Duration,
    /// With get, put, add, delete and scan: print on stderr where the call spent its time
    #[arg(long, global = true, help_heading = CLIENT_OPTIONS)]
    pub explain: bool,
    /// Output format: a table for people, or JSON for programs (one document, or one per line for
    /// scan, watch and the lists of table, queue and locks; errors too)
    #[arg(
        long,
        short,
        global = true,
        env = "KONTIKI_OUTPUT",
        default_value = "table",
        value_parser = OneOf::<OutputFormat>::words(),
        value_name = "FORMAT"
    )]
    pub output: OutputFormat,
    /// Encoding of keys and values, in arguments and in output
    #[arg(
        long,
        short,
        global = true,
        default_value = "text",
        value_parser = OneOf::<Encoding>::words(),
        value_name = "ENCODING"
    )]
    pub encoding: Encoding,
    /// Log level on stderr, or a filter such as info,kontiki_raft=debug
    /// [default: info,openraft=error for server, warn for the others]
    #[arg(long, global = true, env = "KONTIKI_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// Log format [default: text]
    #[arg(
        long,
        global = true,
        env = "KONTIKI_LOG_FORMAT",
        value_parser = OneOf::<LogFormat>::words(),
        value_name = "FORMAT"
    )]
    pub log_format: Option<LogFormat>,
    /// What the command line itself contains.
    #[arg(skip)]
    pub typed: Typed,
}

/// The part of an invocation that comes from the command line, and not from a variable or a
/// default.
#[derive(Clone, Debug, Default)]
pub struct Typed {
    /// The command's name, such as `user add`.
    pub command: String,
    /// The long names of the options, without their dashes.
    pub options: Vec<String>,
    /// The options that are settings: those of `server`, and the global ones.
    pub settings: Vec<Mention>,
    /// The other arguments.
    pub arguments: Vec<Mention>,
}

/// How results are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    // No doc comments here: they would make clap print every option's help in its long form.
    Table,
    Json,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a node until SIGINT or SIGTERM
    Server(Box<ServerArgs>),
    /// Run a cluster of three nodes on this machine, and break it: kill, pause or cut off its nodes
    Local(LocalArgs),
    /// Print the value of a key
    Get(GetArgs),
    /// Set a key to a value, or to the content of --value-file
    Put(PutArgs),
    /// Add to a counter atomically, and print its new value
    Add(AddArgs),
    /// Print the remaining TTL of a key
    Ttl {
        /// The key
        key: String,
    },
    /// Give a key a new TTL without sending its value; an absent key stays absent
    Touch {
        /// The key
        key: String,
        /// Expire the key after this time: 500ms to 366d
        #[arg(value_name = "TIME", value_parser = super::coordination::ttl)]
        ttl: Duration,
        /// Write even to part of a typed table with indexes, whose lookups then fail until the
        /// application upgrades it
        #[arg(long)]
        force: bool,
    },
    /// Delete a key, or many: --prefix, --range, --from or --all
    Delete(DeleteArgs),
    /// List keys and values in key order, from one snapshot of all partitions
    Scan(ScanArgs),
    /// Print the writes of a key, a prefix or a range as they happen
    Watch(WatchArgs),
    /// Run a command while holding a lock: kontiki lock NAME -- COMMAND
    Lock(LockArgs),
    /// List the locks and elections, with their holders and waiters
    Locks(LocksArgs),
    /// List typed tables, and read their rows by key or through an index
    #[command(subcommand)]
    Table(TableCommand),
    /// List queues and their jobs; push, retry and cancel jobs; pause and resume a queue
    #[command(subcommand)]
    Queue(QueueCommand),
    /// List, show or revoke leases
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Write the rows of a JSON file; run it again after an interruption to resume
    Import(ImportArgs),
    /// Write rows as JSON Lines, in key order, from one snapshot
    Export(ExportArgs),
    /// Write a snapshot of all partitions to a directory or to S3 while the cluster serves, or list
    /// or verify backups
    Backup(BackupArgs),
    /// Build the data directory of a new cluster from a backup, or restore one namespace, table or
    /// prefix into a running cluster
    Restore(RestoreArgs),
    /// Build the data directory of a new cluster from the surviving nodes of one that has lost its
    /// quorum
    Recover(RecoverArgs),
    /// Show the health of each node
    Status(StatusArgs),
    /// List what is wrong with the cluster, and what to do; exits with 1 for a warning, and with 3
    /// if it is critical
    Doctor,
    /// List the recent slow calls of all nodes, and where they spent their time
    Slow,
    /// Compare the replicas of each partition now, and report those that differ
    Check(CheckArgs),
    /// Serve a read-only web console on this machine, and print a link to it
    Console(ConsoleArgs),
    /// Show the partitions: range, leader, size, load and replicas of each
    Partitions,
    /// Split or merge partitions, or configure automatic splits and merges
    #[command(subcommand)]
    Partition(PartitionCommand),
    /// Show the transactions in progress
    #[command(subcommand)]
    Txn(TxnCommand),
    /// Show the nodes of the cluster (same as node list)
    Nodes,
    /// List nodes, decommission one, remove one that is lost, or readmit one
    #[command(subcommand)]
    Node(NodeCommand),
    /// Show or change the number of replicas, of the cluster or of a namespace
    Replicas {
        /// The change, or none to show the numbers.
        #[command(subcommand)]
        command: Option<ReplicasCommand>,
    },
    /// Transfer the leadership of a partition to another node, and keep it there for ten minutes
    TransferLeader(TransferLeaderArgs),
    /// Create, list, rename and delete namespaces, and set their quotas
    #[command(subcommand)]
    Namespace(NamespaceCommand),
    /// Migrate from a running etcd; `server --etcd` then serves its clients
    #[command(subcommand)]
    Etcd(EtcdCommand),
    /// Print a new cluster secret, with which the nodes encrypt their traffic and authenticate
    /// callers
    Secret,
    /// Add and remove users, grant and revoke permissions
    #[command(subcommand)]
    User(UserCommand),
    /// Enable (close) or disable (open) authentication; show refused calls and the audit log
    Access {
        #[command(subcommand)]
        command: Option<AccessCommand>,
    },
    /// Make certificate files for a node or a user
    #[command(subcommand)]
    Cert(CertCommand),
    /// Print a completion script for a shell, such as: source <(kontiki completions bash)
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a directory, one for each command
    ManPages {
        /// The directory, such as ~/.local/share/man/man1
        #[arg(value_parser = paths::parser())]
        dir: PathBuf,
    },
}

/// Arguments of `status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Check only one node, and exit with 0 if it is ready. Without --endpoints, it is the server
    /// of KONTIKI_LISTEN or KONTIKI_CONFIG. Needs no permission
    #[arg(long)]
    pub local: bool,
    /// Whether `--endpoints` is on the command line. If not, the local server's settings may name
    /// the node.
    #[arg(skip)]
    pub has_endpoints: bool,
}

/// What `txn` does.
#[derive(Debug, Subcommand)]
pub enum TxnCommand {
    /// List the locks that transactions hold, and the commits that have not reached all their
    /// partitions yet, oldest first
    List,
}

/// At which level to read.
#[derive(Debug, Args)]
pub struct LevelArgs {
    /// Consistency of the read: linearizable (sees every write acknowledged before), stale:MS (any
    /// replica at most MS behind), at-least:TOKEN (any replica that has the write the token came
    /// from), snapshot:VERSION (the state at a version)
    #[arg(long, default_value = "linearizable", value_parser = values::level, value_name = "LEVEL")]
    pub level: ReadLevel,
}

/// Arguments of `get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// The key
    pub key: String,
    /// Print the bytes of the value as they are, without a line break after them
    #[arg(long)]
    pub raw: bool,
    #[command(flatten)]
    pub level: LevelArgs,
}

/// Arguments of `put`.
#[derive(Debug, Args)]
#[command(
    override_usage = "kontiki put [OPTIONS] <KEY> <VALUE>\n       kontiki put [OPTIONS] <KEY> \
                      --value-file <FILE>"
)]
pub struct PutArgs {
    /// The key
    pub key: String,
    /// The value
    #[arg(
        required_unless_present = "value_file",
        conflicts_with = "value_file",
        allow_hyphen_values = true
    )]
    pub value: Option<String>,
    /// Read the value from a file, byte for byte; - is standard input
    #[arg(long, value_name = "FILE", value_parser = paths::parser())]
    pub value_file: Option<PathBuf>,
    /// Expire the key after this time, unless it is overwritten first: 500ms to 366d
    #[arg(long, value_name = "TIME", value_parser = super::coordination::ttl)]
    pub ttl: Option<Duration>,
    /// Keep the key's remaining TTL or its lease; fails if the key is absent
    #[arg(long, conflicts_with = "ttl")]
    pub keep_ttl: bool,
    /// Write even to part of a typed table with indexes, whose lookups then fail until the
    /// application upgrades it
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub conditions: ConditionArgs,
}

/// Arguments of `delete`.
#[derive(Debug, Args)]
#[command(override_usage = "kontiki delete [OPTIONS] <KEY>\n       kontiki delete [OPTIONS] \
                            <--prefix <PREFIX>|--range <START> <END>|--from <START>|--all>")]
pub struct DeleteArgs {
    /// The key
    #[arg(required_unless_present_any = ["prefix", "range", "from", "all"])]
    pub key: Option<String>,
    /// Delete every key
    #[arg(long, conflicts_with_all = ["key", "prefix", "range", "from"])]
    pub all: bool,
    /// Delete all keys with this prefix
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["key", "range"])]
    pub prefix: Option<String>,
    /// Delete all keys from START (inclusive) to END (exclusive)
    #[arg(long, num_args = 2, value_names = ["START", "END"], conflicts_with = "key")]
    pub range: Option<Vec<String>>,
    /// Delete START and all later keys
    #[arg(long, value_name = "START", conflicts_with_all = ["key", "prefix", "range"])]
    pub from: Option<String>,
    /// Write even to part of a typed table with indexes, whose lookups then fail until the
    /// application upgrades it
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub conditions: ConditionArgs,
}

/// Arguments of `scan`.
#[derive(Debug, Args)]
pub struct ScanArgs {
    #[command(flatten)]
    pub range: RangeArgs,
    /// Maximum number of rows; 0 is all
    #[arg(long, default_value_t = 0, value_parser = amounts::count::<u64>, value_name = "N")]
    pub limit: u64,
    /// In descending key order
    #[arg(long)]
    pub reverse: bool,
    /// Print only the keys
    #[arg(long)]
    pub keys_only: bool,
    /// Print only the number of rows
    #[arg(long, conflicts_with_all = ["keys_only", "reverse"])]
    pub count: bool,
    #[command(flatten)]
    pub level: LevelArgs,
}

/// Arguments of `import`.
#[derive(Debug, Args)]
#[command(after_help = "\
    A row looks like {\"key\":\"a\",\"value\":\"b\"}, and that of a table like \
    {\"table\":\"t\",\"key\":7,\"value\":{\"age\":30}}. Rows follow each other, or stand in an \
    array. Bytes that are not text are given as key_hex, key_base64, value_hex or value_base64; \
    --encoding applies to the fields key and value. A row expires after ttl_ms, or at the Unix \
    time expires_at_ms, and is left out if that has passed. Of two rows with one key, the later \
    wins, or with --if-absent the earlier. After an interruption, the same command resumes from \
    the checkpoint file.")]
pub struct ImportArgs {
    /// The file; - is standard input
    #[arg(value_parser = paths::parser())]
    pub file: PathBuf,
    /// Read the JSON of `etcdctl get --write-out json`, without the keys that have a lease, or that
    /// of `consul kv export`
    #[arg(long, value_name = "PROGRAM", value_parser = OneOf::<Foreign>::words())]
    pub from: Option<Foreign>,
    /// The checkpoint file [default: FILE.kontiki-import; none for standard input and pipes]
    #[arg(long, value_name = "FILE", value_parser = paths::parser())]
    pub state: Option<PathBuf>,
    /// Forget the checkpoint and import from the start
    #[arg(long)]
    pub restart: bool,
    /// Write only the keys that do not exist, and keep the others as they are
    #[arg(long)]
    pub if_absent: bool,
    /// Replace the keys that exist, even with rows that have the field if_absent
    #[arg(long, conflicts_with = "if_absent")]
    pub overwrite: bool,
    /// Write even to part of a typed table with indexes, whose lookups then fail until the
    /// application upgrades it
    #[arg(long)]
    pub force: bool,
    /// Number of concurrent writes, each a batch of rows
    #[arg(long, default_value_t = 64, value_parser = amounts::within::<1, 4096>, value_name = "N")]
    pub concurrency: u32,
    /// How long to retry a row while the cluster does not answer
    #[arg(long, default_value = "30s", value_parser = amounts::duration, value_name = "TIME")]
    pub patience: Duration,
}

/// Another program, whose dump is imported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Foreign {
    // No doc comments here: they would make clap print every option's help in its long form.
    Etcd,
    Consul,
}

/// Arguments of `export`.
#[derive(Debug, Args)]
#[command(after_help = "\
    An interrupted export prints the command that resumes it. The rest then comes from a newer \
    snapshot. Keys attached to a lease are left out; those with a TTL get the fields ttl_ms, the \
    time that they have left, and expires_at_ms, their deadline. With --level snapshot:VERSION, \
    rows get the field if_absent, so that their import keeps later writes. Only its owner may read \
    a new file.")]
pub struct ExportArgs {
    /// The file to write; standard output if not given, or -
    #[arg(value_parser = paths::parser())]
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub range: RangeArgs,
    /// Resume after this key, the last one written; in the encoding of --encoding
    #[arg(long, value_name = "KEY", overrides_with = "after")]
    pub after: Option<String>,
    /// Append to an existing file instead of refusing it
    #[arg(long, requires = "file")]
    pub append: bool,
    #[command(flatten)]
    pub level: LevelArgs,
}

/// Arguments of `restore`.
#[derive(Debug, Args)]
#[command(after_help = "\
    The new cluster has one node, number 1, and an id of its own: clients and tokens of the old \
    cluster are refused. Restore on one machine only, and start that node first. With their usual \
    --members or --join, the other nodes then join it with empty directories. No node starts on \
    the directory of an interrupted restore; the same command starts over.")]
#[command(group = ArgGroup::new("running").args(["into", "prefix", "table"]))]
pub struct RestoreArgs {
    /// The backup: a directory, s3://BUCKET/PREFIX, or a file of `etcdctl snapshot save`
    #[arg(long, value_name = "DIR", value_parser = TypedLocation::parser())]
    pub from: TypedLocation,
    /// Which of several backups is restored.
    #[command(flatten)]
    pub choice: ChoiceArgs,
    /// New location of a base backup that was moved; may be given several times
    #[arg(long, value_name = "DIR", value_parser = TypedLocation::parser())]
    pub base: Vec<TypedLocation>,
    /// The new data directory: new or empty
    #[arg(
        long,
        value_name = "DIR",
        required_unless_present = "running",
        value_parser = paths::parser()
    )]
    pub data: Option<PathBuf>,
    /// Instead, create this namespace in the running cluster, with the keys of the backup's
    /// namespace; --namespace chooses one of several
    #[arg(
        long,
        value_name = "NAME",
        value_parser = namespace::name,
        conflicts_with_all = OF_NEW_CLUSTER
    )]
    pub into: Option<String>,
    /// Instead, bring back the keys with this prefix in the running cluster. Until the command has
    /// finished, its tables refuse writes and index lookups
    #[arg(
        long,
        value_name = "PREFIX",
        conflicts_with_all = OF_NEW_CLUSTER
    )]
    pub prefix: Option<String>,
    /// Like --prefix, for one table with its indexes, but not a queue of the same name
    #[arg(
        long,
        value_name = "NAME",
        value_parser = super::recipes::table_name,
        conflicts_with_all = OF_NEW_CLUSTER
    )]
    pub table: Option<String>,
    /// With --into: if the namespace exists, replace it in one step. Its quotas and grants stay,
    /// and its former keys are kept for 24 hours. With --prefix or --table: overwrite existing
    /// keys, and delete those that the backup lacks
    #[arg(long, requires = "running", conflicts_with = "data")]
    pub replace: bool,
    /// Number of evenly split partitions of the new cluster
    /// [default: the boundaries of the old one]
    #[arg(
        long,
        value_name = "N",
        conflicts_with = "boundaries",
        value_parser = amounts::within::<1, { limits::PARTITIONS_MAX - 1 }>
    )]
    pub partitions: Option<u32>,
    /// Partition boundaries of the new cluster: KEY,KEY,... in the encoding of --encoding
    #[arg(long, value_name = "KEYS")]
    pub boundaries: Vec<String>,
    #[command(flatten)]
    pub cluster: NewClusterArgs,
}

/// Arguments of `recover`.
#[derive(Debug, Args)]
#[command(after_help = "\
    For a cluster that has permanently lost the majority of a partition's replicas, or whose only \
    replica is damaged. For each key, the replica with the newest bounds and log is used, up to \
    the end of its log. Writes that only the lost nodes held are lost; the command prints what may \
    be missing. The directories are locked while they are copied, and are not changed. The new \
    cluster has an id of its own: clients, tokens and nodes of the old one are refused.")]
pub struct RecoverArgs {
    /// Data directory of a remaining node, which must not be running. Give all of them
    #[arg(long, value_name = "DIR", required = true, value_parser = paths::parser())]
    pub from: Vec<PathBuf>,
    /// The data directory of the new cluster: new or empty
    #[arg(long, value_name = "DIR", value_parser = paths::parser())]
    pub to: PathBuf,
    /// Recover even if every partition still has a quorum in these directories, so that the old
    /// cluster could still serve
    #[arg(long)]
    pub force: bool,
    /// Recover even if some keys have no replica left, are affected by damage, or have failed a
    /// replica check. Without it, the command only lists them
    #[arg(long)]
    pub accept_loss: bool,
    #[command(flatten)]
    pub cluster: NewClusterArgs,
}

/// The cluster that `restore` or `recover` creates.
#[derive(Debug, Args)]
pub struct NewClusterArgs {
    /// Replicas per partition of the new cluster, once it has enough nodes
    /// [default: those of the old one]
    #[arg(long, value_parser = amounts::count::<u32>, value_name = "N")]
    pub replicas: Option<u32>,
    /// Name of the new cluster [default: that of the old one]
    #[arg(long, value_name = "NAME")]
    pub cluster_name: Option<String>,
    /// Cluster level of the new cluster, for servers that run with --level-max
    /// [default: the newest that this program knows]
    #[arg(long, value_name = "N", value_parser = crate::settings::level)]
    pub level_max: Option<Level>,
}

/// Arguments of `transfer-leader`.
#[derive(Debug, Args)]
pub struct TransferLeaderArgs {
    /// The partition, such as 3 or p3
    #[arg(value_parser = values::partition)]
    pub partition: PartitionId,
    /// The node that should lead it, such as 2, n2 or 10.0.0.2:7601
    #[arg(value_parser = values::node_name)]
    pub node: NodeName,
}
