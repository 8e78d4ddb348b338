//! The client's cache of the partition map and of each partition's leader. Both are only hints. If
//! an entry is stale, a node responds with `StaleEpoch` or `NotLeader`, and the cache is updated
//! from that error.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use kontiki_types::{Descriptor, Level, NodeId, PartitionId, PartitionMap};
use parking_lot::{Mutex, RwLock};
use thread_local::ThreadLocal;

use super::recent::Recent;

/// An immutable snapshot of the cached partition map, with its generation number.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    /// The map.
    pub(crate) map: Arc<PartitionMap>,
    /// Incremented by every change and every refresh, so that a caller can detect that the map is
    /// newer than the one it used.
    pub(crate) generation: u64,
    /// The partitions that a merge has removed: they were in an earlier map, but are missing from a
    /// later map that covers the whole key space.
    pub(crate) gone: Arc<BTreeSet<PartitionId>>,
}

/// The cached map and leaders.
#[derive(Debug, Default)]
pub(crate) struct MapCache {
    view: ArcSwap<View>,
    /// Rises before and after `view` is replaced.
    replacements: AtomicU64,
    /// Each thread's copy of `view`, with the value of `replacements` before it was copied.
    copies: ThreadLocal<RefCell<(u64, Arc<View>)>>,
    /// Held while `view` is being changed. Contains the ids of all partitions seen since the last
    /// map that covered the whole key space.
    change: Mutex<BTreeSet<PartitionId>>,
    /// Held during a refresh, so that concurrent callers share one refresh.
    pub(crate) refreshing: super::takeover::TakeoverLock,
    leaders: RwLock<BTreeMap<PartitionId, NodeId>>,
    recent_leaders: Recent,
    /// Whether the map stays empty. Accessed only while `change` is held.
    is_closed: AtomicBool,
}

impl MapCache {
    pub(crate) fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// Like [`MapCache::view`], but threads do not contend for the reference count.
    pub(crate) fn view_of_thread(&self) -> Arc<View> {
        let replacements = self.replacements.load(Ordering::Acquire);
        if !replacements.is_multiple_of(2) {
            return self.view();
        }

        let mut copy = self.copies.get_or_default().borrow_mut();
        if copy.0 != replacements {
            *copy = (replacements, Arc::new(View::clone(&self.view.load())));
        }
        Arc::clone(&copy.1)
    }

    /// The caller must hold `change`.
    fn replace(&self, view: View) {
        self.replacements.fetch_add(1, Ordering::AcqRel);
        self.view.store(Arc::new(view));
        self.replacements.fetch_add(1, Ordering::AcqRel);
    }

    /// Empties the map for good, so that a refresh that is under way cannot bring it back.
    pub(crate) fn close(&self) {
        let mut ids = self.change.lock();
        self.set(PartitionMap::default(), &mut ids);
        self.is_closed.store(true, Ordering::Relaxed);
    }

    fn set(&self, map: PartitionMap, known: &mut BTreeSet<PartitionId>) {
        if self.is_closed.load(Ordering::Relaxed) {
            return;
        }
        let before = self.view.load();
        let now = map.partitions.iter().map(|descriptor| descriptor.id).collect::<BTreeSet<_>>();
        let mut gone = before.gone.clone();
        if map.tiles() {
            for id in std::mem::take(known).difference(&now) {
                Arc::make_mut(&mut gone).insert(*id);
                let mut leaders = self.leaders.write();
                leaders.remove(id);
                self.recent_leaders.remove(*id);
            }
        }
        known.extend(now);
        self.replace(View { map: Arc::new(map), generation: before.generation + 1, gone });
    }

    /// Installs a map fetched from a node. Cached descriptors that came from replies and are newer
    /// than the fetched ones are kept. So are a higher cluster level and the latest nodes to join,
    /// which a lagging node may not know yet: the level never falls, and a node's entry is never
    /// deleted.
    pub(crate) fn install(&self, mut fetched: PartitionMap) {
        let mut ids = self.change.lock();
        let ours = self.view.load_full();
        fetched.learn(&ours.map.partitions);
        fetched.level = fetched.level.max(ours.map.level);
        let last = fetched.nodes.last().map(|node| node.id);
        fetched.nodes.extend(ours.map.nodes.iter().filter(|node| Some(node.id) > last).cloned());
        self.set(fetched, &mut ids);
    }

    /// Raises the cached cluster level. The map's generation is not incremented, because the
    /// descriptors are no newer than before.
    #[cold]
    pub(crate) fn raise_level(&self, level: Level) {
        let _changing = self.change.lock();
        let View { map, generation, gone } = &*self.view();
        let map =
            Arc::new(PartitionMap { level: level.max(map.level), ..PartitionMap::clone(map) });
        self.replace(View { map, generation: *generation, gone: gone.clone() });
    }

