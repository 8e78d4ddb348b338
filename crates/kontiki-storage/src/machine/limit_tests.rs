//! Tests the limits on range conditions, which depend on the kind of command.

use bytes::Bytes;
use kontiki_types::limits::{
    CONDITION_KEYS_MAX, CONDITION_RAISED_RANGES_MAX, CONDITION_RANGE_KEYS_MAX, CONDITION_RANGES_MAX,
};
use kontiki_types::txn::{Step, StepReply};
use kontiki_types::{Command, Condition, Op, Reject, Reply, Version};

use super::Machine;
use super::cost_tests::{delete_range, fill, unchanged};
use super::tests::{apply, machine, write};
use crate::engine::MemoryEngine;

const RANGE_KEYS: u64 = CONDITION_RANGE_KEYS_MAX as u64;

/// Applies a write in a command with the raised limits, and then in one without. Returns the limit
/// that each has exceeded.
fn exceeded(
    machine: &mut Machine,
    conditions: Vec<Condition<Bytes>>,
    ops: Vec<Op<Bytes>>,
) -> [Option<usize>; 2] {
    let Command::Writes { stamp_ms, writes } = write(conditions, ops) else { panic!("writes") };
    let steps: Vec<_> = writes.into_iter().map(Step::Write).collect();
    let after = Version::ZERO;
    let commands = [
        Command::Raised { led_ms: None, stamp_ms, after, steps: steps.clone() },
        Command::Steps { stamp_ms, after, steps },
    ];

    let replies = apply(machine, &commands).replies;
    [0, 1].map(|at| match &replies[at] {
        Reply::Steps(steps) => match &steps[0] {
            StepReply::Written(_) => None,
            StepReply::Rejected(Reject::TooLarge { what, limit, .. })
                if what.contains("under `k") =>
            {
                Some(*limit as usize)
            }
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    })
}

fn filled() -> Machine {
    let mut machine = machine(&MemoryEngine::new());
    fill(&mut machine, 2 * RANGE_KEYS);
    machine
}

#[test]
fn only_a_raised_command_may_have_many_ranges() {
    let mut machine = filled();
    let mut with_ranges = |count: usize| {
        let ranges = (0..count as u64).map(|at| unchanged(at, at + 1, Version::MAX));
        exceeded(&mut machine, ranges.collect(), vec![])
    };

    assert_eq!(with_ranges(CONDITION_RANGES_MAX), [None, None]);
    assert_eq!(with_ranges(CONDITION_RANGES_MAX + 1), [None, Some(CONDITION_RANGES_MAX)]);
    assert_eq!(with_ranges(CONDITION_RAISED_RANGES_MAX)[0], None);
    assert_eq!(with_ranges(CONDITION_RAISED_RANGES_MAX + 1)[0], Some(CONDITION_RAISED_RANGES_MAX));
}

#[test]
fn the_ranges_of_a_raised_command_share_one_limit_on_their_keys() {
    let mut machine = filled();
    let mut ranges = vec![unchanged(0, 2 * RANGE_KEYS, Version::MAX); CONDITION_RANGES_MAX / 2];
    assert_eq!(
        exceeded(&mut machine, ranges.clone(), vec![]),
        [None, Some(CONDITION_RANGE_KEYS_MAX)]
    );

    ranges.push(unchanged(0, 1, Version::MAX));
    assert_eq!(exceeded(&mut machine, ranges, vec![])[0], Some(CONDITION_KEYS_MAX));
}

#[test]
fn a_range_that_a_write_depends_on_is_never_deleted_in_part() {
    let mut machine = filled();
    let range = vec![unchanged(0, RANGE_KEYS + 1, Version::MAX)];
    assert_eq!(
        exceeded(&mut machine, range.clone(), vec![delete_range(0, RANGE_KEYS + 1)]),
        [Some(CONDITION_RANGE_KEYS_MAX); 2]
    );

    let wider = vec![unchanged(0, 2 * RANGE_KEYS, Version::MAX)];
    assert_eq!(
        exceeded(&mut machine, wider, vec![delete_range(1, RANGE_KEYS + 2)]),
        [Some(CONDITION_RANGE_KEYS_MAX); 2]
    );
    assert_eq!(exceeded(&mut machine, range, vec![delete_range(0, 1)])[0], None);
}
