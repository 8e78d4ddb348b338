//! The commands. Each takes validated arguments and a connected client, and prints only its result.

mod access;
mod backup;
mod cert;
mod check;
mod cluster;
mod console;
mod doctor;
mod etcd;
mod explain;
mod export;
mod findings;
mod ignored_settings;
mod import;
mod keys;
mod lease;
mod lines;
mod local;
mod local_status;
pub mod lock;
mod locks;
mod machine;
mod man_pages;
mod names;
mod namespace;
mod node;
mod objects;
mod partition;
mod queue;
mod recover;
mod replicas;
mod reports;
mod restore;
mod row_formats;
mod server;
mod slow;
mod systemd;
mod table;
mod table_guard;
mod time_left;
mod txn;
mod user;
mod watch;

use std::time::Duration;

use clap::CommandFactory as _;
use kontiki::ErrorKind;
use kontiki::error::{CallError, Retry};
use kontiki::namespace::DEFAULT_NAME;
use kontiki_client::{Client, ClientOptions};

use self::explain::Explain;
use crate::args::access::CertCommand;
use crate::args::etcd::EtcdCommand;
use crate::args::low::StatusArgs;
use crate::args::{HighArgs, LowArgs, Task};
use crate::failure::Failure;
use crate::output::{Output, Stop};
use crate::settings::{CredentialSources, Credentials};

