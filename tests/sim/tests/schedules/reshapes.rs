//! The state that a split or a merge must carry over.

use kontiki_client::WriteBatch;
use kontiki_types::limits::SESSION_AGE_MS_MAX;
use kontiki_types::{ErrorKind, ReadLevel, RequestId, Version};

use super::scene::{has_reached, play, replica, value};

#[test]
fn a_merge_keeps_the_later_clock() {
    play(async |cluster, client| {
        let now = client.put("a", "early").await?;
        client.rpc().advance_clock("z", Version::from_ms(now.ms() + 30_000)).await?;
        client.put("z", "late").await?;

        let other = cluster.client().await?;
        other.merge_at("m").await?;
        assert_eq!(value(&other, "z").await?, "late");
        Ok(())
    });
}

#[test]
fn both_halves_of_a_split_refuse_collected_versions() {
    play(async |cluster, client| {
        let old = client.write(WriteBatch::new().put("n", "old").put("z", "old")).await?.version;
        let new = client.write(WriteBatch::new().put("n", "new").put("z", "new")).await?.version;
        let leader = cluster.leader_of("z").await?;
        let group = replica(&cluster, leader, "z")?;
        cluster.on(leader, move |_| async move { group.advance_horizon(new).await }).await??;

        client.split_at("t").await?;
        for key in ["n", "z"] {
            let error = client.get_with(key, ReadLevel::Snapshot(old)).await.err();
            assert_eq!(error.map(|error| error.kind()), Some(ErrorKind::Version), "{key}");
        }
        Ok(())
    });
}

#[test]
fn a_merge_does_not_revive_a_session_that_one_side_has_evicted() {
    play(async |_, client| {
        let session = client.open_session("z").await?.value;
        client.split_at("t").await?;
        let request = Some(RequestId { session, sequence: 1, acknowledged_below: 1 });
        let write = WriteBatch::new().put("z", "once");
        client.write_with(write.clone(), request).await?;

        client
            .rpc()
            .advance_clock("z", Version::from_ms(session.opened.ms() + SESSION_AGE_MS_MAX + 60_000))
            .await?;
        client.open_session("z").await?;
        // Keep the session young in the left half, so that its age does not remove it at the merge.
        let later = Some(RequestId { session, sequence: 2, acknowledged_below: 1 });
        client.write_with(WriteBatch::new().put("n", "later"), later).await?;
        client.merge_at("t").await?;

        let error = client.write_with(write, request).await.err();
        assert_eq!(error.map(|error| error.kind()), Some(ErrorKind::Session));
        assert!(has_reached("merge-drops-session"));
        Ok(())
    });
}
