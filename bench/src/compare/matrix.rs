//! The cells (benchmark configurations) that a run measures. By default these are the cells that
//! the performance targets need, plus some that help to explain the results. With command-line
//! options, they are every combination of the given values.

use std::collections::BTreeSet;

use super::cell::{Cell, Way};
use crate::keys::Distribution;
use crate::operation::Operation;
use crate::workload;

/// The default number of connections for plain gRPC and etcd.
pub const CONNECTIONS: usize = 12;
/// The default number of library clients. An application creates one and shares it.
const LIBRARY_CLIENTS: usize = 1;

/// The values to try for each parameter. Every combination is measured.
#[derive(Clone, Debug)]
pub struct Choices {
    /// The access paths, such as plain gRPC or the client library.
    pub ways: Vec<Way>,
    /// The operations.
    pub operations: Vec<Operation>,
    /// The key distributions. A mixed workload always uses the Zipfian one.
    pub distributions: Vec<Distribution>,
    /// The numbers of concurrent callers.
    pub clients: Vec<usize>,
    /// The number of connections for plain gRPC and etcd.
    pub connections: usize,
    /// The number of library clients.
    pub library_clients: usize,
    /// The numbers of Kontiki user partitions.
    pub partitions: Vec<u32>,
    /// The value sizes.
    pub value_bytes: Vec<usize>,
    /// The open-loop rates in requests per second, or empty for a closed loop.
    pub rates: Vec<u32>,
}

impl Default for Choices {
    fn default() -> Self {
        Self {
            ways: vec![
                Way::Grpc,
                Way::Client,
                Way::Embedded,
                Way::Etcd,
                Way::Baseline,
                Way::Zookeeper,
            ],
            operations: vec![Operation::Put],
            distributions: vec![Distribution::Uniform],
            clients: vec![64],
            connections: CONNECTIONS,
            library_clients: LIBRARY_CLIENTS,
            partitions: vec![1],
            value_bytes: vec![workload::VALUE_BYTES],
            rates: Vec::new(),
        }
    }
}

impl Choices {
    /// Returns every meaningful combination, without duplicates.
    pub fn cells(&self) -> Vec<Cell> {
        let any = Cell {
            way: Way::Grpc,
            operation: Operation::Put,
            distribution: Distribution::Uniform,
            clients: 1,
            connections: 1,
            partitions: 1,
            value_bytes: 0,
            rate: None,
            is_sustained: false,
        };

        let cells = vary(vec![any], &self.ways, |cell, way| cell.way = way);
        let cells = vary(cells, &self.operations, |cell, operation| cell.operation = operation);
        let cells =
            vary(cells, &self.distributions, |cell, distribution| cell.distribution = distribution);
        let cells = vary(cells, &self.clients, |cell, clients| cell.clients = clients);
        let cells = vary(cells, &self.partitions, |cell, partitions| cell.partitions = partitions);
        let cells = vary(cells, &self.value_bytes, |cell, bytes| cell.value_bytes = bytes);

        let rates: Vec<Option<u32>> = self.rates.iter().copied().map(Some).collect();
        let rates = if rates.is_empty() { vec![None] } else { rates };
        let mut cells: Vec<Cell> = vary(cells, &rates, |cell, rate| cell.rate = rate)
            .into_iter()
            .map(|cell| self.sensible(cell))
            .collect();
        let mut seen = BTreeSet::new();
        cells.retain(|cell| cell.way != Way::Zookeeper || cell.operation == Operation::Put);
        cells.retain(|cell| seen.insert(*cell));
        cells
    }

    fn sensible(&self, cell: Cell) -> Cell {
        let (connections, partitions) = match cell.way {
            Way::Grpc => (self.connections, cell.partitions),
            Way::Client | Way::Baseline => (self.library_clients, cell.partitions),
            // The embedded cluster has one user partition, and the other systems have no
            // partitions.
            Way::Embedded => (1, 1),
            Way::Etcd | Way::Zookeeper | Way::Floor => (self.connections, 1),
        };
        let distribution =
            if cell.operation.is_mix() { Distribution::Zipfian } else { cell.distribution };
        Cell { connections, partitions, distribution, ..cell }
    }
}

/// Returns one copy of each configuration for each of `values`. `set` stores the value in the copy.
fn vary<T: Copy>(cells: Vec<Cell>, values: &[T], set: impl Fn(&mut Cell, T)) -> Vec<Cell> {
    let mut varied = Vec::with_capacity(cells.len() * values.len());
    for (cell, value) in cells.iter().flat_map(|cell| values.iter().map(move |value| (cell, value)))
    {
        let mut cell = *cell;
        set(&mut cell, *value);
        varied.push(cell);
    }
    varied
}

fn of(ways: &[Way], operation: Operation, clients: &[usize], partitions: &[u32]) -> Vec<Cell> {
    let choices = Choices {
        ways: ways.to_vec(),
        operations: vec![operation],
        clients: clients.to_vec(),
        partitions: partitions.to_vec(),
        ..Choices::default()
    };
    choices.cells()
}

