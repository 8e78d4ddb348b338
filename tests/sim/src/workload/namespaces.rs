//! The namespace workload. Each caller creates a namespace with a unique name, uses it, renames,
//! replaces and deletes it, and starts again. A watch maintains a copy of the namespace throughout.
//!
//! A caller uses the same keys as the registers in the namespace `default`, so a write that lands
//! in the wrong namespace also shows in the registers' history. Each caller is the only writer of
//! its namespace, so it knows which values each key may have.

mod consumer;

use std::collections::{BTreeMap, BTreeSet};

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_types::namespace::{NamespaceChange, QuotaChange};
use kontiki_types::{Error, ErrorKind, NamespaceId, Row};
use kontiki_workload::Caller as _;

use self::consumer::Consumer;
use super::Caller;
use super::ledger::text;
use crate::faults::Kind;

/// Creates and deletes namespaces until the clients stop.
pub(super) async fn run(caller: Caller) {
    let root = caller.shared.connect_as(None, caller.shared.plan.seed ^ caller.id << 32).await;
    let name = format!("team-{}", caller.id);
    let mut team = Team {
        caller,
        root,
        name,
        newest: NamespaceId::DEFAULT,
        keys: BTreeMap::new(),
        consumer: Consumer::default(),
    };
    while team.caller.turn().await {
        if team.live().await.is_none() {
            team.name = format!("team-{}", team.caller.value());
        }
    }
}

struct Team {
    caller: Caller,
    root: Client,
    name: String,
    newest: NamespaceId,
    keys: BTreeMap<String, Values>,
    consumer: Consumer,
}

/// The values that one key may hold.
#[derive(Debug, Default)]
struct Values {
    acknowledged: Option<String>,
    /// The values of writes with an unknown outcome, which may still be applied at any time.
    open: BTreeSet<String>,
}

/// These methods return `None` when the clients stop or the namespace's state is unknown.
impl Team {
    async fn live(&mut self) -> Option<()> {
        let mut own = self.create(self.name.clone()).await?;
        for _ in 0..self.caller.dice.between(3, 30) {
            self.caller.turn().await.then_some(())?;
            match self.caller.below(24) {
                0 => self.rename().await?,
                1 => self.delete(&own, false).await?,
                2 => drop(
                    self.root.in_namespace(own.namespace_id()).split_at(self.caller.key('r')).await,
                ),
                3 => own = self.replace(&own).await?,
                4..8 => self.watch(&own).await,
                8..14 => self.read(&own).await,
                _ => self.write(&own).await,
            }
        }
        self.read(&own).await;
        self.watch(&own).await;
        self.delete(&own, true).await
    }

    /// Creates an empty namespace, whose keys are the ones that are checked from now on.
    async fn create(&mut self, name: String) -> Option<Client> {
        let quotas = QuotaChange::default().weight(self.caller.dice.between(1, 3) as u32);
        let quotas = if self.caller.chance(1, 2) {
            quotas.bytes(1 << 20).writes(30).reads(30)
        } else {
            quotas
        };
        self.change(NamespaceChange::Create { name: name.clone(), quotas }).await?;
        let own = self.look_up(&name).await?;
        if std::mem::replace(&mut self.newest, own.namespace_id()) >= own.namespace_id() {
            self.caller.violated(format!("namespaces: {name} gets the id {} again", self.newest));
        }
        self.keys.clear();
        Some(own)
    }

    async fn look_up(&mut self, name: &str) -> Option<Client> {
        loop {
            match self.caller.client.namespace(name).await {
                Ok(own) => return Some(own),
                Err(error) => self.note(&error),
            }
            self.caller.turn().await.then_some(())?;
        }
    }

    /// Does what `restore --into --replace` does: fills a temporary namespace, and replaces the old
    /// one with it.
    async fn replace(&mut self, old: &Client) -> Option<Client> {
        let name = self.name.clone();
        let with = format!("draft-{}", self.caller.value());
        let draft = self.create(with.clone()).await?;
        self.write(&draft).await;
        let is_confirmed =
            self.change(NamespaceChange::Replace { name: name.clone(), with }).await?;
        self.check_refused(old, is_confirmed).await;
        let new = self.look_up(&name).await?;
        if new.namespace_id() != draft.namespace_id() {
            self.caller.violated(format!(
                "namespaces: {name} is {} after its replacement",
                new.namespace_id()
            ));
        }
        self.watch(&new).await;
        let purge =
            NamespaceChange::Delete { name: format!("replaced-{}", old.namespace_id()), now: true };
        if self.caller.shared.plan.kinds.contains(&Kind::ClockJump) {
            // The replaced namespace is kept for a day by the wall clock, so it may already have
            // been purged if a clock has jumped.
            self.root.change_namespace(purge).await.ok()?;
        } else {
            self.change(purge).await?;
        }
        Some(new)
    }

    /// Lets the watch consumer catch up, and checks its copy of the namespace.
    async fn watch(&mut self, own: &Client) {
        if self.caller.chance(1, 3) {
            self.consumer.pause();
        }
        match self.consumer.catch_up(&self.caller.shared, own).await {
            Ok(true) => self.check("the watched copy", &self.consumer.rows),
            Ok(false) => {}
            Err(why) => self.caller.violated(format!("namespaces: {}: {why}", self.name)),
        }
    }

