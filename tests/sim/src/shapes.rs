//! Lists the replicas in a node's storage engine, running or not, with their key ranges and applied
//! indexes.

use kontiki_storage::engine::{Engine as _, MemoryEngine};
use kontiki_storage::machine::Machine;
use kontiki_storage::schema::Key;
use kontiki_types::{Descriptor, Fault, PartitionMap};

/// One replica in an engine.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The partition descriptor that the replica applied last, or was created with.
    pub descriptor: Descriptor,
    /// The last applied index, or `None` if the replica has no state.
    pub applied: Option<u64>,
    /// Whether the replica is frozen (sealed) for a merge into its left neighbour.
    pub is_sealed: bool,
}

/// All replicas of an engine, by id.
pub(crate) fn of(engine: &MemoryEngine) -> Result<Vec<Shape>, Fault> {
    let view = engine.view();
    let mut shapes = Vec::new();
    for partition in Machine::list(engine)? {
        let Some(export) = Machine::export(view.clone(), partition)? else { continue };
        let header = export.header();
        shapes.push(Shape {
            descriptor: header.descriptor.clone(),
            applied: header.position.as_ref().map(|_| header.applied_index),
            is_sealed: view.get(&Key::<&[u8]>::Seal { partition }.encode())?.is_some(),
        });
    }
    Ok(shapes)
}

/// Returns whether these descriptors cover every key exactly once.
pub(crate) fn tile(descriptors: impl IntoIterator<Item = Descriptor>) -> bool {
    PartitionMap::new(descriptors.into_iter().collect(), Vec::new()).tiles()
}
