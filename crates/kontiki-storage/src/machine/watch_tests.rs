//! Tests what a watch costs when it catches up, and that the journal and a sorted backlog deliver
//! what a scan of history does.

use kontiki_types::watch::{Event, Filters, Frontier};
use kontiki_types::{KeyRange, Op};

use super::cost_tests::{dice, fill, name, rocks};
use super::tests::{Counting, apply, descriptor, forget_hints, machine, put, user, write};
use super::*;
use crate::mvcc::{self, Backlog, BacklogBudget, Between, Events};
use crate::simulation::{self, Hooks};
use crate::size::{self, Precision};

/// Requests pages as a node's watcher does, until it has caught up.
fn catch_up(whole: &Between, mut page: impl FnMut(&Between) -> Events) -> Vec<Event> {
    let mut at = Frontier::even(whole.after);
    let mut events = Vec::new();
    loop {
        let upto = if at.as_even().is_some() { whole.upto } else { at.highest() };
        let Some((range, after)) = at.pieces(&whole.range).find(|(_, version)| *version < upto)
        else {
            return events;
        };
        let asked = Between { range, after, upto, filters: whole.filters };
        let page = page(&asked);

        let reached = at.with(&whole.range, &asked.range, &page.reached);
        assert_ne!(reached, at, "a page makes no progress");
        assert!(page.events.iter().all(|event| event.version <= reached.at(&user(&event.key))));
        events.extend(page.events);
        at = reached;
    }
}

fn since(machine: &Machine, after: Version) -> Between {
    Between {
        range: descriptor(2).range,
        after,
        upto: machine.state.clock,
        filters: Filters::default(),
    }
}

fn events(machine: &Machine, whole: &Between, backlog: Option<&Arc<Backlog>>) -> Vec<Event> {
    catch_up(whole, |asked| machine.reader().events_with(asked, backlog).expect("reads"))
}

fn sorted(mut events: Vec<Event>) -> Vec<Event> {
    events.sort_by_key(|event| (event.version, event.key.clone()));
    events
}

/// Writes `count` keys in scattered order, each at a version of its own.
fn scatter(machine: &mut Machine, count: u64) {
    let one = |number| {
        write(
            vec![],
            vec![Op::Put { key: user(name(number * 7919 % count)), value: vec![0; 2000].into() }],
        )
    };
    apply(machine, &(0..count).map(one).collect::<Vec<_>>());
}

#[test]
fn the_journal_counts_the_bytes_by_which_a_range_can_have_grown() {
    let engine = Arc::new(Counting::default());
    let mut machine = machine(&engine);
    scatter(&mut machine, 100);
    let size = size::measure(&*engine, &descriptor(2).range, Precision::Thorough, 0, &|| false)
        .expect("measures");
    assert_eq!(machine.reader().written_bytes(), size.live_bytes);
}

#[test]
fn a_watch_that_resumes_a_little_behind_reads_only_its_events() {
    let engine = Arc::new(Counting::default());
    let mut machine = machine(&engine);
    fill(&mut machine, 10_000);
    for (behind, records_max) in [(1, 1), (100, 100), (3000, 3500)] {
        let after = machine.state.clock;
        scatter(&mut machine, behind);
        let cost = engine.examined(|| {
            assert_eq!(events(&machine, &since(&machine, after), None).len() as u64, behind)
        });
        assert!(cost <= records_max, "{cost} records for {behind} events");
    }
}

#[test]
fn an_ordered_watch_catches_up_in_linear_time_without_the_journal() {
    for count in [1000, 10_000] {
        let engine = Arc::new(Counting::default());
        let mut machine = machine(&engine);
        scatter(&mut machine, count);
        forget_hints(&machine);

        let backlog = BacklogBudget::new(1 << 20).backlog(descriptor(2).range);
        let mut delivered = Vec::new();
        let cost = engine.examined(|| {
            delivered = events(&machine, &since(&machine, Version::ZERO), Some(&backlog))
        });
        assert!(
            delivered.len() as u64 == count && delivered.is_sorted_by_key(|event| event.version)
        );
        assert!(cost <= 3 * count + 10, "{cost} records for {count} events");
        assert_eq!(backlog.size_bytes(), 0);
    }
}

