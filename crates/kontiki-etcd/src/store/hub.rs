//! Connects a node's watchers to its event feed. The hub buffers the newest revisions, and sets a
//! pending flag on each watcher that they affect. An idle watcher therefore costs nothing, and an
//! event is encoded only once, however many watchers receive it.
//!
//! **Invariant:** a watcher without a pending flag has no unsent event up to the feed's revision.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kontiki_types::KeyRange;
use kontiki_types::limits::WATCHES_MAX;
use kontiki_types::pinned::{Event, Revision};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, watch};

use crate::pb::etcdserverpb::WatchResponse;
use crate::pb::mvccpb::{self, event::EventType};

/// The size limit of the buffered events, not counting their encoded forms. A watcher that needs
/// older events reads them from the stored history.
const BUFFERED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// An event, with two cached encodings as a field of a `WatchResponse`: one without `prev_kv` and
/// one with it.
pub(crate) struct Item {
    pub(crate) event: Event,
    encoded: [OnceLock<Bytes>; 2],
}

impl Item {
    pub(crate) fn encoded(&self, with_previous: bool) -> &Bytes {
        self.encoded[usize::from(with_previous)].get_or_init(|| {
            let Event { pair, previous } = self.event.clone();
            let kind = if pair.is_deleted() { EventType::Delete } else { EventType::Put };
            let prev_kv = previous.filter(|_| with_previous).map(Into::into);
            let events =
                vec![mvccpb::Event { r#type: kind.into(), kv: Some(pair.into()), prev_kv }];
            WatchResponse { events, ..WatchResponse::default() }.encode_to_vec().into()
        })
    }
}

/// The events of one revision. There is at least one.
pub(crate) type Items = Arc<[Item]>;

/// Groups events by their revisions.
pub(crate) fn by_revision(events: Vec<Event>) -> Vec<Items> {
    let lengths: Vec<_> = events
        .chunk_by(|one, next| one.pair.modified == next.pair.modified)
        .map(<[_]>::len)
        .collect();
    let mut items = events.into_iter().map(|event| Item { event, encoded: Default::default() });
    lengths.into_iter().map(|length| items.by_ref().take(length).collect()).collect()
}

pub(crate) fn revision_of(items: &[Item]) -> Revision {
    items.first().map_or(0, |item| item.event.pair.modified)
}

fn size_bytes(items: &[Item]) -> usize {
    items.iter().map(|item| item.event.size_bytes()).sum()
}

/// A stream id, and the id of a watcher in that stream.
type WatcherKey = (u64, i64);

/// The watchers of one stream that have pending events, each with the revision of its first pending
/// event.
pub(crate) type Pending = BTreeMap<i64, Revision>;

struct Mailbox {
    pending: Pending,
    wake: Arc<Notify>,
}

#[derive(Default)]
struct State {
    /// The buffered revisions, contiguous up to `upto`.
    buffered: VecDeque<Items>,
    buffered_bytes: usize,
    upto: Revision,
    /// The watchers, indexed by the start and end of their ranges.
    watchers: BTreeMap<(Bytes, Bytes), BTreeSet<WatcherKey>>,
    /// The ranges in `watchers` that cover more than one key.
    wide: BTreeSet<(Bytes, Bytes)>,
    count: usize,
    streams: BTreeMap<u64, Mailbox>,
    last_stream: u64,
}

/// The event buffer and the watcher registry of one node.
#[derive(Default)]
pub(crate) struct Hub {
    state: Mutex<State>,
    /// The revision up to which the event feed has read, or 0 while the feed is not running.
    pub(crate) upto: watch::Sender<Revision>,
    pub(super) wanted: Notify,
}

fn flag_pending(
    streams: &mut BTreeMap<u64, Mailbox>,
    names: &BTreeSet<WatcherKey>,
    revision: Revision,
) {
    for (stream, watcher) in names {
        if let Some(Mailbox { pending, wake }) = streams.get_mut(stream) {
            if pending.is_empty() {
                wake.notify_one();
            }
            pending
                .entry(*watcher)
                .and_modify(|first| *first = revision.min(*first))
                .or_insert(revision);
        }
    }
}

/// Methods for watch streams.
impl Hub {
    /// Registers a watch stream and starts the event feed. `wake` is notified when one of the
    /// stream's watchers has pending events.
    pub(crate) fn open(&self, wake: Arc<Notify>) -> u64 {
        let mut state = self.state.lock();
        state.last_stream += 1;
        let number = state.last_stream;
        state.streams.insert(number, Mailbox { pending: Pending::new(), wake });
        self.wanted.notify_one();
        number
    }

    /// Removes a stream. Its watchers must have been removed already.
    pub(crate) fn close(&self, stream: u64) {
        self.state.lock().streams.remove(&stream);
    }

    /// Registers a watcher, and returns the revision that the event feed has reached. Later events
    /// in `range` flag the watcher as pending. Returns `None` if the node has too many watchers.
    pub(crate) fn add(&self, name: WatcherKey, range: &KeyRange) -> Option<Revision> {
        let mut state = self.state.lock();
        let bounds = (range.start.clone(), range.end.clone());
        state.count = Some(state.count + 1).filter(|count| *count <= WATCHES_MAX)?;
        if !range.is_one_key() {
            state.wide.insert(bounds.clone());
        }
        state.watchers.entry(bounds).or_default().insert(name);
        Some(state.upto)
    }

    pub(crate) fn remove(&self, name: WatcherKey, range: &KeyRange) {
        let state = &mut *self.state.lock();
        let bounds = (range.start.clone(), range.end.clone());
        state.streams.get_mut(&name.0).map(|mailbox| mailbox.pending.remove(&name.1));
        let Some(names) = state.watchers.get_mut(&bounds) else { return };
        state.count -= usize::from(names.remove(&name));
        if names.is_empty() {
            state.watchers.remove(&bounds);
            state.wide.remove(&bounds);
        }
    }

    /// Returns and clears the set of a stream's watchers that have pending events. Also returns the
    /// revision up to which that set is complete.
    pub(crate) fn take(&self, stream: u64) -> (Pending, Revision) {
        let mut state = self.state.lock();
        (
            state
                .streams
                .get_mut(&stream)
                .map(|mailbox| std::mem::take(&mut mailbox.pending))
                .unwrap_or_default(),
            state.upto,
        )
    }

    /// Returns up to `most` buffered revisions in `from..=upto`, or `None` if `from` is not in the
    /// buffer.
    pub(crate) fn buffered(
        &self,
        from: Revision,
        upto: Revision,
        most: usize,
    ) -> Option<Vec<Items>> {
        let state = self.state.lock();
        let skipped = usize::try_from(from - revision_of(state.buffered.front()?))
            .ok()
            .filter(|skipped| *skipped < state.buffered.len())?;
        Some(
            state
                .buffered
                .range(skipped..)
                .take(most)
                .take_while(|items| revision_of(items) <= upto)
                .cloned()
                .collect(),
        )
    }
}

/// Methods for the feed.
impl Hub {
    /// Buffers the events of all keys since the previous call, up to revision `upto`, and flags the
    /// affected watchers as pending.
    pub(super) fn push(&self, events: Vec<Event>, upto: Revision) {
        let revisions = by_revision(events);
        let mut keys: Vec<_> =
            revisions.iter().flat_map(|items| items.iter()).map(|item| &item.event.pair).collect();
        keys.sort_by_key(|pair| &pair.key);
        keys.dedup_by_key(|pair| &pair.key);
        let state = &mut *self.state.lock();
        let first = revisions.first().map_or(upto, |items| revision_of(items));
        for pair in keys.iter().take_while(|_| state.watchers.len() > state.wide.len()) {
            let KeyRange { start, end } = KeyRange::of_key(&pair.key);
            state
                .watchers
                .get(&(start, end))
                .inspect(|names| flag_pending(&mut state.streams, names, pair.modified));
        }
        for bounds @ (start, end) in &state.wide {
            if keys
                .get(keys.partition_point(|pair| pair.key < start))
                .is_some_and(|pair| end.is_empty() || pair.key < end)
            {
                state
                    .watchers
                    .get(bounds)
                    .inspect(|names| flag_pending(&mut state.streams, names, first));
            }
        }
        while state.buffered_bytes > BUFFERED_BYTES_MAX {
            state.buffered_bytes -= state
                .buffered
                .pop_front()
                .map_or(state.buffered_bytes, |oldest| size_bytes(&oldest));
        }
        state.buffered_bytes += revisions.iter().map(|items| size_bytes(items)).sum::<usize>();
        state.buffered.extend(revisions);
        state.upto = upto;
        self.upto.send_replace(upto);
    }

    /// Skips ahead to revision `upto` without buffering the events in between. Each watcher reads
    /// its own events from the stored history.
    pub(super) fn skip_to(&self, upto: Revision) {
        let state = &mut *self.state.lock();
        state
            .watchers
            .values()
            .for_each(|names| flag_pending(&mut state.streams, names, state.upto + 1));
        self.restart_at(state, upto);
    }

    /// Empties the buffer, and moves the feed to a revision.
    fn restart_at(&self, state: &mut State, upto: Revision) {
        state.buffered = VecDeque::new();
        state.buffered_bytes = 0;
        state.upto = upto;
        self.upto.send_replace(upto);
    }

    /// Pauses the feed if no stream is left, and returns whether it is paused.
    pub(super) fn pause_if_idle(&self) -> bool {
        let mut state = self.state.lock();
        if state.streams.is_empty() {
            self.restart_at(&mut state, 0);
        }
        state.streams.is_empty()
    }
}
