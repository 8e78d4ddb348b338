//! Tests the window against a model with one processor, one log with group commit, and a network.
//! Each caller sends its next write as soon as it has a reply.

use std::collections::BTreeMap;

use super::*;

/// The costs of the model, in us.
#[derive(Clone, Copy, Debug)]
struct Costs {
    /// The processor time to receive a call, and to apply its write.
    call: u64,
    apply: u64,
    /// The processor time to send a round, and again to handle its acknowledgement.
    round: u64,
    fsync: u64,
    network: u64,
}

const FAST: Costs = Costs { call: 20, apply: 5, round: 40, fsync: 100, network: 0 };
const SLOW_DISK: Costs = Costs { fsync: 10_000, ..FAST };
const SLOW_NETWORK: Costs = Costs { network: 20_000, ..FAST };

struct Batch {
    number: u64,
    writes: u64,
    proposed_us: u64,
}

enum Event {
    Queued,
    Sent(Batch),
    Acknowledged(Batch),
    Committed(Batch),
    Applied(Batch, u64),
}

struct Outcome {
    /// The mean duration of a write.
    write_us: u64,
    widest: usize,
}

/// Runs the model for 300 writes a caller. Unless it `adapts`, the window gets no samples and keeps
/// its width.
fn run(window: &mut Window, adapts: bool, costs: Costs, callers: u64) -> Outcome {
    let start = Instant::now();
    let us = Duration::from_micros;
    let mut events: BTreeMap<_, _> =
        (0..callers).map(|caller| ((caller * costs.call, caller), Event::Queued)).collect();
    let mut sequence = callers;
    let mut busy_until = callers * costs.call;
    let mut sync_begins = 0_u64;
    let mut queued = 0;
    let mut written = 0;
    let mut widest = 0;

    loop {
        let ((now, _), event) = events.pop_first().expect("the window never blocks an idle group");
        let mut compute = |cost: u64| {
            busy_until = busy_until.max(now) + cost;
            busy_until
        };

        let mut schedule = |at: u64, event: Event| {
            sequence += 1;
            events.insert((at, sequence), event);
        };
        match event {
            Event::Queued => queued += 1,
            Event::Sent(batch) => {
                if now > sync_begins {
                    sync_begins = now.max(sync_begins + costs.fsync);
                }
                schedule(sync_begins + costs.fsync + costs.network, Event::Acknowledged(batch));
            }
            Event::Acknowledged(batch) => schedule(compute(costs.round), Event::Committed(batch)),
            Event::Committed(batch) => {
                schedule(compute(costs.apply * batch.writes), Event::Applied(batch, now))
            }
            Event::Applied(batch, committed_us) => {
                if adapts {
                    window.note_applied(
                        us(committed_us - batch.proposed_us),
                        us(now - committed_us),
                        us(costs.network),
                    );
                }
                window.end(batch.number);
                written += batch.writes;
                (0..batch.writes).for_each(|_| schedule(compute(costs.call), Event::Queued));
            }
        }

        if queued > 0
            && let Some(number) = window.begin(start + us(now))
        {
            schedule(
                compute(costs.round),
                Event::Sent(Batch {
                    number,
                    writes: std::mem::take(&mut queued),
                    proposed_us: now,
                }),
            );
        }

        widest = window.width().max(widest);
        if written >= 300 * callers {
            window.rounds.clear();
            return Outcome { write_us: now * callers / written, widest };
        }
    }
}

/// Returns an empty window that has grown to its full width.
fn wide() -> Window {
    let mut window = Window::default();
    run(&mut window, true, SLOW_NETWORK, 64);
    assert_eq!(window.width(), WIDTH_MAX);
    window
}

#[test]
fn a_write_does_not_wait_for_a_place_while_the_disk_or_the_network_is_the_bottleneck() {
    for callers in [8, 24] {
        // At best, a write waits for the running fsync and for its own, or for one round trip.
        for (costs, best_us) in
            [(SLOW_DISK, 2 * SLOW_DISK.fsync), (SLOW_NETWORK, SLOW_NETWORK.network)]
        {
            let [fixed, adaptive] = [false, true]
                .map(|adapts| run(&mut Window::default(), adapts, costs, callers).write_us);
            assert!(
                fixed > best_us * 14 / 10 && adaptive < best_us * 115 / 100,
                "{fixed} {adaptive} {callers} {costs:?}"
            );
        }
    }
}

