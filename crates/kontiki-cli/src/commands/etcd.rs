//! `etcd import`: imports the data of a running etcd. It reports its progress, and when etcd's
//! clients can be switched to Kontiki.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki::access::Mode;
use kontiki::dial::TcpDial;
use kontiki::{Certificates, Client, Dial, ErrorKind, EtcdOptions, Pem};
use kontiki_etcd::import::{self, Imported, Progress, Source, SourceOptions, Users};
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::args::etcd::EtcdImport;
use crate::failure::Failure;
use crate::log::note;
use crate::output::{Output, Stop};
use crate::signals::Signals;
use crate::text;
use crate::text::secrets::{NOT_SHOWN, may_hold_credential};

/// The minimum interval between two progress lines of the same kind.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// The interval between progress lines once the import has caught up, a state that may last for
/// hours.
const CAUGHT_UP_PROGRESS_EVERY: Duration = Duration::from_secs(60);

fn pem(path: Option<&PathBuf>) -> Result<Option<String>, Failure> {
    let Some(path) = path else { return Ok(None) };
    let bytes = crate::paths::read_small(path).map_err(Failure::on_path("reading", path))?;
    let text = text::decode(&bytes)
        .map_err(|why| Failure::bad_file(format!("{} cannot be read: {why}", path.display())))?;
    Ok(Some(text))
}

fn source(asked: &EtcdImport) -> Result<Source, Failure> {
    if may_hold_credential(&asked.from.join(",")) {
        return Err(Failure::usage(format!("--from {NOT_SHOWN} (KONTIKI_FROM_USER)")));
    }
    let mut options = SourceOptions::default();
    options.endpoints = asked.from.iter().filter(|url| !url.trim().is_empty()).cloned().collect();
    if asked.from_ca.is_some() {
        let certificate = pem(asked.from_cert.as_ref())?;
        let key = pem(asked.from_key.as_ref())?;
        let authorities = pem(asked.from_ca.as_ref())?;
        options.certificates =
            Some(Certificates::from_pem(&Pem { certificate, key, authorities })?);
    }
    if let Some(user) = asked.from_user.as_ref().filter(|user| !user.is_empty()) {
        let (name, password) = user
            .split_once(':')
            .ok_or_else(|| Failure::usage("--from-user has no password; give NAME:PASSWORD"))?;
        options.user = Some((name.to_owned(), password.to_owned()));
    }
    Ok(Source::new(&(Arc::new(TcpDial) as Arc<dyn Dial>), options)?)
}

/// Returns a warning that access control is not imported, if etcd is accessed with a password or a
/// certificate.
async fn protection_warning(client: &Client, asked: &EtcdImport) -> Option<&'static str> {
    if asked.from_cert.is_none() && asked.from_user.as_ref().is_none_or(String::is_empty) {
        return None;
    }
    // A node's status shows whether it requires authentication. A node that denies the request also
    // requires authentication.
    let statuses = client.status().await.unwrap_or_default();
    let is_open = statuses
        .iter()
        .any(|(_, status)| status.as_ref().is_ok_and(|status| status.access.mode != Mode::Closed));
    Some(if is_open {
        "etcd's users, roles and passwords are not imported, and this cluster is open: every \
         caller may read and write all imported keys, with any password or none; close the cluster \
         (`kontiki access close`) before you switch"
    } else {
        "etcd's users, roles and passwords are not imported. A node with --etcd-open serves the \
         keys to every caller until `etcdctl auth enable`. Otherwise, give each client a \
         certificate (`kontiki cert user`) and its rights (`kontiki user grant`) before you switch"
    })
}

/// Copies etcd's users and roles, and enables authentication in the cluster if etcd requires
/// passwords. If the caller lacks permission to copy the users and roles, returns `None`, or fails
/// if etcd protects the keys and the cluster does not.
async fn import_users(source: &mut Source, client: &Client) -> Result<Option<Users>, Failure> {
    let users = Users::read(source).await?;
    let hashed = tokio::task::spawn_blocking(move || users.keep_password()).await;
    let users =
        hashed.map_err(|error| Failure::internal(format!("hashing the password: {error}")))??;
    let advised = |error| {
        Failure::from(error).with_advice("to import without users and protection, give --keys-only")
    };
    match users.copy(source, client).await {
        Ok(()) => Ok(Some(users)),
        Err(error) if error.kind() == ErrorKind::Denied => {
            note(&format!("etcd's users and roles are not imported: {error}"));
            users.check_protected(client).await.map(|()| None).map_err(advised)
        }
        Err(error) => Err(advised(error)),
    }
}

/// Returns what the operator must know about the imported users before clients switch. `unset`
/// lists the users without a password.
fn notes_on(users: &Users, unset: &[String], asked: &EtcdImport) -> Vec<String> {
    let (user_count, role_count) = users.counts();
    let administrators = users.administrators();
    let mut notes = Vec::new();
    if !users.is_listed() {
        notes.push(
            "etcd's users and roles are not imported, because etcd lists them only for a user with \
             the role root"
                .to_owned(),
        );
    } else if user_count + role_count > 0 {
        let state = if users.has_auth() { ", and enabled authentication" } else { "" };
        notes.push(format!("imported {user_count} users and {role_count} roles{state}"));
    }

    if !administrators.is_empty() {
        notes.push(format!(
            "through the role root, these users administer the whole cluster: {}",
            administrators.join(", ")
        ));
    }

    if !unset.is_empty() {
        notes.push(format!(
            "etcd does not reveal passwords; set these again with `etcdctl user passwd NAME`, \
             except for users with a certificate: {}",
            unset.join(", ")
        ));
    }

    if asked.from_cert.is_some() {
        let flags =
            "--etcd-cert-file, --etcd-key-file, --etcd-trusted-ca-file and --etcd-client-cert-auth";
        notes.push(format!("to admit the same certificates as etcd, the nodes need {flags}"));
    }
    notes
}

