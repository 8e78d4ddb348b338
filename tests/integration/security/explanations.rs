//! The permission `observe` is required to list slow calls and to see the causes in a call's
//! explanation, because both reveal details of the nodes and of other users' transactions.

use std::time::Duration;

use kontiki::access::Right;
use kontiki::admin::{CallReport, Stage};
use kontiki::{ErrorKind, explained};
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_proto::{EXPLAIN_METADATA, convert, v1};
use tonic::Request;
use tonic::metadata::MetadataValue;

use super::{Closed, channel, with_token};

/// Checks that the reports include a commit stage, and returns whether any stage names a cause.
fn has_causes(reports: &[CallReport]) -> bool {
    let stages = || reports.iter().flat_map(|report| &report.stages);
    assert!(stages().any(|time| time.stage == Stage::Commit), "no commit is timed: {reports:#?}");
    stages().any(|time| !time.cause.is_empty())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_observer_gets_causes_and_slow_calls() {
    let cluster = Closed::start(2, |node| node.replicas(1).slow_call(Duration::ZERO)).await;
    for (name, observes) in [("clerk", false), ("observer", true)] {
        let rights = [Right::Write].into_iter().chain(observes.then_some(Right::Observe));
        let token = cluster.user(name, &rights.map(Right::everywhere).collect::<Vec<_>>()).await;
        let client = cluster.client(&token).await;
        let embedded = cluster.nodes.iter().map(|node| node.client().acting_as(name));
        for (number, client) in embedded.chain([client.clone()]).enumerate() {
            let (written, explanation) = explained(client.put("b/1", "")).await;
            written.unwrap();
            assert_eq!(
                has_causes(&explanation.reports),
                observes,
                "{name}, client {number}: {explanation}"
            );
        }

        // One of the two nodes has the only replica, and the other forwards the call.
        for node in &cluster.nodes {
            let mut request =
                Request::new(v1::PutRequest { key: "b/1".into(), ..Default::default() });
            request.metadata_mut().insert(EXPLAIN_METADATA, MetadataValue::from_static("1"));
            let response =
                KvClient::new(channel(node, &with_token(&token))).put(request).await.unwrap();
            let reports = convert::explanation(response.metadata());
            assert_eq!(has_causes(&reports), observes, "{name} at {}: {reports:#?}", node.id());
        }

        let answers: Vec<_> =
            client.slow_calls().await.unwrap().into_iter().map(|(_, calls)| calls).collect();
        let errors: Vec<_> =
            answers.iter().map(|calls| calls.as_ref().err().map(kontiki::Error::kind)).collect();
        assert_eq!(errors, [(!observes).then_some(ErrorKind::Denied); 2], "{name}: {answers:#?}");
        if observes {
            assert!(has_causes(&answers.into_iter().flatten().flatten().collect::<Vec<_>>()));
        }
    }
}
