//! The validated arguments: keys and values are decoded to bytes, ranges have both bounds, and
//! settings are merged. They are built once from the raw arguments of the module `low`, and
//! commands do not validate them again.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use kontiki::admin::{KeyRange, NamespaceChange, key};
use kontiki::namespace::DEFAULT_NAME;
use kontiki::{Increment, ReadLevel, Version, WatchOptions, WriteBatch};

use super::access::{AccessCommand, CertCommand, UserCommand};
use super::backup::{BackupArgs, BackupCommand, VerifyArgs};
use super::check::CheckArgs;
use super::coordination::{LeaseCommand, LockArgs, WatchArgs};
use super::copies::{BackupTo, Restore, RestoreInto, RestorePrefix, source};
use super::low::{
    Command, DeleteArgs, ExportArgs, Foreign, ImportArgs, LowArgs, OutputFormat, PutArgs,
    RecoverArgs, RestoreArgs, ScanArgs, StatusArgs, TransferLeaderArgs, TxnCommand, Typed,
};
use super::node::NodeCommand;
use super::partition::PartitionTask;
use super::recipes::{LocksArgs, QueueCommand, TableCommand};
use super::replicas::ReplicasChange;
use super::shared::{ConditionArgs, RangeArgs};
use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::settings::{
    CredentialArgs, InitialPartitioning, LogFormat, ServerSettings, SettingList, TypedLocation,
};
use crate::values::addresses::Addresses;

/// The default log filter of a server. At `info`, openraft would log every action of every Raft
/// group.
const SERVER_LOG: &str = "info,openraft=error";
/// The default log filter of the other commands. It includes a level for openraft because a restore
/// also runs a node.
const CLIENT_LOG: &str = "warn,openraft=error";

/// The validated arguments of one invocation.
#[derive(Debug)]
pub struct HighArgs {
    pub endpoints: Vec<String>,
    /// The client's credentials. Only the commands that need them load them.
    pub credentials: CredentialArgs,
    pub namespace: Option<String>,
    pub output: OutputFormat,
    pub encoding: Encoding,
    pub timeout: Duration,
    /// Whether to print where the command's calls spent their time.
    pub explain: bool,
    pub log: String,
    pub log_format: LogFormat,
    /// What the command line itself contains.
    pub typed: Typed,
    pub task: Task,
}

/// A command with its validated arguments. Its help, in `low`, says what it does.
#[derive(Debug)]
pub enum Task {
    Server(Box<ServerSettings>),
    Local(super::local::LocalArgs),
    Secret,
    User(UserCommand),
    Access(AccessCommand),
    /// Change a namespace, or list all namespaces if `None`.
    Namespace(Option<NamespaceChange>),
    Etcd(super::etcd::EtcdCommand),
    Cert(CertCommand),
    Get {
        key: Bytes,
        raw: bool,
        level: ReadLevel,
    },
    Put {
        to: Guarded,
        value: Source,
        expiry: Expiry,
    },
    Add(Guarded, Increment),
    Ttl(Bytes),
    Touch {
        key: Bytes,
        ttl: Duration,
        force: bool,
    },
    Delete(Guarded),
    DeleteRange {
        span: KeyRange,
        force: bool,
    },
    Scan(KeyRange, ScanArgs),
    /// Watch keys, and print each write to them.
    Watch {
        options: WatchOptions,
        keys_only: bool,
    },
    /// Run a command while holding the distributed lock with this name.
    Lock(Bytes, LockArgs),
    Locks(LocksArgs),
    Table(TableCommand),
    Queue(QueueCommand),
    Lease(LeaseCommand),
    Import(Import),
    Export(Export),
    Backup(BackupTo),
    VerifyBackup(kontiki_backup::Restore),
    /// Check a backup, and compare it with the cluster.
    CompareBackup(kontiki_backup::Restore),
    ListBackups(kontiki_backup::Location),
    Restore(Restore),
    RestoreInto(RestoreInto),
    RestorePrefix(RestorePrefix),
    Recover(RecoverArgs),
    Status,
    /// Check whether one node is ready.
    LocalStatus(StatusArgs),
    Slow,
    Doctor,
    Check(CheckArgs),
    Partition(PartitionTask),
    /// Serve the web console at this address.
    Console(std::net::SocketAddr),
    Transactions,
    Node(NodeCommand),
    /// Change the number of replicas, or show it if `None`.
    Replicas(Option<ReplicasChange>),
    TransferLeader(TransferLeaderArgs),
    Completions(clap_complete::Shell),
    ManPages(PathBuf),
}

