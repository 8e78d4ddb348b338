//! What an embedded node writes to its host's `tracing` subscriber.

use std::io::Read as _;

use kontiki::{Node, NodeBuilder, WriteBatch};
use kontiki_launcher::DEADLINE;
use kontiki_launcher::ports::free_addr;
use tracing_subscriber::fmt::format::FmtSpan;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, fmt, registry};

/// Returns the log of a cluster's life. The subscriber is set only for the calling thread.
async fn log_of(filter: &str, nodes: usize, configure: fn(NodeBuilder) -> NodeBuilder) -> String {
    let folder = tempfile::tempdir().expect("a folder");
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    let lines =
        fmt::layer().with_ansi(false).with_thread_names(true).with_span_events(FmtSpan::NEW);
    // While there is only one subscriber, `tracing` lets the threads of other tests disable call
    // sites for it.
    let _second = registry().with(EnvFilter::new("off")).set_default();
    let _logging = registry()
        .with(
            lines.with_writer(file.reopen().expect("it opens")).with_filter(EnvFilter::new(filter)),
        )
        .set_default();
    let addrs: Vec<_> = (0..nodes).map(|_| free_addr()).collect();
    let builder = |addr| {
        Node::builder(folder.path().join(addr))
            .listen(addr)
            .member_addresses(&addrs)
            .boundaries(["m"])
    };
    let nodes =
        futures::future::try_join_all(addrs.iter().map(|addr| configure(builder(addr)).start()))
            .await
            .expect("they start");
    nodes[0]
        .client()
        .with_timeout(DEADLINE)
        .write(WriteBatch::new().put("a", "1").put("z", "1"))
        .await
        .expect("written");
    for node in nodes {
        node.stop().await;
    }
    let mut log = String::new();
    file.read_to_string(&mut log).expect("it is text");
    log
}

fn of_openraft(log: &str) -> Vec<&str> {
    log.lines()
        .filter(|line| {
            line.contains(" openraft::") && !line.contains("ERROR") && !line.ends_with(": new")
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_threads_of_a_cluster_log_to_the_host() {
    let log = log_of("info,openraft=error", 3, |builder| builder).await;
    println!("{log}");
    assert!(log.lines().any(|line| line.contains("kontiki-node")
        && line.contains("the cluster has reached a new level")));
    assert_eq!(of_openraft(&log), [""; 0]);
}

/// The node could filter them only with a thread-local subscriber, which would hide the current
/// span from the host's layers.
#[tokio::test]
async fn the_filter_of_the_host_alone_decides_about_the_messages_of_openraft() {
    for (filter, shows) in [("info", true), ("info,openraft=error", false)] {
        let log = log_of(filter, 1, |builder| builder).await;
        assert_eq!(!of_openraft(&log).is_empty(), shows, "{filter}: {log}");
        assert!(!log.contains("kontiki-node"), "a current-thread runtime is shared");
    }
}

#[tokio::test]
async fn a_call_has_the_same_spans_on_own_threads_as_on_a_shared_runtime() {
    let path_to_coordinator = async |configure| {
        let log = log_of("info,kontiki::trace=debug", 1, configure).await;
        let line = log
            .lines()
            .find(|line| line.contains(":coordinate: "))
            .unwrap_or_else(|| panic!("{log}"));
        line.matches("}:").count()
    };
    let shared = path_to_coordinator(NodeBuilder::share_runtime as fn(_) -> _).await;
    assert!(shared > 0);
    assert_eq!(path_to_coordinator(|builder: NodeBuilder| builder.threads(1)).await, shared);
}

#[test]
#[allow(clippy::disallowed_types, reason = "a global subscriber needs a process of its own")]
fn a_global_subscriber_gets_the_log_whether_it_is_set_before_or_after_the_start()
-> std::io::Result<()> {
    let args = ["--ignored", "--nocapture", "--exact", "embedding::logs::in_its_own_process"];
    let output = std::process::Command::new(std::env::current_exe()?).args(args).output()?;
    let log = String::from_utf8_lossy(&output.stdout);
    let (early, late) =
        log.split_once("the node has stopped").unwrap_or_else(|| panic!("{output:?}"));
    assert!(
        output.status.success() && early.contains("kontiki-node") && late.contains("kontiki-node"),
        "{log}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the test above starts it"]
async fn in_its_own_process() -> Result<(), kontiki::Error> {
    let folder = tempfile::tempdir().expect("a folder");
    let early = Node::open(folder.path()).await?;
    fmt().with_ansi(false).with_thread_names(true).init();
    early.client().with_timeout(DEADLINE).split_at("m").await?;
    early.stop().await;
    Node::open(folder.path()).await?.ready(DEADLINE).await
}
