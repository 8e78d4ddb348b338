//! Watches the data directory while the node runs.
//!
//! ```text
//!   each second: does it exist, unchanged by others? ── no ──> the node stops participating, and reports why
//!   every 20 seconds: STARTS is incremented ── the cluster learns of it from the node's next status
//!   the cluster has registered this incarnation: LINEAGE is removed
//!   the cluster knows a newer incarnation: STARTS is reset at once ── every later start of this directory is refused
//!   a single node's own map has a higher count: STARTS is raised above it
//!   the cluster has this founding member with another store, and this one is new: a restart joins as a new node
//! ```
//!
//! The files of a deleted directory stay open. Without the check, the node would keep running for
//! hours, acknowledge writes, and lose them when it stops. And if the counter in STARTS did not
//! grow, a copy of the directory taken while the node runs could be mistaken for the original,
//! silently losing the writes acknowledged since. The counter detects copies older than half a
//! minute.
//!
//! **Invariant:** the counter is incremented only after the cluster has registered its current
//! value. Otherwise an older copy, or an original that a copy has replaced, could count past the
//! registered directory while cut off from the cluster.

use std::sync::Arc;
use std::time::Duration;

use kontiki_types::{Incarnation, StoreId};
use tokio::time::{Instant, sleep};

use crate::base::env::DataDir;
use crate::base::layout::{IDENTITY_FILE, JOINING_FILE, STARTS_FILE};
use crate::base::small_file;
use crate::directory::identity::Identity;
use crate::directory::incarnation;
use crate::state::{Cause, Disk, MapCopy, OwnIdentity, Standing};

/// The interval between checks.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// The interval at which the counter in STARTS is incremented. An idle cluster registers it within
/// 10 s more. A copy of the directory that is more recent than both together may be mistaken for
/// the original.
const COUNT_EVERY: Duration = Duration::from_secs(20);

/// Runs until the node stops, or has lost its directory. `finds_itself` means that the node was
/// given no id. If such a node turns out to need a new id, it requests a restart instead of
/// reporting a failure.
pub(crate) async fn run(
    own: Arc<OwnIdentity>,
    standing: Arc<Standing>,
    map_copy: Arc<MapCopy>,
    disk: Disk,
    dir: Arc<dyn DataDir>,
    finds_itself: bool,
) {
    let mut written = own.incarnation();
    let mut written_at = Instant::now();
    let mut is_refused = false;
    let mut is_registered = false;
    loop {
        tokio::select! {
            biased;
            // Handle the cluster's refusal immediately, even if the node is stopping. If the node
            // were restarted before its counter is reset, it would look like a newer incarnation.
            () = standing.refused(), if !is_refused => {
                is_refused = true;
                if let Some(why) = begin_again(&own, &disk, &dir).await {
                    return standing
                        .exclude(if finds_itself { Cause::StartsAgain } else { Cause::Lost }, why);
                }
            }
            () = standing.stopping.cancelled() => return,
            () = sleep(POLL_EVERY) => {}
        }

        let map = map_copy.current();
        own.adopt_start_if_alone(&map);
        let known = map.node(own.node()).map_or(Incarnation::UNKNOWN, |known| known.incarnation);
        let due = due(written, known, own.is_older_copy_of(known), written_at.elapsed());
        if !is_registered && known.nonce == written.nonce {
            let of = dir.clone();
            is_registered = matches!(
                disk.blocking(move || incarnation::note_registered(of.as_ref())).await,
                Ok(Ok(()))
            );
        }

        let looked_at = dir.clone();
        let store = own.identity().store;
        let look = move || match loss(looked_at.as_ref(), store, written) {
            Some(why) => Err(why),
            None => Ok(due.map(|due| incarnation::write(looked_at.as_ref(), due))),
        };

        match disk.blocking(look).await {
            Ok(Err(why)) => {
                return standing.exclude(
                    Cause::Lost,
                    format!(
                        "data directory {} {why} while the node ran; bring it back and start the \
                         node again, or start it with an empty directory: then it joins as a new \
                         node, and the others restore its replicas",
                        dir.path().display()
                    ),
                );
            }
            Ok(Ok(Some(Ok(Incarnation::UNKNOWN)))) => {
                written = Incarnation::UNKNOWN;
                tracing::warn!(
                    node = %own.node(),
                    "the start count is reset: every later start of this directory is refused"
                );
            }
            Ok(Ok(Some(Ok(now)))) => {
                written = now;
                written_at = Instant::now();
                own.note_counted(now);
            }
            Ok(Ok(Some(Err(error)))) => {
                tracing::debug!(%error, "the start count is not written yet")
            }
            Ok(Ok(None)) => {}
            // The runtime is shutting down.
            Err(_) => return,
        }
    }
}