    /// Checks that a deleted or replaced namespace can no longer be read or watched, provided that
    /// all nodes have confirmed the change.
    async fn check_refused(&mut self, own: &Client, is_confirmed: bool) {
        // A node that has just joined, or whose disk was wiped or rolled back, may serve the
        // namespace without having been asked to confirm the change.
        let plan = &self.caller.shared.plan;
        let keeps_nodes = plan.spares == 0
            && !plan.kinds.contains(&Kind::Wipe)
            && !plan.kinds.contains(&Kind::OldCopy);
        if !is_confirmed || !keeps_nodes {
            return;
        }
        if own.get("a/r/0").await.is_ok() {
            self.caller.violated(format!(
                "namespaces: {} is read after all nodes have confirmed its deletion",
                self.name
            ));
        }
        if let Err(why) = self.consumer.check_ended(&self.caller.shared, own.namespace_id()).await {
            self.caller.violated(format!("namespaces: {}: {why}", self.name));
        }
    }

    /// Makes a namespace change, and returns whether all members have confirmed it. Returns `None`
    /// if the outcome is unknown or the deleted namespace has already been purged. The caller then
    /// abandons the namespace.
    async fn change(&mut self, change: NamespaceChange) -> Option<bool> {
        loop {
            match self.root.change_namespace(change.clone()).await {
                Ok(changed) => return Some(changed.unconfirmed.is_empty()),
                Err(error) if error.kind() == ErrorKind::Ambiguous => return None,
                Err(error)
                    if self.may_have_expired(&change)
                        && error.to_string().contains("there is no namespace") =>
                {
                    return None;
                }
                Err(error) => self.note(&error),
            }
            self.caller.turn().await.then_some(())?;
        }
    }

    /// A deleted namespace is kept for a day by the wall clock, so it may be gone already if a
    /// clock has jumped.
    fn may_have_expired(&self, change: &NamespaceChange) -> bool {
        matches!(change, NamespaceChange::Undelete { .. })
            && self.caller.shared.plan.kinds.contains(&Kind::ClockJump)
    }

    async fn rename(&mut self) -> Option<()> {
        let to = format!("team-{}", self.caller.value());
        self.change(NamespaceChange::Rename {
            name: self.name.clone(),
            to: to.clone(),
            keep: false,
        })
        .await?;
        self.name = to;
        Some(())
    }

    /// Deletes the namespace permanently if `now` is set. Otherwise deletes and undeletes it.
    async fn delete(&mut self, own: &Client, now: bool) -> Option<()> {
        let is_confirmed =
            self.change(NamespaceChange::Delete { name: self.name.clone(), now }).await?;
        self.check_refused(own, is_confirmed).await;
        if !now && !self.change(NamespaceChange::Undelete { name: self.name.clone() }).await? {
            // A node that has not confirmed the undelete may reject calls to the namespace for two
            // more seconds.
            tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        }
        Some(())
    }

    async fn write(&mut self, own: &Client) {
        let keys = [self.caller.key('r'), self.caller.key('r')];
        let value = self.caller.value();
        let written = own
            .write(
                keys.iter()
                    .fold(WriteBatch::new(), |batch, key| batch.put(key.clone(), value.clone())),
            )
            .await;
        for key in keys {
            let values = self.keys.entry(key).or_default();
            match &written {
                Ok(_) => values.acknowledged = Some(value.clone()),
                Err(error) if matches!(error.kind(), ErrorKind::Ambiguous | ErrorKind::Session) => {
                    values.open.insert(value.clone());
                }
                Err(_) => {}
            }
        }
        written.inspect_err(|error| self.note(error)).ok();
    }

    async fn read(&mut self, own: &Client) {
        let rows: Vec<Row> = match own.scan(ScanOptions::all()).try_collect().await {
            Ok(rows) => rows,
            Err(error) => return self.note(&error),
        };
        self.check("a scan", &rows.iter().map(|row| (text(&row.key), text(&row.value))).collect());
    }

    /// Checks that each key has a value that the writes so far could have produced.
    fn check(&self, what: &str, found: &BTreeMap<String, String>) {
        let fits = |key: &String| {
            let value = found.get(key);
            let may_hold = |may: &Values| {
                value == may.acknowledged.as_ref()
                    || value.is_some_and(|value| may.open.contains(value))
            };
            self.keys.get(key).is_some_and(may_hold)
        };
        if let Some(key) = found.keys().chain(self.keys.keys()).find(|key| !fits(key)) {
            let found = found.get(key);
            let may = self.keys.get(key);
            self.caller.violated(format!(
                "namespaces: {key} of {} is {found:?} in {what}, and may be {may:?}",
                self.name
            ));
        }
    }

    /// Reports a violation if no fault can explain the error.
    fn note(&self, error: &Error) {
        use ErrorKind::{Denied, Internal, Invalid, NoNamespace, QuotaExceeded};
        if matches!(error.kind(), Invalid | Internal | Denied | NoNamespace | QuotaExceeded) {
            self.caller.violated(format!("namespaces: the caller of {} gets: {error}", self.name));
        }
    }
}
