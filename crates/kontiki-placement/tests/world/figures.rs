//! The measurements that leaders report in a script, and the commands that set them. `scripts.rs`
//! lists the commands.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

use goldenscript::Command;
use kontiki_placement::{Step, View};
use kontiki_types::partitioning::{Figures, Hot, SplitLimit};
use kontiki_types::{Bytes, PartitionId};

const MIB: u64 = 1024 * 1024;
/// The number of digits in a key's prefix, which is the original id of its partition in the script.
const PREFIX_BYTES: usize = 4;

type Outcome<T> = Result<T, Box<dyn Error>>;

#[derive(Default)]
pub(crate) struct Reports {
    figures: BTreeMap<PartitionId, Figures>,
    silent: BTreeSet<PartitionId>,
}

/// Returns a key as the script wrote it.
pub(crate) fn name(key: &[u8]) -> String {
    String::from_utf8_lossy(&key[PREFIX_BYTES..]).into_owned()
}

fn start(view: &View, partition: PartitionId) -> Outcome<Bytes> {
    Ok(view.map.get(partition).ok_or("no such partition")?.range.start.clone())
}

fn limit(typed: &str, unit: u64) -> Outcome<SplitLimit> {
    Ok(if typed == "off" { SplitLimit::Off } else { SplitLimit::At(typed.parse::<u64>()? * unit) })
}

impl Reports {
    pub(crate) fn heard(&self) -> BTreeMap<PartitionId, Figures> {
        self.figures
            .clone()
            .into_iter()
            .filter(|(partition, _)| !self.silent.contains(partition))
            .collect()
    }

    pub(crate) fn run(&mut self, command: &Command, view: &mut View) -> Outcome<()> {
        let mut args = command.consume_args();
        let mut numbers = Vec::new();
        while let Some(number) = args.next_pos() {
            numbers.push(number.parse::<u64>()?);
        }

        let partitions = numbers.iter().copied().map(PartitionId);
        match command.name.as_str() {
            "silent" => self.silent = partitions.collect(),
            "unsettled" => view.unsettled = partitions.collect(),
            "cut" => {
                view.cuts =
                    partitions.map(|partition| start(view, partition)).collect::<Outcome<_>>()?
            }
            "tremble" => self.tremble(*numbers.first().ok_or("to how many percent?")?),
            "settings" => {
                while let Some((name, value)) = args.next_key() {
                    match name {
                        "size" => view.settings.split_size = limit(value, MIB)?,
                        "load" => view.settings.split_load = limit(value, 1)?,
                        "merge" => view.settings.merge = value == "on",
                        other => return Err(format!("unknown setting {other}").into()),
                    }
                }
            }
            what @ ("size" | "load" | "peak") => {
                while let Some((id, value)) = args.next_key() {
                    self.set(view, what, PartitionId(id.parse()?), value)?;
                }
            }
            other => return Err(format!("unknown command {other}").into()),
        }

        args.reject_next()
    }

    fn set(&mut self, view: &View, what: &str, partition: PartitionId, value: &str) -> Outcome<()> {
        let figures = self.figures.entry(partition).or_default();
        let start = start(view, partition)?;
        let (value, detail) = value.split_once('/').unwrap_or((value, ""));
        let (figure, key) =
            value.split_once('@').map_or((value, None), |(figure, key)| (figure, Some(key)));
        let key = key.map(|key| Bytes::from([&start[..PREFIX_BYTES], key.as_bytes()].concat()));
        match what {
            "size" => {
                figures.size_bytes = figure.parse::<u64>()? * MIB;
                figures.size_cut = key;
                figures.writes_at_end = detail == "end";
            }
            "peak" => figures.peak_load_us = figure.parse::<u64>().ok().map(|ms| ms * 1000),
            _ => {
                figures.load_us = figure.parse::<u64>()? * 1000;
                figures.hot = key.map(|at| match detail.parse::<u64>() {
                    Ok(left_ms) => Hot::Cut { at, left_load_us: left_ms * 1000 },
                    Err(_) => Hot::Key(at),
                });
            }
        }
        Ok(())
    }

    fn tremble(&mut self, percent: u64) {
        for figures in self.figures.values_mut() {
            figures.size_bytes = figures.size_bytes * percent / 100;
            figures.load_us = figures.load_us * percent / 100;
            if let Some(Hot::Cut { left_load_us, .. }) = &mut figures.hot {
                *left_load_us = *left_load_us * percent / 100;
            }
        }
    }

    /// Updates the measurements after a step. A split or merged partition reports no split keys and
    /// no peak load, and a new leader reports no peak load.
    pub(crate) fn follow(
        &mut self,
        step: &Step,
        child: PartitionId,
        has_new_leader: impl Fn(PartitionId) -> bool,
    ) {
        let fresh = |size_bytes, load_us| {
            let mut figures = Figures::default();
            figures.size_bytes = size_bytes;
            figures.load_us = load_us;
            figures
        };

        match step {
            Step::Split { partition, child_is_left, .. } => {
                let whole = self.figures.remove(partition).unwrap_or_default();
                let left_us = if let Some(Hot::Cut { left_load_us, .. }) = whole.hot {
                    left_load_us
                } else {
                    whole.load_us / 2
                };
                let (left, right) =
                    if *child_is_left { (child, *partition) } else { (*partition, child) };
                self.figures.insert(left, fresh(whole.size_bytes / 2, left_us));
                self.figures.insert(right, fresh(whole.size_bytes / 2, whole.load_us - left_us));
            }
            Step::Merge { left, right } => {
                let [one, other] = [left, right]
                    .map(|route| self.figures.remove(&route.partition).unwrap_or_default());
                self.figures.insert(
                    left.partition,
                    fresh(one.size_bytes + other.size_bytes, one.load_us + other.load_us),
                );
            }
            _ => self
                .figures
                .iter_mut()
                .filter(|(id, _)| has_new_leader(**id))
                .for_each(|(_, figures)| figures.peak_load_us = None),
        }
    }
}
