//! Reads the CPU time and memory of processes from `/proc/PID`. CPU time is the most stable metric
//! on a shared machine.

use std::iter::Sum;
use std::ops::Add;
use std::time::Duration;

use serde::Serialize;

use crate::Failure;

/// Length of a tick in `/proc/PID/stat`. Linux reports to user space in hundredths of a second on
/// every platform that we build for.
const TICK: Duration = Duration::from_millis(10);

/// The combined resource usage of a set of processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Usage {
    /// User and system CPU time since the processes started.
    pub cpu: Duration,
    /// Resident memory now.
    pub resident_bytes: u64,
}

impl Usage {
    /// Reads the combined usage of these processes.
    pub fn of(pids: &[u32]) -> Result<Self, Failure> {
        pids.iter().map(|pid| of_process(*pid)).sum()
    }

    /// Returns the CPU time used since `before`, with the current memory.
    pub fn since(self, before: Self) -> Self {
        Self { cpu: self.cpu.saturating_sub(before.cpu), resident_bytes: self.resident_bytes }
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            cpu: self.cpu + other.cpu,
            resident_bytes: self.resident_bytes + other.resident_bytes,
        }
    }
}

impl Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Add::add)
    }
}

fn of_process(pid: u32) -> Result<Usage, Failure> {
    let ticks = read(pid, "stat", ticks)?;
    Ok(Usage { cpu: TICK * ticks, resident_bytes: resident_bytes(pid)? })
}

/// Returns the CPU time of a process's threads whose names begin with `name`.
pub(crate) fn threads_ms(pid: u32, name: &str) -> Option<f64> {
    let threads =
        std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten().map(|thread| thread.path());
    let named = threads.filter(|thread| {
        std::fs::read_to_string(thread.join("comm")).is_ok_and(|comm| comm.starts_with(name))
    });
    let ns = named.filter_map(|thread| {
        std::fs::read_to_string(thread.join("schedstat")).ok()?.split(' ').next()?.parse().ok()
    });
    ns.reduce(|all: f64, one| all + one).map(|ns| ns / 1e6)
}

/// Resident memory of a process.
pub fn resident_bytes(pid: u32) -> Result<u64, Failure> {
    Ok(1024 * read(pid, "status", |text| number_after(text, "VmRSS:"))?)
}

/// The most memory that a process has had resident.
pub fn peak_resident_bytes(pid: u32) -> Result<u64, Failure> {
    Ok(1024 * read(pid, "status", |text| number_after(text, "VmHWM:"))?)
}

fn read<T>(pid: u32, file: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<T, Failure> {
    let path = format!("/proc/{pid}/{file}");
    let text = std::fs::read_to_string(&path).map_err(Failure::doing(format!("reading {path}")))?;
    parse(&text).ok_or_else(|| Failure::new(format!("{path} has not the shape of proc(5): {text}")))
}

/// Parses utime + stime, fields 14 and 15. Fields are counted from the end of the program's name,
/// which may contain spaces and parentheses.
fn ticks(stat: &str) -> Option<u32> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace().skip(11);
    let user: u32 = fields.next()?.parse().ok()?;
    let system: u32 = fields.next()?.parse().ok()?;
    user.checked_add(system)
}

/// The number in the line that begins with `name`.
fn number_after(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// Returns the one-minute load average, or `None` if the kernel does not report it.
pub fn load_average() -> Option<f64> {
    std::fs::read_to_string("/proc/loadavg").ok()?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_brackets_and_spaces_does_not_shift_the_fields() {
        let stat = "42 (a) b (c) S 1 42 42 0 -1 4194560 100 0 0 0 7 5 0 0 20 0 3 0 99 1000 10";
        assert_eq!(ticks(stat), Some(12));
        assert_eq!(ticks("42 (a) S 1"), None);
    }

    #[test]
    fn numbers_are_those_of_their_line() {
        assert_eq!(
            number_after("Name:\tx\nVmHWM:\t  99 kB\nVmRSS:\t  12 kB\n", "VmRSS:"),
            Some(12)
        );
        assert_eq!(number_after("Name:\tx\n", "VmRSS:"), None);
    }

    #[test]
    fn this_process_has_figures_and_a_missing_one_an_error() {
        let own = Usage::of(&[std::process::id()]).expect("our own entry is readable");
        assert!(own.resident_bytes > 1024 * 1024);
        let error = Usage::of(&[u32::MAX]).expect_err("no such process");
        assert!(error.to_string().contains("/proc/4294967295/stat"), "{error}");
    }

    #[test]
    fn what_was_used_since_is_a_difference_but_memory_is_not() {
        let usage = |cpu, resident_bytes| Usage { cpu: Duration::from_millis(cpu), resident_bytes };
        assert_eq!(usage(50, 9).since(usage(20, 4)), usage(30, 9));
        assert_eq!([usage(1, 3), usage(10, 30)].into_iter().sum::<Usage>(), usage(11, 33));
    }
}