/// Returns the records examined for each event, if memory holds about 350 keys and a page about 50.
/// `key` maps the number of a write to that of its key.
fn cost_beyond_memory(count: u64, key: impl Fn(u64) -> u64) -> f64 {
    simulation::install(Hooks {
        count: |_| (),
        factor: |name| (name == "watch-page-records").then_some(8),
    });
    let engine = Arc::new(Counting::default());
    let mut machine = machine(&engine);
    apply(
        &mut machine,
        &(0..count)
            .map(|number| write(vec![], vec![put(name(key(number)), "v")]))
            .collect::<Vec<_>>(),
    );
    forget_hints(&machine);

    let backlog = BacklogBudget::new(10_000).backlog(descriptor(2).range);
    let mut delivered = Vec::new();
    let cost = engine
        .examined(|| delivered = events(&machine, &since(&machine, Version::ZERO), Some(&backlog)));
    assert!(
        delivered.len() as u64 == count
            && delivered.is_sorted_by(|one, next| one.version < next.version)
    );
    cost as f64 / count as f64
}

#[test]
fn a_backlog_beyond_memory_is_linear_for_logs_and_otherwise_costs_one_step_per_pass() {
    for count in [1000, 10_000] {
        let one_log = cost_beyond_memory(count, |number| number);
        let four_logs = cost_beyond_memory(count, |number| number % 4 * 10_000 + number / 4);
        let scattered = cost_beyond_memory(count, |number| number * 7919 % count);
        println!(
            "{count} events, records for each: {one_log} in one log, {four_logs} in four, \
             {scattered} if scattered"
        );
        assert!(one_log < 7.0 && four_logs < 11.0 && scattered < 3.0 + count as f64 / 250.0);
    }
}

#[test]
fn an_ordered_watch_gets_every_version_of_hot_keys() {
    for versions in 7..13 {
        assert!(cost_beyond_memory(10 * versions, |number| number % 10) < 3.5);
    }
}

#[test]
fn stalled_watches_yield_their_memory_to_others() {
    let mut machine = machine(&Arc::new(Counting::default()));
    scatter(&mut machine, 1000);
    forget_hints(&machine);

    let budget = BacklogBudget::new(30_000);
    let backlogs = [(); 3].map(|()| budget.backlog(descriptor(2).range));
    for backlog in &backlogs {
        machine
            .reader()
            .events_with(&since(&machine, Version::ZERO), Some(backlog))
            .expect("reads");
    }
    let sizes = backlogs.each_ref().map(|backlog| backlog.size_bytes());
    assert!(
        sizes.iter().sum::<usize>() <= 30_000 && sizes.iter().all(|size| *size > 7000),
        "{sizes:?}"
    );
}

#[test]
fn all_sources_deliver_the_same_events() {
    // Pages, the journal and the memory for backlogs now hold only a few keys each.
    simulation::install(Hooks { count: |_| (), factor: |_| Some(3) });
    let (_folder, engine) = rocks();
    let mut machine = machine(&engine);
    let mut roll = dice(5);
    let mut versions = Vec::new();
    for round in 0..200 {
        versions.push(machine.state.clock);
        let count = 1 + roll(4) * roll(8);
        let op = |_| {
            if roll(2) == 0 {
                put(name(roll(120)), "v")
            } else {
                Op::Delete { key: user(name(roll(120))) }
            }
        };
        apply(&mut machine, &[write(vec![], (0..count).map(op).collect())]);
        if roll(60) == 0 {
            forget_hints(&machine);
        }

        let filters = Filters {
            with_previous: roll(3) == 0,
            without_puts: roll(5) == 0,
            ..Filters::default()
        };
        let range = KeyRange::new(user(name(roll(40))), user(name(40 + roll(120))));
        let after = versions[round - round.min(roll(80) as usize)];
        let whole = Between { range, filters, ..since(&machine, after) };
        let expected = sorted(catch_up(&whole, |asked| {
            mvcc::history_with(&*engine, None, asked).expect("reads")
        }));
        assert_eq!(sorted(events(&machine, &whole, None)), expected, "round {round}");

        // Some pages come from an identical watch, which has its own backlog.
        let budget = BacklogBudget::new(1 << 20);
        let backlogs = [(); 2].map(|()| budget.backlog(whole.range.clone()));
        let page = |asked: &Between| {
            machine
                .reader()
                .events_with(asked, Some(&backlogs[usize::from(roll(12) == 0)]))
                .expect("reads")
        };
        assert_eq!(catch_up(&whole, page), expected, "round {round}, in order");
    }
}
