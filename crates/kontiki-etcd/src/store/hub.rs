//! Where the watchers of a node meet its feed. The feed keeps the newest revisions, and marks each watcher that one of them
//! concerns. So an idle watcher costs nothing, and an event is encoded once however many get it.
//!
//! **Invariant:** a watcher without a mark has no event between what it has been sent and the feed's revision.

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

/// Bytes of the events that are kept, without their encoded forms. A watcher that is further behind reads the history.
const KEPT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// An event, and its field of a `WatchResponse`: without and with the previous pair.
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
            let events = vec![mvccpb::Event { r#type: kind.into(), kv: Some(pair.into()), prev_kv }];
            WatchResponse { events, ..WatchResponse::default() }.encode_to_vec().into()
        })
    }
}

/// The events of one revision; at least one.
pub(crate) type Items = Arc<[Item]>;

/// Groups events by their revisions.
pub(crate) fn by_revision(events: Vec<Event>) -> Vec<Items> {
    let lengths: Vec<_> = events.chunk_by(|one, next| one.pair.modified == next.pair.modified).map(<[_]>::len).collect();
    let mut items = events.into_iter().map(|event| Item { event, encoded: Default::default() });
    lengths.into_iter().map(|length| items.by_ref().take(length).collect()).collect()
}

pub(crate) fn revision_of(items: &[Item]) -> Revision {
    items.first().map_or(0, |item| item.event.pair.modified)
}

fn size_bytes(items: &[Item]) -> usize {
    items.iter().map(|item| item.event.size_bytes()).sum()
}

/// The number of a stream, and that of a watcher in it.
type Name = (u64, i64);

/// The watchers of one stream that have events, each with the revision of its first.
pub(crate) type Marks = BTreeMap<i64, Revision>;

struct Mailbox {
    marks: Marks,
    wake: Arc<Notify>,
}

#[derive(Default)]
struct State {
    /// Without a gap, up to `upto`.
    kept: VecDeque<Items>,
    kept_bytes: usize,
    upto: Revision,
    /// By the start and the end of their ranges.
    watchers: BTreeMap<(Bytes, Bytes), BTreeSet<Name>>,
    /// Those of these ranges that hold more than one key.
    wide: BTreeSet<(Bytes, Bytes)>,
    count: usize,
    streams: BTreeMap<u64, Mailbox>,
    last_stream: u64,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Hub {
    state: Mutex<State>,
    /// The feed's revision; 0 while it does not run.
    pub(crate) upto: watch::Sender<Revision>,
    pub(super) wanted: Notify,
}

fn mark(streams: &mut BTreeMap<u64, Mailbox>, names: &BTreeSet<Name>, revision: Revision) {
    for (stream, watcher) in names {
        if let Some(Mailbox { marks, wake }) = streams.get_mut(stream) {
            if marks.is_empty() {
                wake.notify_one();
            }
            marks.entry(*watcher).and_modify(|first| *first = revision.min(*first)).or_insert(revision);
        }
    }
}

/// What streams do.
impl Hub {
    /// Adds a stream, and has the feed run. `wake` is notified when it has marks.
    pub(crate) fn open(&self, wake: Arc<Notify>) -> u64 {
        let mut state = self.state.lock();
        state.last_stream += 1;
        let number = state.last_stream;
        state.streams.insert(number, Mailbox { marks: Marks::new(), wake });
        self.wanted.notify_one();
        number
    }

    /// Removes a stream whose watchers are removed.
    pub(crate) fn close(&self, stream: u64) {
        self.state.lock().streams.remove(&stream);
    }

    /// Has a watcher marked for all events above the revision that this returns. `None`: the node has too many.
    pub(crate) fn add(&self, name: Name, range: &KeyRange) -> Option<Revision> {
        let (mut state, bounds) = (self.state.lock(), (range.start.clone(), range.end.clone()));
        state.count = Some(state.count + 1).filter(|count| *count <= WATCHES_MAX)?;
        if !range.is_one_key() {
            state.wide.insert(bounds.clone());
        }
        state.watchers.entry(bounds).or_default().insert(name);
        Some(state.upto)
    }

