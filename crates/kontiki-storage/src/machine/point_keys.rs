//! Lists the individual keys that commands may read when they are applied, for prefetching. The
//! list is only a hint, so a missing or superfluous key changes no result.

use kontiki_types::lease::EndStep;
use kontiki_types::limits::PREFETCH_KEYS_MAX;
use kontiki_types::txn::Step;
use kontiki_types::{Command, Condition, Descriptor, Op, Version, Write, key, pinned};

use crate::schema::Key;

struct Keys<'a> {
    descriptor: &'a Descriptor,
    found: Vec<Vec<u8>>,
}

/// Returns, for each key that the commands may read, the engine key at which to seek for its newest
/// record. The keys are in command order.
pub(super) fn of<'c, 'e: 'c>(
    descriptor: &Descriptor,
    commands: impl Iterator<Item = &'c Command<&'e [u8]>>,
) -> Vec<Vec<u8>> {
    let mut keys = Keys { descriptor, found: Vec::new() };
    for command in commands {
        match command {
            Command::Writes { writes, .. } => writes.iter().for_each(|write| keys.write(write)),
            other => other.steps().iter().for_each(|step| keys.step(step)),
        }
    }
    keys.found
}

impl Keys<'_> {
    fn add(&mut self, key: &[u8]) {
        // The commands have not been validated yet, so a key may be too short or belong to another
        // partition.
        let is_valid =
            key.len() > key::NAMESPACE_PREFIX_BYTES && self.descriptor.range.contains(key);
        if is_valid && self.found.len() < PREFETCH_KEYS_MAX {
            self.found.push(Key::Data { key, version: Version::MAX }.encode());
        }
    }

    fn step(&mut self, step: &Step<&[u8]>) {
        match step {
            Step::Write(write) => self.write(write),
            Step::Txn(_, step) => {
                step.part().into_iter().for_each(|part| self.reads(part.conditions(), part.ops()))
            }
            Step::Ends(_, step) => {
                if let EndStep::Expire { keys, .. } = &**step {
                    keys.iter().for_each(|key| self.add(key));
                }
            }
            Step::Pinned(step) => {
                if let pinned::Change::Txn(txn) = &step.change {
                    txn.blocks.iter().for_each(|block| self.block(block));
                }
            }
        }
    }

    fn write(&mut self, write: &Write<&[u8]>) {
        self.reads(write.conditions.iter(), write.ops.iter());
    }

    fn reads<'a, B: AsRef<[u8]> + 'a>(
        &mut self,
        conditions: impl Iterator<Item = &'a Condition<B>>,
        ops: impl Iterator<Item = &'a Op<B>>,
    ) {
        conditions.for_each(|condition| self.add(condition.key()));
        ops.filter(|op| {
            matches!(
                op,
                Op::Delete { .. } | Op::Touch { .. } | Op::Add { .. } | Op::PutKeepingTtl { .. }
            )
        })
        .for_each(|op| self.add(op.key()));
    }

    /// Adds the keys of an etcd transaction block. In a pinned (etcd-compatible) namespace, a put
    /// also reads its key.
    fn block(&mut self, block: &pinned::Block) {
        let of_ops = block.success.iter().chain(&block.failure).filter_map(|op| match op {
            pinned::Op::Put(put) => Some(&put.key),
            pinned::Op::Range(range) => Some(&range.range.start),
            pinned::Op::Delete(delete) => Some(&delete.range.start),
            pinned::Op::Block(_) => None,
        });
        let namespace = key::namespace_of(&self.descriptor.range.start);
        for user in block.compares.iter().map(|compare| &compare.range.start).chain(of_ops) {
            self.add(&key::internal(namespace, user));
        }
    }
}
