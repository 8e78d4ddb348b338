//! Which transaction may read a busy key next? Each node has such a table for the keys that it
//! leads. The client's side is its `router/turns.rs`.
//!
//! ```text
//!   a conflict ──> the next run names the key ──> the key is busy: transactions read it one at a time, oldest first
//!   a turn ends ──> at the write of the key, at the holder's request, or when it is overdue
//! ```
//!
//! A key stays busy while transactions have to wait for it, and most of its turns end in a write.
//! Transactions that only read a key do not conflict, so they soon stop waiting for each other.
//!
//! **Invariant:** turns only delay the reads of transactions. No write waits for one, and no commit
//! relies on one.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kontiki_types::txn::{TURNS_MAX, TurnRequest};
use kontiki_types::{Bytes, CallError, Condition, Op, Retry};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// A key stops being busy if no transaction has had a conflict on it, or has waited for it, for
/// this long.
const BUSY_FOR: Duration = Duration::from_secs(2);
/// The minimum time between two sweeps.
const SWEEP_EVERY: Duration = Duration::from_millis(100);
/// The longest wait of one call. It is below `BUSY_FOR`, so that a key with waiters stays busy.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The maximum number of busy keys.
const KEYS_MAX: usize = 2048;
/// The maximum numbers of waiters, for one key and for all. They leave room on a multiplexed stream
/// for the holders' commits.
const KEY_WAITERS_MAX: usize = 256;
const WAITERS_MAX: usize = 768;
/// A transaction's turn lasts twice as long in each of this many further runs, so that a slow
/// closure can finish too.
const DOUBLINGS_MAX: u32 = 3;
/// Each read of a holder renews its turn, up to this many times the turn's length. A distant client
/// needs that time for its round trips.
const LENGTHS_MAX: u32 = 4;
/// A waiter that may be in a cycle waits for a younger holder only for the turn's length divided by
/// this.
const CYCLE_DIVISOR: u32 = 4;

/// A key is busy while it has credit. A conflict raises the credit to this, and an overdue turn
/// costs as much.
const CREDIT_OF_CONFLICT: u32 = 4;
/// A turn that ends in a write earns one credit, up to this many, and any other turn costs one.
const CREDIT_MAX: u32 = 16;

/// One run of a transaction.
#[derive(Clone, Copy, Debug)]
struct Contender {
    transaction: u64,
    run: u32,
    /// When the first run began.
    began: Instant,
    /// How long a first run may keep a turn without a read.
    first_turn: Duration,
    /// Whether it may hold other turns, here or on another node.
    holds_others: bool,
}

impl Contender {
    fn rank(&self) -> (Instant, u64) {
        (self.began, self.transaction)
    }

    /// Returns how long this waiter lets a holder keep its turn. Every cycle has a transaction that
    /// waits for a younger one.
    fn patience_with(&self, holder: &Self) -> Duration {
        let turn = holder.first_turn * (1 << holder.run.min(DOUBLINGS_MAX));
        if self.holds_others && self.rank() < holder.rank() { turn / CYCLE_DIVISOR } else { turn }
    }
}

/// The result of waiting for a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Waited {
    Granted,
    /// The key needs no turn.
    NotBusy,
    /// Older transactions are still ahead. The caller keeps its rank if it asks again.
    Behind,
}

/// The turns that a write ends if it is applied: the keys, each with its holder.
#[derive(Default)]
pub(crate) struct Ending(Vec<(Bytes, u64)>);

/// The busy keys, with their holders and waiters.
#[derive(Default)]
pub(crate) struct TurnTable {
    table: Mutex<Table>,
    /// Whether the table has keys. Without any, no call takes the lock.
    is_used: AtomicBool,
}

#[derive(Default)]
struct Table {
    keys: BTreeMap<Bytes, BusyKey>,
    /// The waiters for all keys, oldest first.
    waiters: Vec<Waiter>,
    /// When each recent holder has last read, or was granted a turn.
    renewals: BTreeMap<u64, Instant>,
    swept_at: Option<Instant>,
}

