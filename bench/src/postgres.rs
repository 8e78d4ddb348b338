//! PostgreSQL, for comparison: a primary and two standbys on loopback, with default settings. A
//! commit waits until one standby has synced it, so it is on two disks, like a write to three
//! Kontiki nodes. pgbench is the caller.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use kontiki_launcher::ports::try_free_port;
use kontiki_launcher::{ASK_EVERY, DEADLINE, Process, log_to, tail, until};
use nix::sys::signal::Signal;
use nix::unistd::{User, chown, geteuid};
use rand::RngExt as _;
use rand::rand_core::UnwrapErr;
use rand::rngs::SysRng;
use tempfile::TempDir;

use crate::Failure;

/// The message shown when PostgreSQL is not installed.
pub const HOW_TO_INSTALL: &str = "PostgreSQL is not installed, so there is nothing to compare \
    with. `apt-get install postgresql` installs it (its service need not run), or name the folder \
    of its programs with --postgres";

/// Where Debian installs each major version.
const DEBIAN_FOLDER: &str = "/usr/lib/postgresql";
/// The name of the database user, and of the account that runs the servers if this program is root,
/// which they refuse to be.
const USER: &str = "postgres";
const PRIMARY: &str = "primary";
const STANDBYS: [&str; 2] = ["standby-1", "standby-2"];
/// How many lines of a server's output an error shows.
const LOG_LINES: usize = 20;
/// The start of the names of the files in which pgbench records each transaction.
const TIMES_PREFIX: &str = "transfers";
const SCRIPT: &str = "script.sql";

/// The result of one run of pgbench.
pub struct Transfers {
    /// The transfers per second.
    pub per_second: f64,
    /// The time of each transfer.
    pub times: Vec<Duration>,
}

/// An installed PostgreSQL.
#[derive(Clone, Debug)]
pub struct Postgres {
    programs: PathBuf,
    /// The version that it reports.
    pub version: String,
}

impl Postgres {
    /// Finds the programs in the given folder, or else Debian's newest. Returns `None` if no folder
    /// is given and there are none.
    pub fn find(given: Option<PathBuf>) -> Result<Option<Self>, Failure> {
        let Some(programs) = given.or_else(newest_of_debian) else { return Ok(None) };
        let programs = programs
            .canonicalize()
            .map_err(Failure::doing(format!("--postgres {}", programs.display())))?;
        let server = programs.join("postgres");
        let output = Command::new(&server).arg("--version").output();
        let output = output.map_err(Failure::doing(format!("starting {}", server.display())))?;

        // The text is like "postgres (PostgreSQL) 15.8 (Debian 15.8-0+deb12u1)".
        let version = String::from_utf8_lossy(&output.stdout)
            .split_whitespace()
            .nth(2)
            .unwrap_or_default()
            .to_owned();
        Ok(Some(Self { programs, version }))
    }

    /// Starts the servers with data below `parent`, and pgbench's tables if a `scale` is given.
    /// Returns once commits wait for a standby.
    pub async fn start(
        &self,
        parent: &Path,
        scale: Option<u64>,
    ) -> Result<PostgresServers, Failure> {
        let mut servers = PostgresServers::prepare(&self.programs, parent)?;
        servers
            .run(
                "initdb",
                &[
                    "--pgdata",
                    PRIMARY,
                    "--username",
                    USER,
                    "--auth=scram-sha-256",
                    "--pwfile=password",
                ],
            )
            .await?;
        servers.start_server(PRIMARY, servers.port).await?;
        if let Some(scale) = scale {
            servers
                .run("pgbench", &["--initialize", "--quiet", "--scale", &scale.to_string()])
                .await?;
        }

        for standby in STANDBYS {
            servers
                .run(
                    "pg_basebackup",
                    &["--pgdata", standby, "--checkpoint=fast", "--write-recovery-conf"],
                )
                .await?;
            servers.start_server(standby, try_free_port().map_err(Failure::new)?).await?;
        }

        servers.query("alter system set synchronous_standby_names = 'ANY 1 (*)'").await?;
        servers.query("select pg_reload_conf()").await?;
        until(DEADLINE, ASK_EVERY, || servers.check_standbys()).await.map_err(Failure::new)?;
        Ok(servers)
    }
}