/// Resets a new directory that was started under a node id that the cluster has registered for
/// another directory. This happens if no other member was reachable at startup. Returns the advice
/// for the operator.
async fn begin_again(
    own: &Arc<OwnIdentity>,
    disk: &Disk,
    dir: &Arc<dyn DataDir>,
) -> Option<String> {
    let of = own.clone();
    let node = dir.clone();
    let done = disk
        .blocking(move || of.is_new_after_all().then(|| of.identity().forget(node.as_ref())))
        .await
        .ok()??;
    match done {
        Ok(()) => Some(format!(
            "data directory {} is new, but the cluster knows {} with another disk: start this node \
             again, and it joins as a new one",
            dir.path().display(),
            own.node()
        )),
        Err(error) => {
            tracing::warn!(%error, "this directory cannot be reset for a new node");
            None
        }
    }
}

/// Returns the next value of STARTS, if it must change. `written` is its current value, and `ago`
/// is the time since that was written. `known` is the incarnation that the cluster has registered,
/// and `is_older` means that this directory is an older copy of the registered one.
fn due(
    written: Incarnation,
    known: Incarnation,
    is_older: bool,
    ago: Duration,
) -> Option<Incarnation> {
    if is_older {
        return (written != Incarnation::UNKNOWN).then_some(Incarnation::UNKNOWN);
    }
    // Only a node that has adopted the registered start can be behind it without being an older
    // copy.
    if written.is_older_copy_of(known) {
        return Some(Incarnation { starts: known.starts + 1, ..written });
    }
    let counts = written != Incarnation::UNKNOWN && written == known && ago >= COUNT_EVERY;
    counts.then(|| Incarnation { starts: written.starts + 1, ..written })
}

/// Describes what happened to the directory, if it is no longer this node's or not as this process
/// left it. Transient disk errors are ignored. Blocking.
fn loss(dir: &dyn DataDir, store: StoreId, written: Incarnation) -> Option<String> {
    let names = match dir.entries() {
        Ok(names) => names,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Some("was deleted or moved".to_owned());
        }
        Err(_) => return None,
    };
    // The node itself is resetting the directory, to join another member's cluster.
    if names.iter().any(|name| name == JOINING_FILE)
        && small_file::read::<StoreId>(dir, JOINING_FILE, "").is_ok_and(|own| own == store)
    {
        return None;
    }
    if let Some(file) =
        [IDENTITY_FILE, STARTS_FILE].into_iter().find(|file| names.iter().all(|name| name != file))
    {
        return Some(format!("lost its file {file}: it was deleted"));
    }
    let found = Identity::load(dir).ok()?.store;
    if found != store {
        return Some(format!("was replaced by another one (store {found}, not {store})"));
    }
    let start = incarnation::read(dir).ok()?;
    // A higher counter is allowed, because a write whose sync failed may have taken effect anyway.
    let is_older = start.nonce != written.nonce || start.starts < written.starts;
    is_older.then(|| "was replaced by an older copy of itself".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_registered_start_is_counted_on_and_an_older_copy_is_set_back_once() {
        let start = |starts, nonce| Incarnation { starts, nonce };
        let soon = COUNT_EVERY / 2;
        let late = COUNT_EVERY;
        assert_eq!(due(start(5, 1), start(5, 1), false, soon), None);
        assert_eq!(due(start(5, 1), start(5, 1), false, late), Some(start(6, 1)));
        assert_eq!(
            due(start(6, 1), start(5, 1), false, late),
            None,
            "the cluster has not heard of the last one"
        );
        assert_eq!(due(start(5, 1), Incarnation::UNKNOWN, false, late), None);
        assert_eq!(
            due(start(6, 2), start(5, 1), false, late),
            None,
            "this start is not registered yet"
        );
        assert_eq!(due(start(5, 2), start(5, 1), true, soon), Some(Incarnation::UNKNOWN));
        assert_eq!(
            due(start(1, 2), start(5, 1), false, soon),
            Some(start(6, 2)),
            "a single node has adopted start 5"
        );
        assert_eq!(due(Incarnation::UNKNOWN, start(5, 1), true, late), None);
    }
}
