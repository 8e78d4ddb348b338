//! The conditions under which a benchmark ran: build, CPUs, other load and disk. Each report begins
//! with them.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use serde::Serialize;

use crate::disk::Disk;
use crate::rounds::Spread;
use crate::{Failure, usage};

/// A machine counts as idle below this load average.
const LOAD_AVERAGE_QUIET: f64 = 0.5;

/// The text of `Machine::fsync`. Durability is not configurable, so it is always the same.
const FSYNC: &str = "every write is fdatasynced in the raft log of a majority before it is \
                     acknowledged; one fdatasync serves all writes and groups that wait on a node; \
                     log segments have 64 MiB, written with zeros ahead; RocksDB's own log is off";

/// The machine and the build at the start of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Machine {
    /// Kontiki's version.
    pub version: &'static str,
    /// The commit checked out in the working directory, and its date. `None` outside a git
    /// repository.
    pub commit: Option<String>,
    /// How this program was built: `release` or `dev`. The servers come from the same build unless
    /// `--server` says otherwise.
    pub profile: &'static str,
    /// The server binary.
    pub server: String,
    /// The processor model, or `unknown` if the kernel does not report it.
    pub processor: String,
    /// The number of processors available to this process. The load generator and the servers share
    /// them.
    pub processors: usize,
    /// The one-minute load average at the start. Other load on the machine makes the results worse
    /// than they should be.
    pub load_average: Option<f64>,
    /// The disk that holds the data.
    pub disk: Disk,
    /// The delay that `--slow-sync` adds to every sync. The times of `disk` include it.
    pub sync_delay_ms: Option<u32>,
    /// The median round-trip time of a byte over loopback.
    pub loopback_p50_us: f64,
    /// A description of the durability guarantee of an acknowledged write.
    pub fsync: &'static str,
}

impl Machine {
    /// Inspects this machine and the disk that holds `directory`.
    pub fn look(directory: &Path, server: &Path) -> Result<Self, Failure> {
        let about = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        Ok(Self {
            version: env!("CARGO_PKG_VERSION"),
            commit: commit(),
            profile: if cfg!(debug_assertions) { "dev" } else { "release" },
            server: server.display().to_string(),
            processor: model(&about).unwrap_or("unknown").to_owned(),
            processors: std::thread::available_parallelism().map_or(0, std::num::NonZero::get),
            load_average: usage::load_average(),
            disk: Disk::measure(directory)?,
            sync_delay_ms: crate::slow_sync::delay_ms(),
            loopback_p50_us: loopback_p50_us()
                .map_err(Failure::doing("measuring a round trip over loopback"))?,
            fsync: FSYNC,
        })
    }

    /// Describes the machine, with a warning for each condition that distorts the results.
    pub fn text(&self) -> String {
        let version = self.version;
        let profile = self.profile;
        let processors = self.processors;
        let disk = &self.disk;
        let commit = self.commit.as_deref().unwrap_or("unknown");
        let mut out = format!(
            "Kontiki {version}, commit {commit}, {profile} build; {processors} processors ({}) \
             shared by all servers and the load\n",
            self.processor
        );
        let p50 = disk.fdatasync_p50_us;
        let p99 = disk.fdatasync_p99_us;
        let system = &disk.file_system;
        let trip = self.loopback_p50_us;
        let _ = writeln!(
            out,
            "data on {system}: 4 KiB write + fdatasync p50 {p50} us, p99 {p99} us; loopback round \
             trip {trip:.0} us"
        );
        for warning in self.warnings() {
            let _ = writeln!(out, "WARNING: {warning}");
        }
        let _ = writeln!(out, "fsync: {}", self.fsync);
        out
    }

    /// Returns a warning for each condition that distorts the results.
    pub fn warnings(&self) -> Vec<String> {
        let busy = self.load_average.filter(|load| *load > LOAD_AVERAGE_QUIET).map(|load| {
            format!(
                "the load average was {load:.1} at the start: other programs ran beside, and the \
                 figures are worse than they should be"
            )
        });
        let memory = self.disk.is_memory().then(|| {
            "the data lies in memory, where fdatasync is free: the figures of writes mean nothing. \
             Use --dir."
                .to_owned()
        });
        let slow = self
            .sync_delay_ms
            .map(|ms| format!("every sync of every system is delayed by {ms} ms (--slow-sync)"));
        busy.into_iter().chain(memory).chain(slow).collect()
    }

    /// Returns a sample for tests, which describes a busy machine with an in-memory file system.
    #[cfg(test)]
    pub(crate) fn bad() -> Self {
        Self {
            version: "0.1.0",
            commit: Some("abcdef0 of 2026-01-31".to_owned()),
            profile: "dev",
            server: "kontiki".into(),
            processor: "a processor".into(),
            processors: 2,
            load_average: Some(3.0),
            disk: Disk { file_system: "tmpfs".into(), fdatasync_p50_us: 1, fdatasync_p99_us: 2 },
            sync_delay_ms: None,
            loopback_p50_us: 20.0,
            fsync: FSYNC,
        }
    }
}

fn commit() -> Option<String> {
    let told = Command::new("git").args(["log", "-1", "--format=%h of %cs"]).output().ok()?;
    told.status.success().then(|| String::from_utf8_lossy(&told.stdout).trim().to_owned())
}

/// The number of round trips measured.
const TRIPS: usize = 1000;

/// Measures the round trip of a byte between two threads. This takes about ten milliseconds.
fn loopback_p50_us() -> std::io::Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut near = TcpStream::connect(listener.local_addr()?)?;
    let (mut far, _) = listener.accept()?;
    for end in [&near, &far] {
        end.set_nodelay(true)?;
    }
    let echo = std::thread::spawn(move || {
        let mut byte = [0];
        // The loop ends when the other side closes the connection.
        while far.read_exact(&mut byte).and_then(|()| far.write_all(&byte)).is_ok() {}
    });
    let mut took_us = Vec::with_capacity(TRIPS);
    for _ in 0..TRIPS {
        let start = Instant::now();
        near.write_all(&[1])?;
        near.read_exact(&mut [0])?;
        took_us.push(start.elapsed().as_nanos() as f64 / 1000.0);
    }
    drop(near);
    echo.join().map_err(|_| std::io::Error::other("the other end panicked"))?;
    Ok(Spread::of(&took_us).median)
}

fn model(cpuinfo: &str) -> Option<&str> {
    cpuinfo
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(':'))
        .map(|(_, name)| name.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_warns_where_figures_mean_little() {
        let text = Machine::bad().text();
        for expected in [
            "commit abcdef0 of 2026-01-31",
            "data lies in memory",
            "load average was 3.0",
            "a processor",
        ] {
            assert!(text.contains(expected), "`{expected}` is missing in:\n{text}");
        }
        assert_eq!(
            model("processor\t: 0\nmodel name\t: Some CPU @ 2 GHz\n"),
            Some("Some CPU @ 2 GHz")
        );
    }
}