fn newest_of_debian() -> Option<PathBuf> {
    let folders = std::fs::read_dir(DEBIAN_FOLDER).ok()?.flatten();
    let versions = folders.filter_map(|folder| folder.file_name().to_str()?.parse::<u32>().ok());
    let programs = |version: &u32| PathBuf::from(format!("{DEBIAN_FOLDER}/{version}/bin"));
    versions
        .filter(|version| programs(version).join("postgres").is_file())
        .max()
        .as_ref()
        .map(programs)
}

/// Running servers. They are stopped, and their data is removed, when this is dropped.
pub struct PostgresServers {
    programs: PathBuf,
    /// The account that runs the programs, unless it is that of this process.
    account: Option<User>,
    password: String,
    /// The port of the primary.
    port: u16,
    servers: Vec<Process>,
    directory: TempDir,
}

impl PostgresServers {
    /// Makes the directory of the servers, with a password file for `initdb`.
    fn prepare(programs: &Path, parent: &Path) -> Result<Self, Failure> {
        let parent =
            parent.canonicalize().map_err(Failure::doing(format!("--dir {}", parent.display())))?;
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let directory = tempfile::Builder::new()
            .prefix("kontiki-bench-")
            .permissions(private)
            .tempdir_in(&parent);
        let directory = directory
            .map_err(Failure::doing(format!("making a directory in {}", parent.display())))?;

        // The superuser can run commands, so other users of this machine must not be able to log
        // in.
        let password = format!("{:032x}", UnwrapErr(SysRng).random::<u128>());
        let file = directory.path().join("password");
        std::fs::write(&file, &password)
            .map_err(Failure::doing(format!("writing {}", file.display())))?;

        let mut account = None;
        if geteuid().is_root() {
            let user = User::from_name(USER).ok().flatten();
            let user = user.ok_or_else(|| {
                Failure::new(format!(
                    "PostgreSQL does not run as root, and there is no user {USER}"
                ))
            })?;
            for path in [directory.path(), &file] {
                chown(path, Some(user.uid), Some(user.gid))
                    .map_err(Failure::doing(format!("handing over {}", path.display())))?;
            }
            account = Some(user);
        }

        let port = try_free_port().map_err(Failure::new)?;
        Ok(Self {
            programs: programs.to_owned(),
            account,
            password,
            port,
            servers: Vec::new(),
            directory,
        })
    }

