//! Tests leader election, as seen by the candidates and by observers.

use std::cell::RefCell;
use std::future::pending;

use kontiki::testing::{Cluster, Machine};
use kontiki::{Error, ErrorKind, Fence as _, WriteBatch};
use kontiki_recipes::{Election, Lock};
use tokio::time::{Instant, sleep, timeout};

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
                let _term =
                    Election::new(&node.client(), "boss").ttl(TTL).campaign("first").await?;
                pending::<Result<(), Error>>().await
            });
            lead.await
        });
        let first = leader.changed().await?.ok_or("the first leads")?;
        assert_eq!(text(&first.value), "first");

        let mut campaign = Box::pin(election.campaign("second"));
        assert!(
            timeout(2 * TTL, &mut campaign).await.is_err(),
            "the first leads for as long as it lives"
        );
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

        let _held = Lock::new(&client, "boss").label("maintenance").acquire().await?;
        let holder = leader.changed().await?.ok_or("the lock is held")?;
        assert_eq!(text(&holder.value), "", "a lock's label is no leader's value");
        Ok(())
    });
}

#[test]
fn a_term_that_has_ended_unnoticed_fails_its_task() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let election = Election::new(&client, "boss");
        let led = election.while_leading("me", async |term| client.delete(term.fence().0).await);
        assert_eq!(led.await.unwrap_err().kind(), ErrorKind::LeaseEnded);
        Ok(())
    });
}

#[test]
fn a_task_runs_only_while_it_leads_and_starts_again() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let election = Election::new(&client, "boss").ttl(TTL);
        let terms = RefCell::new(Vec::new());
        let led = election.while_leading("me", async |term| {
            terms.borrow_mut().push(term.number());
            let round = terms.borrow().len();
            match round {
                1 => cluster.isolate(Machine::Test).await?,
                2 => {
                    let replaced = WriteBatch::new().delete(term.fence().0);
                    client.write(replaced).await?;
                    client.write(WriteBatch::new().guard(term).put("orders", "given")).await?;
                }
                _ => return Err(Error::other("its own mistake")),
            }
            pending::<Result<(), Error>>().await
        });
        let heal = async {
            sleep(30 * SECOND).await;
            cluster.heal().await;
        };

        assert_eq!(tokio::join!(led, heal).0.unwrap_err().kind(), ErrorKind::Other);
        assert!(matches!(terms.take()[..], [a, b, c] if a < b && b < c));
        assert_eq!((election.follow().await?.now(), client.get("orders").await?), (None, None));
        Ok(())
    });
}
