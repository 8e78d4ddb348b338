//! Replica checks in the state machine: the digests that replicas compare, and the log entries that
//! begin and end a check.

use bytes::Bytes;
use kontiki_storage::engine::Batch;
use kontiki_storage::machine::{Entry, Export, Machine};
use kontiki_storage::mvcc;
use kontiki_storage::schema::Key;
use kontiki_types::check::{CheckCommand, CheckState, Digest, Finding};
use kontiki_types::{Command, Epoch, Fault, Read, ReplicaId, Reply, Version, encoding};
use proptest::prelude::*;
use proptest::sample::Index;

use crate::common::model::{Model, Plan, any_plans, descriptor};
use crate::common::{BOTH, EngineFixture, On};
use crate::machine_model::apply;

fn create(fixture: &EngineFixture, replica: u64) -> Machine {
    Machine::create(fixture.engine(), descriptor(), ReplicaId(replica)).expect("creates")
}

/// Returns an engine that has applied the plans, and has compacted after those for which `compacts`
/// is true.
fn applied(on: On, plans: &[Plan], compacts: impl Fn(usize) -> bool) -> (EngineFixture, Model) {
    let fixture = EngineFixture::new(on);
    let mut model = Model::new();
    let mut machine = create(&fixture, 1);
    for (at, plan) in plans.iter().enumerate() {
        let command = model.resolve(plan);
        model.apply(command.as_ref());
        apply(&mut machine, at as u64 + 1, &[command]);
        if compacts(at) {
            fixture.engine().compact(b"", b"").expect("compacts");
        }
    }
    (fixture, model)
}

fn export(fixture: &EngineFixture) -> Export {
    Machine::export(fixture.engine().view(), descriptor().id).expect("reads").expect("is there")
}

/// Returns the start and the digest of every page.
fn pages(export: &Export, bytes_max: usize) -> Vec<(Bytes, Digest)> {
    let mut pages = Vec::new();
    let mut from = Bytes::new();
    loop {
        let digest = export.digest(&from, b"", bytes_max).expect("reads");
        let to = digest.to.clone();
        assert!(to.is_empty() || to > from, "the page at {from:?} makes no progress");
        pages.push((std::mem::replace(&mut from, to), digest));
        if from.is_empty() {
            return pages;
        }
    }
}

fn records(export: &Export, from: &[u8], to: &[u8]) -> Vec<String> {
    export.page_as_text(from, to, usize::MAX).lines().skip(1).map(str::to_owned).collect()
}

