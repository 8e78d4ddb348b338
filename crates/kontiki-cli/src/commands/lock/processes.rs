//! Starts, finds and reaps the processes of `lock`.

use std::ffi::{CString, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;

use nix::errno::Errno;
use nix::spawn::{PosixSpawnAttr, PosixSpawnFileActions, PosixSpawnFlags, posix_spawnp};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::PARENT;
use crate::output::Stop;

/// The exit status of a process.
#[derive(Clone, Copy, Debug)]
pub enum Ended {
    Code(u8),
    Signal(Signal),
    /// The process was killed by a real-time signal, which `nix` cannot represent. Holds the signal
    /// number if the system reveals it.
    RealTimeSignal(Option<u8>),
}

impl From<Ended> for Stop {
    fn from(ended: Ended) -> Self {
        match ended {
            Ended::Code(code) => Self::Exited(code),
            Ended::Signal(signal) => Self::Signalled(signal),
            Ended::RealTimeSignal(number) => {
                Self::Exited(number.map_or(u8::MAX, |number| number.saturating_add(128)))
            }
        }
    }
}

pub struct Child {
    pub pid: Pid,
    /// The exit status, once [`Child::reap`] has collected it.
    pub ended: Option<Ended>,
}

impl Child {
    /// Starts a program with one additional environment variable, and with `blocked` as its signal
    /// mask. `std::process::Command` is not used, because the child would inherit the signal mask
    /// of this process.
    pub fn spawn(
        words: &[OsString],
        (name, value): (&str, String),
        blocked: &SigSet,
        has_group: bool,
    ) -> io::Result<Self> {
        let words = words
            .iter()
            .map(|word| CString::new(word.as_bytes()))
            .collect::<Result<Vec<_>, _>>()?;
        let program = words.first().ok_or(io::ErrorKind::InvalidInput)?;
        let inherited = std::env::vars_os().filter(|(other, _)| other != name && other != PARENT);
        let variables = inherited.chain([(name.into(), value.into())]);
        let variables = variables
            .map(|(name, value)| CString::new([name.as_bytes(), b"=", value.as_bytes()].concat()));
        let variables = variables.collect::<Result<Vec<_>, _>>()?;
        let mut flags =
            PosixSpawnFlags::POSIX_SPAWN_SETSIGMASK | PosixSpawnFlags::POSIX_SPAWN_SETSIGDEF;
        flags.set(PosixSpawnFlags::POSIX_SPAWN_SETPGROUP, has_group);

        let mut attributes = PosixSpawnAttr::init()?;
        attributes.set_flags(flags)?;
        attributes.set_pgroup(Pid::from_raw(0))?;
        attributes.set_sigmask(blocked)?;

        // Reset SIGPIPE to its default action. The Rust runtime ignores it, and other programs do
        // not expect to inherit that.
        attributes.set_sigdefault(&Signal::SIGPIPE.into())?;
        let actions = PosixSpawnFileActions::init()?;
        let pid = match posix_spawnp(program, &actions, &attributes, &words, &variables) {
            // Run a script without a `#!` line through the shell, as `flock` and `timeout` do. The
            // shell repeats the `PATH` lookup.
            Err(Errno::ENOEXEC) => {
                let shell = [c"/bin/sh", c"-c", cr#"exec "$0" "$@""#].map(CString::from);
                posix_spawnp(
                    &shell[0],
                    &actions,
                    &attributes,
                    &[&shell[..], &words[..]].concat(),
                    &variables,
                )
            }
            spawned => spawned,
        }?;
        Ok(Self { pid, ended: None })
    }

    /// Reaps all children that have exited, including this one. Returns whether any child is left.
    pub fn reap(&mut self) -> bool {
        loop {
            let (pid, ended) = match self.reap_one() {
                Ok(WaitStatus::Exited(pid, code)) => (pid, Ended::Code(code as u8)),
                Ok(WaitStatus::Signaled(pid, signal, _)) => (pid, Ended::Signal(signal)),
                Ok(_) => return true,
                Err(Errno::ECHILD) => {
                    self.ended.get_or_insert(Ended::Code(u8::MAX));
                    return false;
                }
                // A real-time signal killed a child. `nix` cannot represent such signals, and its
                // error does not identify the child.
                Err(_) if !exists(self.pid) => (self.pid, Ended::RealTimeSignal(None)),
                Err(_) => continue,
            };
            if pid == self.pid {
                self.ended.get_or_insert(ended);
            }
        }
    }

    /// Reaps one child that has exited. Inspects it first, because the number of a real-time signal
    /// is available only until the child is reaped.
    #[cfg(target_os = "linux")]
    fn reap_one(&mut self) -> nix::Result<WaitStatus> {
        use nix::sys::wait::{Id, waitid};

        let inspect =
            |id| waitid(id, WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT);
        let pid = match inspect(Id::All) {
            Ok(WaitStatus::StillAlive) => return Ok(WaitStatus::StillAlive),
            Ok(status) => status.pid(),
            Err(_) => None,
        };
        if pid.is_none() && self.ended.is_none() && inspect(Id::Pid(self.pid)) == Err(Errno::EINVAL)
        {
            self.ended = Some(Ended::RealTimeSignal(fatal_signal(self.pid)));
        }
        waitpid(pid, Some(WaitPidFlag::WNOHANG))
    }

    /// Reaps one child that has exited.
    #[cfg(not(target_os = "linux"))]
    fn reap_one(&mut self) -> nix::Result<WaitStatus> {
        waitpid(None::<Pid>, Some(WaitPidFlag::WNOHANG))
    }
}

/// Returns the number of the signal that killed a child, which must not have been reaped yet. Linux
/// hides the number if the child belongs to another user.
#[cfg(target_os = "linux")]
fn fatal_signal(pid: Pid) -> Option<u8> {
    // The wait status is field 52 in proc_pid_stat(5), and the first field after the name is
    // field 3.
    const WAIT_STATUS: usize = 52 - 3;
    if !has_own_proc() {
        return None;
    }
    let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    let status: u32 = String::from_utf8_lossy(&stat)
        .rsplit_once(')')?
        .1
        .split_whitespace()
        .nth(WAIT_STATUS)?
        .parse()
        .ok()?;
    Some((status & 0x7f) as u8).filter(|number| *number != 0)
}

/// Whether /proc belongs to the PID namespace of this process. The /proc of another namespace uses
/// other ids.
fn has_own_proc() -> bool {
    std::fs::read_link("/proc/self")
        .is_ok_and(|link| link.to_str() == Some(&std::process::id().to_string()))
}

/// Whether a process exists. A negative id refers to a process group.
pub fn exists(pid: Pid) -> bool {
    nix::sys::signal::kill(pid, None) != Err(Errno::ESRCH)
}

/// Makes this process a subreaper, so that it adopts orphaned descendants and loses track of none.
/// Returns whether the system supports that.
#[cfg(target_os = "linux")]
pub fn adopt_orphans() -> bool {
    nix::sys::prctl::set_child_subreaper(true).is_ok()
}

/// Only Linux lets a process adopt orphans.
#[cfg(not(target_os = "linux"))]
pub fn adopt_orphans() -> bool {
    false
}

/// A row of the system's process table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    pub pid: Pid,
    pub parent: Pid,
    pub group: Pid,
}

/// All processes of the system, or none if they cannot be listed.
pub fn table() -> Vec<Process> {
    if cfg!(target_os = "linux") { from_proc() } else { from_ps() }.unwrap_or_default()
}

fn from_proc() -> Option<Vec<Process>> {
    if !has_own_proc() {
        return None;
    }
    let pids = std::fs::read_dir("/proc")
        .ok()?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok());
    Some(
        pids.filter_map(|pid| parse_stat(&std::fs::read(format!("/proc/{pid}/stat")).ok()?))
            .collect(),
    )
}

