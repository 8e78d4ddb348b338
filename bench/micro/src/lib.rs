//! Reads and writes the file of recorded operation costs, and compares new counts with it.
//!
//! ```text
//!   figures.txt ── Figures::parse ──┐
//!                                   ├── Comparison: a table, and the paths that cost too much
//!   a new count ── Figures ─────────┘
//! ```
//!
//! The program in `main.rs` produces the figures. This library contains only text handling and
//! arithmetic, so that its tests do not link a database.

use std::fmt::{self, Write as _};

/// A cost that exceeds the recorded one by more than this percentage is a regression.
pub const WORSE_PERCENT: f64 = 3.0;

/// The noise floor per operation for each number of a [`Cost`]. Work that happens once in a few
/// hundred operations may or may not fall within the measured operations.
const CHANCE: [f64; 4] = [0.0, 0.02, 1.0, 0.2];

/// What one operation costs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Cost {
    /// The instructions of all threads of the process, excluding the kernel.
    pub instructions: f64,
    /// The allocations of Rust code, including reallocations.
    pub allocations: f64,
    /// The bytes that these allocations requested.
    pub bytes: f64,
    /// The atomic read-modify-write operations, which limit a path on many cores. `None` if a file
    /// of figures lacks them.
    pub atomics: Option<f64>,
}

impl Cost {
    /// The name of each number, and the decimals with which it is printed.
    const COLUMNS: [(&str, usize); 4] =
        [("instructions", 0), ("allocations", 2), ("bytes allocated", 0), ("atomic operations", 1)];

    fn numbers(self) -> impl Iterator<Item = f64> {
        [self.instructions, self.allocations, self.bytes].into_iter().chain(self.atomics)
    }
}

/// The cost of every hot path, and the environment in which it was counted.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Figures {
    /// The name and version of everything other than our code that affects the counts, such as the
    /// compiler, C library and CPU.
    pub counted_with: Vec<(String, String)>,
    /// The name and cost of each hot path, in the order in which they were measured.
    pub paths: Vec<(String, Cost)>,
}

const HEAD: &str = "\
# What one operation of each hot path costs, counted. `make bench ARGS='micro guard'` compares with this file; `make bench ARGS='micro guard --record'` rewrites it.
# `micro list` describes the paths, and the section bench-guard of CONTRIBUTING.md the method.
";
/// The first word of the header line of the table of hot paths.
const PATH: &str = "path";

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HEAD)?;
        for (name, version) in &self.counted_with {
            writeln!(f, "{name:<12}{version}")?;
        }
        writeln!(
            f,
            "\n{PATH:<22}{:>14}{:>13}{:>11}{:>11}",
            "instructions", "allocations", "bytes", "atomics"
        )?;
        for (path, Cost { instructions, allocations, bytes, atomics }) in &self.paths {
            let atomics = atomics.map_or_else(String::new, |atomics| format!("{atomics:>11.1}"));
            writeln!(f, "{path:<22}{instructions:>14.0}{allocations:>13.2}{bytes:>11.0}{atomics}")?;
        }
        Ok(())
    }
}

impl Figures {
    /// Parses the output of `Display`. An error names the invalid line.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut figures = Self::default();
        let mut in_paths = false;
        for (line, number) in text.lines().zip(1..) {
            if line.starts_with('#') || line.trim().is_empty() {
                continue;
            }
            let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
            if !in_paths {
                in_paths = name == PATH;
                if !in_paths {
                    figures.counted_with.push((name.to_owned(), rest.trim().to_owned()));
                }
                continue;
            }
            let numbers: Result<Vec<f64>, _> = rest.split_whitespace().map(str::parse).collect();
            let numbers = numbers.ok().filter(|numbers| numbers.len() <= Cost::COLUMNS.len());
            let Some([instructions, allocations, bytes, atomics @ ..]) = numbers.as_deref() else {
                return Err(format!(
                    "line {number} is `{line}`; it should be a path and three or four numbers"
                ));
            };
            let cost = Cost {
                instructions: *instructions,
                allocations: *allocations,
                bytes: *bytes,
                atomics: atomics.first().copied(),
            };
            figures.paths.push((name.to_owned(), cost));
        }
        Ok(figures)
    }

    fn get(&self, path: &str) -> Option<Cost> {
        self.paths.iter().find(|(name, _)| name == path).map(|(_, cost)| *cost)
    }
}

/// A comparison of current costs with recorded ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// One line for each hot path, with its cost and the change from the recorded cost.
    pub table: String,
    /// One sentence for each hot path that has regressed or has no recorded cost. Empty if the
    /// check passes.
    pub worse: Vec<String>,
    /// The hot paths that improved by more than the regression threshold, or lack a recorded
    /// number. Their new costs should be recorded, or the gain may be lost unnoticed.
    pub better: Vec<String>,
    /// The differences from the recorded environment, which may explain a change.
    pub counted_otherwise: Vec<String>,
}