/// Generates entries after which some versions are usually below the GC horizon.
fn any_history() -> impl Strategy<Value = Vec<Plan>> {
    (any_plans(30), 0..70u64, any_plans(10))
        .prop_map(|(old, to_ms, new)| [old, vec![Plan::Horizon { to_ms }], new].concat())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn pages_are_equal_whenever_the_replicas_have_compacted(
        plans in any_history(),
        compacts in any::<[Index; 2]>(),
        page_bytes in 2..800usize
    ) {
        let (never, model) = applied(On::Memory, &plans, |_| false);
        let (last, _) = applied(On::Memory, &plans, |at| at + 1 == plans.len());
        let (sometimes, _) = applied(On::Rocks, &plans, |at| {
            compacts.iter().any(|index| index.index(plans.len()) == at)
        });
        let exports = [&never, &last, &sometimes].map(export);
        let all = records(&exports[0], b"", b"");
        prop_assert!(all.len() >= model.rows(Version::MAX).len());
        for (leader, bytes_max) in exports
            .iter()
            .flat_map(|leader| [(leader, 0), (leader, page_bytes), (leader, usize::MAX)])
        {
            let pages = pages(leader, bytes_max);
            for ((from, digest), follower) in
                pages.iter().flat_map(|page| exports.iter().map(move |follower| (page, follower)))
            {
                prop_assert_eq!(
                    &follower.digest(from, &digest.to, usize::MAX).expect("reads"),
                    digest
                );
            }
            let paged: Vec<_> =
                pages.iter().flat_map(|(from, digest)| records(leader, from, &digest.to)).collect();
            prop_assert_eq!(&paged, &all, "a record is skipped or repeated");
            prop_assert_eq!(
                pages.iter().map(|(_, digest)| digest.records).sum::<u64>(),
                all.len() as u64
            );
        }
    }

    /// A round of replica checks resumes at a saved position, but in a later engine snapshot. By
    /// then, the version at that position may have become obsolete.
    #[test]
    fn a_page_may_begin_at_any_version_of_a_key(plans in any_history()) {
        let [never, compacted] = [usize::MAX, plans.len() - 1]
            .map(|last| applied(On::Memory, &plans, |at| at == last).0);
        let never = export(&never);
        let compacted = export(&compacted);
        let mut records = never.view().cursor(b"", b"").expect("reads");
        records.seek(b"").expect("reads");
        while records.valid() {
            let [ours, theirs] = [&never, &compacted]
                .map(|export| export.digest(records.key(), b"", usize::MAX).expect("reads"));
            prop_assert_eq!(ours, theirs, "from {:?}", Key::decode(records.key()));
            records.next().expect("reads");
        }
    }

    #[test]
    fn a_changed_missing_or_extra_record_changes_exactly_its_page(
        plans in any_history(),
        row in any::<Index>(),
        page_bytes in 0..400usize
    ) {
        let (healthy, model) = applied(On::Memory, &plans, |_| false);
        let pages = pages(&export(&healthy), page_bytes);
        let rows = model.rows(Version::MAX);
        prop_assume!(!rows.is_empty());
        let row = row.get(&rows);
        let [present, absent] = [row.version, Version(u64::MAX - 1)]
            .map(|version| Key::Data { key: &row.key, version }.encode());
        let mut wrong = Vec::new();
        mvcc::put_into(b"3", &mut wrong);
        for (key, record) in [(&present, Some(&wrong)), (&present, None), (&absent, Some(&wrong))] {
            let (damaged, _) = applied(On::Memory, &plans, |_| false);
            let mut batch = Batch::new();
            match record {
                Some(record) => batch.put(key, record),
                None => batch.delete(key),
            }
            damaged.engine().write(&batch).expect("writes");
            for (from, digest) in &pages {
                let holds_it =
                    from[..] <= key[..] && (digest.to.is_empty() || key[..] < digest.to[..]);
                let found = export(&damaged).digest(from, &digest.to, usize::MAX).expect("reads");
                prop_assert_eq!(
                    found != *digest,
                    holds_it,
                    "{:?} in the page from {:?} to {:?}",
                    key,
                    from,
                    digest.to
                );
            }
        }
    }
}

fn begin() -> Option<Command<Bytes>> {
    Some(Command::Check(Box::new(CheckCommand::Begin)))
}

fn end(epoch: Epoch, state: &CheckState) -> Option<Command<Bytes>> {
    Some(Command::Check(Box::new(CheckCommand::End { epoch, state: state.clone() })))
}

fn advance(to_ms: u64) -> Option<Command<Bytes>> {
    Some(Command::AdvanceClock { to: Version::from_ms(to_ms) })
}

fn reopened(fixture: &EngineFixture) -> Machine {
    Machine::open(fixture.engine(), descriptor().id).expect("opens").expect("is there")
}

fn is_rejected(replies: &[Reply], words: &str) -> bool {
    matches!(replies, [Reply::Rejected(reject)] if reject.to_string().contains(words))
}

fn begun_at(index: u64) -> CheckState {
    let mut state = CheckState::default();
    state.begun = index;
    state
}

/// Returns the result of the check that began at entry 1, in which the second replica differs.
fn second_differs() -> CheckState {
    let mut finding = Finding::default();
    finding.detail = "it differs".to_owned();
    finding.replaced = vec![descriptor().replicas[1]];
    let mut state = begun_at(1);
    state.finding = Some((finding, Bytes::new()));
    state
}

