//! Tests which backups a schedule removes, and which it builds on.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_types::ClusterId;
use proptest::prelude::*;

use super::bucket::{Bucket, Fate};
use super::{CLUSTER, files, is_whole, remove, write, write_with};
use crate::Location;
use crate::blocking::blocking;
use crate::catalog::Catalog;
use crate::format::origin::Origin;
use crate::schedule::name;
use crate::schedule::policy::Keep;
use crate::schedule::shelf::Shelf;

const HOUR: Duration = Duration::from_hours(1);

async fn shelf(root: &Location, now_ms: u64) -> Shelf {
    Shelf::new(Catalog::default().survey(root, &[]).await.expect("listed"), CLUSTER, 0, now_ms)
}

/// Writes a backup of the schedule, and returns its name. A full backup replaces the oldest chain
/// that no other has replaced.
async fn scheduled(root: &Location, ms: u64, base: Option<&String>) -> String {
    keeping(Keep::chains(1), root, ms, base).await
}

async fn keeping(keep: Keep, root: &Location, ms: u64, base: Option<&String>) -> String {
    let name = name::new(ms, base.is_none(), CLUSTER);
    let origin = Origin {
        replaces: shelf(root, ms).await.replaceable(keep).filter(|_| base.is_none()),
        ..Origin::default()
    };
    write_with(root.join(&name), CLUSTER, ms, base.map(|base| root.join(base)), origin)
        .await
        .expect("written");
    name
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Full,
    /// An incremental backup that continues the chain this many positions before the newest chain.
    /// A former leader may continue an older chain.
    Increment(usize),
    /// A full backup whose part file has been lost.
    Damaged,
    Killed,
    /// An incremental backup that an operator has based on one of the schedule's backups.
    ByHand(usize),
    OfOtherCluster,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        3 => Just(Event::Full),
        4 => (0..3_usize).prop_map(Event::Increment),
        1 => Just(Event::Damaged),
        1 => Just(Event::Killed),
        1 => (0..3_usize).prop_map(Event::ByHand),
        1 => Just(Event::OfOtherCluster),
    ];
    proptest::collection::vec(event, 1..12)
}

/// The backups that the test's events have left in a location.
#[derive(Default)]
struct History {
    /// The whole chains, oldest first.
    chains: Vec<Vec<String>>,
    /// The indexes of the chains that an operator's backup builds on.
    needed: BTreeSet<usize>,
    foreign: Vec<String>,
    killed: Vec<String>,
    /// The number of damaged full backups. They replace no chain, so each lets one more chain stay.
    damaged: usize,
}

impl History {
    async fn add(&mut self, root: &Location, ms: u64, event: Event) {
        match event {
            Event::Increment(back) | Event::ByHand(back) if back < self.chains.len() => {
                let at = self.chains.len() - 1 - back;
                let base = self.chains[at].last().cloned();
                if matches!(event, Event::Increment(_)) {
                    self.chains[at].push(scheduled(root, ms, base.as_ref()).await);
                } else {
                    self.needed.insert(at);
                    self.foreign.push(format!("by-hand-{ms}"));
                    write(
                        root.join(format!("by-hand-{ms}")),
                        CLUSTER,
                        ms,
                        base.map(|base| root.join(base)),
                    )
                    .await
                    .expect("written");
                }
            }
            Event::Damaged => {
                self.damaged += 1;
                remove(root.join(scheduled(root, ms, None).await).join("parts/000001")).await;
            }
            Event::Killed => {
                let name = scheduled(root, ms, None).await;
                remove(root.join(&name).join("MANIFEST")).await;
                self.killed.push(name);
            }
            Event::OfOtherCluster => {
                let other = ClusterId([7; 16]);
                self.foreign.push(name::new(ms, true, other));
                write(root.join(&self.foreign[self.foreign.len() - 1]), other, ms, None)
                    .await
                    .expect("written");
            }
            Event::Full | Event::Increment(_) | Event::ByHand(_) => {
                self.chains.push(vec![scheduled(root, ms, None).await])
            }
        }
    }

