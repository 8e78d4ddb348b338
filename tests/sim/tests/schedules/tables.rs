//! Concurrent puts to one row of a versioned table.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki_recipes::Table;
use tokio::time::{Instant, sleep};

use super::scene::play;

#[test]
fn puts_of_one_version_do_not_conflict() {
    play(async |_, client| {
        let table = Table::<u64, u64>::new(&client, "t")?.version(1);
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
fn a_put_never_erases_the_fields_that_another_version_writes_meanwhile() {
    play(async |_, client| {
        let fields = BTreeMap::from([("field".to_owned(), 1)]);
        for (version, other_version) in [(1, 2), (2, 1)] {
            for delay_ms in 0..20 {
                let name = format!("t{version}-{delay_ms}");
                let plain = Table::<u64, u64>::new(&client, &name)?.version(version);
                let rich = Table::<u64, BTreeMap<String, u64>>::new(&client, &name)?.version(other_version);
                plain.put(&1, &0).await?;

                // This put either comes first, or is refused.
                let late = async {
                    sleep(Duration::from_millis(delay_ms)).await;
                    plain.put(&1, &1).await
                };
                tokio::join!(rich.put(&1, &fields), late).0?;
                assert_eq!(rich.get(&1).await?.as_ref(), Some(&fields));
            }
        }
        Ok(())
    });
}