/// Parses `PID (NAME) STATE PARENT GROUP ...`, where the name may contain any bytes.
fn parse_stat(stat: &[u8]) -> Option<Process> {
    let stat = String::from_utf8_lossy(stat);
    parse_ids(stat.split(' ').take(1).chain(stat.rsplit_once(')')?.1.split_whitespace().skip(1)))
}

fn from_ps() -> Option<Vec<Process>> {
    let listed = std::process::Command::new("/bin/ps")
        .args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid="])
        .output()
        .ok()?;
    Some(
        String::from_utf8_lossy(&listed.stdout)
            .lines()
            .filter_map(|line| parse_ids(line.split_whitespace()))
            .collect(),
    )
}

fn parse_ids<'a>(mut words: impl Iterator<Item = &'a str>) -> Option<Process> {
    let mut next = || words.next()?.parse().ok().map(Pid::from_raw);
    Some(Process { pid: next()?, parent: next()?, group: next()? })
}

/// The processes that `is_root` selects, and all their descendants. Parents come before their
/// children.
pub fn trees(table: Vec<Process>, is_root: impl Fn(&Process) -> bool) -> Vec<Process> {
    let (mut found, mut others): (Vec<_>, Vec<_>) = table.into_iter().partition(is_root);
    let mut next = 0;
    while let Some(parent) = found.get(next).map(|process| process.pid) {
        found.extend(others.extract_if(.., |process| process.parent == parent));
        next += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(pid: i32, parent: i32, group: i32) -> Process {
        Process {
            pid: Pid::from_raw(pid),
            parent: Pid::from_raw(parent),
            group: Pid::from_raw(group),
        }
    }

    #[test]
    fn the_name_of_a_process_may_contain_any_bytes() {
        assert_eq!(parse_stat(b"12 (a) S 1 2 \xff\n) R 7 9 3 0"), Some(process(12, 7, 9)));
        assert_eq!(parse_stat(b""), None);
    }

    #[test]
    fn descendants_are_found_in_any_group_and_strangers_are_not() {
        let table = vec![
            process(2, 9, 2),
            process(5, 1, 5),
            process(6, 5, 5),
            process(7, 1, 5),
            process(9, 6, 9),
        ];
        let found = trees(table, |process| process.parent.as_raw() == 5);
        assert_eq!(found, [process(6, 5, 5), process(9, 6, 9), process(2, 9, 2)]);
    }

    #[test]
    fn the_table_lists_this_process() {
        assert!(table().contains(&Process {
            pid: Pid::this(),
            parent: Pid::parent(),
            group: nix::unistd::getpgrp()
        }));
    }
}
