//! A backup job. It runs the real `kontiki backup` command for full and incremental backups,
//! sometimes kills the process, and repeats the command until it succeeds. Each backup is then
//! restored and compared with the cluster's data at the backup's version.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki::{Node, NodeBuilder};
use kontiki_client::{Client, ScanOptions};
use kontiki_scenarios::World as _;
use kontiki_tests::program;
use kontiki_types::lease::Lifetime;
use kontiki_types::pinned::{Call, Freshness, NO_LEASE, Op, Query, Range};
use kontiki_types::{Bytes, Error, ErrorKind, KeyRange, NamespaceId, ReadLevel, Version};
use serde::Deserialize;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::{AFTER_ERROR, Case};
use crate::dice::Dice;
use crate::node::Common;
use crate::operator::Operator;

pub(super) const PROMISE: &str =
    "A backup that succeeds restores to what the cluster held at its version";
pub(super) const COUNTED: &[&str] = &[ROWS, FULL, INCREMENTAL, REPEATED, EXPIRED];
const FULL: &str = "full backups restored";
const INCREMENTAL: &str = "incremental backups restored";
const ROWS: &str = "restored rows compared";
const REPEATED: &str = "runs that failed or were killed";
const EXPIRED: &str = "namespaces or bases that were gone too soon";

/// The minimum and maximum pause between backups.
const RESTS_MS: (u64, u64) = (1_000, 4_000);
/// The number of backups in a chain, which is a full backup followed by incremental ones.
const CHAIN_MAX: u64 = 5;
/// If a backup process is to be killed, this is the maximum delay before the kill.
const KILLED_WITHIN_MS: u64 = 400;
/// The timeout for calls to the restored node.
const PATIENCE: Duration = Duration::from_secs(60);
/// The exit codes that an injected fault can cause: the cluster is unavailable, or the outcome of a
/// call is unknown.
const TRANSIENT: [i32; 2] = [3, 4];

/// The fields of a manifest that determine what to compare.
#[derive(Deserialize)]
struct Manifest {
    version: String,
    namespaces: Option<Vec<Saved>>,
}

#[derive(Deserialize)]
struct Saved {
    id: u32,
    name: String,
    /// The etcd revision of the backup, if the namespace is etcd-compatible.
    revision: Option<i64>,
}

/// The value of each key, and whether it has a TTL.
type Rows = BTreeMap<Bytes, (Bytes, bool)>;

struct Job {
    case: Arc<Case>,
    client: Client,
    operator: Operator,
    common: Common,
    /// The directory for one chain of backups and the restored data.
    folder: PathBuf,
    dice: Dice,
}

/// Runs the job until the clients stop and an incremental backup has been compared, or until the
/// first violation.
pub(super) async fn make(case: Arc<Case>, client: Client, operator: Operator, dice: Dice) {
    let (common, folder) = {
        let cluster = operator.cluster().await;
        (cluster.common().clone(), cluster.folder().join("backups"))
    };
    let mut job = Job { case, client, operator, common, folder, dice };
    if let Err(why) = job.run().await {
        job.case.wrong(why);
    }
}