    /// Returns the command for one of PostgreSQL's programs. A client reaches only the primary,
    /// whatever this process has inherited.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.current_dir(self.directory.path()).stdin(Stdio::null());
        command.env_clear().env("PGHOST", "127.0.0.1").env("PGPORT", self.port.to_string());
        command.env("PGUSER", USER).env("PGPASSWORD", &self.password);
        if let Some(account) = &self.account {
            command.uid(account.uid.as_raw()).gid(account.gid.as_raw());
        }
        command
    }

    /// Runs a program to its end, and returns its standard output.
    async fn run(&self, program: &str, args: &[&str]) -> Result<String, Failure> {
        let mut command = tokio::process::Command::from(self.command(program));
        let output = command.args(args).kill_on_drop(true).output().await;
        let directory = self.directory.path().display();
        let what = format!(
            "starting {program} in {directory}, which its user must be able to enter (see --dir)"
        );
        let output = output.map_err(Failure::doing(what))?;

        if !output.status.success() {
            return Err(Failure::new(format!(
                "{program} has failed: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            )));
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Runs statements on the primary, and returns their output.
    pub async fn query(&self, sql: &str) -> Result<String, Failure> {
        self.run("psql", &["--no-psqlrc", "--no-align", "--tuples-only", "--command", sql]).await
    }

    /// Returns the time of one statement, without that of connecting.
    pub async fn time(&self, sql: &str) -> Result<Duration, Failure> {
        let report = self
            .run("psql", &["--no-psqlrc", "--command", "\\timing on", "--command", sql])
            .await?;
        let ms = report
            .lines()
            .find_map(|line| line.strip_prefix("Time: ")?.split(' ').next()?.parse::<f64>().ok());
        ms.map(|ms| Duration::from_secs_f64(ms / 1000.0))
            .ok_or_else(|| Failure::new(format!("psql has printed no time:\n{report}")))
    }

    /// Starts the server of the data directory `name`, and waits until it accepts connections.
    async fn start_server(&mut self, name: &str, port: u16) -> Result<(), Failure> {
        let port = port.to_string();
        let log = self.directory.path().join(format!("{name}.log"));
        let mut command = self.command("postgres");
        command.args(["-D", name, "-h", "127.0.0.1", "-p", &port, "-k", ""]);
        let server = log_to(&mut command, &log)
            .and_then(Process::spawn)
            .map_err(Failure::doing("starting postgres"))?;
        self.servers.push(server);

        let args = ["--port", &port];
        let ready = until(DEADLINE, ASK_EVERY, || self.run("pg_isready", &args)).await;
        ready.map(drop).map_err(|_| {
            Failure::new(format!(
                "{name} does not serve; its log ends with:\n{}",
                tail(&log, LOG_LINES)
            ))
        })
    }

    async fn check_standbys(&self) -> Result<(), Failure> {
        let count = self
            .query("select count(*) from pg_stat_replication where sync_state = 'quorum'")
            .await?;
        if count != STANDBYS.len().to_string() {
            return Err(Failure::new(format!(
                "{count} of {} standbys are synchronous",
                STANDBYS.len()
            )));
        }
        Ok(())
    }

    /// Runs pgbench's own transaction.
    pub async fn transfer(&self, callers: u32, seconds: u64) -> Result<Transfers, Failure> {
        let per_second =
            self.pgbench(callers, seconds, &["--log", "--log-prefix", TIMES_PREFIX]).await?;
        Ok(Transfers {
            per_second,
            times: self.take_times().map_err(Failure::doing("reading pgbench's logs"))?,
        })
    }

    /// Runs a pgbench script.
    pub async fn runs_per_second(
        &self,
        script: &str,
        callers: u32,
        seconds: u64,
    ) -> Result<f64, Failure> {
        let file = self.directory.path().join(SCRIPT);
        std::fs::write(&file, script)
            .map_err(Failure::doing(format!("writing {}", file.display())))?;
        if let Some(user) = &self.account {
            chown(&file, Some(user.uid), Some(user.gid))
                .map_err(Failure::doing(format!("handing over {}", file.display())))?;
        }
        self.pgbench(callers, seconds, &["--file", SCRIPT]).await
    }

    /// Runs pgbench with prepared statements, and returns its rate.
    async fn pgbench(&self, callers: u32, seconds: u64, more: &[&str]) -> Result<f64, Failure> {
        let (callers, seconds) = (callers.to_string(), seconds.to_string());
        let args = [
            "--no-vacuum",
            "--protocol=prepared",
            "--jobs=2",
            "--client",
            &callers,
            "--time",
            &seconds,
        ];
        let report = self.run("pgbench", &[&args[..], more].concat()).await?;
        self.check_standbys().await?;

        let rate = report
            .lines()
            .find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
        rate.ok_or_else(|| Failure::new(format!("pgbench has printed no rate:\n{report}")))
    }

    /// Reads and deletes pgbench's logs. The third column of a line is the time of its transaction,
    /// in microseconds.
    fn take_times(&self) -> std::io::Result<Vec<Duration>> {
        let mut times = Vec::new();
        for entry in std::fs::read_dir(self.directory.path())? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(TIMES_PREFIX) {
                let log = std::fs::read_to_string(entry.path())?;
                times.extend(
                    log.lines()
                        .filter_map(|line| line.split(' ').nth(2)?.parse().ok())
                        .map(Duration::from_micros),
                );
                std::fs::remove_file(entry.path())?;
            }
        }
        Ok(times)
    }
}

impl Drop for PostgresServers {
    fn drop(&mut self) {
        // After SIGKILL, a server would leave its child processes and its shared memory behind.
        for server in self.servers.iter_mut().rev() {
            if server.signal(Signal::SIGQUIT).is_ok() {
                let _ = server.child.wait();
            }
        }
    }
}
