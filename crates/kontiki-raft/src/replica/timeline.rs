//! Records when a leader's recent log entries were proposed, committed and applied, to explain slow
//! writes. The times are taken once per entry. A write's entry is looked up by the time at which
//! the write was queued, which works because writes are proposed in queue order.

use std::collections::VecDeque;
use std::sync::Arc;

use kontiki_types::NodeId;
use kontiki_types::report::{Millis, Stage, StageTime};
use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

use crate::adapter::acknowledged::Acknowledged;
use crate::adapter::log_store::GroupLog;

/// How many entries are remembered. A write's timings are looked up as soon as it has its reply, so
/// twice the proposer's widest window is enough.
const ENTRIES_MAX: usize = 64;

/// The recent entries of one leader.
pub(crate) struct Timeline {
    acknowledged: Arc<Acknowledged>,
    log: GroupLog,
    recent: Mutex<Recent>,
}

#[derive(Default)]
struct Recent {
    /// The number of entries that are no longer remembered.
    forgotten: usize,
    entries: VecDeque<Entry>,
}

#[derive(Clone, Copy)]
struct Entry {
    /// When the entry's newest write was queued.
    last_queued_at: Instant,
    proposed_at: Instant,
    commit: Option<Commit>,
    /// When the entry was applied, or when the leader gave up on it.
    ended_at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Commit {
    at: Instant,
    /// The follower that was the last to acknowledge the entry before its commit, and when.
    follower: Option<(NodeId, Instant)>,
    /// The duration of the leader's most recent fsync when a majority had acknowledged the entry,
    /// or `None` if the entry was not yet durable on the leader at that time.
    own_fsync: Option<Duration>,
}

/// The entry of a write, if it has been proposed, and the slowest entry that was ahead of it.
struct Found {
    own: Option<Entry>,
    ahead: Option<Entry>,
}

/// Explanations of why a stage was slow. The caller supplies them, because the timeline records
/// only times.
pub(crate) struct Causes<'a> {
    /// Describes the network and the disk of a follower.
    pub(crate) peer: &'a dyn Fn(NodeId) -> String,
    /// Why the entries in flight are not committed.
    pub(crate) uncommitted: &'a dyn Fn() -> String,
    /// Why applying may be slow.
    pub(crate) apply: String,
}

impl Timeline {
    pub(crate) fn new(acknowledged: Arc<Acknowledged>, log: GroupLog) -> Self {
        Self { acknowledged, log, recent: Mutex::default() }
    }

    /// Records a new entry, and returns its number in the timeline.
    pub(crate) fn proposed(&self, last_queued_at: Instant) -> usize {
        self.recent.lock().push(Entry {
            last_queued_at,
            proposed_at: Instant::now(),
            commit: None,
            ended_at: None,
        })
    }

    /// Call this when a majority has the entry at `index`. Records the commit time once the entry
    /// is durable on the leader too, because the leader applies the entry only then.
    pub(crate) async fn committed(&self, number: usize, index: u64) {
        let follower = self.acknowledged.last_to_match(index);
        let own_fsync = self.log.fsync_of(index);
        if own_fsync.is_none() && Box::pin(self.log.wait_durable(index)).await.is_err() {
            return;
        }
        if let Some(entry) = self.recent.lock().get_mut(number) {
            entry.commit = Some(Commit { at: Instant::now(), follower, own_fsync });
        }
    }

    /// Records that an entry has completed, and that its writes are about to get their replies.
    /// Returns how long it took to commit and then to apply, if that is known.
    pub(crate) fn ended(&self, number: usize) -> Option<(Duration, Duration)> {
        let mut recent = self.recent.lock();
        let now = Instant::now();
        let entry = recent.get_mut(number)?;
        entry.ended_at = Some(now);
        entry.commit.map(|commit| (commit.at - entry.proposed_at, now - commit.at))
    }

    /// Returns how long a write spent in each stage between `queued_at` and `now`, or an empty list
    /// if its entry is no longer remembered.
    pub(crate) fn stages(
        &self,
        queued_at: Instant,
        now: Instant,
        causes: &Causes<'_>,
    ) -> Vec<StageTime> {
        let found = self.recent.lock().find(queued_at, now);
        found.map_or_else(Vec::new, |found| found.stages(queued_at, now, causes))
    }
}

impl Recent {
    fn push(&mut self, entry: Entry) -> usize {
        if self.entries.len() == ENTRIES_MAX {
            self.entries.pop_front();
            self.forgotten += 1;
        }
        self.entries.push_back(entry);
        self.forgotten + self.entries.len() - 1
    }

    fn get_mut(&mut self, number: usize) -> Option<&mut Entry> {
        self.entries.get_mut(number.checked_sub(self.forgotten)?)
    }

    fn find(&self, queued_at: Instant, now: Instant) -> Option<Found> {
        let at = self
            .entries
            .iter()
            .position(|entry| entry.last_queued_at >= queued_at)
            .unwrap_or(self.entries.len());
        let ahead = self
            .entries
            .range(..at)
            .filter(|entry| entry.ended_at.is_none_or(|ended_at| ended_at > queued_at));
        let ahead =
            ahead.max_by_key(|entry| entry.ended_at.unwrap_or(now) - entry.proposed_at).copied();
        (at > 0 || self.forgotten == 0).then(|| Found { own: self.entries.get(at).copied(), ahead })
    }
}

