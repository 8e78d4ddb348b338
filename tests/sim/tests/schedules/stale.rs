//! Clients that allow stale reads, beside a follower that lags or is cut off.

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, Transaction, WriteBatch};
use kontiki_recipes::Table;
use kontiki_testing::{Cluster, Outcome, clock};
use kontiki_types::{Bytes, Error, ErrorKind, NodeId, PartitionId, ReadLevel};
use tokio::time::sleep;

use super::scene::{SECOND, play, value};

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
const BOUND: std::time::Duration = std::time::Duration::from_secs(5);

/// Runs `work` beside the follower, with a client that allows stale reads.
async fn near<T: Send + 'static, R: Future<Output = Result<T, Error>> + Send + 'static>(
    cluster: &Cluster,
    work: impl FnOnce(Client) -> R + Send + 'static,
) -> Outcome<T> {
    Ok(cluster.on(FOLLOWER, move |node| work(node.client().allow_stale(BOUND))).await??)
}

async fn read(tx: &mut Transaction, key: &'static str) -> Result<Bytes, Error> {
    Ok(tx.get(key).await?.expect("it exists").value)
}

/// Reads the key `a` in one of four ways.
async fn read_a(client: Client, way: usize) -> Result<Bytes, Error> {
    let row = match way {
        0 => client.get("a").await?,
        1 => client.get_many(["b", "a"]).await?.pop().flatten(),
        2 => client.scan(ScanOptions::prefix("a")).fetch().await?.pop(),
        _ => return client.transact(async |tx| read(tx, "b").await.and(read(tx, "a").await)).await,
    };
    Ok(row.expect("it exists").value)
}

async fn prepare(cluster: &Cluster, client: &Client) -> Outcome {
    for partition in [2, 3] {
        client.transfer_leader(PartitionId(partition), LEADER).await?;
    }
    client.write(WriteBatch::new().put("a", "old").put("b", "old").put("z", "old")).await?;
    sleep(2 * SECOND).await;
    near(cluster, |near| read_a(near, 0)).await.map(drop)
}

/// Keeps the follower from applying the entries of one partition, or of all, for almost a second.
fn stall(cluster: &Cluster, partition: Option<PartitionId>) -> Outcome {
    cluster.host(FOLLOWER)?.applies.stall_until_us(partition, clock::now_us() + 900_000);
    Ok(())
}

#[test]
fn a_stale_read_sees_what_its_client_has_written_read_or_merged() {
    play(async |cluster, client| {
        for (way, source) in (0..4).flat_map(|way| (0..3).map(move |source| (way, source))) {
            prepare(&cluster, &client).await?;
            stall(&cluster, None)?;
            client.put("a", "new").await?;
            assert_eq!(near(&cluster, move |near| read_a(near, way)).await?, "old");

            let token = client.token();
            let seen = near(&cluster, async move |near| {
                match source {
                    0 => near.put("a", "new").await.map(drop)?,
                    1 => drop(near.get_with("a", ReadLevel::Linearizable).await?),
                    _ => near.merge_token(&token)?,
                }
                read_a(near, way).await
            });
            assert_eq!(seen.await?, "new", "way {way}, source {source}");
            sleep(SECOND).await;
        }
        Ok(())
    });
}

#[test]
fn a_stale_read_needs_no_quorum_until_its_bound_has_passed() {
    play(async |cluster, client| {
        prepare(&cluster, &client).await?;
        cluster.hold([FOLLOWER], cluster.others(FOLLOWER)).await?;
        client.put("a", "new").await?;

        let began = cluster.now();
        for way in 0..4 {
            assert_eq!(near(&cluster, move |near| read_a(near, way)).await?, "old");
        }
        assert!(cluster.now() - began < SECOND / 10);

        sleep(BOUND).await;
        for way in 0..4 {
            let late = async move |near: Client| Ok(read_a(near.with_timeout(SECOND), way).await);
            let late = near(&cluster, late).await?;
            assert_eq!(late.map_err(|error| error.kind()), Err(ErrorKind::Unavailable));
        }
        Ok(())
    });
}

#[test]
fn a_stale_reader_sees_no_half_of_a_write_to_two_partitions() {
    play(async |cluster, client| {
        for keys in [["a", "z"], ["z", "a"]] {
            prepare(&cluster, &client).await?;
            stall(&cluster, Some(PartitionId(3)))?;
            client.write(WriteBatch::new().put("a", "new").put("z", "new")).await?;
            sleep(SECOND / 10).await;

            near(&cluster, async move |near| {
                near.transact(async |tx| {
                    assert_eq!(read(tx, keys[0]).await?, read(tx, keys[1]).await?);
                    Ok(())
                })
                .await
            })
            .await?;
            sleep(SECOND).await;
        }
        Ok(())
    });
}

#[test]
fn no_write_rests_on_a_stale_read() {
    play(async |cluster, client| {
        prepare(&cluster, &client).await?;
        stall(&cluster, None)?;
        client.put("a", "new").await?;
        near(&cluster, async |near| {
            near.transact(async |tx| read(tx, "a").await.map(|value| tx.put("b", value))).await
        })
        .await?;
        assert_eq!(value(&client, "b").await?, "new");

        // An update that finds no key writes nothing, so no commit would check its read.
        prepare(&cluster, &client).await?;
        stall(&cluster, None)?;
        client.put("c", "new").await?;
        let kept = near(&cluster, async |near| near.update("c", Ok).await).await?;
        assert_eq!(kept, Some("new".into()));
        Ok(())
    });
}

#[test]
fn a_stale_table_answers_without_a_quorum_and_its_writes_read_the_latest_rows() {
    play(async |cluster, client| {
        let open = |client: &Client| {
            let table = Table::<u64, u64>::new(client, "t")?.version(1);
            Ok::<_, Error>((table.unique_index("n", |n| *n)?, table))
        };
        let (_, table) = open(&client)?;
        table.put(&1, &10).await?;
        prepare(&cluster, &client).await?;
        near(&cluster, async |near| near.get("z").await).await?;
        cluster.hold([FOLLOWER], cluster.others(FOLLOWER)).await?;
        table.put(&2, &20).await?;

        let reading = cluster.on(FOLLOWER, async move |node| {
            let (index, table) = open(&node.client())?;
            let derived = (index.allow_stale(BOUND), table.allow_stale(BOUND));
            for (index, table) in [derived, open(&node.client().allow_stale(BOUND))?] {
                assert_eq!(table.get(&1).await?, Some(10));
                assert_eq!(table.get_many(&[1, 2]).await?, [Some(10), None]);
                assert_eq!(index.get(&10).await?, Some((1, 10)));
                assert_eq!(index.get(&20).await?, None);

                assert_eq!(table.range(..).fetch().await?, [(1, 10)]);
                assert_eq!(index.range(..).fetch().await?, [(1, 10)]);
                assert_eq!(
                    (table.range(..).count().await?, index.range(..).count().await?),
                    (1, 1)
                );
                assert_eq!(table.range(..).stream().try_collect::<Vec<_>>().await?, [(1, 10)]);
                assert_eq!(index.range(..).stream().try_collect::<Vec<_>>().await?, [(1, 10)]);
            }
            Ok::<_, Error>(())
        });
        reading.await??;

        stall(&cluster, None)?;
        cluster.heal().await;
        let updated = near(&cluster, async move |near| {
            let (_, table) = open(&near)?;
            table.update(&2, |n| *n += 1).await?;
            table.get(&2).await
        });
        assert_eq!(updated.await?, Some(21));
        Ok(())
    });
}
