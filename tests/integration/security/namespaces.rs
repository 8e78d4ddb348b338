//! A team with rights in one namespace can neither use another namespace nor learn anything about
//! it.

use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki::access::Right;
use kontiki::admin::{NamespaceChange, NamespaceId, QuotaChange, key};
use kontiki::error::{CallError, Reject};
use kontiki::{ErrorKind, ScanOptions, WatchOptions};
use kontiki_client::rpc::request::{FollowMap, GetMap, OpenSession};
use kontiki_client::rpc::{Endpoint as _, EndpointExt as _};
use kontiki_proto::v1::{self, kv_client::KvClient};
use kontiki_tests::processes::DEADLINE;
use kontiki_types::command::Route;
use kontiki_types::{Read, ReadLevel};

use super::{Closed, channel, remote, until, with_token};

#[tokio::test(flavor = "multi_thread")]
async fn a_team_has_its_namespace_and_nothing_of_the_others() {
    let cluster = Closed::start(3, |node| node).await;
    let root = cluster.root.with_timeout(DEADLINE);
    let node = &cluster.nodes[0];
    let orders = root.create_namespace("orders", QuotaChange::default()).await.unwrap();
    let payroll = root.create_namespace("payroll", QuotaChange::default()).await.unwrap();
    let own = orders.namespace_id();
    let foreign = payroll.namespace_id();
    payroll.put("salary/ann", "1").await.unwrap();
    for at in ["salary/a", "salary/z"] {
        payroll.split_at(at).await.unwrap();
    }
    orders.split_at("own-cut").await.unwrap();
    let token = cluster.user("billing", &[Right::Admin.on_namespace(own)]).await;
    let reader = cluster.user("reader", &[Right::Read.on_prefix("inv/").within(own)]).await;
    let billing = cluster.client(&token).await;
    let reader = cluster.client(&reader).await.namespace("orders").await.unwrap();

    let mine = billing.namespace("orders").await.unwrap();
    mine.put("inv/1", "v").await.unwrap();
    mine.put("z", "v").await.unwrap();
    assert_eq!(mine.scan(ScanOptions::all()).try_collect::<Vec<_>>().await.unwrap().len(), 2);
    assert!(reader.get("inv/1").await.unwrap().is_some());
    assert_eq!(reader.get("z").await.unwrap_err().kind(), ErrorKind::Denied);

    // The error is the same whether or not the namespace exists.
    let mut kv = KvClient::new(channel(node, &with_token(&token)));
    for name in ["payroll", "nothing"] {
        let words = format!(
            "there is no namespace {name} that billing may use; `kontiki namespace list` lists the \
             namespaces"
        );
        assert_eq!(billing.namespace(name).await.unwrap_err().message(), words);
        let get = v1::GetRequest {
            key: "salary/ann".into(),
            namespace: name.into(),
            ..Default::default()
        };
        assert_eq!(kv.get(get).await.unwrap_err().message(), words);
    }
    let listed = billing.namespaces().await.unwrap();
    assert!(
        listed
            .namespaces
            .iter()
            .map(|one| one.id)
            .chain(listed.usages.into_keys())
            .all(|id| id == own)
    );
    for id in [NamespaceId::DEFAULT, foreign] {
        let other = billing.rpc().in_namespace(id);
        let kinds = [
            other.get("salary/ann").await.err(),
            other.put("salary/ann", "2").await.err(),
            other.delete_all().await.err(),
            other.scan(ScanOptions::all()).try_next().await.err(),
            other.watch(WatchOptions::all()).try_for_each(async |_| Ok(())).await.err(),
            other.lease("salary/ann", Duration::from_secs(9)).await.err(),
            billing.grant("reader", [Right::Read.on_namespace(id)]).await.err(),
        ];
        assert_eq!(
            kinds.map(|error| error.map(|error| error.kind())),
            [Some(ErrorKind::Denied); 7],
            "{id}"
        );
    }
    billing.grant("reader", [Right::Write.on_namespace(own)]).await.unwrap();
    let more = NamespaceChange::SetQuotas {
        name: "orders".into(),
        quotas: QuotaChange::default().weight(9),
    };
    assert_eq!(billing.change_namespace(more).await.unwrap_err().kind(), ErrorKind::Denied);

    // Partition boundaries are keys, so they must not leak either.
    let real = root.refresh_map().await.unwrap();
    let direct = remote(node, Some(&token));
    let inner = real.lookup(&key::internal(foreign, b"salary/b")).unwrap();
    until("the node has the map", async || {
        direct.send(GetMap, DEADLINE).await.unwrap().get(inner.id).is_some()
    })
    .await;
    let map = direct.send(GetMap, DEADLINE).await.unwrap();
    let streamed = direct.send(FollowMap, DEADLINE).await.unwrap().try_next().await.unwrap();
    let get = Read::Get { keys: vec![key::internal(own, b"z")] };
    let stale = direct
        .read(
            Route { partition: inner.id, epoch: Default::default() },
            ReadLevel::Linearizable,
            get,
            DEADLINE,
        )
        .await;
    assert!(
        map.tiles() && matches!(stale, Err(CallError::Reject(Reject::StaleEpoch { .. }))),
        "{stale:?}"
    );
    let shown = format!("{map:?} {streamed:?} {stale:?}");
    assert!(
        shown.contains("own-cut") && !shown.contains("salary") && !shown.contains("b/m"),
        "{shown}"
    );
    assert!(matches!(
        direct.send(OpenSession { route: inner.route() }, DEADLINE).await,
        Err(CallError::Denied(_))
    ));

    // The client's cached partition map still has placeholder numbers instead of the other
    // namespace's split keys.
    root.grant("billing", [Right::Read.on_namespace(foreign)]).await.unwrap();
    assert_eq!(
        billing.namespace("payroll").await.unwrap().get("salary/ann").await.unwrap().unwrap().value,
        "1"
    );
    root.change_namespace(NamespaceChange::Delete { name: "payroll".into(), now: true })
        .await
        .unwrap();
    assert_eq!(
        root.users().await.unwrap().users["billing"].grants,
        [Right::Admin.on_namespace(own)]
    );
}
