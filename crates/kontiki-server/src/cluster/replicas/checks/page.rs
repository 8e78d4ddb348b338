//! Answers a leader's request for the digest of one page of this node's replica, and saves the
//! pages that differ.

use std::io;

use kontiki_storage::machine::Machine;
use kontiki_types::check::{PageReply, PageRequest, Unreadable};
use kontiki_types::{CallError, Fault};

use crate::base::env::DataDir;
use crate::state::this_node::ThisNode;

/// The file name prefix of saved pages. A timestamp follows it, so that the names sort by age.
const SAVED_PREFIX: &str = "check-";
/// The number of saved pages that a node keeps.
const SAVED_MAX: usize = 8;
/// The maximum page size of a background check. Larger pages raise the 99th percentile latency of
/// calls on a machine with few processors.
pub(super) const BACKGROUND_PAGE_BYTES: u32 = 64 * 1024;
/// The first replica's read determines where a page ends. The other replicas may read this many
/// times as many bytes to reach that end, because they may have compacted less.
pub(super) const SLACK: u32 = 4;
/// The number of bytes after which the reading thread yields the processor.
const YIELD_EVERY_BYTES: u64 = 2 * 1024;

/// Returns the digest of one page, read from the view of the engine that the replica took when the
/// check began.
pub(crate) async fn read(this: &ThisNode, request: PageRequest) -> Result<PageReply, CallError> {
    let partition = request.partition;
    let node = this.node;
    let held = this
        .replicas
        .groups()
        .zip(this.replicas.get(partition).filter(|group| group.replica() == request.replica));
    let missing = || {
        CallError::unavailable(format!(
            "replica {} of {partition} is not open on {node}",
            request.replica
        ))
    };
    let (groups, group) = held.ok_or_else(missing)?;
    if request.stops && !group.has_diverged() {
        // A split may have taken the keys that differ to another replica, and left this one sound.
        let view = group.check_view(request.begun).await?;
        let read = move || {
            Machine::export(view, partition)
                .map(|export| export.map(|one| one.header().descriptor.epoch.bounds))
        };
        if groups.read_blocking(read).await?? != Some(group.descriptor().epoch.bounds) {
            return Err(CallError::unavailable(format!(
                "{partition} was split or merged during the check"
            )));
        }
        groups.stop_diverged(&group, "a check has found that its data differs");
    }

    if request.releases {
        groups.release_diverged(&group);
    }
    if group.has_diverged() {
        return Ok(Err(Unreadable::Diverged));
    }

    let digest = match groups.damage().or_else(|| group.corruption()) {
        Some(fault) => Err(fault),
        None => {
            let view = group.check_view(request.begun).await?;
            let wall_ms = this.wall_ms();
            let dir = this.disk.dir().filter(|_| request.saves);
            let read = move || {
                let export = Machine::export(view, partition)?
                    .filter(|export| export.header().applied_index == request.begun);
                let export = export.ok_or_else(|| {
                    Fault::Invariant(format!("the view of {partition} is not that of its check"))
                })?;
                let PageRequest { from, to, bytes_max, begun, .. } = &request;
                if let Some(dir) = dir {
                    let name =
                        format!("{SAVED_PREFIX}{wall_ms}-{partition}-entry{begun}-{node}.txt");
                    match save(
                        dir.as_ref(),
                        &name,
                        &export.page_as_text(from, to, *bytes_max as usize),
                    ) {
                        Ok(()) => {
                            tracing::warn!(
                                %partition,
                                file = %dir.path().join(name).display(),
                                "the span that differs is saved"
                            )
                        }
                        Err(error) => {
                            tracing::warn!(
                                %partition,
                                %error,
                                "the span that differs cannot be saved"
                            )
                        }
                    }
                }
                export.digest_with_progress(from, to, *bytes_max as usize, yielder(*bytes_max))
            };
            groups.read_blocking(read).await?
        }
    };

    match digest {
        Ok(digest) => Ok(Ok(digest)),
        Err(fault @ (Fault::Corrupt { .. } | Fault::Format { .. })) => {
            groups.note_fault(&fault);
            tracing::error!(%partition, %fault, "a check has found damage in this node's replica");
            // Return the fault's text only for damaged files. Other faults name a record, whose key
            // must not appear in the check's reported finding.
            let is_of_files = this.replicas.engine().is_some_and(|engine| engine.is_damage(&fault));
            Ok(Err(if is_of_files {
                Unreadable::Damaged(fault.to_string())
            } else {
                Unreadable::MalformedRecord(format!("the log of {node} has the details"))
            }))
        }
        Err(fault) => Err(CallError::unavailable(format!(
            "{node} cannot read its replica of {partition}: {fault}"
        ))),
    }
}

/// Returns a callback that receives the number of bytes read so far, and periodically yields the
/// processor. Otherwise the scheduler would keep a client's call waiting until the whole page is
/// read.
///
/// The callback never yields for the large pages of a check that a caller has requested. On a
/// saturated machine every yield takes milliseconds, so reading such a page would time out.
fn yielder(bytes_max: u32) -> impl FnMut(u64) {
    let mut next =
        if bytes_max <= BACKGROUND_PAGE_BYTES * SLACK { YIELD_EVERY_BYTES } else { u64::MAX };
    move |bytes| {
        if bytes >= next {
            std::thread::yield_now();
            next = bytes + YIELD_EVERY_BYTES;
        }
    }
}

/// Writes a file at the top of the data directory, and removes the oldest saved pages. Blocks.
fn save(dir: &dyn DataDir, name: &str, text: &str) -> io::Result<()> {
    let root = dir.root()?;
    let mut saved: Vec<_> =
        root.list()?.into_iter().filter(|name| name.starts_with(SAVED_PREFIX)).collect();
    saved.sort();
    saved.iter().rev().skip(SAVED_MAX - 1).try_for_each(|old| root.remove(old))?;
    let file = root.open(name, true)?;
    file.write_at(0, text.as_bytes())?;
    file.sync_data()?;
    root.sync_dir()
}