/// The key of a write, and what guards it.
#[derive(Debug)]
pub struct Guarded {
    pub key: Bytes,
    /// The conditions that the key must meet for the write to be applied.
    pub conditions: WriteBatch,
    /// The option that has given each of the conditions.
    pub options: Vec<&'static str>,
    /// Whether to write even to part of an indexed table.
    pub force: bool,
}

/// What to import, and how.
#[derive(Debug)]
pub struct Import {
    /// The file; `None` is standard input.
    pub file: Option<PathBuf>,
    /// The program that has written the file, unless it has Kontiki's own format.
    pub from: Option<Foreign>,
    pub state: Option<PathBuf>,
    /// Whether to ignore the checkpoint and start over.
    pub restart: bool,
    /// Whether to keep the keys that exist. By default, each row says so.
    pub if_absent: Option<bool>,
    /// Whether to write even to part of an indexed table.
    pub force: bool,
    /// The maximum number of writes in flight.
    pub concurrency: usize,
    /// How long to keep retrying one row.
    pub retry_timeout: Duration,
}

/// What to export, and where to.
#[derive(Debug)]
pub struct Export {
    pub target: Target,
    pub span: KeyRange,
    pub level: ReadLevel,
}

/// When the key of a put expires.
#[derive(Clone, Copy, Debug)]
pub enum Expiry {
    Never,
    After(Duration),
    /// The key keeps the expiry that it had before the put.
    Kept,
}

/// Where a value comes from.
#[derive(Debug, PartialEq, Eq)]
pub enum Source {
    /// A command-line argument.
    Given(Bytes),
    /// A file, byte for byte.
    File(PathBuf),
    /// Standard input, read until end of file.
    Stdin,
}

impl Source {
    /// Chooses between a value on the command line and a file, where `-` is standard input.
    pub fn of(
        typed: Option<String>,
        file: Option<PathBuf>,
        encoding: Encoding,
    ) -> Result<Self, Failure> {
        match (typed, file) {
            (Some(typed), _) => encoding.decode("value", &typed).map(Self::Given),
            (None, Some(path)) if path == Path::new("-") => Ok(Self::Stdin),
            (None, Some(path)) => Ok(Self::File(path)),
            (None, None) => Err(Failure::usage("no value; give one, or a file")),
        }
    }
}

/// Where an export goes.
#[derive(Debug, PartialEq, Eq)]
pub enum Target {
    Stdout,
    /// A file that must not exist yet.
    New(PathBuf),
    /// A file to append to.
    Append(PathBuf),
}

impl HighArgs {
    /// Validates the raw arguments, and reads the settings file if one was named.
    pub fn from_low(low: LowArgs) -> Result<Self, Failure> {
        let LowArgs { global, credentials, command } = low;
        let encoding = global.encoding;
        let endpoints: Vec<String> =
            global.endpoints.into_iter().flat_map(|Addresses(each)| each).collect();
        if endpoints.is_empty() {
            return Err(Failure::usage(
                "--endpoints has no address; give HOST:PORT, or several separated by commas",
            ));
        }

        let is_single_call = matches!(
            command,
            Command::Get(_)
                | Command::Put(_)
                | Command::Add(_)
                | Command::Delete(_)
                | Command::Scan(_)
        );
        if global.explain && !is_single_call {
            return Err(Failure::usage(
                "--explain works with get, put, add, delete and scan; leave it out, and run \
                 `kontiki slow` to see the calls that were slow",
            ));
        }

        let task = task(command, global.namespace.as_deref(), encoding)?;
        let is_namespace_typed = global.typed.options.iter().any(|name| name == "namespace");
        if let (Task::Backup(_), Some(name), false) = (&task, &global.namespace, is_namespace_typed)
        {
            return Err(Failure::usage(format!(
                "KONTIKI_NAMESPACE is set, but a backup is whole unless the command line says \
                 otherwise; unset the variable, or give `-n {name}` for only that namespace"
            )));
        }
        if is_namespace_typed && let Some((effect, instead)) = wider_than_a_namespace(&task) {
            return Err(Failure::usage(format!(
                "{effect}; leave --namespace out if you mean that, or else use `kontiki {instead}`"
            )));
        }

        let (log, log_format, default) = match &task {
            Task::Server(settings) => (settings.log.clone(), settings.log_format, SERVER_LOG),
            _ => (None, None, CLIENT_LOG),
        };

        let is_given = |filter: &String| !filter.trim().is_empty();
        Ok(Self {
            endpoints,
            credentials,
            namespace: global.namespace,
            output: global.output,
            encoding,
            timeout: global.timeout,
            explain: global.explain,
            log: global
                .log
                .filter(is_given)
                .or(log.filter(is_given))
                .unwrap_or_else(|| default.to_owned()),
            log_format: global.log_format.or(log_format).unwrap_or(LogFormat::Text),
            typed: global.typed,
            task,
        })
    }
}