    /// Adds descriptors from a `StaleEpoch` reply. Returns whether any of them was new.
    pub(crate) fn learn(&self, descriptors: &[Descriptor]) -> bool {
        let known = self.view.load();
        if !descriptors.iter().any(|descriptor| known.map.is_news(descriptor)) {
            return false;
        }
        let mut ids = self.change.lock();
        let mut map = PartitionMap::clone(&self.view.load().map);
        let changed = map.learn(descriptors);
        if changed {
            self.set(map, &mut ids);
        }
        changed
    }

    pub(crate) fn leader(&self, partition: PartitionId) -> Option<NodeId> {
        self.recent_leaders
            .get(partition)
            .map(NodeId)
            .or_else(|| self.leaders.read().get(&partition).copied())
    }

    pub(crate) fn set_leader(&self, partition: PartitionId, node: NodeId) {
        if self.leader(partition) != Some(node) {
            let mut leaders = self.leaders.write();
            leaders.insert(partition, node);
            self.recent_leaders.set(partition, node.0);
        }
    }

    /// Clears the cached leader if it is `node`.
    pub(crate) fn forget_leader(&self, partition: PartitionId, node: NodeId) {
        let mut leaders = self.leaders.write();
        if leaders.get(&partition) == Some(&node) {
            leaders.remove(&partition);
            self.recent_leaders.remove(partition);
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::partition::initial_partitions;
    use kontiki_types::{Bytes, KeyRange, NamespaceId, NodeInfo, key};

    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn whole() -> PartitionMap {
        PartitionMap::new(initial_partitions(&[], &NODES), vec![])
    }

    /// Partition 2, split at `m` into itself and 3.
    fn split() -> [Descriptor; 2] {
        let parent = whole().get(PartitionId(2)).cloned().expect("there");
        let middle = key::internal(NamespaceId::DEFAULT, b"m");
        let mut left = parent.clone();
        left.range.end = middle.clone();
        left.epoch.bounds += 1;
        let mut right =
            Descriptor::new(PartitionId(3), KeyRange::new(middle, Bytes::new()), &NODES);
        right.epoch.bounds = left.epoch.bounds;
        [left, right]
    }

    fn ids(cache: &MapCache) -> Vec<u64> {
        cache.view_of_thread().map.partitions.iter().map(|descriptor| descriptor.id.0).collect()
    }

    #[test]
    fn an_old_map_does_not_undo_what_a_reply_has_taught() {
        let cache = MapCache::default();
        cache.install(whole());
        assert_eq!(ids(&cache), [1, 2]);
        assert!(cache.learn(&split()));
        assert_eq!(ids(&cache), [1, 2, 3]);
        let before = cache.view().generation;
        cache.install(whole());
        assert_eq!(ids(&cache), [1, 2, 3]);
        assert!(
            cache.view().generation > before,
            "a refresh counts, even if it brings nothing new"
        );
    }

    #[test]
    fn an_old_map_does_not_lower_the_cluster_level() {
        let cache = MapCache::default();
        cache.install(PartitionMap { level: Level::NEWEST, ..whole() });
        cache.install(PartitionMap { level: Level::FIRST, ..whole() });
        assert_eq!(cache.view().map.level, Level::NEWEST);
    }

    #[test]
    fn an_old_map_does_not_hide_the_nodes_that_have_joined() {
        let cache = MapCache::default();
        let nodes = NODES.map(|id| NodeInfo { id, ..NodeInfo::default() });
        cache.install(PartitionMap { nodes: nodes.to_vec(), ..whole() });
        cache.install(PartitionMap { nodes: nodes[..1].to_vec(), ..whole() });
        assert_eq!(cache.view().map.nodes, nodes);
        let highest = vec![NodeInfo { id: NodeId(u64::MAX), ..NodeInfo::default() }];
        cache.install(PartitionMap { nodes: highest.clone(), ..whole() });
        assert_eq!(cache.view().map.nodes, highest);
    }

    #[test]
    fn a_partition_that_was_merged_away_does_not_come_back() {
        let cache = MapCache::default();
        cache.install(whole());
        cache.learn(&split());
        let mut merged = whole();
        merged.partitions[1].epoch.bounds = 3;
        cache.install(merged);
        assert_eq!(ids(&cache), [1, 2]);
        assert!(!cache.learn(&split()), "old news");
        assert_eq!(ids(&cache), [1, 2]);
    }

    #[test]
    fn only_the_named_leader_is_forgotten() {
        let cache = MapCache::default();
        cache.set_leader(PartitionId(2), NodeId(1));
        cache.forget_leader(PartitionId(2), NodeId(3));
        assert_eq!(cache.leader(PartitionId(2)), Some(NodeId(1)));
        cache.forget_leader(PartitionId(2), NodeId(1));
        assert_eq!(cache.leader(PartitionId(2)), None);
    }
}
