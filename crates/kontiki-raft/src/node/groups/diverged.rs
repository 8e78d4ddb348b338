//! Stops a replica that has [diverged](crate::replica::divergence), and keeps it stopped across
//! restarts.
//!
//! An empty file in the log's directory marks the replica. It needs no space on a full disk, and
//! its name is hidden because all releases ignore hidden files there. If the mark is lost, the
//! leader's next message stops the replica again.
//!
//! **Invariant:** the replica's data and log stay, even if the cluster removes it, until an
//! operator releases it by requesting a check or by deleting the mark. They may hold the only copy
//! of acknowledged writes.

use std::collections::BTreeMap;
use std::io;

use kontiki_storage::disk::Disk;
use kontiki_types::check::DIVERGED;
use kontiki_types::{Fault, PartitionId};

use super::Groups;
use crate::log::exec::run_blocking;
use crate::replica::group::Group;

const MARK_PREFIX: &str = ".diverged-";

/// The state of a diverged replica's mark.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mark {
    /// The file may not exist yet, so its absence means nothing.
    Pending,
    Written,
    /// An operator has given up the replica's data. A restart forgets this.
    Released,
}

fn mark_of(group: &Group) -> String {
    format!("{MARK_PREFIX}{}-{}", group.partition(), group.replica())
}

/// Returns the marks in the log's directory. Blocking.
pub(super) fn read_marks(disk: &dyn Disk) -> Result<BTreeMap<String, Mark>, Fault> {
    let names = disk.list().map_err(|error| {
        Fault::io(format!("listing the raft log's directory {}", disk.place("")), error)
    })?;
    Ok(names
        .into_iter()
        .filter(|name| name.starts_with(MARK_PREFIX))
        .map(|name| (name, Mark::Written))
        .collect())
}

fn write_mark(disk: &dyn Disk, name: &str) -> io::Result<()> {
    disk.open(name, true)?;
    disk.sync_dir()
}

/// Makes a replica refuse all messages and report the reason. Returns false if it does so already.
fn set_diverged(group: &Group, why: &str) -> bool {
    let place = format!("replica {} of {}", group.replica(), group.partition());
    group.progress().set_stopped_by(&Fault::corrupt(place, format!("{DIVERGED}: {why}")));
    group.divergence().set_diverged()
}

impl Groups {
    /// Stops a replica whose history differs from that of the majority.
    pub fn stop_diverged(&self, group: &Group, why: &str) {
        if !set_diverged(group, why) {
            return;
        }
        let partition = group.partition();
        tracing::error!(
            %partition,
            why,
            "the replica has diverged from the majority; it is stopped, and its data is kept"
        );

        let mark = mark_of(group);
        let marks = self.diverged_marks.clone();
        marks.lock().insert(mark.clone(), Mark::Pending);

        let group = group.clone();
        let disk = self.config.disk.clone();
        let exec = self.config.exec.clone();
        // The caller's stream may end at any moment, so the rest runs in a task of its own.
        tokio::spawn(async move {
            let reader = group.reader().clone();
            let close_and_mark = run_blocking(exec.as_ref(), move || {
                reader.close();
                write_mark(disk.as_ref(), &mark)?;
                if let Some(state @ Mark::Pending) = marks.lock().get_mut(&mark) {
                    *state = Mark::Written;
                }
                io::Result::Ok(())
            });
            if let ((), Some(Err(error))) = futures::join!(group.shutdown(), close_and_mark) {
                tracing::warn!(
                    %partition,
                    %error,
                    "after a restart, the diverged replica will stop only once it has a leader"
                );
            }
        });
    }

    /// If a replica has diverged and must not be deleted yet, returns the name of its mark in the
    /// log's directory.
    pub fn kept_by(&self, group: &Group) -> Option<String> {
        let mark = group.has_diverged().then(|| mark_of(group))?;
        (self.diverged_marks.lock().get(&mark) != Some(&Mark::Released)).then_some(mark)
    }

    /// Allows a diverged replica to be deleted.
    pub fn release_diverged(&self, group: &Group) {
        self.release(&mark_of(group));
    }

    /// Releases the diverged replicas whose marks an operator has deleted.
    pub async fn release_unmarked(&self) {
        let mut written = self.diverged_marks.lock().clone();
        written.retain(|_, state| *state == Mark::Written);
        if written.is_empty() {
            return;
        }

        let disk = self.config.disk.clone();
        let Some(Ok(present)) = run_blocking(self.exec(), move || read_marks(disk.as_ref())).await
        else {
            return;
        };
        written
            .keys()
            .filter(|mark| !present.contains_key(*mark))
            .for_each(|mark| self.release(mark));
    }

    fn release(&self, mark: &str) {
        if let Some(state) = self.diverged_marks.lock().get_mut(mark) {
            *state = Mark::Released;
        }
    }

    /// Stops a replica that is being opened, if it was found to have diverged before.
    pub(super) async fn stop_if_marked(&self, group: &Group) {
        if !self.diverged_marks.lock().contains_key(&mark_of(group)) {
            return;
        }
        set_diverged(group, "this was found before the node's last start");
        group.shutdown().await;

        let reader = group.reader().clone();
        run_blocking(self.exec(), move || reader.close()).await;
    }

    /// Deletes the marks of a partition whose replica was removed. One that stays behind is
    /// harmless, because replica ids are never reused.
    pub(super) async fn remove_marks(&self, partition: PartitionId) {
        let prefix = format!("{MARK_PREFIX}{partition}-");
        let marks: Vec<_> = self
            .diverged_marks
            .lock()
            .keys()
            .filter(|mark| mark.starts_with(&prefix))
            .cloned()
            .collect();
        for mark in marks {
            self.diverged_marks.lock().remove(&mark);
            let disk = self.config.disk.clone();
            if let Some(Err(error)) = run_blocking(self.exec(), move || disk.remove(&mark)).await {
                tracing::debug!(%partition, %error, "the mark of a removed replica stays");
            }
        }
    }
}
