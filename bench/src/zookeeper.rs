//! ZooKeeper, for comparison: three nodes on loopback, from Debian's package `libzookeeper-java`,
//! with its defaults. Like Kontiki, it syncs its log on a quorum before it acknowledges a write.

mod session;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

pub use session::Session;

use crate::Failure;
use crate::processes::{Members, data_dir};

/// Where Debian installs ZooKeeper.
pub const DEBIAN_JAR: &str = "/usr/share/java/zookeeper.jar";
/// The timers of ZooKeeper's sample configuration, no HTTP port, and no limit on the connections
/// from one address.
const SETTINGS: &str = "tickTime=2000\n\
                        initLimit=10\n\
                        syncLimit=5\n\
                        admin.enableServer=false\n\
                        maxClientCnxns=0\n";

/// An installed ZooKeeper.
#[derive(Clone, Debug)]
pub struct ZooKeeper {
    jar: PathBuf,
    /// The version that it reports.
    pub version: String,
    /// How long it takes puts before it is measured, so that the JVM compiles its code.
    pub warm_up: Duration,
}

impl ZooKeeper {
    /// Checks that `java` can run this jar.
    pub fn find(jar: &Path, warm_up: Duration) -> Result<Self, Failure> {
        let output = java(jar, "org.apache.zookeeper.Version").arg("--short").output();
        let Some(output) = output.ok().filter(|output| output.status.success()) else {
            return Err(Failure::new(format!(
                "java cannot run ZooKeeper from {}; `apt-get install libzookeeper-java \
                 default-jre-headless` installs both",
                jar.display()
            )));
        };

        let version = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        Ok(Self { jar: jar.to_owned(), version, warm_up })
    }

    /// Writes the settings of each node, and returns its command. It serves its address among
    /// `clients`.
    pub(crate) fn commands(
        &self,
        directory: &Path,
        clients: &Members,
    ) -> Result<Vec<(u64, Command)>, Failure> {
        let peers = Members::on_loopback()?;
        let elections = Members::on_loopback()?;
        let mut settings = SETTINGS.to_owned();
        for (((node, client), peer), election) in
            clients.all().iter().zip(peers.addrs()).zip(elections.addrs())
        {
            let election_port = election.rsplit(':').next().unwrap_or_default();
            settings += &format!("server.{node}={peer}:{election_port};{client}\n");
        }

        let mut commands = Vec::new();
        for &(node, _) in clients.all() {
            let data = data_dir(directory, node);
            let file = data.with_extension("cfg");
            std::fs::create_dir(&data)
                .and_then(|()| std::fs::write(data.join("myid"), node.to_string()))
                .and_then(|()| {
                    std::fs::write(&file, format!("{settings}dataDir={}\n", data.display()))
                })
                .map_err(Failure::doing(format!("preparing {}", data.display())))?;

            let mut command = java(&self.jar, "org.apache.zookeeper.server.quorum.QuorumPeerMain");
            command.arg(file);
            commands.push((node, command));
        }
        Ok(commands)
    }
}

fn java(jar: &Path, class: &str) -> Command {
    let mut command = Command::new("java");
    // This is the heap that ZooKeeper's own start script allows.
    command.args(["-Xmx1000m", "-cp"]).arg(jar).arg(class);
    command
}

/// Returns the leader, if all nodes serve.
pub(crate) async fn agreed_leader(nodes: &Members) -> Option<u64> {
    let mut leader = None;
    for (node, addr) in nodes.all() {
        let mut stream = TcpStream::connect(addr).await.ok()?;
        stream.write_all(b"srvr").await.ok()?;
        let mut status = String::new();
        stream.read_to_string(&mut status).await.ok()?;

        if status.lines().find_map(|line| line.strip_prefix("Mode: "))? == "leader" {
            leader = Some(*node);
        }
    }
    leader
}
