//! Concurrent puts to one row of a versioned table.

use futures::future::try_join_all;
use kontiki_recipes::Table;
use tokio::time::Instant;

use super::scene::play;

#[test]
fn puts_of_a_scalar_do_not_conflict() {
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
