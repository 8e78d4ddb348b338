//! A consumer that maintains a copy of whichever namespace has a given name, using a watch and a
//! stored resume token. Meanwhile the namespace is renamed, deleted, undeleted and replaced.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_client::{Client, Update, Watch, WatchOptions};
use kontiki_types::watch::Mark;
use kontiki_types::{Error, ErrorKind, NamespaceId};
use tokio::time::{Instant, timeout_at};

use crate::watchers::{follows_leap, has_outlived_history};
use crate::{World, text};

/// How long the consumer waits to catch up. Faults may prevent it from catching up.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(3);

/// The copy, and the watch that feeds it.
#[derive(Default)]
pub(super) struct Consumer {
    pub(super) rows: BTreeMap<String, String>,
    /// The resume token as text, and the namespace that it belongs to.
    stored: Option<(String, NamespaceId)>,
    watch: Option<(Watch, NamespaceId)>,
}

impl Consumer {
    /// Drops the watch, as a restarting consumer would.
    pub(super) fn pause(&mut self) {
        self.watch = None;
    }

    /// Updates this consumer's copy of a namespace by watching it through the client `own`. The
    /// namespace must still exist. Returns whether the copy includes every write acknowledged
    /// before the call, or a description of a violation.
    pub(super) async fn catch_up(
        &mut self,
        world: &dyn World,
        own: &Client,
    ) -> Result<bool, String> {
        let id = own.namespace_id();
        if self.watch.as_ref().is_none_or(|(_, watched)| *watched != id) {
            self.watch = Some((self.resume(own).await?, id));
        }
        match self.follow(world).await {
            Ok(has_caught_up) => Ok(has_caught_up),
            // The watch may have been running while the namespace was deleted. Its resume token
            // stays valid.
            Err(error) if error.kind() == ErrorKind::NoNamespace || is_transient(&error) => {
                Ok(false)
            }
            // Only the first page of the initial snapshot can fail because its version is no longer
            // retained. If that happens on a later page, the watch restarts by itself.
            Err(error) if self.stored.is_none() && has_outlived_history(world, &error, None) => {
                Ok(false)
            }
            Err(error) => Err(format!("the watch of {id} ends with: {error}")),
        }
    }

    /// Checks that a running watch stops once all nodes have confirmed the deletion or replacement
    /// of its namespace.
    pub(super) async fn check_ended(
        &mut self,
        world: &dyn World,
        ended: NamespaceId,
    ) -> Result<(), String> {
        // The watch may still belong to a namespace that was abandoned after a change with an
        // unknown outcome.
        if self.watch.as_ref().is_none_or(|(_, watched)| *watched != ended) {
            return Ok(());
        }
        match self.follow(world).await {
            Ok(true) => {
                Err("a watch catches up after its namespace was deleted or replaced".to_owned())
            }
            Err(error)
                if error.kind() != ErrorKind::NoNamespace
                    && !is_transient(&error)
                    && self.stored.is_some() =>
            {
                Err(format!("the watch of a deleted or replaced namespace ends with: {error}"))
            }
            _ => Ok(()),
        }
    }

    /// Starts a watch from the stored resume token. A token from an earlier namespace of the same
    /// name must be rejected, and the copy is then rebuilt from scratch.
    async fn resume(&mut self, own: &Client) -> Result<Watch, String> {
        let from_start = WatchOptions::prefix("").rows_first();
        let Some((mark, of)) = self.stored.clone() else { return Ok(own.watch(from_start)) };
        let mark: Mark =
            mark.parse().map_err(|why| format!("the mark {mark} is not read back: {why}"))?;
        let mut watch = own.watch(from_start.clone().after(mark));
        if of == own.namespace_id() {
            return Ok(watch);
        }
        match watch.next().await {
            Some(Err(error)) if error.kind() == ErrorKind::HistoryChanged => {
                *self = Self::default();
                Ok(own.watch(from_start))
            }
            other => {
                Err(format!("a mark of {of} is answered in {} with {other:?}", own.namespace_id()))
            }
        }
    }

    /// Applies updates until one proves that every write acknowledged before the call has been
    /// delivered, or until the timeout.
    async fn follow(&mut self, world: &dyn World) -> Result<bool, Error> {
        let Some((mut watch, id)) = self.watch.take() else { return Ok(false) };
        let since_us = world.now_us();
        let until = Instant::now() + CATCH_UP_WITHIN;
        let mut has_caught_up = false;
        while !has_caught_up
            && let Ok((Some(update), polled_us)) =
                timeout_at(until, world.stamped(watch.next())).await
        {
            let update = update?;
            let complete_us =
                update.age.map(|age| polled_us.saturating_sub(age.as_micros() as u64));
            has_caught_up =
                complete_us.is_some_and(|at_us| at_us > since_us && !follows_leap(world, at_us));
            self.take(update, id);
        }
        self.watch = Some((watch, id));
        Ok(has_caught_up)
    }

    fn take(&mut self, update: Update, id: NamespaceId) {
        if update.restarts {
            self.rows.clear();
        }
        for event in update.events {
            match event.value {
                Some(value) => self.rows.insert(text(&event.key), text(&value)),
                None => self.rows.remove(&text(&event.key)),
            };
        }
        self.stored = Some((update.mark.to_string(), id));
    }
}

/// Returns whether the error can result from a fault that kept a watch from starting.
fn is_transient(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Overloaded)
}