struct BusyKey {
    /// The holder, and when its turn began.
    holder: Option<(Contender, Instant)>,
    credit: u32,
    /// The time of the last conflict or wait.
    wanted_at: Instant,
}

struct Waiter {
    key: Bytes,
    contender: Contender,
    has_conflicted: bool,
    wake: oneshot::Sender<Waited>,
}

/// Why a turn ends.
#[derive(Clone, Copy)]
enum End {
    Written,
    Unused,
    Overdue,
}

impl TurnTable {
    /// Returns whether a transaction may have to wait for a key.
    pub(crate) fn is_busy(&self, key: &[u8]) -> bool {
        self.is_used.load(Relaxed)
            && self.table.lock().keys.get(key).is_some_and(|busy| busy.credit > 0)
    }

    /// Renews the turns of a transaction that reads.
    pub(crate) fn note_read(&self, turn: &TurnRequest) {
        if turn.holds_others
            && self.is_used.load(Relaxed)
            && let Some(at) = self.table.lock().renewals.get_mut(&turn.transaction)
        {
            *at = Instant::now();
        }
    }

    /// Waits for the turns on the keys at the positions `busy`, and returns the positions of those
    /// that are granted. It leaves at least half of `timeout` for the read. After an error, the run
    /// holds none of them, but keeps its rank if it asks again.
    pub(crate) async fn take_all(
        &self,
        keys: &[Bytes],
        mut busy: Vec<u32>,
        turn: &TurnRequest,
        first_turn: Duration,
        timeout: Duration,
    ) -> Result<Vec<u32>, CallError> {
        let now = Instant::now();
        let until = now + WAIT_MAX.min(timeout / 2);
        let contender = Contender {
            transaction: turn.transaction,
            run: turn.run,
            began: now.checked_sub(turn.age).unwrap_or(now),
            first_turn,
            holds_others: turn.holds_others || busy.len() > 1,
        };

        // Gets of the same keys take them in the same order, and so form no cycle.
        busy.sort_by_key(|at| &keys[*at as usize]);
        let mut held = Vec::new();
        for at in busy {
            let has_conflicted = turn.contended.contains(&at);
            match self.take(&keys[at as usize], contender, has_conflicted, until).await {
                Waited::Granted => held.push(at),
                Waited::NotBusy => {}
                Waited::Behind => {
                    for at in held {
                        self.give_up(&keys[at as usize], turn.transaction, turn.run);
                    }
                    return Err(behind());
                }
            }
        }
        Ok(held)
    }

    /// Waits for the turn on a key, at most until `until`. If the transaction `has_conflicted` on
    /// the key, it becomes busy.
    async fn take(
        &self,
        key: &Bytes,
        contender: Contender,
        has_conflicted: bool,
        until: Instant,
    ) -> Waited {
        let (wake, mut woken) = oneshot::channel();
        {
            let mut table = self.table.lock();
            if has_conflicted {
                table.note_conflict(key);
                self.is_used.store(true, Relaxed);
            }
            table.enter(Waiter { key: key.clone(), contender, has_conflicted, wake });
        }

        loop {
            let next_check = until.min(Instant::now() + contender.first_turn / CYCLE_DIVISOR);
            if let Ok(waited) = timeout_at(next_check, &mut woken).await {
                return waited.unwrap_or(Waited::Behind);
            }

            self.table.lock().end_if_overdue(key, &contender);
            if Instant::now() >= until {
                woken.close();
                return woken.try_recv().unwrap_or(Waited::Behind);
            }
        }
    }

    /// Ends a run's turn on a key that it has not written.
    pub(crate) fn give_up(&self, key: &[u8], transaction: u64, run: u32) {
        let mut table = self.table.lock();
        if table
            .holder(key)
            .is_some_and(|holder| (holder.transaction, holder.run) == (transaction, run))
        {
            table.end(key, End::Unused);
        }
    }