/// If a command would do harm beyond the namespace that its user has named, returns its effect, and
/// the command for one namespace.
fn wider_than_a_namespace(task: &Task) -> Option<(&'static str, &'static str)> {
    match task {
        Task::Access(AccessCommand::Open) => {
            Some(("`access open` opens all namespaces", "user grant"))
        }
        Task::User(UserCommand::Remove { .. }) => {
            Some(("`user remove` ends access to all namespaces", "user revoke"))
        }
        _ => None,
    }
}

fn task(command: Command, namespace: Option<&str>, encoding: Encoding) -> Result<Task, Failure> {
    Ok(match command {
        Command::Server(args) => Task::Server(Box::new(ServerSettings::load(*args, encoding)?)),
        Command::Local(args) => Task::Local(args),
        Command::Get(args) => {
            if args.raw && encoding != Encoding::Text {
                return Err(Failure::usage(format!(
                    "--raw writes bytes as they are, --encoding {} does not; give one of them",
                    encoding.name()
                )));
            }
            Task::Get { key: key_of(&args.key, encoding)?, raw: args.raw, level: args.level.level }
        }
        Command::Put(args) => put(args, encoding)?,
        Command::Add(args) => {
            let increment = args.increment()?;
            Task::Add(guarded(&args.key, args.conditions, args.force, encoding)?, increment)
        }
        Command::Ttl { key } => Task::Ttl(key_of(&key, encoding)?),
        Command::Touch { key, ttl, force } => {
            Task::Touch { key: key_of(&key, encoding)?, ttl, force }
        }
        Command::Delete(args) => delete(args, encoding)?,
        Command::Scan(args) => Task::Scan(span(&args.range, encoding)?, args),
        Command::Watch(args) => watch(args, encoding)?,
        Command::Lock(args) => Task::Lock(encoding.decode_key("name", &args.name)?, args),
        Command::Locks(args) => Task::Locks(args),
        Command::Table(command) => Task::Table(command),
        Command::Queue(command) => Task::Queue(command),
        Command::Lease(command) => Task::Lease(command),
        Command::Import(args) => import(args, namespace),
        Command::Export(args) => export(args, encoding)?,
        Command::Backup(args) => backup(args)?,
        Command::Restore(args) => restore(args, namespace, encoding)?,
        Command::Recover(args) => Task::Recover(args),
        Command::Status(args) if args.local => Task::LocalStatus(args),
        Command::Status(_) => Task::Status,
        Command::Doctor => Task::Doctor,
        Command::Slow => Task::Slow,
        Command::Check(args) => Task::Check(args),
        Command::Console(args) => Task::Console(args.listen),
        Command::Txn(TxnCommand::List) => Task::Transactions,
        Command::Partitions => Task::Partition(PartitionTask::List),
        Command::Partition(command) => Task::Partition(command.checked(encoding)?),
        Command::Nodes => Task::Node(NodeCommand::List),
        Command::Node(command) => Task::Node(command),
        Command::Replicas { command } => {
            Task::Replicas(command.map(|command| command.checked(namespace)).transpose()?)
        }
        Command::TransferLeader(args) => Task::TransferLeader(args),
        Command::Namespace(command) => Task::Namespace(command.change()),
        Command::Etcd(command) => Task::Etcd(command),
        Command::Secret => Task::Secret,
        Command::User(command) => Task::User(command),
        Command::Access { command } => Task::Access(command.unwrap_or(AccessCommand::Status)),
        Command::Cert(command) => Task::Cert(command),
        Command::Completions { shell } => Task::Completions(shell),
        Command::ManPages { dir } => Task::ManPages(dir),
    })
}

