//! Follows the cluster level, and raises it while this node leads the system partition.
//! `kontiki_types::level` explains levels, and how a feature adds one.
//!
//! ```text
//!   leader:  all members respond in one round ── highest level that all support ──> key `level`, unless a node has joined
//!   each:    the map's level ── IDENTITY durably refuses older programs ──> ClusterLevel::raise: it may be used here
//!                └─ newer than this program: the node stops participating, and reports why
//! ```
//!
//! **Invariant:** only responses from the current polling round can raise the level. A member that
//! is down may return with an older program version, so it keeps the level from rising until it is
//! removed.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::admin::NodeStatus;
use kontiki_raft::Group;
use kontiki_storage::system;
use kontiki_types::{Bytes, CallError, Condition, Error, Level, Op, PartitionMap};
use tokio::time::sleep;

use crate::base::env::{DataDir, Env};
use crate::base::layout::{IDENTITY_FILE, storage};
use crate::base::small_file;
use crate::cluster::system::survey::Statuses;
use crate::cluster::system::system_write;
use crate::state::system_partition::SystemState;
use crate::state::{Cause, MapCopy, OwnIdentity, Standing, SystemPartition};

/// The pause before retrying to record a level in the data directory.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Returns the cluster level at which a data directory was last used. Fails if that is above
/// `known`, the highest level that this node supports. Blocking.
pub(crate) fn open(dir: &dyn DataDir, known: Level) -> Result<Level, Error> {
    let used = small_file::level(dir, IDENTITY_FILE)?;
    if used > known {
        let path = dir.path().display();
        return Err(storage(format!(
            "data directory {path} was used at cluster level {used}, and level_max is {known}; a \
             level never decreases: give at least {used}"
        )));
    }
    Ok(used)
}

/// Activates each level that the cluster reaches. Runs until the node stops.
pub(crate) async fn follow(
    own: Arc<OwnIdentity>,
    standing: Arc<Standing>,
    map_copy: Arc<MapCopy>,
    env: Env,
    dir: Arc<dyn DataDir>,
) {
    let mut map = map_copy.subscribe();
    loop {
        let reached = map.borrow_and_update().level;
        let is_used =
            reached <= own.level.now() || begin(&own, &standing, &env, &dir, reached).await;
        tokio::select! {
            changed = map.changed() => if changed.is_err() { return },
            () = sleep(RETRY_AFTER), if !is_used => {}
            () = standing.stopping.cancelled() => return,
        }
    }
}

/// Activates a cluster level on this node. It first marks the data directory so that program
/// versions without this level refuse the directory, because they would misread what is stored from
/// now on. Returns `false` if the call must be retried.
async fn begin(
    own: &OwnIdentity,
    standing: &Standing,
    env: &Env,
    dir: &Arc<dyn DataDir>,
    level: Level,
) -> bool {
    if standing.is_excluded() {
        // The directory may have been reset, and must not get its old identity file back.
        return true;
    }

    let node = own.node();
    let known = own.level.known();
    if level > known {
        standing.exclude(
            Cause::NoMember,
            format!(
                "the cluster is at level {level}, and this program ({}) knows only {known}: {node} \
                 no longer takes part; start a newer version, with the same data directory and \
                 without a lower level_max",
                env!("CARGO_PKG_VERSION")
            ),
        );
        return true;
    }

    let closing = dir.clone();
    match env.blocking(move || small_file::raise(closing.as_ref(), IDENTITY_FILE, level)).await {
        Ok(Ok(())) => {
            own.raise_level(level);
            tracing::info!(
                %node,
                %level,
                "the cluster has reached a new level: older programs cannot take part any more"
            );
            true
        }
        Ok(Err(error)) => {
            tracing::debug!(%node, %level, %error, "the new level is not used here yet");
            false
        }
        // The runtime is shutting down.
        Err(_) => false,
    }
}

/// Returns the condition that the cluster level still equals the level in `map`.
pub(crate) fn still(map: &PartitionMap) -> Condition<Bytes> {
    let key = system::level_key();
    match map.level {
        Level::FIRST => Condition::Absent { key },
        level => Condition::ValueIs { key, value: system::encode_level(level) },
    }
}

/// Returns the operation that sets the cluster level.
pub(crate) fn put(level: Level) -> Op<Bytes> {
    Op::Put { key: system::level_key(), value: system::encode_level(level) }
}

/// Raises the cluster level while this node leads the system partition.
#[derive(Default)]
pub(crate) struct Raising {
    /// The most recently logged reason why the level cannot rise.
    held_by: Option<String>,
}