impl Found {
    fn stages(&self, queued_at: Instant, now: Instant, causes: &Causes<'_>) -> Vec<StageTime> {
        let longest = self
            .ahead
            .iter()
            .flat_map(|entry| entry.stages(now, causes))
            .max_by_key(|time| time.took);
        let cause = longest.map_or_else(String::new, |time| format!("behind an entry with {time}"));
        let mut stages = vec![StageTime::new(
            Stage::Queue,
            self.own.map_or(now, |own| own.proposed_at) - queued_at,
            cause,
        )];
        stages.extend(self.own.iter().flat_map(|own| own.stages(now, causes)));
        stages.extend(
            self.own
                .and_then(|own| own.ended_at)
                .map(|ended_at| StageTime::new(Stage::Reply, now - ended_at, "")),
        );
        stages
    }
}

impl Entry {
    fn stages(&self, now: Instant, causes: &Causes<'_>) -> Vec<StageTime> {
        let end = self.ended_at.unwrap_or(now);
        let Some(commit) = self.commit else {
            return vec![StageTime::new(
                Stage::Commit,
                end - self.proposed_at,
                (causes.uncommitted)(),
            )];
        };
        vec![
            StageTime::new(
                Stage::Commit,
                commit.at - self.proposed_at,
                commit.cause(self.proposed_at, causes.peer),
            ),
            StageTime::new(Stage::Apply, end - commit.at, &causes.apply),
        ]
    }
}

impl Commit {
    /// Explains the commit's duration with the follower's response time and the leader's own fsync,
    /// the slower one first. If they account for less than half of the duration, the remaining wait
    /// is reported before them.
    fn cause(&self, proposed_at: Instant, peer: &dyn Fn(NodeId) -> String) -> String {
        let own = match self.own_fsync {
            Some(took) => format!("own fsync {}", Millis::from(took)),
            None => format!("own fsync finished after {}", Millis::from(self.at - proposed_at)),
        };
        let Some((node, answered_at)) = self.follower else { return own };
        let after = answered_at - proposed_at;
        let follower = format!("{node} answered after {}", Millis::from(after));
        let total = self.at - proposed_at;
        let rest = self
            .own_fsync
            .map(|took| total.saturating_sub(took.max(after)))
            .filter(|rest| *rest > total / 2);
        if let Some(rest) = rest {
            format!(
                "this node waited {} for a processor or an earlier fsync; {follower}; {own}",
                Millis::from(rest)
            )
        } else if self.own_fsync.is_none_or(|took| took > after) {
            format!("{own}; {follower}")
        } else {
            format!("{follower}{}; {own}", peer(node))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an entry from times in ms after `start`. `answer` and `fsync` are how long the
    /// follower's reply and the leader's fsync took.
    fn entry(
        start: Instant,
        [queued, proposed, committed, applied]: [u64; 4],
        (answer, fsync): (u64, u64),
    ) -> Entry {
        let ms = Duration::from_millis;
        let at = |time| start + Duration::from_millis(time);
        let commit = Commit {
            at: at(committed),
            follower: Some((NodeId(3), at(proposed + answer))),
            own_fsync: Some(ms(fsync)),
        };
        Entry {
            last_queued_at: at(queued),
            proposed_at: at(proposed),
            commit: Some(commit),
            ended_at: Some(at(applied)),
        }
    }

    fn told(recent: &Recent, start: Instant, queued_ms: u64, now_ms: u64) -> Vec<String> {
        let causes = Causes {
            peer: &|_| String::new(),
            uncommitted: &|| "no answer from n2".to_owned(),
            apply: String::new(),
        };
        let queued_at = start + Duration::from_millis(queued_ms);
        let now = start + Duration::from_millis(now_ms);
        let stages = recent
            .find(queued_at, now)
            .map_or_else(Vec::new, |found| found.stages(queued_at, now, &causes));
        stages.iter().filter(|time| !time.took.is_zero()).map(StageTime::to_string).collect()
    }

    #[test]
    fn a_write_finds_its_entry_and_what_held_it_up() {
        let mut recent = Recent::default();
        let start = Instant::now();
        recent.push(entry(start, [0, 0, 300, 310], (300, 20)));
        recent.push(entry(start, [200, 310, 400, 420], (10, 90)));
        recent.push(Entry {
            commit: None,
            ended_at: None,
            ..entry(start, [500, 500, 0, 0], (0, 0))
        });
        let first = "commit 300 ms (n3 answered after 300 ms; own fsync 20 ms)";
        assert_eq!(told(&recent, start, 0, 310), [first, "apply 10 ms"]);
        let queue = format!("queue 210 ms (behind an entry with {first})");
        let commit = "commit 90 ms (own fsync 90 ms; n3 answered after 10 ms)";
        assert_eq!(told(&recent, start, 100, 450), [&queue, commit, "apply 20 ms", "reply 30 ms"]);
        assert_eq!(told(&recent, start, 500, 900), ["commit 400 ms (no answer from n2)"]);
        assert_eq!(
            told(&recent, start, 600, 900),
            ["queue 300 ms (behind an entry with commit 400 ms (no answer from n2))"]
        );
    }

    #[test]
    fn a_commit_that_neither_a_follower_nor_its_fsync_explains_blames_the_leader() {
        let mut recent = Recent::default();
        let start = Instant::now();
        recent.push(entry(start, [0, 0, 400, 400], (20, 10)));
        let cause = "this node waited 380 ms for a processor or an earlier fsync; n3 answered \
                     after 20 ms; own fsync 10 ms";
        assert_eq!(told(&recent, start, 0, 400), [format!("commit 400 ms ({cause})")]);
    }

    #[test]
    fn a_write_whose_entry_is_forgotten_is_not_given_another() {
        let mut recent = Recent::default();
        let start = Instant::now();
        for number in 0..100 {
            assert_eq!(recent.push(entry(start, [number; 4], (0, 0))) as u64, number);
        }
        assert!(recent.get_mut(35).is_none() && recent.get_mut(36).is_some());
        assert_eq!(told(&recent, start, 10, 200), [""; 0]);
        assert_eq!(told(&recent, start, 99, 200), ["reply 101 ms"]);
    }
}