fn restore(
    args: RestoreArgs,
    namespace: Option<&str>,
    encoding: Encoding,
) -> Result<Task, Failure> {
    let is_chosen = args.choice.at.is_some() || args.choice.history.is_some();
    let from = source(args.from, args.base, args.choice)?;
    let prefix = match (&args.table, &args.prefix) {
        (Some(table), _) => Some(format!("{table}/.").into()),
        (None, Some(typed)) => Some(encoding.decode_key("prefix", typed)?),
        (None, None) => None,
    };
    if let Some(prefix) = prefix {
        return Ok(Task::RestorePrefix(RestorePrefix {
            from,
            is_chosen,
            prefix,
            table: args.table,
            replace: args.replace,
        }));
    }

    let data = match (args.data, args.into, namespace) {
        (_, Some(name), _) => {
            return Ok(Task::RestoreInto(RestoreInto {
                from,
                is_chosen,
                name,
                replace: args.replace,
            }));
        }
        (Some(data), None, None) => data,
        _ => {
            return Err(Failure::usage(
                "--data restores all that the backup holds; leave --namespace (KONTIKI_NAMESPACE) \
                 out, or restore that one with --into NAME",
            ));
        }
    };
    let partitioning = match args.boundaries.join(",") {
        keys if keys.trim_matches(',').is_empty() => args.partitions.map(InitialPartitioning::Even),
        keys => Some(InitialPartitioning::at(&SettingList::Joined(keys), encoding)?),
    };
    Ok(Task::Restore(Restore { partitioning, from, is_chosen, data, cluster: args.cluster }))
}

fn backup(args: BackupArgs) -> Result<Task, Failure> {
    match (args.to, args.other) {
        (_, Some(BackupCommand::Verify(VerifyArgs { dir, base, choice, compare }))) => {
            source(dir, base, choice).map(if compare {
                Task::CompareBackup
            } else {
                Task::VerifyBackup
            })
        }
        (_, Some(BackupCommand::List { location })) => Ok(Task::ListBackups(location.location()?)),
        (Some(to), None) => {
            let to = to.location()?;
            let base = args.base.map(TypedLocation::location).transpose()?;
            Ok(Task::Backup(BackupTo {
                to,
                base,
                checks_chain: !args.skip_chain_check,
                part_bytes: args.part_bytes,
            }))
        }
        (None, None) => Err(Failure::usage("say where the backup goes: --to DIR")),
    }
}

fn key_of(typed: &str, encoding: Encoding) -> Result<Bytes, Failure> {
    let key = encoding.decode_key("key", typed)?;
    if key.is_empty() {
        return Err(Failure::usage("the key is empty; a key has 1 byte or more"));
    }
    Ok(key)
}

fn put(args: PutArgs, encoding: Encoding) -> Result<Task, Failure> {
    let value = Source::of(args.value, args.value_file, encoding)?;
    let expiry =
        if args.keep_ttl { Expiry::Kept } else { args.ttl.map_or(Expiry::Never, Expiry::After) };
    Ok(Task::Put { to: guarded(&args.key, args.conditions, args.force, encoding)?, value, expiry })
}

fn delete(args: DeleteArgs, encoding: Encoding) -> Result<Task, Failure> {
    if let Some(key) = args.key {
        return guarded(&key, args.conditions, args.force, encoding).map(Task::Delete);
    }
    if args.conditions != ConditionArgs::default() {
        return Err(Failure::usage(
            "conditions apply to one key; they cannot be combined with --prefix, --range, --from \
             or --all",
        ));
    }
    if args.all {
        return Ok(Task::DeleteRange { span: KeyRange::all(), force: args.force });
    }
    let range = match args.range.as_deref() {
        Some([start, end]) => {
            RangeArgs { prefix: None, start: Some(start.clone()), end: Some(end.clone()) }
        }
        _ => RangeArgs { prefix: args.prefix, start: args.from, end: None },
    };
    let span = span(&range, encoding)?;
    if span.start.is_empty() && span.end.is_empty() {
        return Err(Failure::usage("this would remove every key; if that is intended, use --all"));
    }

    // An unset shell variable must not widen the range.
    if span.start.is_empty() {
        return Err(Failure::usage(
            "the start of --range is empty; give a key (the smallest is 00, with --encoding hex)",
        ));
    }
    if args.range.is_some() && span.end.is_empty() {
        return Err(Failure::usage(
            "the end of --range is empty; give a key, or use --from to delete all later keys",
        ));
    }
    Ok(Task::DeleteRange { span, force: args.force })
}

