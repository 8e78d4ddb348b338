//! The callers' operations: one kind of call, a service's mix, or one of YCSB's mixes (Cooper et
//! al., "Benchmarking Cloud Serving Systems with YCSB", 2010).

use clap::ValueEnum;
use serde::Serialize;

/// What a caller does over and over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// Sets a key
    Put,
    /// Reads a key, linearizable
    Get,
    /// Reads 100 rows in key order, linearizable
    Scan,
    /// Half reads, half updates
    YcsbA,
    /// 95 % reads, 5 % updates
    YcsbB,
    /// Reads only
    YcsbC,
    /// 95 % reads of what was written last, 5 % inserts
    YcsbD,
    /// 95 % scans of 1 to 100 rows, 5 % inserts
    YcsbE,
    /// Half reads, half reads followed by an update of the same key
    YcsbF,
    /// A service's mix: 70 % reads, 25 % updates, 5 % scans of 20 rows
    Service,
}

/// One call, or two that belong together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Read a key.
    Read,
    /// Read one of the keys that were inserted last.
    ReadLatest,
    /// Set a key that exists.
    Update,
    /// Set a new key.
    Insert,
    /// Read 100 rows.
    Scan,
    /// Read 20 rows.
    ScanFew,
    /// Read 1 to 100 rows.
    ScanSome,
    /// Read a key, then set it.
    ReadModifyWrite,
}

impl Operation {
    /// Returns the operation's label in tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Scan => "scan of 100",
            Self::YcsbA => "YCSB A",
            Self::YcsbB => "YCSB B",
            Self::YcsbC => "YCSB C",
            Self::YcsbD => "YCSB D",
            Self::YcsbE => "YCSB E",
            Self::YcsbF => "YCSB F",
            Self::Service => "service mix",
        }
    }

    /// Returns whether this is a YCSB workload or the service mix. These always choose keys from a
    /// Zipfian distribution.
    pub fn is_mix(self) -> bool {
        !matches!(self, Self::Put | Self::Get | Self::Scan)
    }

    /// Returns the step to run, given a random number `drawn` from 0 to 99.
    pub fn step(self, drawn: u32) -> Step {
        let (rare, often, percent_rare) = match self {
            Self::Put => (Step::Update, Step::Update, 0),
            Self::Get | Self::YcsbC => (Step::Read, Step::Read, 0),
            Self::Scan => (Step::Scan, Step::Scan, 0),
            Self::YcsbA => (Step::Update, Step::Read, 50),
            Self::YcsbB => (Step::Update, Step::Read, 5),
            Self::YcsbD => (Step::Insert, Step::ReadLatest, 5),
            Self::YcsbE => (Step::Insert, Step::ScanSome, 5),
            Self::YcsbF => (Step::ReadModifyWrite, Step::Read, 50),
            Self::Service if drawn >= 95 => return Step::ScanFew,
            Self::Service => (Step::Update, Step::Read, 25),
        };
        if drawn < percent_rare { rare } else { often }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mix_has_its_shares() {
        let count = |operation: Operation, step| {
            (0..100).filter(|drawn| operation.step(*drawn) == step).count()
        };
        assert_eq!(
            (count(Operation::YcsbA, Step::Update), count(Operation::YcsbA, Step::Read)),
            (50, 50)
        );
        assert_eq!(
            (count(Operation::YcsbB, Step::Update), count(Operation::YcsbB, Step::Read)),
            (5, 95)
        );
        assert_eq!(count(Operation::YcsbC, Step::Read), 100);
        assert_eq!(
            (count(Operation::YcsbD, Step::Insert), count(Operation::YcsbD, Step::ReadLatest)),
            (5, 95)
        );
        assert_eq!(
            (count(Operation::YcsbE, Step::Insert), count(Operation::YcsbE, Step::ScanSome)),
            (5, 95)
        );
        assert_eq!(
            (count(Operation::YcsbF, Step::ReadModifyWrite), count(Operation::YcsbF, Step::Read)),
            (50, 50)
        );
        assert_eq!(
            [Step::Read, Step::Update, Step::ScanFew].map(|step| count(Operation::Service, step)),
            [70, 25, 5]
        );
        assert_eq!(count(Operation::Put, Step::Update), 100);
    }
}