    /// Returns the current turns on the keys of a write that is about to be proposed, and on the
    /// ranges that it has read and changes. The write need not be their holder's, because any write
    /// outdates what the holder has read.
    pub(crate) fn ending_with<'a>(
        &self,
        conditions: impl Iterator<Item = &'a Condition<Bytes>>,
        ops: impl Iterator<Item = &'a Op<Bytes>> + Clone,
    ) -> Ending {
        if !self.is_used.load(Relaxed) {
            return Ending::default();
        }

        let table = self.table.lock();
        let turn = |key: &[u8]| {
            let (key, busy) = table.keys.get_key_value(key)?;
            Some((key.clone(), busy.holder?.0.transaction))
        };
        let mut ending: Vec<_> = ops.clone().filter_map(|op| turn(op.key())).collect();

        let ranges =
            conditions.filter(|condition| matches!(condition, Condition::Unchanged { .. }));
        for (held, range) in
            ranges.filter_map(|range| Some((turn(range.key())?, range.span()))).take(TURNS_MAX)
        {
            if ops.clone().any(|op| range.contains(op.key())) {
                ending.push(held);
            }
        }
        Ending(ending)
    }

    /// Ends turns after their write has been applied.
    #[inline]
    pub(crate) fn note_written(&self, ending: Ending) {
        for (key, transaction) in ending.0 {
            let mut table = self.table.lock();
            if table.holder(&key).is_some_and(|holder| holder.transaction == transaction) {
                table.end(&key, End::Written);
            }
        }
    }

    /// Forgets the keys that are no longer wanted.
    pub(crate) fn sweep(&self) {
        if !self.is_used.load(Relaxed) {
            return;
        }

        let mut table = self.table.lock();
        let now = Instant::now();
        if table.swept_at.is_some_and(|at| now - at < SWEEP_EVERY) {
            return;
        }

        table.swept_at = Some(now);
        table.keys.retain(|_, busy| now - busy.wanted_at < BUSY_FOR);
        table.waiters.retain(|waiter| !waiter.wake.is_closed());
        table.renewals.retain(|_, at| now - *at < BUSY_FOR);
        self.is_used.store(!table.keys.is_empty(), Relaxed);
    }
}

fn behind() -> CallError {
    let what = "the queue of transactions for a busy key".to_owned();
    Retry::Overloaded { what, limit: KEY_WAITERS_MAX as u64, retry_after_ms: 0 }.into()
}

impl Table {
    fn holder(&self, key: &[u8]) -> Option<Contender> {
        Some(self.keys.get(key)?.holder?.0)
    }

    fn note_conflict(&mut self, key: &[u8]) {
        let now = Instant::now();
        if let Some(busy) = self.keys.get_mut(key) {
            busy.credit = busy.credit.max(CREDIT_OF_CONFLICT);
            busy.wanted_at = now;
        } else if self.keys.len() < KEYS_MAX {
            // The copy keeps the table from holding on to the buffer of a whole request.
            self.keys.insert(
                Bytes::copy_from_slice(key),
                BusyKey { holder: None, credit: CREDIT_OF_CONFLICT, wanted_at: now },
            );
        }
    }

    /// Answers a waiter at once, or queues it.
    fn enter(&mut self, waiter: Waiter) {
        let key = waiter.key.clone();
        let contender = waiter.contender;
        let Some(busy) = self.keys.get_mut(&key).filter(|busy| busy.credit > 0) else {
            return waiter.answer(Waited::NotBusy);
        };

        match busy.holder {
            Some((holder, _)) if holder.transaction == contender.transaction => {
                if holder.run < contender.run {
                    busy.grant(contender, &mut self.renewals);
                }
                waiter.answer(Waited::Granted);
            }
            Some(_) => {
                busy.wanted_at = Instant::now();
                self.queue(waiter);
                self.break_cycle(&key, &contender);
                self.end_if_overdue(&key, &contender);
            }
            None => {
                busy.grant(contender, &mut self.renewals);
                waiter.answer(Waited::Granted);
            }
        }
    }

