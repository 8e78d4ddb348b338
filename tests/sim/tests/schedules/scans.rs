//! What a short scan costs the partitions that it does not reach.

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions};
use kontiki_types::{Bytes, Error, ReadLevel};

use super::scene::play;

async fn keys(client: &Client, options: ScanOptions) -> Result<Vec<Bytes>, Error> {
    client.scan(options).map_ok(|row| row.key).try_collect().await
}

#[test]
fn a_short_scan_leaves_other_clocks_alone_and_resumes_with_all_writes() {
    play(async |cluster, client| {
        client.split_at("t").await?;
        let writer = cluster.client().await?;
        let first = writer.put("a", "").await?;
        let middle = writer.put("n", "").await?;
        writer.put("z", "").await?;
        let clock = async |key: &'static str| client.clock(key, ReadLevel::Linearizable).await.map(|seen| seen.value);

        assert_eq!(keys(&client, ScanOptions::all().limit(1).not_resumable()).await?, ["a"]);
        assert_eq!(keys(&client, ScanOptions::all().limit(1).reverse()).await?, ["z"]);
        assert_eq!([clock("a").await?, clock("n").await?], [first, middle]);

        let page = client.scan_pages(ScanOptions::all().limit(1)).try_next().await?.ok_or("no page")?;
        assert_eq!(clock("n").await?, middle);
        let rest = ScanOptions::range(page.resume.ok_or("no more rows")?, "").level(ReadLevel::Snapshot(page.version));
        assert_eq!(keys(&cluster.client().await?, rest).await?, ["n", "z"]);

        writer.put("y", "").await?;
        assert_eq!(keys(&client, ScanOptions::all().limit(3).not_resumable()).await?, ["a", "n", "y"]);
        Ok(())
    });
}
