//! The namespace workload. Each tenant creates a Kontiki namespace, writes pairs of keys to it, and
//! renames, splits, deletes and undeletes it. Finally the tenant deletes the namespace permanently,
//! and creates the next one under the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_types::namespace::{NamespaceChange, QuotaChange};
use kontiki_types::{Bytes, Error, ErrorKind, NamespaceId};
use tokio::time::sleep;

use super::{AFTER_ERROR, Case};
use crate::dice::Dice;

pub(super) const PROMISE: &str = "A namespace holds its own writes and no others";
pub(super) const COUNTED: &[&str] = &[SCANS, CHANGES, LIVES, ABANDONED];
const LIVES: &str = "namespaces created and deleted";
const CHANGES: &str = "changes of namespaces";
const SCANS: &str = "scans of a namespace";
const ABANDONED: &str = "abandoned after a failed change";

/// The minimum and maximum number of random operations (steps) in a namespace's lifetime.
const STEPS: (u64, u64) = (10, 40);
/// The maximum pause between steps.
const REST_MS_MAX: u64 = 300;
/// The timeout for a namespace change. It is longer than most faults, because a failed change
/// leaves the namespace in an unknown state.
const CHANGE_WITHIN: Duration = Duration::from_secs(30);

struct Tenant {
    case: Arc<Case>,
    root: Client,
    dice: Dice,
    /// The name under which each namespace is created.
    home: String,
    /// The id of the most recent namespace.
    newest: NamespaceId,
}

/// The writes to one namespace. Write `n` puts `a/n` and `z/n`, with the namespace's id as their
/// value.
#[derive(Default)]
struct Writes {
    sent: u64,
    acknowledged: BTreeSet<u64>,
}

pub(super) async fn rent(case: Arc<Case>, root: Client, number: u64, dice: Dice) {
    let mut tenant = Tenant { case, root, dice, home: String::new(), newest: NamespaceId::DEFAULT };
    let mut abandoned = 0;
    let mut has_finished_one = false;
    while !(has_finished_one && tenant.case.stops()) {
        tenant.home = format!("tenant-{number}-{abandoned}");
        let Err(error) = tenant.live().await else {
            has_finished_one = true;
            tenant.case.count(LIVES, 1);
            continue;
        };
        if !matches!(
            error.kind(),
            ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::Ambiguous
        ) {
            tenant.case.wrong(format!(
                "a change of {} fails in a way that no fault explains: {error}",
                tenant.home
            ));
        }
        abandoned += 1;
        tenant.case.count(ABANDONED, 1);
        sleep(AFTER_ERROR).await;
    }
}

impl Tenant {
    /// Runs the life cycle of one namespace, from creation to deletion. Returns the error of the
    /// first change that fails.
    async fn live(&mut self) -> Result<(), Error> {
        let mut name = self.home.clone();
        let mut writes = Writes::default();
        self.change(NamespaceChange::Create { name: name.clone(), quotas: QuotaChange::default() })
            .await?;

        let own = loop {
            match self.root.namespace(&name).await {
                Ok(own) => break own,
                Err(_) => sleep(AFTER_ERROR).await,
            }
        };
        if std::mem::replace(&mut self.newest, own.namespace_id()) >= own.namespace_id() {
            self.case.wrong(format!(
                "the new namespace {name} has the id {}, which is not a new one",
                self.newest
            ));
        }

        for step in 0..self.dice.between(STEPS.0, STEPS.1) {
            match self.dice.below(30) {
                0 => {
                    let to = format!("{}-at-{step}", self.home);
                    self.change(NamespaceChange::Rename { name, to: to.clone(), keep: false })
                        .await?;
                    name = to;
                }
                1 => {
                    self.change(NamespaceChange::Delete { name: name.clone(), now: false }).await?;
                    self.change(NamespaceChange::Undelete { name: name.clone() }).await?;
                }
                // The cluster may refuse a split during faults.
                2 => drop(own.split_at("m").await),
                3..8 => self.check(&own, &writes).await,
                _ => write(&own, &mut writes).await,
            }

            if self.case.stops() {
                break;
            }
            sleep(Duration::from_millis(self.dice.below(REST_MS_MAX))).await;
        }

        self.check(&own, &writes).await;
        self.change(NamespaceChange::Delete { name, now: true }).await
    }

    async fn change(&self, change: NamespaceChange) -> Result<(), Error> {
        self.root.with_timeout(CHANGE_WITHIN).change_namespace(change).await?;
        self.case.count(CHANGES, 1);
        Ok(())
    }

    /// Scans the namespace and checks its rows. The scan is retried, because a node that has missed
    /// a namespace change may refuse the scan for a while.
    async fn check(&self, own: &Client, writes: &Writes) {
        let rows = loop {
            match own
                .scan(ScanOptions::all())
                .map_ok(|row| (row.key, row.value))
                .try_collect()
                .await
            {
                Ok(rows) => break rows,
                Err(_) => sleep(AFTER_ERROR).await,
            }
        };
        self.case.count(SCANS, 1);
        if let Some(why) = writes.contradicted_by(rows, &own.namespace_id().to_string()) {
            self.case.wrong(format!(
                "in the namespace {} of {}, {why}",
                own.namespace_id(),
                self.home
            ));
        }
    }
}

fn keys(number: u64) -> [Bytes; 2] {
    ['a', 'z'].map(|half| format!("{half}/{number}").into())
}

async fn write(own: &Client, writes: &mut Writes) {
    let [first, second] = keys(writes.sent);
    let value = own.namespace_id().to_string();
    if own.write(WriteBatch::new().put(first, value.clone()).put(second, value)).await.is_ok() {
        writes.acknowledged.insert(writes.sent);
    }
    writes.sent += 1;
}

impl Writes {
    fn contradicted_by(&self, mut rows: BTreeMap<Bytes, Bytes>, value: &str) -> Option<String> {
        if let Some((key, other)) = rows.iter().find(|(_, found)| **found != *value) {
            return Some(format!("{key:?} has the value {other:?} of another namespace"));
        }
        for number in 0..self.sent {
            match keys(number).map(|key| rows.remove(&key).is_some()) {
                [true, false] | [false, true] => {
                    return Some(format!("write {number} is there in part"));
                }
                [false, false] if self.acknowledged.contains(&number) => {
                    return Some(format!("the acknowledged write {number} is missing"));
                }
                _ => {}
            }
        }
        rows.into_keys().next().map(|key| format!("{key:?} was never written"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_partial_and_foreign_writes_are_found() {
        let writes = Writes { sent: 2, acknowledged: [0].into() };
        let judge = |keys: &[&'static str], value: &'static str| {
            writes
                .contradicted_by(
                    keys.iter().map(|key| (Bytes::from(*key), Bytes::from(value))).collect(),
                    "own",
                )
                .unwrap_or_default()
        };
        assert_eq!(
            judge(&["a/0", "z/0"], "own") + &judge(&["a/0", "a/1", "z/0", "z/1"], "own"),
            ""
        );
        assert!(judge(&["a/1", "z/1"], "own").contains("is missing"));
        assert!(judge(&["a/0", "a/1", "z/0"], "own").contains("in part"));
        assert!(judge(&["a/0", "z/0"], "other").contains("another namespace"));
        assert!(judge(&["a/0", "a/2", "z/0"], "own").contains("never written"));
    }
}