/// Compares the cost of each hot path in `now` with its recorded cost.
pub fn compare(recorded: &Figures, now: &Figures) -> Comparison {
    let mut comparison = Comparison::default();
    for (name, version) in &now.counted_with {
        let before = recorded
            .counted_with
            .iter()
            .find(|(known, _)| known == name)
            .map_or("nothing", |(_, version)| version);
        if before != version {
            comparison
                .counted_otherwise
                .push(format!("{name} is {version}; the figures were recorded with {before}"));
        }
    }

    let _ = writeln!(
        comparison.table,
        "{PATH:<22}{:>20}{:>20}{:>20}{:>20}",
        "instructions", "allocations", "bytes", "atomics"
    );
    for (path, cost) in &now.paths {
        let Some(before) = recorded.get(path) else {
            comparison.worse.push(format!("{path} has no recorded figure"));
            continue;
        };

        let _ = write!(comparison.table, "{path:<22}");
        let mut improved = false;
        let mut recorded_numbers = before.numbers();
        for (((name, decimals), now), chance) in
            Cost::COLUMNS.into_iter().zip(cost.numbers()).zip(CHANCE)
        {
            let Some(before) = recorded_numbers.next() else {
                let _ = write!(comparison.table, "{now:>13.decimals$}    new");
                improved = true;
                continue;
            };

            let percent = change_percent(before, now);
            let _ = write!(comparison.table, "{now:>13.decimals$}{percent:>+6.1}%");
            if percent > WORSE_PERCENT && now - before > chance {
                comparison.worse.push(format!(
                    "{path}: {now:.decimals$} {name} per operation, recorded are \
                     {before:.decimals$} ({percent:+.0} %)"
                ));
            }
            improved |= percent < -WORSE_PERCENT && before - now > chance;
        }

        comparison.table.push('\n');
        if improved {
            comparison.better.push(path.clone());
        }
    }

    comparison
}

/// Returns the change in percent. A change from zero counts as 100%.
fn change_percent(before: f64, now: f64) -> f64 {
    let base = if before > 0.0 { before } else { now };
    if base > 0.0 { (now - before) / base * 100.0 } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures(rustc: &str, paths: &[(&str, [f64; 3])]) -> Figures {
        let cost = |[instructions, allocations, bytes]: [f64; 3]| Cost {
            instructions,
            allocations,
            bytes,
            atomics: None,
        };
        Figures {
            counted_with: vec![("rustc".to_owned(), rustc.to_owned())],
            paths: paths
                .iter()
                .map(|(name, numbers)| ((*name).to_owned(), cost(*numbers)))
                .collect(),
        }
    }

    #[test]
    fn the_file_is_read_back_as_it_was_written() {
        let written = figures(
            "1.95.0 (59807616e 2026-04-14)",
            &[("storage/apply", [123_456.0, 3.25, 17_000.0]), ("client/get", [9.0, 0.0, 0.0])],
        );
        assert_eq!(Figures::parse(&written.to_string()), Ok(written));
        let broken = Figures::parse("path a b c\nstorage/apply 1 many 3\n").expect_err("no number");
        assert_eq!(
            broken,
            "line 2 is `storage/apply 1 many 3`; it should be a path and three or four numbers"
        );
    }

    #[test]
    fn each_number_alone_can_be_too_much() {
        let recorded = figures("1", &[("a", [1000.0, 10.0, 500.0])]);
        let worse = |numbers| compare(&recorded, &figures("1", &[("a", numbers)])).worse;
        assert!(worse([1029.0, 10.2, 514.0]).is_empty());
        assert_eq!(
            worse([1031.0, 10.0, 500.0]),
            ["a: 1031 instructions per operation, recorded are 1000 (+3 %)"]
        );
        assert_eq!(
            worse([1000.0, 12.0, 500.0]),
            ["a: 12.00 allocations per operation, recorded are 10.00 (+20 %)"]
        );
        assert_eq!(
            worse([1000.0, 10.0, 1000.0]),
            ["a: 1000 bytes allocated per operation, recorded are 500 (+100 %)"]
        );
    }

    #[test]
    fn atomic_operations_are_compared_once_they_are_recorded() {
        let parse = |numbers: &str| {
            Figures::parse(&format!("path\na 1000 10 500 {numbers}")).expect("valid")
        };
        assert_eq!(Figures::parse(&parse("30").to_string()), Ok(parse("30")));
        assert_eq!(
            compare(&parse("30"), &parse("32")).worse,
            ["a: 32.0 atomic operations per operation, recorded are 30.0 (+7 %)"]
        );

        let unrecorded = compare(&parse(""), &parse("32"));
        assert!(unrecorded.worse.is_empty() && unrecorded.better == ["a"]);
    }

    #[test]
    fn the_first_allocation_of_a_path_that_had_none_is_too_much() {
        let recorded = figures("1", &[("a", [1000.0, 0.0, 0.0])]);
        assert_eq!(compare(&recorded, &figures("1", &[("a", [1000.0, 0.05, 0.0])])).worse.len(), 1);
        assert!(
            compare(&recorded, &figures("1", &[("a", [1000.0, 0.01, 0.4])])).worse.is_empty(),
            "one in a hundred operations"
        );
        assert!(compare(&recorded, &recorded).worse.is_empty());
    }

    #[test]
    fn what_is_new_what_is_better_and_another_compiler_are_told() {
        let recorded = figures("1", &[("a", [1000.0, 10.0, 500.0])]);
        let now = compare(
            &recorded,
            &figures("2", &[("a", [800.0, 10.0, 500.0]), ("b", [1.0, 1.0, 1.0])]),
        );
        assert_eq!(now.worse, ["b has no recorded figure"]);
        assert_eq!(now.better, ["a"]);
        assert_eq!(now.counted_otherwise, ["rustc is 2; the figures were recorded with 1"]);
    }
}
