//! Creates a replica for data records whose own replica is lost, so that they can be read.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::{Descriptor, Fault, ReplicaId, Version};

use super::Machine;
use crate::engine::{Batch, Engine};

impl Machine {
    /// Creates a replica that serves the records in the descriptor's range up to the version
    /// `clock`. It has no sessions, locks or leases, and must never join a group.
    pub(crate) fn adopt(
        engine: Arc<dyn Engine>,
        descriptor: Descriptor,
        clock: Version,
        position: Bytes,
    ) -> Result<(), Fault> {
        let mut machine = Self::create(engine, descriptor, ReplicaId(1))?;
        machine.state.clock = machine.state.clock.max(clock);
        machine.state.position = Some(position);

        let mut batch = Batch::new();
        machine.state.put_applied(&mut batch);
        // Without a lease clock, readers would not look for the TTLs and leases of rows.
        machine.state.expiry.lock().advance_lease_clock(0, 0, &mut batch);
        machine.engine.write(&batch)
    }
}
