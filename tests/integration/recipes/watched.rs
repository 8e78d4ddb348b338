//! Watched configuration: changes, wrong values, and outages.

use futures::future::try_join_all;
use kontiki::testing::{Cluster, Machine};
use kontiki_recipes::{Election, Instance, Registry, Table, Watched};
use kontiki_types::ErrorKind;
use kontiki_types::namespace::{NamespaceChange, QuotaChange};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{SECOND, assert_invalid, assert_undecodable};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Limits {
    rate: f64,
}

#[test]
fn the_last_good_value_stays_through_wrong_values_and_outages() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        assert_invalid(Watched::<Limits>::new(&client, "limits").await, "`limits` has no value");
        let mut limits = Watched::or_insert(&client, "limits", &Limits { rate: 1.0 }).await?;
        assert_eq!(
            Watched::or_insert(&client, "limits", &Limits { rate: 9.0 }).await?.get().rate,
            1.0
        );

        client.put("limits", r#"{"rate": "fast"}"#).await?;
        assert!(timeout(SECOND, limits.changed()).await.is_err());
        assert_eq!(limits.get().rate, 1.0);
        assert_undecodable(limits.problem().map_or(Ok(()), Err), "expected f64 at line 1");
        assert_undecodable(Watched::<Limits>::new(&client, "limits").await, "is not the JSON");
        assert_undecodable(limits.update(|_| {}).await, "is not the JSON");
        client.delete("limits").await?;
        assert!(timeout(SECOND, limits.changed()).await.is_err());
        assert_invalid(limits.problem().map_or(Ok(()), Err), "has no value");

        client.put("limits", r#"{"rate": 2}"#).await?;
        assert_eq!(limits.changed().await?.rate, 2.0);
        assert!(limits.problem().is_none() && limits.age() < 2 * SECOND);

        cluster.isolate(Machine::Test).await?;
        cluster
            .on(1, |node| async move { node.client().put("limits", r#"{"rate": 3}"#).await })
            .await??;
        sleep(5 * SECOND).await;
        assert!(limits.get().rate == 2.0 && limits.age() >= 5 * SECOND, "{limits:?}");
        cluster.heal().await;
        assert_eq!(limits.changed().await?.rate, 3.0);
        Ok(())
    });
}

#[test]
fn updates_at_the_same_time_lose_none_and_write_nothing_unreadable() {
    Cluster::builder().run(|cluster| async move {
        let limits =
            Watched::or_insert(&cluster.client().await?, "limits", &Limits { rate: 0.0 }).await?;
        try_join_all((0..20).map(|_| limits.update(|limits| limits.rate += 1.0))).await?;
        assert_invalid(limits.update(|limits| limits.rate = f64::NAN).await, "nothing is written");
        sleep(SECOND).await;
        assert_eq!(limits.get().rate, 20.0);
        Ok(())
    });
}

#[test]
fn every_copy_in_memory_reports_a_failed_watch_and_recovers() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let root = cluster.client().await?;
        let client = root.create_namespace("shop", QuotaChange::default()).await?;
        let mut limits = Watched::or_insert(&client, "limits", &Limits { rate: 1.0 }).await?;
        let leader = Election::new(&client, "boss").follow().await?;
        let instances = Registry::new(&client).resolve("search").await?;
        let table = Table::<u64, u64>::new(&client, "t")?.version(1);
        table.put(&1, &1).await?;
        let mirror = table.mirror().await?;
        let problems = |limits: &Watched<Limits>| {
            [limits.problem(), leader.problem(), instances.problem(), mirror.get(&1).err()]
                .map(|problem| problem.map(|error| error.kind()))
        };

        let name = || "shop".to_owned();
        root.change_namespace(NamespaceChange::Delete { name: name(), now: false }).await?;
        for _ in 0..8 {
            let failed = timeout(10 * SECOND, limits.changed()).await?;
            assert_eq!(failed.unwrap_err().kind(), ErrorKind::NoNamespace);
        }
        assert_eq!(problems(&limits), [Some(ErrorKind::NoNamespace); 4]);
        assert_eq!(limits.get().rate, 1.0);

        root.change_namespace(NamespaceChange::Undelete { name: name() }).await?;
        limits.update(|limits| limits.rate = 2.0).await?;
        let _term = Election::new(&client, "boss").campaign("me").await?;
        let _here = Registry::new(&client).register("search", Instance::at("a:1")).await?;
        table.put(&2, &2).await?;
        table.delete(&1).await?;
        sleep(6 * SECOND).await;

        assert_eq!(problems(&limits), [None; 4]);
        assert_eq!(limits.changed().await?.rate, 2.0);
        assert!(leader.now().is_some() && instances.now().len() == 1);
        assert_eq!((mirror.get(&1)?, mirror.get(&2)?), (None, Some(2)));
        Ok(())
    });
}
