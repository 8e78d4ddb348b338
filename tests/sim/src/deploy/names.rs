//! The platform's name service. Addresses are names for machines, so a run can use many addresses
//! on a few machines.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{BoxFuture, pending, ready};
use kontiki_client::Dial;
use kontiki_client::dial::Io;
use kontiki_testing::SimulatedDial;
use kontiki_testing::machines::PORT;
use parking_lot::Mutex;

/// The name that leads to each of the service's instances in turn.
pub(super) const SERVICE: &str = "service:7601";

pub(super) fn machine_name(machine: usize) -> String {
    format!("machine-{machine}")
}

/// Connects to the machine that has an address. Clones share their names.
#[derive(Clone)]
pub(super) struct Names {
    drops_packets: bool,
    table: Arc<Mutex<Table>>,
}

#[derive(Default)]
struct Table {
    machines: BTreeMap<String, usize>,
    behind_service: Vec<usize>,
    service_dials: usize,
}

impl Names {
    pub(super) fn new(drops_packets: bool) -> Self {
        Self { drops_packets, table: Arc::default() }
    }

    /// Replaces the machine of each address, and the machines behind [`SERVICE`].
    pub(super) fn publish(&self, machines: BTreeMap<String, usize>, behind_service: Vec<usize>) {
        let mut table = self.table.lock();
        table.machines = machines;
        table.behind_service = behind_service;
    }

    fn resolve(&self, addr: &str) -> Option<usize> {
        let mut table = self.table.lock();
        if addr != SERVICE {
            return table.machines.get(addr).copied();
        }
        table.service_dials += 1;
        Some(table.behind_service[table.service_dials.checked_rem(table.behind_service.len())?])
    }
}

impl Dial for Names {
    fn process_label(&self) -> String {
        "simulated".to_owned()
    }

    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        match self.resolve(&addr) {
            Some(machine) => SimulatedDial.dial(format!("{}:{PORT}", machine_name(machine))),
            None if self.drops_packets => pending().boxed(),
            None => ready(Err(io::ErrorKind::ConnectionRefused.into())).boxed(),
        }
    }
}
