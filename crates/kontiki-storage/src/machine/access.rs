//! Describes which keys a command reads and writes when it is applied, without applying it. Where
//! data is damaged, this tells which commands are affected.

use bytes::Bytes;
use kontiki_types::pinned::{self, Change, Import, PinnedStep};
use kontiki_types::txn::Step;
use kontiki_types::{Command, Condition, KeyRange, NamespaceId, Op, RequestId, Write, key};

/// What a write leaves in its keys, if it takes effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Value(Bytes),
    Deleted,
    /// The command alone does not say.
    Unknown,
}

/// The keys of one write, or of one step of a transaction. Keys that expire, or go with their
/// lease, are not included.
#[derive(Clone, Debug, Default)]
pub struct Access {
    pub(crate) reads: Vec<KeyRange>,
    pub(crate) writes: Vec<(KeyRange, Outcome)>,
    /// Whether the stored data decides if the writes take effect.
    pub(crate) is_conditional: bool,
    pub(crate) request: Option<RequestId>,
}

impl Access {
    /// Describes a step. The keys of a pinned (etcd-compatible) step are taken to be in the
    /// namespace `pinned`.
    pub fn of<B: AsRef<[u8]>>(step: &Step<B>, pinned: NamespaceId) -> Self {
        match step {
            Step::Write(write) => Self::of_write(write),
            Step::Txn(_, step) => {
                let access = step.part().map(|part| Self::of_parts(part.conditions(), part.ops()));
                Self { is_conditional: true, ..access.unwrap_or_default() }
            }
            Step::Pinned(step) => Self::of_pinned(step, pinned),
            Step::Ends(..) => Self::default(),
        }
    }

    /// Describes the writes and steps of a command, in order.
    pub(crate) fn of_command(command: &Command<&[u8]>, pinned: NamespaceId) -> Vec<Self> {
        match command {
            Command::Writes { writes, .. } => writes.iter().map(Self::of_write).collect(),
            other => other.steps().iter().map(|step| Self::of(step, pinned)).collect(),
        }
    }

    fn of_write<B: AsRef<[u8]>>(write: &Write<B>) -> Self {
        Self { request: write.request, ..Self::of_parts(write.conditions.iter(), write.ops.iter()) }
    }

    fn of_parts<'a, B: AsRef<[u8]> + 'a>(
        conditions: impl Iterator<Item = &'a Condition<B>>,
        ops: impl Iterator<Item = &'a Op<B>>,
    ) -> Self {
        let reads: Vec<KeyRange> = conditions.map(Condition::span).collect();
        let mut access = Self { is_conditional: !reads.is_empty(), reads, ..Self::default() };
        for op in ops {
            access.is_conditional |=
                !matches!(op, Op::Put { .. } | Op::Delete { .. } | Op::DeleteRange { .. });
            let outcome = match op {
                Op::Put { value, .. }
                | Op::PutFor { value, .. }
                | Op::PutKeepingTtl { value, .. } => {
                    Outcome::Value(Bytes::copy_from_slice(value.as_ref()))
                }
                Op::Delete { .. } | Op::DeleteRange { .. } => Outcome::Deleted,
                Op::Add { .. } | Op::Append { .. } | Op::Touch { .. } => Outcome::Unknown,
                Op::Grant { .. } | Op::End { .. } => continue,
            };

            if !matches!(op, Op::Put { .. } | Op::PutFor { .. } | Op::Append { .. }) {
                access.reads.push(op.span());
            }
            access.writes.push((op.span(), outcome));
        }
        access
    }

    fn of_pinned(step: &PinnedStep, namespace: NamespaceId) -> Self {
        let range = |user: &KeyRange| KeyRange::in_namespace(namespace, &user.start, &user.end);
        let one = |user: &[u8]| KeyRange::of_key(&key::internal(namespace, user));

        let mut access = Self { is_conditional: true, request: step.request, ..Self::default() };
        match &step.change {
            Change::Txn(txn) => {
                access.reads.extend(txn.compares().map(|compare| range(&compare.range)));
                for op in
                    txn.blocks.iter().flat_map(|block| block.success.iter().chain(&block.failure))
                {
                    match op {
                        pinned::Op::Range(asked) => access.reads.push(range(&asked.range)),
                        pinned::Op::Put(put) => {
                            access.writes.push((
                                one(&put.key),
                                put.value.clone().map_or(Outcome::Unknown, Outcome::Value),
                            ));
                        }
                        pinned::Op::Delete(delete) => {
                            access.writes.push((range(&delete.range), Outcome::Deleted))
                        }
                        pinned::Op::Block(_) => {}
                    }
                }
            }
            Change::Import(Import::Copy { range: copied, .. }) => {
                access.writes.push((range(copied), Outcome::Unknown))
            }
            Change::Import(Import::Follow { changes }) => {
                access.writes.extend(changes.iter().map(|pair| (one(&pair.key), Outcome::Unknown)));
            }
            _ => {}
        }

        // Even a put reads its key here, for the creation revision.
        access.reads.extend(access.writes.iter().map(|(keys, _)| keys.clone()));
        access
    }
}
