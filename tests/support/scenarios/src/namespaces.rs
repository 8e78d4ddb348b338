//! The namespace scenario. Each caller creates a namespace with a unique name, uses it, renames,
//! replaces and deletes it, and starts again. A watch maintains a copy of the namespace throughout.
//!
//! Each caller is the only writer of its namespace, so it knows which values each key may have. In
//! the simulator, it uses the same keys as the registers in the namespace `default`, so a write
//! that lands there also shows in the registers' history.

mod consumer;
mod writes;

use std::collections::BTreeMap;

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_types::namespace::{NamespaceChange, QuotaChange};
use kontiki_types::{Error, ErrorKind, NamespaceId, Row};

use self::consumer::Consumer;
use self::writes::Writes;
use crate::{Actor, text};

/// The name of the count of namespaces that were used from their creation to their deletion.
pub const LIVES: &str = "namespaces created and deleted";
/// The name of the count of scans that were checked.
pub const SCANS: &str = "scans of a namespace";
/// The name of the count of watched copies that were checked.
pub const COPIES: &str = "watched copies of a namespace";

/// Creates and deletes namespaces with the administrator's client `root`, until the clients stop.
/// Each namespace has up to `keys_per_area` keys in each of the world's areas.
pub async fn run(actor: Actor, root: Client, keys_per_area: u64) {
    let name = format!("team-{}", actor.id);
    let mut team = Team {
        actor,
        root,
        name,
        newest: NamespaceId::DEFAULT,
        keys_per_area,
        writes: Writes::default(),
        consumer: Consumer::default(),
    };
    while team.actor.turn().await {
        match team.live().await {
            Some(()) => team.actor.world.count(LIVES, 1),
            None => team.name = format!("team-{}", team.actor.value()),
        }
    }
}

struct Team {
    actor: Actor,
    root: Client,
    name: String,
    newest: NamespaceId,
    keys_per_area: u64,
    writes: Writes,
    consumer: Consumer,
}

/// These methods return `None` when the clients stop or the namespace's state is unknown.
impl Team {
    fn key(&mut self) -> String {
        let area = self.actor.area();
        format!("{area}r/{}", self.actor.dice.below(self.keys_per_area))
    }

