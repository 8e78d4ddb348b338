//! Tests leader election, as seen by the candidates and by observers.

use std::future::pending;

use kontiki::testing::Cluster;
use kontiki::{Error, WriteBatch};
use kontiki_recipes::Election;
use tokio::time::{Instant, timeout};

use super::{SECOND, TTL, text};

#[test]
fn followers_see_each_leader_until_it_dies_or_resigns() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let election = Election::new(&client, "boss");
        let node = cluster.leader_of("boss").await?;
        let mut leader = election.follow().await?;
        assert_eq!(leader.now(), None);
        let there = cluster.clone();
        tokio::task::spawn_local(async move {
            let lead = there.on(node, |node| async move {
                let _term = Election::new(&node.client(), "boss").ttl(TTL).campaign("first").await?;
                pending::<Result<(), Error>>().await
            });
            lead.await
        });
        let first = leader.changed().await?.ok_or("the first leads")?;
        assert_eq!(text(&first.value), "first");

        let mut campaign = Box::pin(election.campaign("second"));
        assert!(timeout(2 * TTL, &mut campaign).await.is_err(), "the first leads for as long as it lives");
        assert!(timeout(SECOND / 10, leader.changed()).await.is_err(), "a candidate is no news");
        cluster.power_cut(node).await?;
        let died = Instant::now();
        let term = campaign.await?;
        assert!(died.elapsed() < TTL + 4 * SECOND, "{:?}", died.elapsed());
        let second = leader.changed().await?.ok_or("the second leads")?;
        assert_eq!((text(&second.value).as_str(), second.number), ("second", term.number()));
        assert!(second.number > first.number);

        client.write(WriteBatch::new().guard(&term).put("orders", "given")).await?;
        term.resign().await?;
        assert_eq!(leader.changed().await?, None);
        Ok(())
    });
}