    /// Checks that every backup that must be kept is whole, and that no other backup looks whole
    /// unless it is.
    async fn check(&self, root: &Location, keep: usize, is_pruned: bool) {
        for (at, chain) in self.chains.iter().enumerate() {
            let is_kept = at + keep >= self.chains.len() || self.needed.contains(&at);
            for name in chain {
                assert!(is_whole(&root.join(name)).await || !is_kept, "{name} is lost");
                let may_stay = is_kept || at + keep + self.damaged >= self.chains.len();
                assert!(
                    may_stay || !is_pruned || files(&root.join(name)).await.is_empty(),
                    "{name} is left"
                );
            }
        }
        for name in &self.foreign {
            assert!(is_whole(&root.join(name)).await, "{name} is lost");
        }
        for name in &self.killed {
            assert!(!is_pruned || files(&root.join(name)).await.is_empty(), "{name} is left");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn pruning_that_stops_anywhere_keeps_the_newest_chains_and_all_that_is_foreign(
        events in events(),
        keep in 1..4_u32,
        stops_at in 0..24_usize,
    ) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(async {
            let bucket = Bucket::default();
            let mut history = History::default();
            let root = bucket.sound();
            for (ms, event) in (1000..).zip(events) {
                history.add(&root, ms, event).await;
            }
            let is_over = move |number: usize, request: &str| {
                request.starts_with("delete ") && number >= stops_at
            };
            let (failing, _) =
                bucket.client(
                    move |number, request| {
                        if is_over(number, request) { Fate::Fails } else { Fate::Succeeds }
                    },
                );
            let _ = shelf(&failing, u64::MAX).await.prune(Keep::chains(keep), HOUR).await;
            history.check(&root, keep as usize, false).await;
            shelf(&root, u64::MAX).await.prune(Keep::chains(keep), HOUR).await.expect("pruned");
            history.check(&root, keep as usize, true).await;
        });
    }
}

#[tokio::test]
async fn a_period_keeps_the_chain_that_restores_its_start_and_other_files_stay() {
    let folder = tempfile::tempdir().expect("a folder");
    let root = Location::directory(folder.path());
    let mut fulls = Vec::new();
    for ms in [1000, 2000, 3000, 4000] {
        fulls.push(scheduled(&root, ms, None).await);
    }
    let note = root.join(&fulls[0]).join("notes.txt");
    blocking(move || note.create_new(b"mine")).await.expect("written");
    shelf(&root, 4500)
        .await
        .prune(Keep::period(Duration::from_millis(1000)), HOUR)
        .await
        .expect("pruned");
    assert_eq!(files(&root.join(&fulls[0])).await, BTreeSet::from(["notes.txt".to_owned()]));
    assert!(root.join(&fulls[1]).resolved().is_err(), "its folder is removed too");
    assert!(is_whole(&root.join(&fulls[2])).await && is_whole(&root.join(&fulls[3])).await);
}

#[tokio::test]
async fn a_surplus_shrinks_by_a_quarter_with_each_new_chain_and_a_clock_jump_first_costs_one_chain()
{
    const DAY_MS: u64 = 86_400_000;
    let week = Keep::period(Keep::DEFAULT.period);
    for (keep, first_day, counts) in [
        (week, 400, vec![8]),
        (Keep::chains(1), 11, vec![6, 4, 3, 2, 1, 1]),
        (Keep::period(Duration::from_millis(DAY_MS)), 11, vec![6, 5, 4, 3, 2, 2]),
    ] {
        let root = Bucket::default().sound();
        let pruned = async |keep: Keep, day: u64| {
            shelf(&root, day * DAY_MS).await.prune(keep, HOUR).await.expect("pruned");
            crate::list(&root).await.expect("listed").len()
        };
        for day in 1..=10 {
            keeping(week, &root, day * DAY_MS, None).await;
            assert_eq!(pruned(week, day).await, day.min(8) as usize);
        }
        assert_eq!(pruned(keep, first_day).await, 8, "nothing goes without a new chain");

        for (day, count) in (first_day..).zip(counts) {
            keeping(keep, &root, day * DAY_MS, None).await;
            assert_eq!(
                [pruned(keep, day).await, pruned(keep, day).await],
                [count; 2],
                "{keep:?} on day {day}"
            );
        }
    }
}

#[tokio::test]
async fn a_backup_that_is_being_written_stays_until_it_is_idle_or_overtaken() {
    let root = Bucket::default().sound();
    let unfinished = root.join(scheduled(&root, 1000, None).await);
    remove(unfinished.join("MANIFEST")).await;
    shelf(&root, 2000).await.prune(Keep::chains(1), HOUR).await.expect("pruned");
    assert!(!files(&unfinished).await.is_empty());
    scheduled(&root, 3000, None).await;
    shelf(&root, 4000).await.prune(Keep::chains(1), HOUR).await.expect("pruned");
    assert!(files(&unfinished).await.is_empty());
}

#[tokio::test]
async fn a_backup_is_incremental_only_on_a_young_and_unchanged_chain_of_the_own_cluster() {
    let root = Bucket::default().sound();
    let second = Duration::from_secs(1);
    let base = async |now_ms: u64, full_every: Duration| {
        shelf(&root, now_ms).await.base(second, full_every, HOUR)
    };
    write(root.join(name::new(500, true, ClusterId([7; 16]))), ClusterId([7; 16]), 500, None)
        .await
        .expect("written");
    assert_eq!(base(1000, HOUR).await, Err("there is no backup of this cluster yet"));
    let full = scheduled(&root, 1000, None).await;
    let next = scheduled(&root, 2000, Some(&full)).await;
    assert_eq!(base(3000, HOUR).await, Ok(root.join(&next)));
    assert_eq!(base(11_000, 10 * second).await, Err("a full backup is due"));
    assert_eq!(base(0, 2 * second).await, Err("a full backup is due"), "the clock has gone back");
    assert_eq!(
        base(3_602_000, 24 * HOUR).await,
        Err("the newest backup is older than the retention")
    );

    // The store's clock has a resolution of a millisecond.
    tokio::time::sleep(Duration::from_millis(2)).await;
    let part = root.join(&full).join("parts/000001");
    let overwriting = blocking(move || {
        let length = part.read()?.unwrap_or_default().len();
        part.remove()?;
        part.create_new(&vec![0; length])
    });
    overwriting.await.expect("overwritten");
    assert!(base(3000, HOUR).await.is_err_and(|why| why.contains("damaged or was changed")));
}