fn span(args: &RangeArgs, encoding: Encoding) -> Result<KeyRange, Failure> {
    if let Some(typed) = &args.prefix {
        let prefix = encoding.decode_key("prefix", typed)?;
        return Ok(KeyRange { end: key::prefix_end(&prefix), start: prefix });
    }
    let end_of = |what: &str, typed: &Option<String>| {
        typed.as_deref().map_or(Ok(Bytes::new()), |typed| encoding.decode_key(what, typed))
    };
    let span = KeyRange { start: end_of("start", &args.start)?, end: end_of("end", &args.end)? };
    if !span.end.is_empty() && span.start > span.end {
        let start = encoding.show_key(&span.start);
        let end = encoding.show_key(&span.end);
        return Err(Failure::usage(format!(
            "the range is reversed: start `{start}` lies after end `{end}`"
        )));
    }
    Ok(span)
}

fn watch(args: WatchArgs, encoding: Encoding) -> Result<Task, Failure> {
    let options = match &args.key {
        Some(typed) => WatchOptions::key(key_of(typed, encoding)?),
        None => {
            span(&args.range, encoding).map(|span| WatchOptions::range(span.start, span.end))?
        }
    };
    let options = args.after.into_iter().fold(options, WatchOptions::after);
    let options = if args.rows { options.rows_first() } else { options };
    let options = if args.unordered { options.unordered() } else { options };
    Ok(Task::Watch {
        options: if args.keys_only { options.keys_only() } else { options },
        keys_only: args.keys_only,
    })
}

fn import(args: ImportArgs, namespace: Option<&str>) -> Task {
    let file = (args.file != Path::new("-")).then_some(args.file);
    let beside = || {
        // The checkpoint file is stored next to the input. That is impossible for a pipe, even one
        // with a path such as `/dev/fd/63`.
        let file = file
            .as_ref()
            .filter(|file| !["/dev", "/proc"].iter().any(|folder| file.starts_with(folder)))?;
        if file.exists() && !file.is_file() {
            return None;
        }
        // An import into one namespace must not resume from the checkpoint of an import into
        // another.
        let own = namespace.filter(|name| *name != DEFAULT_NAME);
        let name = own.map_or_else(|| file.clone(), |own| file.with_added_extension(own));
        Some(name.with_added_extension("kontiki-import"))
    };
    let state = args.state.or_else(beside);
    Task::Import(Import {
        file,
        from: args.from,
        state,
        restart: args.restart,
        if_absent: (args.if_absent || args.overwrite).then_some(args.if_absent),
        force: args.force,
        concurrency: args.concurrency as usize,
        retry_timeout: args.patience,
    })
}

fn export(args: ExportArgs, encoding: Encoding) -> Result<Task, Failure> {
    let mut span = span(&args.range, encoding)?;
    let after = args.after;
    if let Some(typed) = &after {
        let key = key_of(typed, encoding)?;
        if key < span.start || (!span.end.is_empty() && key >= span.end) {
            return Err(Failure::usage(format!(
                "the key `{typed}` to resume after is outside the range; give the range and the \
                 --encoding of the first run"
            )));
        }
        span.start = key::successor(&key);
    }
    let target = match args.file {
        None => Target::Stdout,
        Some(file) if file == Path::new("-") => Target::Stdout,
        Some(file) if args.append && after.is_some() && !file.exists() => {
            let file = file.display();
            return Err(Failure::usage(format!(
                "there is no file {file} to resume; give the file of the first run, or omit \
                 --append"
            )));
        }
        Some(file) if args.append => Target::Append(file),
        Some(file) => Target::New(file),
    };
    Ok(Task::Export(Export { target, span, level: args.level.level }))
}

fn guarded(
    key: &str,
    args: ConditionArgs,
    force: bool,
    encoding: Encoding,
) -> Result<Guarded, Failure> {
    let key = key_of(key, encoding)?;
    let value =
        args.if_value.map(|typed| encoding.decode("value of --if-value", &typed)).transpose()?;
    let given = [
        args.if_absent.then(|| ("--if-absent", WriteBatch::new().if_absent(&key))),
        args.if_exists.then(|| ("--if-exists", WriteBatch::new().if_exists(&key))),
        args.if_version
            .map(|version| ("--if-version", WriteBatch::new().if_version(&key, Version(version)))),
        value.map(|value| ("--if-value", WriteBatch::new().if_value(&key, value))),
    ];

    let (options, each): (_, Vec<_>) = given.into_iter().flatten().unzip();
    let conditions = each.into_iter().fold(WriteBatch::new(), WriteBatch::and);
    Ok(Guarded { key, conditions, options, force })
}

#[cfg(test)]
mod tests;
