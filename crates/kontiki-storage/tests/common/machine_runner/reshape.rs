//! Splits and merges in scripts. All replicas share one engine, as those of one node do.
//!
//! ```text
//!   split at=m child=3 [left] [bounds=1] [conf=1]     `left`: the child gets the left half
//!   seal into=2 [bounds=N]                            at the present epoch of p2, or at these
//!                                                     bounds
//!   unseal [index=N]      absorb                      by the last seal that was made
//!   in 3                                              the following commands go to p3
//!   snapshot end=z bounds=3 k=v...                    installs the snapshot of a leader with this
//!                                                     range and these keys
//! ```

use std::sync::Arc;

use bytes::Bytes;
use goldenscript::{Argument, Command as Line};
use kontiki_storage::engine::{Engine, MemoryEngine};
use kontiki_storage::machine::{Entry, Import, Machine};
use kontiki_types::command::Route;
use kontiki_types::reshape::{Reshape, Seal, Split};
use kontiki_types::{
    Command, Descriptor, Epoch, NodeId, Op, PartitionId, ReplicaId, Write, encoding,
};

use super::{MachineRunner, Output, Queued, bytes, internal, show_effects};

impl MachineRunner {
    pub(super) fn reshape(&mut self, line: &Line) -> Output {
        let mut args = line.consume_args();
        let own = self.machine()?.descriptor().epoch;
        let mut number = |name| args.take_key(name).map(str::parse::<u64>).transpose();
        let bounds = number("bounds")?;
        let conf = number("conf")?;
        let index = number("index")?;
        let other = number("child")?.or(number("into")?);
        let or = |epoch: Epoch| Epoch {
            bounds: bounds.unwrap_or(epoch.bounds),
            conf: conf.unwrap_or(epoch.conf),
        };
        let reshape = match (line.name.as_str(), other.map(PartitionId), self.seal) {
            ("split", Some(child), _) => {
                let at = internal(args.take_key("at").ok_or("at=KEY")?);
                let split = Split {
                    epoch: or(own),
                    at,
                    child_is_left: args.next_pos() == Some("left"),
                    child,
                    first: NodeId(1),
                };
                Reshape::Split { split, position: "T1-0".into(), membership: "born".into() }
            }
            ("seal", Some(partition), _) => {
                let left =
                    Machine::open(self.fixture.engine(), partition)?.ok_or("no such partition")?;
                Reshape::Seal {
                    epoch: own,
                    into: Route { partition, epoch: or(left.descriptor().epoch) },
                }
            }
            ("unseal", _, Some((_, seal))) => {
                Reshape::Unseal { seal: Seal { index: index.unwrap_or(seal.index), ..seal } }
            }
            ("absorb", _, Some((right, seal))) => Reshape::Absorb { right, seal },
            _ => return Err("name the other partition, or seal it first".into()),
        };

        args.reject_next()?;
        self.push(Queued::Command(Command::Reshape(Box::new(reshape))))
    }

    /// Switches to another partition. The current state machine keeps running, as an absorbed
    /// replica does until its node stops it.
    pub(super) fn turn_to(&mut self, partition: PartitionId) -> Output {
        self.parked.extend(
            self.machine.take().map(|machine| (self.partition, (machine, self.next_index))),
        );
        let (machine, next_index) = match self.parked.remove(&partition) {
            Some(parked) => parked,
            None => {
                let machine =
                    Machine::open(self.fixture.engine(), partition)?.ok_or("no such partition")?;
                let next_index = machine.applied_index() + 1;
                (machine, next_index)
            }
        };
        self.partition = partition;
        self.machine = Some(machine);
        self.next_index = next_index;
        Ok(String::new())
    }

    pub(super) fn snapshot(&mut self, line: &Line) -> Output {
        let mut descriptor = Descriptor::clone(&*self.machine()?.descriptor());
        let mut ops = Vec::new();
        for argument in &line.args {
            let Argument::KeyValue(name, value) = argument else { return Err("name=value".into()) };
            match name.as_str() {
                "end" => descriptor.range.end = internal(value),
                "bounds" => descriptor.epoch.bounds = value.parse()?,
                key => ops.push(Op::Put { key: internal(key), value: Bytes::from(bytes(value)) }),
            }
        }

        let write = Write { epoch: descriptor.epoch, request: None, conditions: vec![], ops };
        let command =
            encoding::encode(&Command::Writes { stamp_ms: self.wall_ms, writes: vec![write] });
        let engine: Arc<dyn Engine> = MemoryEngine::new();
        let index = self.next_index + 10;
        let mut leader = Machine::create(engine.clone(), descriptor, ReplicaId(2))?;
        leader.apply(&[Entry {
            index,
            position: b"T2",
            membership: None,
            command: Some(&command),
        }])?;

        let export =
            Machine::export(engine.view(), self.partition)?.ok_or("the leader has a state")?;
        let mut import = Import::begin(&*self.fixture.engine(), export.header().clone())?;
        while let Some(from) = import.next() {
            import.add(&export.chunk(from, 1000)?.ok_or("a chunk")?)?;
        }

        let effects = self.machine.as_mut().ok_or("create a replica first")?.install(import)?;
        self.next_index = index + 1;
        Ok(show_effects(&effects))
    }
}
