//! Tests the order and the length of turns, in paused time.

use std::pin::pin;

use futures::FutureExt as _;
use futures::future::join_all;
use tokio::time::sleep;

use super::*;

const TURN: Duration = Duration::from_millis(100);

/// Transactions with lower numbers are older.
struct Rivals {
    turns: TurnTable,
    began: Instant,
}

impl Rivals {
    fn new() -> Self {
        Self { turns: TurnTable::default(), began: Instant::now() }
    }

    async fn ask(
        &self,
        key: &'static str,
        transaction: u64,
        has_conflicted: bool,
        holds_others: bool,
    ) -> Waited {
        let contender =
            Contender { transaction, run: 0, began: self.began, first_turn: TURN, holds_others };
        self.turns.take(&key.into(), contender, has_conflicted, Instant::now() + WAIT_MAX).await
    }

    async fn hold(&self, key: &'static str, transaction: u64) {
        assert_eq!(self.ask(key, transaction, true, false).await, Waited::Granted);
    }

    fn write(&self, key: &'static str) {
        let put = Op::Put { key: Bytes::from(key), value: Bytes::new() };
        self.turns.note_written(self.turns.ending_with([].iter(), [put].iter()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_is_busy_from_a_conflict_until_nobody_wants_it() {
    let rivals = Rivals::new();
    assert_eq!(rivals.ask("k", 1, false, false).await, Waited::NotBusy);

    rivals.hold("k", 1).await;
    rivals.write("k");
    assert_eq!(rivals.ask("k", 2, false, false).await, Waited::Granted);
    assert!(!rivals.turns.is_busy(b"other"));

    sleep(BUSY_FOR).await;
    rivals.turns.sweep();
    assert!(!rivals.turns.is_busy(b"k"));
}

#[tokio::test(start_paused = true)]
async fn each_write_passes_the_turn_to_the_oldest_waiter() {
    let rivals = Rivals::new();
    rivals.hold("k", 9).await;

    let order = Mutex::new(Vec::new());
    let run = async |transaction| {
        assert_eq!(rivals.ask("k", transaction, false, false).await, Waited::Granted);
        order.lock().push(transaction);
        rivals.write("k");
    };
    let mut all = pin!(join_all([3, 1, 2].map(&run)));
    assert!(all.as_mut().now_or_never().is_none());

    rivals.write("k");
    all.await;
    assert_eq!(*order.lock(), [1, 2, 3]);
    assert_eq!(rivals.began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_hangs_costs_one_turn() {
    let rivals = Rivals::new();
    rivals.hold("k", 1).await;

    let waited =
        join_all([rivals.ask("k", 2, false, false), rivals.ask("k", 3, true, false)]).await;
    assert_eq!(waited, [Waited::NotBusy, Waited::Granted]);
    assert!((TURN..2 * TURN).contains(&rivals.began.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_keeps_reading_costs_a_few_turns() {
    let rivals = Rivals::new();
    rivals.hold("k", 1).await;

    let read = TurnRequest { transaction: 1, holds_others: true, ..Default::default() };
    let reading = async {
        loop {
            sleep(TURN / 2).await;
            rivals.turns.note_read(&read);
        }
    };
    tokio::select! {
        biased;
        waited = rivals.ask("k", 2, true, false) => assert_eq!(waited, Waited::Granted),
        () = reading => {}
    }
    assert!((LENGTHS_MAX * TURN..(LENGTHS_MAX + 1) * TURN).contains(&rivals.began.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn readers_stop_waiting_for_each_other() {
    let rivals = Rivals::new();
    rivals.hold("k", 0).await;
    for transaction in 0..u64::from(CREDIT_OF_CONFLICT) {
        assert_eq!(rivals.ask("k", transaction, false, false).await, Waited::Granted);
        rivals.turns.give_up(b"k", transaction, 0);
    }
    assert_eq!(rivals.ask("k", 9, false, false).await, Waited::NotBusy);
}

#[tokio::test(start_paused = true)]
async fn the_older_transaction_wins_a_cycle_at_once() {
    for older_asks_first in [true, false] {
        let rivals = Rivals::new();
        rivals.hold("x", 1).await;
        rivals.hold("y", 2).await;

        let mut older = pin!(rivals.ask("y", 1, false, true));
        let mut younger = pin!(rivals.ask("x", 2, false, true));
        if older_asks_first {
            assert_eq!(older.as_mut().now_or_never(), None);
        }
        assert_eq!(younger.as_mut().now_or_never(), None);
        assert_eq!(older.now_or_never(), Some(Waited::Granted));
    }
}

#[tokio::test(start_paused = true)]
async fn a_possible_cycle_through_another_node_costs_a_part_of_a_turn() {
    let rivals = Rivals::new();
    rivals.hold("k", 2).await;

    assert_eq!(rivals.ask("k", 1, true, true).await, Waited::Granted);
    assert!((TURN / CYCLE_DIVISOR..TURN / 2).contains(&rivals.began.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_sends_its_youngest_away() {
    let rivals = Rivals::new();
    rivals.hold("k", 0).await;

    let mut waiters: Vec<_> = (1..=KEY_WAITERS_MAX as u64 + 1)
        .rev()
        .map(|id| Box::pin(rivals.ask("k", id, false, false)))
        .collect();
    for waiter in &mut waiters {
        assert_eq!(tokio::task::coop::unconstrained(waiter).now_or_never(), None);
    }
    assert_eq!(waiters.remove(0).now_or_never(), Some(Waited::Behind));
}