impl Raising {
    /// Raises the level to the highest that all members support, according to the `statuses` just
    /// received.
    pub(crate) async fn look(
        &mut self,
        cache: &SystemPartition,
        system: &Group,
        statuses: &Statuses,
    ) {
        let Ok(SystemState { map, .. }) = cache.read(system).await else { return };
        let answers: Vec<_> =
            statuses.iter().filter_map(|(_, status)| status.as_ref().ok()).collect();
        let (level, held_by) = known_to_all(&map, &answers);
        if level > map.level {
            match raise(system, &map, level).await {
                Ok(()) => tracing::info!(from = %map.level, to = %level, "the cluster level rises"),
                Err(error) => tracing::debug!(%error, "the cluster level does not rise yet"),
            }
        }
        if self.held_by != held_by {
            if let Some(why) = &held_by {
                tracing::info!(%level, "the cluster level does not rise: {why}");
            }
            self.held_by = held_by;
        }
    }
}

async fn raise(system: &Group, map: &PartitionMap, level: Level) -> Result<(), CallError> {
    let joined = Condition::Absent { key: system::node_key(map.next_node()) };
    system_write::write(system, vec![still(map), joined], vec![put(level)]).await
}

/// Returns the highest cluster level that every member supports, and a description of the member
/// that prevents a higher one. The level stays unchanged if a member does not respond, or if the
/// responding node is not the one that the map lists.
fn known_to_all(map: &PartitionMap, answers: &[&NodeStatus]) -> (Level, Option<String>) {
    let mut lowest = Level::NEWEST;
    let mut held_by = None;
    for member in map.nodes.iter().filter(|info| info.state.is_member()) {
        let is_it = |status: &&&NodeStatus| {
            let now = &status.node;
            now.id == member.id
                && now.store == member.store
                && !now.incarnation.is_older_copy_of(member.incarnation)
        };
        let (knows, why) = match answers.iter().find(is_it) {
            Some(status) => {
                let refused = if status.known_level < map.level {
                    ", and is refused until a newer version runs there"
                } else {
                    ""
                };
                let why = format!(
                    "{} ({}) knows only {}{refused}",
                    member.id, status.version, status.known_level
                );
                (status.known_level, why)
            }
            None => (map.level, format!("{} does not answer; start it, or remove it", member.id)),
        };
        if knows < lowest {
            lowest = knows;
            held_by = Some(why);
        }
    }
    (lowest.max(map.level), held_by)
}

#[cfg(test)]
mod tests {
    use kontiki_types::{Incarnation, NodeId, NodeInfo, NodeState, StoreId};

    use super::*;
    use crate::cluster::system::survey::tests::status;

    fn node(id: u8) -> NodeInfo {
        let store = Some(StoreId([id; 16]));
        let incarnation = Incarnation { starts: 5, nonce: 1 };
        NodeInfo { id: NodeId(id.into()), store, incarnation, ..NodeInfo::default() }
    }

    fn knows(node: NodeInfo, level: u8) -> NodeStatus {
        NodeStatus { version: "0.1.0".to_owned(), known_level: Level(level), ..status(&node) }
    }

    #[test]
    fn it_is_what_the_oldest_member_knows_and_who_is_silent_counts_until_it_is_removed() {
        let newest = Level::NEWEST.0;
        let mut map = PartitionMap::new(vec![], vec![node(1), node(2), node(3)]);
        let ask = |map: &PartitionMap, third: Option<NodeStatus>| {
            let one = knows(node(1), newest);
            let two = knows(node(2), newest + 1);
            let answers: Vec<_> = [&one, &two].into_iter().chain(&third).collect();
            known_to_all(map, &answers)
        };
        assert_eq!(ask(&map, Some(knows(node(3), newest))), (Level::NEWEST, None));

        let (level, why) = ask(&map, Some(knows(node(3), 1)));
        assert_eq!((level, why.as_deref()), (Level::FIRST, Some("n3 (0.1.0) knows only 1")));

        let silent = |answer| {
            let (level, why) = ask(&map, answer);
            assert_eq!(level, Level::FIRST);
            assert!(why.is_some_and(|why| why.contains("n3 does not answer")));
        };
        silent(None);
        silent(Some(knows(NodeInfo { store: Some(StoreId([9; 16])), ..node(3) }, newest)));
        silent(Some(knows(
            NodeInfo { incarnation: Incarnation { starts: 4, nonce: 2 }, ..node(3) },
            newest,
        )));
        map.level = Level::NEWEST;

        let (level, why) = ask(&map, Some(knows(node(3), 1)));
        assert_eq!(level, Level::NEWEST, "it never falls");
        assert!(why.is_some_and(|why| why.contains("n3 (0.1.0) knows only 1, and is refused")));

        map.level = Level::FIRST;
        map.nodes[2].state = NodeState::Lost;
        assert_eq!(ask(&map, None), (Level::NEWEST, None));
    }
}