    async fn live(&mut self) -> Option<()> {
        let mut own = self.create(self.name.clone()).await?;
        for _ in 0..self.actor.dice.between(3, 30) {
            self.actor.turn().await.then_some(())?;
            match self.actor.dice.below(24) {
                0 => self.rename().await?,
                1 => self.delete(&own, false).await?,
                2 => drop(
                    self.root.rpc().in_namespace(own.namespace_id()).split_at(self.key()).await,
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
        let quotas = QuotaChange::default().weight(self.actor.dice.between(1, 3) as u32);
        let quotas = if self.actor.dice.chance(1, 2) {
            quotas.bytes(1 << 20).writes(30).reads(30)
        } else {
            quotas
        };
        self.change(NamespaceChange::Create { name: name.clone(), quotas }).await?;
        let own = self.look_up(&name).await?;
        if std::mem::replace(&mut self.newest, own.namespace_id()) >= own.namespace_id() {
            self.actor
                .world
                .violated(format!("namespaces: {name} gets the id {} again", self.newest));
        }
        self.writes = Writes::default();
        Some(own)
    }

    async fn look_up(&mut self, name: &str) -> Option<Client> {
        loop {
            match self.actor.client.namespace(name).await {
                Ok(own) => return Some(own),
                Err(error) => self.note(&error),
            }
            self.actor.turn().await.then_some(())?;
        }
    }

    /// Does what `restore --into --replace` does: fills a temporary namespace, and replaces the old
    /// one with it.
    async fn replace(&mut self, old: &Client) -> Option<Client> {
        let name = self.name.clone();
        let with = format!("draft-{}", self.actor.value());
        let draft = self.create(with.clone()).await?;
        self.write(&draft).await;
        let is_confirmed =
            self.change(NamespaceChange::Replace { name: name.clone(), with }).await?;
        self.check_refused(old, is_confirmed).await;
        let new = self.look_up(&name).await?;
        if new.namespace_id() != draft.namespace_id() {
            self.actor.world.violated(format!(
                "namespaces: {name} is {} after its replacement",
                new.namespace_id()
            ));
        }
        self.watch(&new).await;
        let purge =
            NamespaceChange::Delete { name: format!("replaced-{}", old.namespace_id()), now: true };
        if self.actor.world.setting().has_clock_jumps {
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
        if self.actor.dice.chance(1, 3) {
            self.consumer.pause();
        }
        match self.consumer.catch_up(&*self.actor.world, own).await {
            Ok(true) => self.check(COPIES, &self.consumer.rows),
            Ok(false) => {}
            Err(why) => self.actor.world.violated(format!("namespaces: {}: {why}", self.name)),
        }
    }

    /// Checks that a deleted or replaced namespace can no longer be read or watched, provided that
    /// all nodes have confirmed the change.
    async fn check_refused(&mut self, own: &Client, is_confirmed: bool) {
        // A node that has just joined, or whose disk was wiped or rolled back, may serve the
        // namespace without having been asked to confirm the change.
        if !is_confirmed || !self.actor.world.setting().keeps_nodes {
            return;
        }
        if own.get("a/r/0").await.is_ok() {
            self.actor.world.violated(format!(
                "namespaces: {} is read after all nodes have confirmed its deletion",
                self.name
            ));
        }
        if let Err(why) = self.consumer.check_ended(&*self.actor.world, own.namespace_id()).await {
            self.actor.world.violated(format!("namespaces: {}: {why}", self.name));
        }
    }

    /// Makes a namespace change, and returns whether all members have confirmed it. Returns `None`
    /// if the outcome is unknown or the deleted namespace has already been purged. The caller then
    /// abandons the namespace.
    async fn change(&mut self, change: NamespaceChange) -> Option<bool> {
        loop {
            match self.root.change_namespace(change.clone()).await {
                Ok(changed) => return Some(changed.unconfirmed.is_empty()),
                Err(error) if matches!(error.kind(), ErrorKind::Ambiguous | ErrorKind::Storage) => {
                    return None;
                }
                Err(error)
                    if self.may_have_expired(&change)
                        && error.to_string().contains("there is no namespace") =>
                {
                    return None;
                }
                Err(error) if error.is_retryable() => {}
                Err(error) => self.report(&error),
            }
            self.actor.turn().await.then_some(())?;
        }
    }

    /// A deleted namespace is kept for a day by the wall clock, so it may be gone already if a
    /// clock has jumped.
    fn may_have_expired(&self, change: &NamespaceChange) -> bool {
        matches!(change, NamespaceChange::Undelete { .. })
            && self.actor.world.setting().has_clock_jumps
    }

    async fn rename(&mut self) -> Option<()> {
        let to = format!("team-{}", self.actor.value());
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
        let keys = [self.key(), self.key()];
        let value = self.actor.value();
        let written = own
            .write(
                keys.iter()
                    .fold(WriteBatch::new(), |batch, key| batch.put(key.clone(), value.clone())),
            )
            .await;
        match written {
            Ok(_) => self.writes.acknowledge(keys, &value),
            Err(error) => {
                if error.may_have_applied() {
                    self.writes.leave_open(keys, value);
                }
                self.note(&error);
            }
        }
    }

    async fn read(&mut self, own: &Client) {
        let rows: Vec<Row> = match own.scan(ScanOptions::all()).try_collect().await {
            Ok(rows) => rows,
            Err(error) => return self.note(&error),
        };
        self.check(SCANS, &rows.iter().map(|row| (text(&row.key), text(&row.value))).collect());
    }

    /// Checks the rows of the namespace, and counts them as one of `what`.
    fn check(&self, what: &'static str, found: &BTreeMap<String, String>) {
        self.actor.world.count(what, 1);
        if let Some(why) = self.writes.contradicted_by(found) {
            self.actor
                .world
                .violated(format!("namespaces: {}, among the {what}: {why}", self.name));
        }
    }

    /// Reports a violation if no fault can explain the error.
    fn note(&self, error: &Error) {
        use ErrorKind::{Denied, Internal, Invalid, NoNamespace, QuotaExceeded};
        if matches!(error.kind(), Invalid | Internal | Denied | NoNamespace | QuotaExceeded) {
            self.report(error);
        }
    }

    fn report(&self, error: &Error) {
        self.actor.world.violated(format!("namespaces: the caller of {} gets: {error}", self.name));
    }
}
