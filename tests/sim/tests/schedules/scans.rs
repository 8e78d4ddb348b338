//! What a short scan costs the partitions that it does not reach.

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions};
use kontiki_types::{Bytes, Error, ReadLevel, Version};

use super::scene::play;

async fn keys(client: &Client, options: ScanOptions) -> Result<Vec<Bytes>, Error> {
    client.scan(options).map_ok(|row| row.key).try_collect().await
}

#[test]
fn a_short_scan_leaves_other_clocks_alone_or_resumes_with_all_writes() {
    play(async |cluster, client| {
        client.split_at("t").await?;
        let writer = cluster.client().await?;
        let first = writer.put("a", "").await?;
        let middle = writer.put("n", "").await?;
        writer.put("z", "").await?;
        let clock = async |key: &'static str| {
            client.rpc().clock(key, ReadLevel::Linearizable).await.map(|seen| seen.value)
        };

        assert_eq!(keys(&client, ScanOptions::all().limit(1).not_resumable()).await?, ["a"]);
        assert_eq!(
            keys(&client, ScanOptions::all().limit(1).reverse().not_resumable()).await?,
            ["z"]
        );
        assert_eq!([clock("a").await?, clock("n").await?], [first, middle]);

        let page =
            client.scan_pages(ScanOptions::all().limit(1)).try_next().await?.ok_or("no page")?;
        let rest = ScanOptions::range(page.resume.ok_or("no more rows")?, "")
            .level(ReadLevel::Snapshot(page.version));
        assert_eq!(keys(&cluster.client().await?, rest).await?, ["n", "z"]);

        writer.put("y", "").await?;
        assert_eq!(
            keys(&client, ScanOptions::all().limit(3).not_resumable()).await?,
            ["a", "n", "y"]
        );
        Ok(())
    });
}

#[test]
fn a_write_after_a_short_scan_is_above_its_version_in_the_whole_range() {
    play(async |cluster, client| {
        // The writer sees no version of the first partition, whose clock is ahead.
        let writer = cluster.client().await?;
        writer.put("z", "old").await?;
        let now = client.put("a", "").await?;
        client.rpc().advance_clock("a", Version::from_ms(now.ms() + 30_000)).await?;

        let page =
            client.scan_pages(ScanOptions::all().limit(1)).try_next().await?.ok_or("no page")?;
        assert!(writer.put("z", "new").await? > page.version);
        Ok(())
    });
}