pub async fn run(args: HighArgs) -> Result<(), Stop> {
    let HighArgs { endpoints, credentials, namespace, encoding, timeout, .. } = args;
    let explain = Explain(args.explain.then_some(args.output));
    let output = Output { format: args.output, encoding };
    let asks_for_tls = credentials.needs_tls;
    let credentials = || CredentialSources::of_client(&credentials)?.load();
    let connect = async || connect(&endpoints, timeout, credentials()?).await;
    let namespace = namespace.as_deref();
    let with_keys = async || {
        Ok::<_, Stop>(connect().await?.namespace(namespace.unwrap_or(DEFAULT_NAME)).await?)
    };

    match args.task {
        Task::Server(settings) => server::run(*settings).await,
        Task::Local(asked) => local::run(asked, timeout, output).await,
        Task::Secret => cert::secret(output),
        Task::Cert(CertCommand::Ca) => cert::authority(output, credentials()?.secret),
        Task::Cert(CertCommand::Node { files, host }) => {
            cert::node(output, credentials()?.secret, &files, &host)
        }
        Task::Cert(CertCommand::User(files)) => {
            let credentials = credentials()?;
            let secret = credentials.secret.clone();
            let client = self::connect(&endpoints, timeout, credentials).await?;
            cert::user(secret, &client, output, &files).await
        }
        Task::User(command) => user::run(&connect().await?, namespace, output, command).await,
        Task::Access(command) => access::run(&connect().await?, output, command).await,
        Task::Namespace(change) => namespace::run(&connect().await?, output, change).await,
        Task::Etcd(EtcdCommand::Import(asked)) => {
            etcd::import(&connect().await?, namespace, output, asked).await
        }
        Task::Completions(shell) => completions(shell),
        Task::ManPages(dir) => man_pages::write(&dir),
        Task::Get { key, raw, level } => {
            explain.run(keys::get(&with_keys().await?, output, key, raw, level)).await
        }
        Task::Put { to, value, expiry } => {
            explain.run(keys::put(&with_keys().await?, output, to, value, expiry)).await
        }
        Task::Add(to, increment) => {
            explain.run(keys::add(&with_keys().await?, output, to, increment)).await
        }
        Task::Ttl(key) => keys::ttl(&with_keys().await?, output, key).await,
        Task::Touch { key, ttl, force } => {
            keys::touch(&with_keys().await?, output, key, ttl, force).await
        }
        Task::Delete(to) => explain.run(keys::delete(&with_keys().await?, output, to)).await,
        Task::DeleteRange { span, force } => {
            explain.run(keys::delete_range(&with_keys().await?, output, span, force)).await
        }
        Task::Scan(span, asked) => {
            explain.run(keys::scan(&with_keys().await?, output, span, asked)).await
        }
        Task::Watch { options, keys_only } => {
            watch::run(&with_keys().await?, output, options, keys_only).await
        }
        Task::Lock(name, asked) => match lock::parent() {
            None => lock::relay::run().await,
            Some(relay) => lock::run(&with_keys().await?, output, name, asked, relay).await,
        },
        Task::Locks(asked) => locks::run(&with_keys().await?, output, asked).await,
        Task::Table(command) => table::run(&with_keys().await?, output, command).await,
        Task::Queue(command) => queue::run(&with_keys().await?, output, command).await,
        Task::Lease(command) => lease::run(&with_keys().await?, output, command).await,
        Task::Import(import) => {
            // Open the file before connecting, so that a problem with it is reported at once, even
            // if no node responds.
            let opened = import::open(import, encoding).await?;
            import::run(&with_keys().await?, output, opened).await
        }
        Task::Export(export) => export::run(&with_keys().await?, output, export).await,
        Task::Backup(asked) => backup::run(&connect().await?, namespace, output, asked).await,
        Task::VerifyBackup(from) => backup::verify(output, from).await,
        Task::CompareBackup(from) => backup::compare(&connect().await?, output, from).await,
        Task::ListBackups(location) => backup::list(output, location).await,
        Task::Restore(asked) => restore::run(output, asked, !credentials()?.is_empty()).await,
        Task::RestoreInto(asked) => {
            restore::into(&connect().await?, namespace, output, asked).await
        }
        Task::RestorePrefix(asked) => {
            restore::prefix(&connect().await?, namespace.unwrap_or(DEFAULT_NAME), output, asked)
                .await
        }
        Task::Recover(asked) => recover::run(output, asked, !credentials()?.is_empty()).await,
        Task::Status => cluster::status(&connect().await?, output).await,
        Task::LocalStatus(StatusArgs { has_endpoints, .. }) => {
            let asked =
                local_status::Asked { endpoints: &endpoints, has_endpoints, asks_for_tls, timeout };
            local_status::run(asked, credentials, output).await
        }
        Task::Doctor => doctor::run(&connect().await?, output).await,
        Task::Slow => slow::list(&connect().await?, output).await,
        Task::Check(asked) => check::run(&connect().await?, output, asked).await,
        Task::Console(listen) => console::run(with_keys().await?, output, listen).await,
        Task::Partition(task) => partition::run(&with_keys().await?, output, task).await,
        Task::Transactions => txn::list(&connect().await?, output).await,
        Task::Node(command) => node::run(&connect().await?, output, command).await,
        Task::Replicas(change) => replicas::run(&connect().await?, namespace, output, change).await,
        Task::TransferLeader(to) => cluster::transfer_leader(&connect().await?, output, to).await,
    }
}

async fn connect(
    endpoints: &[String],
    timeout: Duration,
    credentials: Credentials,
) -> Result<Client, Stop> {
    let options = ClientOptions { timeout, ..credentials.into_options() };
    let connected = Client::connect_with(endpoints.iter().cloned(), options).await;
    connected.map_err(|error| {
        let is_being_created =
            matches!(error.downcast_ref(), Some(CallError::Retry(Retry::BeingCreated)));
        let message = match error.kind() {
            ErrorKind::Unavailable if is_being_created => format!(
                "a node answers at {}, but its cluster is still being created: start the other \
                 nodes of its --members; its /readyz says what it waits for",
                endpoints.join(" or ")
            ),
            ErrorKind::Unavailable => format!(
                "no node answers at {}: is one running there? --endpoints names other addresses \
                 ({error})",
                endpoints.join(", ")
            ),
            _ => return error.into(),
        };
        Failure { message, ..Failure::from(error) }.into()
    })
}

fn completions(shell: clap_complete::Shell) -> Result<(), Stop> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut LowArgs::command(), "kontiki", &mut script);
    crate::output::bytes(&script)
}