/// Returns the kind of a progress line, its text, and the minimum interval before another line of
/// that kind.
fn line(progress: &Progress, once: bool) -> (u8, String, Duration) {
    match progress {
        Progress::Copying { keys, total } => {
            (u8::from(keys == total), format!("copied {keys} of {total} keys"), PROGRESS_EVERY)
        }
        Progress::Following { revision, keeps_up: true } if !once => {
            let advice = "you can switch now: stop the writers of etcd, press Ctrl-C here, and \
                          point its clients at Kontiki";
            (
                2,
                format!("caught up at revision {revision}, and following; {advice}"),
                CAUGHT_UP_PROGRESS_EVERY,
            )
        }
        Progress::Following { revision, .. } => {
            (3, format!("catching up with etcd, at revision {revision}"), PROGRESS_EVERY)
        }
        Progress::Delayed(why) => (4, why.clone(), PROGRESS_EVERY),
        _ => (5, format!("{progress:?}"), PROGRESS_EVERY),
    }
}

/// Copies etcd's data and keeps replaying its changes, until a signal ends the import or, with
/// `--once`, until the import has caught up.
pub async fn import(
    client: &Client,
    namespace: Option<&str>,
    output: Output,
    asked: EtcdImport,
) -> Result<(), Stop> {
    let mut source = source(&asked)?;
    let name = namespace.map_or_else(|| EtcdOptions::default().namespace, str::to_owned);
    let client = client.pin_namespace(&name).await?;
    let mut users = if asked.keys_only { None } else { import_users(&mut source, &client).await? };
    let warning = if users.as_ref().is_some_and(Users::has_auth) {
        None
    } else {
        protection_warning(&client, &asked).await
    };
    warning.into_iter().for_each(note);

    let mut unset = Vec::new();
    if let Some(users) = &users {
        unset = users.without_password(&client).await?;
        notes_on(users, &unset, &asked).iter().for_each(|text| note(text));
    }

    // SIGHUP keeps its default effect: a terminal that closes must not finish the import.
    let mut signals = Signals::listen_for(&[Signal::SIGINT, Signal::SIGTERM]);
    let finish = CancellationToken::new();
    let is_following = AtomicBool::new(false);
    let has_copied = AtomicBool::new(false);
    let mut last_report = None::<(u8, Instant)>;
    let mut tell = |progress: Progress| {
        if !matches!(progress, Progress::Delayed(_)) {
            has_copied.store(true, Ordering::Relaxed);
            is_following.store(matches!(progress, Progress::Following { .. }), Ordering::Relaxed);
        }
        let (kind, text, waits) = line(&progress, asked.once);
        if last_report.is_none_or(|(last, at)| last != kind || at.elapsed() >= waits) {
            note(&text);
            last_report = Some((kind, Instant::now()));
        }
    };

    if asked.once {
        finish.cancel();
    }

    let interrupted = async {
        signals.next().await;
        if is_following.load(Ordering::Relaxed) && !finish.is_cancelled() {
            note("finishing; another Ctrl-C leaves the import unfinished");
            finish.cancel();
            signals.next().await;
        }
        Failure::interrupted("interrupted")
            .with_advice("the namespace accepts no writes until the same command has finished")
    };
    let Imported { revision, copied, leases, source_revision, .. } = tokio::select! {
        imported = import::import(&mut source, &client, &finish, &mut tell) => match imported {
            Err(error) if has_copied.load(Ordering::Relaxed) => {
                return Err(Failure::from(error).partly_applied().into());
            }
            imported => imported?,
        },
        failure = interrupted => return Err(failure.into()),
    };

    let mut notes = Vec::from_iter(warning.map(str::to_owned));
    if let Some(users) = &mut users {
        // The keys are already imported, so a failure here is reported but does not fail the
        // command.
        if source_revision.is_some()
            && let Err(error) = users.catch_up(&mut source, &client).await
        {
            notes.push(format!(
                "changes of etcd's users and roles during the import may be missing: {error}"
            ));
        }
        unset = users.without_password(&client).await.unwrap_or(unset);
        notes.extend(notes_on(users, &unset, &asked));
    }

    let verdict = match source_revision {
        Some(newer) if newer > revision => format!(
            "etcd is still being written to, and is at revision {newer}: changes after {revision} \
             were not imported. To import again, first run: kontiki namespace delete {name} --now"
        ),
        Some(_) => "etcd has nothing newer: switch its clients to the nodes' --etcd addresses now"
            .to_owned(),
        None => {
            "etcd no longer answers, and has reported nothing newer: switch its clients to the \
             nodes' --etcd addresses"
                .to_owned()
        }
    };

    // Repeat the notes at the end, because the import may have run for hours since they were first
    // printed.
    let repeated: String = notes.iter().map(|note| format!("{note}\n")).collect();
    let (user_count, role_count) = users.as_ref().map_or((0, 0), Users::counts);
    output.confirm(
        format!(
            "imported into the namespace {name} up to revision {revision}, with {leases} \
             leases\n{repeated}{verdict}"
        ),
        json!({
            "namespace": name,
            "revision": revision,
            "copied": copied,
            "leases": leases,
            "source_revision": source_revision,
            "warning": warning,
            "users": user_count,
            "roles": role_count,
            "passwords_to_set": unset,
            "notes": notes,
        }),
    )
}
