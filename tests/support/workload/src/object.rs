//! The objects of a history, for the final reads of a run. These reads expose any acknowledged
//! write that was lost.

use std::collections::BTreeSet;

use kontiki_checker::history::{Call, Operation};
use kontiki_types::ReadLevel;

use crate::{Caller, counter, register, set};

/// The kind of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A single value that is read and overwritten.
    Register,
    /// A number that is incremented.
    Counter,
    /// A grow-only set of elements.
    Set,
}

impl Kind {
    /// Returns the kind of object that a call operates on, or `None` for calls on many objects.
    fn of(call: &Call) -> Option<Self> {
        match call {
            Call::Get
            | Call::Put { .. }
            | Call::Delete
            | Call::Cas { .. }
            | Call::CasVersion { .. } => Some(Self::Register),
            Call::Increment | Call::Count => Some(Self::Counter),
            Call::Add { .. } | Call::Members => Some(Self::Set),
            Call::Append { .. } | Call::Lists | Call::Snapshot => None,
        }
    }
}

/// All objects of a history, by key.
pub fn all(operations: &[Operation]) -> Vec<(String, Kind)> {
    let objects = operations
        .iter()
        .filter_map(|operation| Some((operation.key.clone(), Kind::of(&operation.call)?)));
    objects.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Reads an object. Returns `false` on an error.
pub async fn read(caller: &impl Caller, key: &str, kind: Kind) -> bool {
    match kind {
        Kind::Register => register::get(caller, key, ReadLevel::Linearizable, None).await.is_ok(),
        Kind::Counter => counter::count(caller, key).await,
        Kind::Set => set::members(caller, key).await,
    }
}