#[test]
fn the_window_stays_narrow_while_the_processor_is_the_bottleneck() {
    for (slowdown, callers) in
        [1, 4, 16].into_iter().flat_map(|slowdown| [8, 64, 256].map(|callers| (slowdown, callers)))
    {
        let costs = Costs {
            call: FAST.call * slowdown,
            apply: FAST.apply * slowdown,
            round: FAST.round * slowdown,
            ..FAST
        };
        let adaptive = run(&mut Window::default(), true, costs, callers);
        assert_eq!(adaptive.widest, WIDTH_MIN, "{callers} {costs:?}");
        assert!(
            adaptive.write_us < run(&mut wide(), false, costs, callers).write_us,
            "{callers} {costs:?}"
        );
    }
}

#[test]
fn the_window_follows_a_bottleneck_that_moves() {
    let mut window = wide();
    for (costs, is_wide) in [
        (Costs { round: 400, call: 200, apply: 50, ..FAST }, false),
        (SLOW_DISK, true),
        (FAST, false),
    ] {
        run(&mut window, true, costs, 64);
        assert_eq!(window.width() > WIDTH_MIN, is_wide, "{costs:?}");
    }
}

#[test]
fn neither_a_lone_caller_nor_a_throttled_disk_widens_the_window() {
    assert_eq!(run(&mut Window::default(), true, SLOW_DISK, 1).widest, WIDTH_MIN);
    assert_eq!(
        run(&mut Window::default(), true, Costs { fsync: 200_000, ..FAST }, 64).widest,
        WIDTH_MIN
    );
}

#[test]
fn a_stall_closes_a_wide_window_before_any_entry_has_ended() {
    let mut window = wide();
    let start = Instant::now();
    let admitted =
        (0..100).filter_map(|tick| window.begin(start + Duration::from_millis(60) * tick)).count();
    assert_eq!(admitted, WIDTH_MIN);
    window.note_applied(Duration::from_secs(5), Duration::ZERO, Duration::ZERO);
    assert_eq!(window.width(), WIDTH_MIN);
}

#[test]
fn a_long_link_fills_with_large_rounds_until_they_queue() {
    let round_trip = Duration::from_millis(80);
    let mut window = Window::default();
    let mut send_for_a_round_trip = |commit: Duration| {
        let now = Instant::now();
        let mut numbers = Vec::new();
        while let Some(number) = window.begin(now) {
            window.add_entry(1, limits::ENTRY_BYTES_MAX);
            numbers.push(number);
        }
        for number in &numbers {
            window.note_applied(commit, Duration::ZERO, round_trip);
            window.end(*number);
        }
        numbers.len()
    };

    assert_eq!([round_trip; 5].map(&mut send_for_a_round_trip), [2, 3, 5, 7, 7]);
    assert_eq!(
        [4 * round_trip; 2].map(&mut send_for_a_round_trip),
        [7, 2],
        "the link lacks bandwidth"
    );
    assert_eq!([round_trip / 80; 2].map(&mut send_for_a_round_trip), [2, 2], "a majority is near");
}

#[test]
fn a_wide_window_holds_no_more_than_two_full_rounds() {
    let admitted = |entries: usize, writes: usize, bytes: usize| {
        let mut window = wide();
        let now = Instant::now();
        while window.begin(now).is_some() {
            (0..entries).for_each(|_| window.add_entry(writes, bytes));
        }
        window.rounds.len()
    };
    assert_eq!(admitted(1, 1, 100), WIDTH_MAX);
    assert_eq!(admitted(1, 1, limits::ENTRY_BYTES_MAX), WIDTH_MIN);
    assert_eq!(admitted(1, limits::ENTRY_WRITES_MAX, 100), WIDTH_MIN);
    assert_eq!(admitted(ROUND_ENTRIES_MAX, 0, 100), WIDTH_MIN);
    assert_eq!(admitted(1, limits::ENTRY_WRITES_MAX / 4, 100), 4);
}
