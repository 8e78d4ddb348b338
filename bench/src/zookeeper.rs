//! ZooKeeper, for comparison: three nodes on loopback, from Debian's package `libzookeeper-java`,
//! with its defaults. Like Kontiki, it syncs its log on a quorum before it acknowledges a write.

mod session;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

pub use session::Session;

use crate::Failure;
use crate::children::Children;
use crate::processes::Members;

/// Where Debian installs ZooKeeper.
pub const DEBIAN_JAR: &str = "/usr/share/java/zookeeper.jar";
/// The number of nodes in the cluster.
const NODES: u64 = 3;
/// The time limit for all nodes to serve.
const SERVES_WITHIN: Duration = Duration::from_secs(60);
/// The interval between requests for the nodes' status, and the timeout of one.
const LOOK_EVERY: Duration = Duration::from_millis(200);
const STATUS_WITHIN: Duration = Duration::from_secs(2);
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

    /// Starts three nodes with data in `directory`. Returns as soon as the processes exist.
    pub fn start(&self, directory: &Path) -> Result<Ensemble, Failure> {
        let clients = Members::on_loopback(NODES)?;
        let (peers, elections) = Members::on_loopback(2 * NODES)?.halves();
        let mut settings = SETTINGS.to_owned();
        for (((node, client), peer), election) in
            clients.all().iter().zip(peers.addrs()).zip(elections.addrs())
        {
            let election_port = election.rsplit(':').next().unwrap_or_default();
            settings += &format!("server.{node}={peer}:{election_port};{client}\n");
        }

        let mut children = Children::default();
        for node in 1..=NODES {
            let data = directory.join(format!("zookeeper-{node}"));
            let file = data.with_extension("cfg");
            std::fs::create_dir(&data)
                .and_then(|()| std::fs::write(data.join("myid"), node.to_string()))
                .and_then(|()| {
                    std::fs::write(&file, format!("{settings}dataDir={}\n", data.display()))
                })
                .map_err(Failure::doing(format!("preparing {}", data.display())))?;

            let mut command = java(&self.jar, "org.apache.zookeeper.server.quorum.QuorumPeerMain");
            children.spawn(node, command.arg(file), data.with_extension("log"))?;
        }
        Ok(Ensemble { clients, children })
    }
}

fn java(jar: &Path, class: &str) -> Command {
    let mut command = Command::new("java");
    // This is the heap that ZooKeeper's own start script allows.
    command.args(["-Xmx1000m", "-cp"]).arg(jar).arg(class);
    command
}

/// Running nodes. They are killed when this is dropped.
pub struct Ensemble {
    clients: Members,
    children: Children,
}

impl Ensemble {
    /// The process ids.
    pub fn pids(&self) -> Vec<u32> {
        self.children.pids()
    }

    /// Waits until one node leads and the others follow, and returns the leader's address.
    pub async fn leader(&mut self) -> Result<String, Failure> {
        let start = Instant::now();
        while start.elapsed() < SERVES_WITHIN {
            self.children.check()?;
            if let Ok(Some(addr)) = timeout(STATUS_WITHIN, leader_if_all_serve(&self.clients)).await
            {
                return Ok(addr);
            }
            sleep(LOOK_EVERY).await;
        }
        Err(Failure::new(format!("ZooKeeper's nodes did not all serve within {SERVES_WITHIN:?}")))
    }
}

async fn leader_if_all_serve(nodes: &Members) -> Option<String> {
    let mut leader = None;
    for addr in nodes.addrs() {
        let mut stream = TcpStream::connect(&addr).await.ok()?;
        stream.write_all(b"srvr").await.ok()?;
        let mut status = String::new();
        stream.read_to_string(&mut status).await.ok()?;

        if status.lines().find_map(|line| line.strip_prefix("Mode: "))? == "leader" {
            leader = Some(addr);
        }
    }
    leader
}
