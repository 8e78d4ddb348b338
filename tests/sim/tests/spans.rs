//! Tests the `tracing` output that an application with an embedded node receives. Kontiki's spans
//! are nested in the application's own spans, and contain no stored values.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::WriteBatch;
use kontiki_recipes::Watched;
use kontiki_testing::{Cluster, Outcome};
use parking_lot::Mutex;
use tokio::time::sleep;
use tracing::Instrument as _;
use tracing_subscriber::fmt::format::FmtSpan;

const VALUE: &str = "private-value";

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    /// Captures this thread's events that pass `filter`. Each new span also adds a line, which
    /// begins with the names of the span's ancestors.
    fn of_this_thread(filter: &str) -> (Self, impl Drop + use<>) {
        let log = Self::default();
        let format = tracing_subscriber::fmt().without_time().with_ansi(false);
        let writer = log.clone();
        let subscriber = format
            .with_env_filter(filter)
            .with_span_events(FmtSpan::NEW)
            .with_writer(move || writer.clone());
        (log, tracing::subscriber::set_default(subscriber.finish()))
    }

    fn take(&self) -> String {
        String::from_utf8(std::mem::take(&mut self.0.lock())).expect("it is text")
    }
}

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn the_spans_of_a_call_are_below_the_applications_span_and_background_work_is_not() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let (log, _subscribed) = Log::of_this_thread("kontiki=debug,simulator=debug");
        let put =
            |node: Arc<kontiki_server::Node>| async move { node.client().put("key", VALUE).await };
        cluster.on(1, move |node| put(node).instrument(tracing::info_span!("checkout"))).await??;
        let text = log.take();
        let has_chain = |line: &str| {
            ["checkout:call{", "}:attempt{", "}:serve{"].iter().all(|part| line.contains(part))
        };
        assert!(text.lines().any(has_chain), "{text}");

        // The first write has opened a session and started the client's background tasks, which
        // must not inherit that write's span.
        sleep(Duration::from_secs(120)).await;
        let text = log.take();
        assert!(!text.contains("checkout"), "{text}");
        Ok(())
    });
}

async fn use_values(cluster: &Cluster) -> Outcome {
    let client = cluster.client().await?;
    client.put("limit", "7").await?;
    let limit = Watched::<u32>::new(&client, "limit").await?;
    client.put("limit", format!("{VALUE:?}")).await?;
    client.write(WriteBatch::new().put("a", VALUE).put("z", VALUE)).await?;
    assert!(client.write(WriteBatch::new().if_absent("a").put("a", VALUE)).await.is_err());
    cluster.crash(cluster.leader_of("a").await?).await?;
    client.put("a", VALUE).await?;
    client.get("a").await?;
    assert!(limit.problem().is_some_and(|problem| problem.to_string().contains(VALUE)));
    Ok(())
}

#[test]
fn no_event_and_no_span_contains_a_value() {
    Cluster::builder().boundaries(["m"]).run(|cluster| async move {
        let (log, _subscribed) = Log::of_this_thread("kontiki=trace,openraft=debug");
        use_values(&cluster).await?;
        let text = log.take();
        assert!(text.contains("the last good one stays in use") && text.contains("attempt failed"));
        let as_numbers = format!("{:?}", VALUE.as_bytes());
        let leak = text.lines().find(|line| {
            line.contains(VALUE) || line.contains(as_numbers.trim_matches(['[', ']']))
        });
        assert_eq!(leak, None);
        Ok(())
    });
}