/// Returns the configurations of the manual's main tables. They are measured in every round.
pub fn of_manual() -> Vec<Cell> {
    let main = [Way::Grpc, Way::Client, Way::Etcd];
    [
        of(&main, Operation::Put, &[1, 64, 1024], &[1]),
        of(&main, Operation::Get, &[64], &[1]),
        of(&main, Operation::Scan, &[16], &[1]),
        of(&[Way::Embedded], Operation::Put, &[64], &[1]),
        of(&[Way::Embedded], Operation::Get, &[64], &[1]),
        of(&[Way::Zookeeper], Operation::Put, &[1, 64], &[1]),
        of(&[Way::Client, Way::Baseline], Operation::Put, &[64], &[8, 64]),
        of(&[Way::Client], Operation::Put, &[1024], &[8]),
        of(&main, Operation::Service, &[64], &[8])
            .into_iter()
            .map(|cell| Cell { value_bytes: 1024, ..cell })
            .collect(),
    ]
    .concat()
}

/// Returns the configurations of a first look, which needs no other store.
pub fn quick() -> Vec<Cell> {
    let ways = [Way::Grpc, Way::Client, Way::Embedded];
    [of(&ways, Operation::Put, &[1, 64], &[1]), of(&ways, Operation::Get, &[1, 64], &[1])].concat()
}

/// Returns the configurations that the performance targets need. They are measured in every round.
pub fn of_targets() -> Vec<Cell> {
    [
        of_manual(),
        of(&[Way::Grpc, Way::Etcd], Operation::Put, &[16, 256], &[1]),
        of(&[Way::Floor], Operation::Put, &[1, 16, 64, 256], &[1]),
        of(&[Way::Client], Operation::Put, &[256], &[1]),
        of(&[Way::Embedded], Operation::Put, &[1, 256], &[1]),
        of(&[Way::Grpc, Way::Client, Way::Etcd], Operation::Get, &[256], &[1]),
        of(&[Way::Floor], Operation::Get, &[64, 256], &[1]),
        of(&[Way::Grpc, Way::Etcd, Way::Floor], Operation::Service, &[64], &[1]),
        of(&[Way::Client], Operation::Get, &[64], &[8, 64]),
        of(&[Way::Client], Operation::Scan, &[16], &[8, 64]),
    ]
    .concat()
}

/// Returns puts that are large enough, and last long enough, to cause compactions. They are
/// measured in the first round only.
pub fn sustained() -> Vec<Cell> {
    let puts = of(&[Way::Grpc, Way::Etcd], Operation::Put, &[64], &[1]);
    puts.into_iter().map(|cell| Cell { value_bytes: 2000, is_sustained: true, ..cell }).collect()
}

/// Returns the configurations that are measured when syncs are delayed.
pub fn of_slow_disk() -> Vec<Cell> {
    Choices {
        ways: vec![Way::Grpc, Way::Client, Way::Etcd, Way::Floor],
        clients: vec![1, 8, 64],
        ..Choices::default()
    }
    .cells()
}

/// Returns the configurations that only help to explain the results. They are measured in the first
/// round only.
pub fn once() -> Vec<Cell> {
    let both = vec![Way::Client, Way::Etcd];
    let ycsb = [
        Operation::YcsbA,
        Operation::YcsbB,
        Operation::YcsbC,
        Operation::YcsbD,
        Operation::YcsbE,
        Operation::YcsbF,
    ];
    [
        Choices { ways: both.clone(), operations: ycsb.to_vec(), ..Choices::default() },
        Choices { ways: both.clone(), rates: vec![2000], ..Choices::default() },
        Choices { ways: both, value_bytes: vec![16, 4096, 65536], ..Choices::default() },
    ]
    .iter()
    .flat_map(Choices::cells)
    .chain(sustained())
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combinations_that_differ_in_nothing_are_measured_once() {
        let choices = Choices {
            operations: vec![Operation::YcsbA],
            distributions: vec![Distribution::Uniform, Distribution::Zipfian],
            partitions: vec![1, 8],
            ..Choices::default()
        };
        let cells = choices.cells();
        let count = |way| cells.iter().filter(|cell| cell.way == way).count();
        assert_eq!(
            [count(Way::Grpc), count(Way::Client), count(Way::Embedded), count(Way::Etcd)],
            [2, 2, 1, 1]
        );
        assert!(cells.iter().all(|cell| cell.distribution == Distribution::Zipfian));
    }

    #[test]
    fn whatever_is_held_against_etcd_is_asked_of_etcd() {
        let cells = of_targets();
        let once = once();
        for cell in cells.iter().chain(&once).filter(|cell| cell.way != Way::Etcd) {
            let asked = cells
                .iter()
                .chain(&once)
                .any(|other| other.way == Way::Etcd && cell.is_beside(other));
            assert!(asked, "{cell:?}");
        }
        assert!(!once.iter().any(|cell| cells.contains(cell)));
    }
}