    /// Adds a waiter. If that exceeds a limit, the key's youngest one is sent away.
    fn queue(&mut self, waiter: Waiter) {
        let key = waiter.key.clone();
        let contender = waiter.contender;

        // An earlier attempt of the same call may still be waiting.
        let is_earlier = |other: &Waiter| {
            other.contender.transaction == contender.transaction && other.key == key
        };
        self.waiters.retain(|other| !other.wake.is_closed() && !is_earlier(other));

        let at = self.waiters.partition_point(|other| other.contender.rank() < contender.rank());
        self.waiters.insert(at, waiter);

        let is_full = self.waiters.len() > WAITERS_MAX
            || self.waiters.iter().filter(|other| other.key == key).count() > KEY_WAITERS_MAX;
        if is_full && let Some(youngest) = self.waiters.iter().rposition(|other| other.key == key) {
            self.waiters.remove(youngest).answer(Waited::Behind);
        }
    }

    /// If the key's holder waits for a new waiter, directly or through others, the younger of the
    /// two loses its turn.
    fn break_cycle(&mut self, key: &Bytes, waiter: &Contender) {
        let Some(first) = self.holder(key).filter(|_| waiter.holds_others) else { return };

        let mut last = first;
        for _ in 0..self.waiters.len() {
            let waiting =
                self.waiters.iter().find(|other| other.contender.transaction == last.transaction);
            let Some(awaited) = waiting.map(|other| other.key.clone()) else { return };
            let Some(next) = self.holder(&awaited) else { return };
            if next.transaction == waiter.transaction {
                let lost = if waiter.rank() < first.rank() { key } else { &awaited };
                return self.end(lost, End::Unused);
            }
            last = next;
        }
    }

    fn end_if_overdue(&mut self, key: &[u8], waiter: &Contender) {
        let Some((holder, since)) = self.keys.get(key).and_then(|busy| busy.holder) else { return };
        let renewed = self.renewals.get(&holder.transaction).copied().unwrap_or(since);
        let patience = waiter.patience_with(&holder);
        if renewed.elapsed() >= patience || since.elapsed() >= patience * LENGTHS_MAX {
            self.end(key, End::Overdue);
        }
    }

    /// Ends the turn on a key, and grants the next.
    fn end(&mut self, key: &[u8], end: End) {
        let Some(busy) = self.keys.get_mut(key) else { return };
        busy.holder = None;
        busy.credit = match end {
            End::Written => (busy.credit + 1).min(CREDIT_MAX),
            End::Unused => busy.credit.saturating_sub(1),
            End::Overdue => busy.credit.saturating_sub(CREDIT_OF_CONFLICT),
        };

        // Without credit, only those that have had a conflict on the key still take turns.
        if busy.credit == 0 {
            for waiter in
                self.waiters.extract_if(.., |waiter| waiter.key == key && !waiter.has_conflicted)
            {
                waiter.answer(Waited::NotBusy);
            }
        }

        while let Some(at) = self.waiters.iter().position(|waiter| waiter.key == key) {
            let next = self.waiters.remove(at);
            if next.wake.send(Waited::Granted).is_ok() {
                busy.grant(next.contender, &mut self.renewals);
                // Newcomers must respect this turn.
                busy.credit = busy.credit.max(1);
                return;
            }
        }
    }
}

impl BusyKey {
    fn grant(&mut self, contender: Contender, renewals: &mut BTreeMap<u64, Instant>) {
        let now = Instant::now();
        self.holder = Some((contender, now));
        renewals.insert(contender.transaction, now);
    }
}

impl Waiter {
    fn answer(self, waited: Waited) {
        // A caller that has gone needs no answer.
        let _ = self.wake.send(waited);
    }
}

#[cfg(test)]
mod tests;
