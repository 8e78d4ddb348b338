//! Controls a server's clock faults, disk faults and source address through the library that is
//! preloaded into it (`preload/faults.c`).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The library, compiled by `build.rs`.
const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/faults.so"));
/// The environment variable that names the library's control file.
pub const VARIABLE: &str = "KONTIKI_CHAOS_SUFFERING";
/// The environment variable that sets the source address of the server's loopback connections.
/// Setting it also makes the server die when the harness exits.
pub const ADDRESS: &str = "KONTIKI_CHAOS_ADDRESS";
/// The environment variable that limits disk faults to files whose path contains its value. If it
/// is unset, all files are affected.
pub const FILES: &str = "KONTIKI_CHAOS_FILES";
/// The environment variable that holds the harness's process id.
pub const PARENT: &str = "KONTIKI_CHAOS_PARENT";

/// The clock and disk faults of a server. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Suffering {
    /// The offset added to the wall clock.
    pub clock_offset_ms: i64,
    /// How much faster the wall clock runs from the moment this is set, in parts per million.
    pub clock_drift_ppm: i64,
    /// The delay added to each sync.
    pub sync_delay_ms: i64,
    /// The error that every sync returns, or 0 for none.
    pub sync_errno: i64,
    /// The delay added to each write.
    pub write_delay_ms: i64,
    /// The error that every write returns, or 0 for none.
    pub write_errno: i64,
    /// Whether all syncs hang.
    pub syncs_hang: bool,
    /// Whether all writes hang.
    pub writes_hang: bool,
    /// Whether all reads hang.
    pub reads_hang: bool,
}

impl Suffering {
    /// Encodes the faults in the layout of the library's struct.
    fn bytes(&self, wall_ns: i64) -> Vec<u8> {
        let numbers = [
            self.clock_offset_ms * 1_000_000,
            self.clock_drift_ppm,
            wall_ns,
            self.sync_delay_ms * 1000,
            self.sync_errno,
            self.write_delay_ms * 1000,
            self.write_errno,
            self.syncs_hang.into(),
            self.writes_hang.into(),
            self.reads_hang.into(),
        ];
        numbers.iter().flat_map(|number| number.to_ne_bytes()).collect()
    }
}

/// The control file from which the library reads one server's faults.
#[derive(Debug)]
pub struct Told {
    path: PathBuf,
    file: File,
}

impl Told {
    /// Creates a control file with no faults.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn create(path: PathBuf) -> io::Result<Self> {
        let told = Self { file: File::create(&path)?, path };
        told.tell(&Suffering::default())?;
        Ok(told)
    }

    /// Returns the file's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Sets the server's faults.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn tell(&self, suffering: &Suffering) -> io::Result<()> {
        let wall =
            SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_err(io::Error::other)?;
        self.file.write_all_at(&suffering.bytes(wall.as_nanos() as i64), 0)
    }
}

/// Writes the library into `folder`, so that servers can load it.
///
/// # Errors
/// If it cannot be written.
pub fn install(folder: &Path) -> io::Result<PathBuf> {
    let path = folder.join("faults.so");
    std::fs::write(&path, LIBRARY)?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Instant;

    use super::*;

    fn with(suffering: Suffering, program: &str, args: &[&str]) -> (bool, String) {
        let folder = tempfile::tempdir().expect("a folder");
        let library = install(folder.path()).expect("written");
        let told = Told::create(folder.path().join("told")).expect("written");
        told.tell(&suffering).expect("written");
        let run = Command::new(program)
            .args(args)
            .current_dir(folder.path())
            .env("LD_PRELOAD", library)
            .env(VARIABLE, told.path())
            .output();
        let said = run.expect("it runs");
        (
            said.status.success(),
            String::from_utf8_lossy(&said.stdout).into_owned()
                + &String::from_utf8_lossy(&said.stderr),
        )
    }

    #[test]
    fn a_wall_clock_is_another_one_and_only_that() {
        let hour = 3_600_000;
        let now =
            SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs();
        let read = |suffering| {
            with(suffering, "date", &["+%s"]).1.trim().parse::<u64>().expect("a number")
        };
        assert!((now..now + 60).contains(&read(Suffering::default())));
        let ahead = read(Suffering { clock_offset_ms: hour, ..Suffering::default() });
        assert!((now + 3600..now + 3660).contains(&ahead), "{ahead} is not an hour after {now}");
        let behind = read(Suffering { clock_offset_ms: -hour, ..Suffering::default() });
        assert!((now - 3600..now - 3540).contains(&behind), "{behind} is not an hour before {now}");
    }

    #[test]
    fn connections_over_loopback_come_from_the_given_address() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("it has one").port();
        for (address, from) in [(None, "127.0.0.1"), (Some("127.77.1.2"), "127.77.1.2")] {
            let folder = tempfile::tempdir().expect("a folder");
            let mut dial = Command::new("bash");
            dial.args(["-c", &format!("exec 3<>/dev/tcp/127.0.0.1/{port}")]);
            dial.env("LD_PRELOAD", install(folder.path()).expect("written"));
            dial.envs(address.map(|address| (ADDRESS, address)));
            assert!(dial.status().expect("it runs").success());
            let (_, who) = listener.accept().expect("it has dialled");
            assert_eq!(who.ip().to_string(), from);
        }
    }

    #[test]
    fn writes_and_syncs_fail_and_are_slow() {
        let sync = ["if=/dev/zero", "of=there", "bs=1k", "count=3", "conv=fdatasync"];
        // `dd` writes to standard output, which faults do not affect, whereas `split` opens its own
        // files.
        let write = ["-c", "head -c 3072 /dev/zero > whole && split -b 1024 whole part-"];
        assert!(
            with(Suffering::default(), "dd", &sync).0 && with(Suffering::default(), "sh", &write).0
        );
        let (worked, said) = with(
            Suffering { sync_errno: i64::from(libc::EIO), ..Suffering::default() },
            "dd",
            &sync,
        );
        assert!(!worked && said.contains("fdatasync"), "{said}");
        let (worked, said) = with(
            Suffering { write_errno: i64::from(libc::ENOSPC), ..Suffering::default() },
            "sh",
            &write,
        );
        assert!(!worked && said.contains("No space left"), "{said}");
        let begun = Instant::now();
        assert!(with(Suffering { sync_delay_ms: 100, ..Suffering::default() }, "dd", &sync).0);
        assert!(begun.elapsed().as_millis() >= 100, "a sync");
        let begun = Instant::now();
        assert!(with(Suffering { write_delay_ms: 50, ..Suffering::default() }, "sh", &write).0);
        assert!(begun.elapsed().as_millis() >= 150, "three writes");
    }
}