#[test]
fn the_beginning_of_a_check_ends_the_batch() {
    for on in BOTH {
        let fixture = EngineFixture::new(on);
        let mut machine = create(&fixture, 1);
        let replies = apply(&mut machine, 1, &[advance(5), begin(), advance(9)]);
        assert_eq!(replies, [Reply::Clock(Version::from_ms(5)), Reply::CheckBegun(2)]);
        let view = export(&fixture);
        assert_eq!((view.header().applied_index, view.header().clock), (2, Version::from_ms(5)));
        assert_eq!(apply(&mut machine, 3, &[advance(9)]), [Reply::Clock(Version::from_ms(9))]);
        assert_ne!(
            pages(&view, usize::MAX),
            pages(&export(&fixture), usize::MAX),
            "the digest covers the clock"
        );
    }
}

#[test]
fn a_stale_end_is_rejected_and_stops_no_replica() {
    let fixture = EngineFixture::new(On::Memory);
    let epoch = descriptor().epoch;
    let mut machine = create(&fixture, 2);
    apply(&mut machine, 1, &[begin()]);
    for (index, other) in (2..)
        .zip([Epoch { conf: epoch.conf + 1, ..epoch }, Epoch { bounds: epoch.bounds + 1, ..epoch }])
    {
        assert!(is_rejected(
            &apply(&mut machine, index, &[end(other, &second_differs())]),
            "have changed"
        ));
    }
    apply(&mut machine, 4, &[begin()]);
    assert!(is_rejected(
        &apply(&mut machine, 5, &[end(epoch, &second_differs())]),
        "another check"
    ));
    assert_eq!(*machine.reader().check_state(), begun_at(4));

    let mut state = begun_at(4);
    state.next = "next".into();
    state.done_ppm = 5;
    state.started_ms = 6;
    state.completed_ms = 3;
    assert_eq!(apply(&mut machine, 6, &[end(epoch, &state)]), [Reply::None]);
    assert_eq!(
        [&*machine.reader().check_state(), &*reopened(&fixture).reader().check_state()],
        [&state; 2]
    );
}

#[test]
fn the_other_replicas_store_a_finding_and_begin_no_check_before_the_removal() {
    let fixture = EngineFixture::new(On::Memory);
    let mut machine = create(&fixture, 1);
    apply(&mut machine, 1, &[begin()]);
    assert_eq!(
        apply(&mut machine, 2, &[end(descriptor().epoch, &second_differs())]),
        [Reply::None]
    );
    let mut machine = reopened(&fixture);
    assert_eq!(machine.reader().check_state().to_remove(&descriptor()), [ReplicaId(2)]);
    assert!(is_rejected(&apply(&mut machine, 3, &[begin()]), "about to be removed"));
    machine.reader().read(&Read::Clock, None).expect("it serves reads");
}

#[test]
fn a_listed_replica_stops_and_serves_no_read_also_after_a_restart() {
    for on in BOTH {
        let mut fixture = EngineFixture::new(on);
        apply(&mut create(&fixture, 2), 1, &[begin()]);
        let command =
            encoding::encode(&end(descriptor().epoch, &second_differs()).expect("a command"));
        for _ in 0..2 {
            fixture.engine().flush().expect("flushes");
            fixture.crash();
            let mut machine = reopened(&fixture);
            assert_eq!(
                machine.applied_index(),
                1,
                "the entry that stops the replica is never applied"
            );
            let entry =
                Entry { index: 2, position: b"p", membership: None, command: Some(&command) };
            let fault = machine.apply(&[entry]).expect_err("it stops");
            assert!(
                matches!(fault, Fault::Corrupt { .. }) && fault.to_string().contains("it differs"),
                "{fault}"
            );
            assert!(
                !fixture.engine().is_damage(&fault),
                "the node's other replicas are not affected"
            );
            let keys = vec![descriptor().range.start];
            machine.reader().read(&Read::Get { keys }, None).expect_err("it serves no read");
        }
    }
}