    pub(crate) fn remove(&self, name: Name, range: &KeyRange) {
        let (state, bounds) = (&mut *self.state.lock(), (range.start.clone(), range.end.clone()));
        state.streams.get_mut(&name.0).map(|mailbox| mailbox.marks.remove(&name.1));
        let Some(names) = state.watchers.get_mut(&bounds) else { return };
        state.count -= usize::from(names.remove(&name));
        if names.is_empty() {
            state.watchers.remove(&bounds);
            state.wide.remove(&bounds);
        }
    }

    /// Takes the marks of a stream, and returns the revision up to which they are all.
    pub(crate) fn take(&self, stream: u64) -> (Marks, Revision) {
        let mut state = self.state.lock();
        (state.streams.get_mut(&stream).map(|mailbox| std::mem::take(&mut mailbox.marks)).unwrap_or_default(), state.upto)
    }

    /// The revisions of `from..=upto`, at most so many. `None` if the first is not kept.
    pub(crate) fn kept(&self, from: Revision, upto: Revision, most: usize) -> Option<Vec<Items>> {
        let state = self.state.lock();
        let skipped =
            usize::try_from(from - revision_of(state.kept.front()?)).ok().filter(|skipped| *skipped < state.kept.len())?;
        Some(state.kept.range(skipped..).take(most).take_while(|items| revision_of(items) <= upto).cloned().collect())
    }
}

/// What the feed does.
impl Hub {
    /// Takes the events of all keys up to a revision, from where it was.
    pub(super) fn push(&self, events: Vec<Event>, upto: Revision) {
        let revisions = by_revision(events);
        let mut keys: Vec<_> = revisions.iter().flat_map(|items| items.iter()).map(|item| &item.event.pair).collect();
        keys.sort_by_key(|pair| &pair.key);
        keys.dedup_by_key(|pair| &pair.key);
        let (state, first) = (&mut *self.state.lock(), revisions.first().map_or(upto, |items| revision_of(items)));
        for pair in keys.iter().take_while(|_| state.watchers.len() > state.wide.len()) {
            let KeyRange { start, end } = KeyRange::of_key(&pair.key);
            state.watchers.get(&(start, end)).inspect(|names| mark(&mut state.streams, names, pair.modified));
        }
        for bounds @ (start, end) in &state.wide {
            if keys.get(keys.partition_point(|pair| pair.key < start)).is_some_and(|pair| end.is_empty() || pair.key < end) {
                state.watchers.get(bounds).inspect(|names| mark(&mut state.streams, names, first));
            }
        }
        while state.kept_bytes > KEPT_BYTES_MAX {
            state.kept_bytes -= state.kept.pop_front().map_or(state.kept_bytes, |oldest| size_bytes(&oldest));
        }
        state.kept_bytes += revisions.iter().map(|items| size_bytes(items)).sum::<usize>();
        state.kept.extend(revisions);
        state.upto = upto;
        self.upto.send_replace(upto);
    }

    /// Goes on at a revision without the events before it. Each watcher looks for its own in the history.
    pub(super) fn jump(&self, upto: Revision) {
        let state = &mut *self.state.lock();
        state.watchers.values().for_each(|names| mark(&mut state.streams, names, state.upto + 1));
        (state.kept, state.kept_bytes, state.upto) = (VecDeque::new(), 0, upto);
        self.upto.send_replace(upto);
    }

    /// Lets the feed rest if no stream is left, and returns whether it does.
    pub(super) fn rests(&self) -> bool {
        let mut state = self.state.lock();
        if state.streams.is_empty() {
            (state.kept, state.kept_bytes, state.upto) = (VecDeque::new(), 0, 0);
            self.upto.send_replace(0);
        }
        state.streams.is_empty()
    }
}
