//! Watched configuration: changes, wrong values, and outages.

use futures::future::try_join_all;
use kontiki::testing::{Cluster, Machine};
use kontiki_recipes::Watched;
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
