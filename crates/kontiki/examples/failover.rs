//! A test of failover in a simulated cluster: the leader loses power while deposits are in flight,
//! and each deposit still counts exactly once. In your own crate, `main` would be a `#[test]`.
//!
//!     cargo run --example failover --features recipes,testing

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki::Error;
use kontiki::recipes::Table;
use kontiki::testing::Cluster;

kontiki::testing::deterministic!();

/// The code under test. It works with any client.
async fn deposit(balances: &Table<String, u64>, account: &str) -> Result<Option<u64>, Error> {
    balances.update(account, |balance| *balance += 1).await
}

fn main() {
    Cluster::builder().seed(7).run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(Duration::from_secs(60));
        let balances = Table::<String, u64>::new(&client, "balances")?.version(1);
        balances.insert("anna", &0).await?;
        let key = balances.stored_key("anna");
        let leader = cluster.leader_of(&key).await?;

        let mut deposits: FuturesUnordered<_> =
            (0..20).map(|_| deposit(&balances, "anna")).collect();
        while let Some(result) = deposits.next().await {
            result?;
            if deposits.len() == 10 {
                cluster.power_cut(leader).await?;
            }
        }
        let successor = cluster.next_leader_of(&key, leader).await?;
        cluster.restart(leader).await?;
        cluster.converged().await?;

        assert_eq!(balances.get("anna").await?, Some(20));
        println!("20 deposits survived the failover from {leader} to {successor}");
        Ok(())
    });
}