impl Job {
    async fn run(&mut self) -> Result<(), String> {
        let mut number = 0;
        let mut has_compared_increment = false;
        while !(has_compared_increment && self.case.is_stopping()) {
            if number == 0 {
                remove(&self.folder)?;
            }
            let is_made = self.back_up_and_compare(number).await?;
            has_compared_increment |= is_made && number > 0;
            number = if is_made { (number + 1) % CHAIN_MAX } else { 0 };
            if !self.case.is_stopping() {
                sleep(Duration::from_millis(self.dice.between(RESTS_MS.0, RESTS_MS.1))).await;
            }
        }
        Ok(())
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = program::command_of(&self.common.program, args);
        command.envs(self.common.secret.iter().map(|secret| ("KONTIKI_SECRET", secret.expose())));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn path(&self, number: u64) -> PathBuf {
        self.folder.join(number.to_string())
    }

    /// Makes and verifies backup `number` of the chain. Returns whether the backup could be made.
    async fn back_up_and_compare(&mut self, number: u64) -> Result<bool, String> {
        let key = format!("{}b/before", self.dice.pick(&self.case.order.load.letters()));
        let acknowledged = loop {
            match self.client.put(key.clone(), number.to_string()).await {
                Ok(version) => break version,
                Err(_) => sleep(AFTER_ERROR).await,
            }
        };

        if !self.back_up(number).await? {
            return Ok(false);
        }

        let text = std::fs::read_to_string(self.path(number).join("MANIFEST"))
            .map_err(|error| format!("no manifest: {error}"))?;
        let json = text.rsplit_once("crc32 ").map_or("", |(json, _)| json);
        let manifest: Manifest = serde_json::from_str(json)
            .map_err(|error| format!("a manifest cannot be read: {error}"))?;
        let version = Version(
            manifest
                .version
                .parse()
                .map_err(|error| format!("a manifest has no version: {error}"))?,
        );
        if version < acknowledged {
            return Err(format!(
                "a backup has version {version}, and {acknowledged} was acknowledged before it \
                 began"
            ));
        }

        let only_default = || {
            vec![Saved { id: NamespaceId::DEFAULT.0, name: "default".to_owned(), revision: None }]
        };
        let mut expected = Vec::new();
        for saved in manifest.namespaces.unwrap_or_else(only_default) {
            match self.held(&saved, version).await {
                Some(rows) => expected.push((saved, rows)),
                None => self.case.count(EXPIRED, 1),
            }
        }

        let compared = self.restore_and_compare(number, &expected).await;
        compared
            .map_err(|why| format!("backup {number} of its chain, of version {version}: {why}"))?;
        self.case.count(if number == 0 { FULL } else { INCREMENTAL }, 1);
        Ok(true)
    }

    /// Repeats the backup command until it succeeds. Returns `false` if the cluster has
    /// garbage-collected the version of the base backup, as happens after a clock jump.
    async fn back_up(&mut self, number: u64) -> Result<bool, String> {
        let mut killed_after = self
            .dice
            .chance(1, 3)
            .then(|| Duration::from_millis(self.dice.below(KILLED_WITHIN_MS)));
        loop {
            let endpoints = self.operator.cluster().await.addrs().join(",");
            let mut command = self.command(&[
                "--endpoints",
                &endpoints,
                "--timeout",
                "4s",
                "backup",
                "--part-bytes",
                "1",
                "--to",
            ]);
            command.arg(self.path(number));
            if let Some(base) = number.checked_sub(1) {
                command.arg("--base").arg(self.path(base));
            }

            let mut child = command
                .spawn()
                .map_err(|error| format!("the backup cannot be started: {error}"))?;
            if let Some(time) = killed_after.take()
                && timeout(time, child.wait()).await.is_err()
            {
                // The process may have just exited.
                let _ = child.start_kill();
            }

            let ended = child.wait_with_output().await.map_err(|error| error.to_string())?;
            match ended.status.code() {
                Some(0) => return Ok(true),
                None if self.path(number).join("MANIFEST").exists() => return Ok(true),
                None => {}
                Some(code) if TRANSIENT.contains(&code) => {}
                // The namespace workload deletes and recreates its namespaces every few seconds,
                // and the command itself retries only once when that happens.
                Some(_)
                    if said(&ended).contains("was replaced; it was deleted during the backup") => {}
                Some(_) if said(&ended).contains("older than the oldest one kept") => {
                    self.case.count(EXPIRED, 1);
                    return Ok(false);
                }
                Some(_) => {
                    return Err(format!(
                        "a backup fails in a way that no fault explains: {}",
                        said(&ended)
                    ));
                }
            }

            self.case.count(REPEATED, 1);
            sleep(AFTER_ERROR).await;
        }
    }

    /// Reads a namespace from the cluster at `version`. Returns `None` if the namespace has been
    /// deleted or the version garbage-collected.
    async fn held(&self, saved: &Saved, version: Version) -> Option<Rows> {
        let client = self.client.rpc().in_namespace(NamespaceId(saved.id));
        loop {
            match rows(&client, saved.revision, version).await {
                Ok(rows) => return Some(rows),
                Err(error)
                    if matches!(error.kind(), ErrorKind::NoNamespace | ErrorKind::Version) =>
                {
                    return None;
                }
                Err(_) => sleep(AFTER_ERROR).await,
            }
        }
    }

    async fn restore_and_compare(
        &self,
        number: u64,
        expected: &[(Saved, Rows)],
    ) -> Result<(), String> {
        let data_dir = self.folder.join("restored");
        let mut restore = self.command(&["restore", "--from"]);
        let ended = restore
            .arg(self.path(number))
            .arg("--data")
            .arg(&data_dir)
            .output()
            .await
            .map_err(|error| error.to_string())?;
        if !ended.status.success() {
            return Err(format!("it cannot be restored: {}", said(&ended)));
        }
        // Run the node in this process, so that it cannot outlive the run.
        let builder = self
            .common
            .secret
            .clone()
            .into_iter()
            .fold(Node::builder(&data_dir), NodeBuilder::secret);
        let node = builder
            .start()
            .await
            .map_err(|error| format!("the restored node does not start: {error}"))?;
        let compared = self.compare(&node.client().with_timeout(PATIENCE), expected).await;
        node.stop().await;
        compared.and(remove(&data_dir))
    }

    async fn compare(&self, restored: &Client, expected: &[(Saved, Rows)]) -> Result<(), String> {
        for (Saved { name, revision, .. }, held) in expected {
            let read = async {
                let client = restored.namespace(name).await?;
                let version = if revision.is_some() {
                    Version::ZERO
                } else {
                    client.snapshot_version().await?
                };
                // As in etcd, revision 0 reads the newest data.
                rows(&client, revision.map(|_| 0), version).await
            };
            let found = read.await.map_err(|error| {
                format!("the restored namespace {name} cannot be read: {error}")
            })?;
            if let Some(key) = difference(held, &found) {
                let held = held.get(key);
                let found = found.get(key);
                return Err(format!(
                    "{key:?} of {name} (value, has a TTL) was {held:?}, and is restored as \
                     {found:?}"
                ));
            }
            self.case.count(ROWS, held.len());
        }
        Ok(())
    }
}

/// Returns the rows that a backup must contain: all except those attached to a lease. An
/// etcd-compatible namespace is read at `revision`.
async fn rows(client: &Client, revision: Option<i64>, version: Version) -> Result<Rows, Error> {
    if let Some(revision) = revision {
        let all = Range { range: KeyRange::all(), revision, ..Range::default() };
        let answer = client
            .rpc()
            .pinned(Call::Query(Query::Read(Op::Range(all).into()), Freshness::Linearizable))
            .await?;
        let page = answer
            .into_page()
            .map_err(|_| Error::new(ErrorKind::Version, "the revision is compacted"))?;
        let rows = page.pairs.into_iter().filter(|pair| pair.lease == NO_LEASE).map(|pair| {
            (pair.key, (format!("{:?}, put {} times", pair.value, pair.version).into(), false))
        });
        return Ok(rows.collect());
    }
    let scan = client.scan(ScanOptions::all().level(ReadLevel::Snapshot(version)));
    let mut rows: Rows = scan.map_ok(|row| (row.key, (row.value, false))).try_collect().await?;
    for kontiki_types::lease::Expiring { key, lifetime, .. } in
        client.lifetimes("", "", version).await?
    {
        match lifetime {
            Lifetime::Leased(_) => drop(rows.remove(&key)),
            Lifetime::Timed { .. } => {
                drop(rows.entry(key).and_modify(|(_, has_ttl)| *has_ttl = true))
            }
        }
    }
    Ok(rows)
}

/// Returns a key that was restored incorrectly. A key with a TTL may be missing, because it may
/// have expired since.
fn difference<'a>(held: &'a Rows, restored: &'a Rows) -> Option<&'a Bytes> {
    held.keys().chain(restored.keys()).find(|key| match (held.get(*key), restored.get(*key)) {
        (Some((_, true)), None) => false,
        (held, restored) => held != restored,
    })
}

fn said(ended: &Output) -> String {
    format!("{}: {}", ended.status, String::from_utf8_lossy(&ended.stderr).trim())
}

fn remove(folder: &Path) -> Result<(), String> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(format!("removing {}: {error}", folder.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_key_with_a_ttl_may_be_missing_and_nothing_may_differ() {
        let rows = |all: &[(&'static str, &'static str, bool)]| -> Rows {
            all.iter()
                .map(|(key, value, has_ttl)| (Bytes::from(*key), (Bytes::from(*value), *has_ttl)))
                .collect()
        };
        let held = rows(&[("a", "1", false), ("t", "1", true)]);
        let differs = |restored: &[_]| difference(&held, &rows(restored)).cloned();
        assert_eq!(differs(&[("a", "1", false)]), None);
        assert_eq!(differs(&[("t", "1", true)]), Some("a".into()));
        assert_eq!(differs(&[("a", "2", false)]), Some("a".into()));
        assert_eq!(differs(&[("a", "1", false), ("t", "1", false)]), Some("t".into()));
        assert_eq!(differs(&[("a", "1", false), ("z", "1", false)]), Some("z".into()));
    }
}
