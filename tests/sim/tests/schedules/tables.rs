//! Concurrent puts to one row of a versioned table.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki_recipes::Table;
use tokio::time::{Instant, sleep};

use super::scene::play;

#[test]
fn puts_of_a_scalar_do_not_conflict() {
    play(async |_, client| {
        // The table has been through a rollout with objects.
        Table::<u64, u64>::new(&client, "t")?.version(1).put(&1, &0).await?;
        let objects = Table::<u64, BTreeMap<String, u64>>::new(&client, "t")?.version(2);
        objects.put(&2, &BTreeMap::new()).await?;
        objects.delete(&2).await?;

        let table = Table::<u64, u64>::new(&client, "t")?.version(3);
        table.upgrade(|_, value| Ok(value)).await?;
        table.put(&1, &0).await?;

        let since = Instant::now();
        try_join_all((0..60).map(async |number| table.put(&number, &number).await)).await?;
        let of_many_rows = since.elapsed();

        let since = Instant::now();
        try_join_all((0..60).map(async |number| table.put(&1, &number).await)).await?;
        assert!(since.elapsed() < 4 * of_many_rows, "{:?} against {of_many_rows:?}", since.elapsed());
        Ok(())
    });
}

#[test]
fn a_scalar_never_replaces_the_object_that_another_version_writes_meanwhile() {
    play(async |_, client| {
        let fields = BTreeMap::from([("field".to_owned(), 1)]);
        for (version, other_version, recorded) in [(1, 2, 1), (2, 1, 2), (1, 2, 2), (2, 1, 1), (2, 3, 1)] {
            let scalars = Table::<u64, u64>::new(&client, "t")?.version(version);
            let objects = Table::<u64, BTreeMap<String, u64>>::new(&client, "t")?.version(other_version);

            for delay_ms in 0..20 {
                // The handles outlive the table.
                client.delete_range("t/", "t0").await?;
                Table::<u64, u64>::new(&client, "t")?.version(recorded).put(&1, &0).await?;

                // This put either comes first, or is refused.
                let late = async {
                    sleep(Duration::from_millis(delay_ms)).await;
                    scalars.put(&1, &1).await
                };
                tokio::join!(objects.put(&1, &fields), late).0?;
                assert_eq!(objects.get(&1).await?.as_ref(), Some(&fields));
                objects.put(&2, &fields).await?;
            }
        }
        Ok(())
    });
}
