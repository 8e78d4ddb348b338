//! A cluster with one partition of a few keys, and the means to damage and to inspect its replicas.

use std::cell::Cell;
use std::time::Duration;

use futures::future::{try_join, try_join_all};
use kontiki_client::Client;
use kontiki_raft::Group;
use kontiki_storage::disk::Disk as _;
use kontiki_storage::engine::{Batch, Engine as _};
use kontiki_storage::mvcc;
use kontiki_storage::schema::Key;
use kontiki_testing::{Builder, Cluster, Outcome};
use kontiki_types::check::Finding;
use kontiki_types::read::ReadData;
use kontiki_types::{
    Bytes, Descriptor, NamespaceId, NodeId, PartitionId, Read, ReadLevel, Replica, Token, Version,
    key,
};
use tokio::time::sleep;

pub(super) const PARTITION: PartitionId = PartitionId(2);
/// The key whose record is changed. Several pages of other keys lie before and after it.
pub(super) const KEY: &str = "key/30";
pub(super) const RIGHT: &str = "right";
pub(super) const WRONG: &str = "wrong";

const WITHIN: Duration = Duration::from_secs(40);
const LOOK_EVERY: Duration = Duration::from_millis(10);

pub(super) fn internal(user: &str) -> Bytes {
    key::internal(NamespaceId::DEFAULT, user.as_bytes())
}

/// Runs a test once all replicas hold the keys. The partition's first replica is the initial
/// leader.
pub(super) fn run<R: Future<Output = Outcome> + 'static>(
    builder: Builder,
    test: impl FnOnce(Scene) -> R + Send + 'static,
) {
    builder.run(move |cluster| async move {
        let scene = Scene { client: cluster.client().await?, cluster };
        scene.client.transfer_leader(PARTITION, scene.descriptor().await?.replicas[0].node).await?;
        let keys = (0..60).map(|number| format!("key/{number:02}"));
        try_join_all(
            keys.map(|key| scene.client.put(key.clone(), if key == KEY { RIGHT } else { "other" })),
        )
        .await?;
        scene.cluster.converged().await?;
        test(scene).await
    });
}

pub(super) struct Scene {
    pub(super) cluster: Cluster,
    pub(super) client: Client,
}

impl Scene {
    pub(super) async fn descriptor(&self) -> Outcome<Descriptor> {
        Ok(self
            .client
            .refresh_map()
            .await?
            .get(PARTITION)
            .ok_or("the map has no such partition")?
            .clone())
    }

    pub(super) fn replica(&self, node: NodeId) -> Option<Group> {
        self.cluster.host(node).ok()?.running()?.groups()?.get(PARTITION)
    }

    pub(super) fn descriptor_on(&self, node: NodeId) -> Option<Descriptor> {
        Some(Descriptor::clone(&self.replica(node)?.descriptor()))
    }

    pub(super) fn finding(&self, node: NodeId) -> Option<Finding> {
        self.replica(node)?
            .reader()
            .check_state()
            .finding
            .as_ref()
            .map(|(finding, _)| finding.clone())
    }

    /// Durably changes the newest record of a key in one node's engine.
    pub(super) fn set_value(&self, node: NodeId, user: &str, value: &str) -> Outcome {
        let engine = self.cluster.host(node)?.engine();
        let mut batch = Batch::new();
        let mut record = Vec::new();
        let newest =
            engine.newest(&Key::Data { key: internal(user), version: Version::MAX }.encode())?;
        mvcc::put_into(value.as_bytes(), &mut record);
        batch.put(&newest.ok_or("the node does not hold the key")?.0, &record);
        self.cluster.tell(format!("{user} becomes {value:?} on {node}"));
        Ok(engine.write(&batch).and_then(|()| engine.flush())?)
    }

    /// Durably adds an old version of [`KEY`], with a record that does not parse, to one node's
    /// engine.
    pub(super) fn add_malformed_record(&self, node: NodeId) -> Outcome {
        let engine = self.cluster.host(node)?.engine();
        let mut batch = Batch::new();
        batch.put(&Key::Data { key: internal(KEY), version: Version::ZERO }.encode(), &[u8::MAX]);
        Ok(engine.write(&batch).and_then(|()| engine.flush())?)
    }

    /// Reads [`KEY`] from one node's replica, at the weakest read level. Returns `None` if the
    /// replica refuses.
    pub(super) async fn read_on(&self, node: NodeId) -> Outcome<Option<String>> {
        let route = self.descriptor_on(node).ok_or("the node has no replica")?.route();
        let level = ReadLevel::AtLeast(Token::default());
        let read = Read::Get { keys: vec![internal(KEY)] };
        let reply = self
            .cluster
            .on(node, move |node| node.endpoint().read(route, level, read, Duration::from_secs(1)))
            .await?;
        let Ok(reply) = reply else { return Ok(None) };
        let ReadData::Values(rows) = reply.data else { return Err("a get returns values".into()) };
        Ok(Some(String::from_utf8(rows[0].as_ref().ok_or("the key is absent")?.value.to_vec())?))
    }

    /// Returns the page of records that a node saved to a file when a check found a difference.
    /// There must be exactly one such file.
    pub(super) fn saved(&self, node: NodeId) -> Outcome<String> {
        let root = &self.cluster.host(node)?.root;
        let names: Vec<_> =
            root.list()?.into_iter().filter(|name| name.starts_with("check-")).collect();
        let [name] = &names[..] else { return Err(format!("{node} has saved {names:?}").into()) };
        let file = root.open(name, false)?;
        let mut text = vec![0; usize::try_from(file.len()?)?];
        file.read_at(0, &mut text)?;
        Ok(String::from_utf8(text)?)
    }

    /// Checks that the node's metrics have a line that consists of `kontiki_replica_check_`
    /// followed by `rest`.
    pub(super) fn expect_metric(&self, node: NodeId, rest: &str) {
        let metrics = self
            .cluster
            .host(node)
            .ok()
            .and_then(|host| host.running())
            .expect("the node runs")
            .metrics();
        let samples: Vec<_> = metrics
            .lines()
            .filter_map(|line| line.strip_prefix("kontiki_replica_check_"))
            .collect();
        assert!(samples.contains(&rest), "{node} lacks `{rest}`: {samples:#?}");
    }

    /// Checks all partitions, up to the first finding.
    pub(super) async fn first_finding(&self) -> Outcome<Option<Finding>> {
        Self::first_finding_of(self.client.check_replicas()).await
    }

    /// Like [`Scene::first_finding`], but has the replicas that differ replaced.
    pub(super) async fn discard(&self) -> Outcome<Option<Finding>> {
        Self::first_finding_of(self.client.check_replicas().discard_diverged()).await
    }

    async fn first_finding_of(
        mut check: kontiki_client::admin::ReplicaCheck,
    ) -> Outcome<Option<Finding>> {
        while let Some(span) = check.next().await? {
            if span.finding.is_some() {
                return Ok(span.finding);
            }
        }
        Ok(None)
    }

    pub(super) async fn until(&self, what: &str, is_so: impl Fn() -> bool) -> Outcome {
        let deadline = self.cluster.now() + WITHIN;
        while !is_so() {
            if self.cluster.now() > deadline {
                return Err(format!(
                    "not within {WITHIN:?}: {what}\n{}",
                    self.cluster.situation().await
                )
                .into());
            }
            sleep(LOOK_EVERY).await;
        }
        self.cluster.tell(what);
        Ok(())
    }

    /// Waits until replicas and leadership have stayed in place for three rounds of rebalancing.
    /// Returns the partition's leader.
    pub(super) async fn until_balanced(&self) -> Outcome<NodeId> {
        let mut before = None;
        loop {
            let now = (
                self.client.refresh_map().await?.partitions.clone(),
                self.cluster.leader_of(KEY).await?,
            );
            if before.replace(now.clone()).as_ref() == Some(&now) {
                return Ok(now.1);
            }
            sleep(Duration::from_secs(3)).await;
        }
    }

    /// Waits until each replica in `wrong` has been replaced by a new voter, while the other
    /// replicas of `before` remain.
    pub(super) async fn until_replaced(&self, before: &Descriptor, wrong: &[Replica]) -> Outcome {
        let is_repaired = |now: Descriptor| {
            let is_kept_if_right = |old: &Replica| {
                now.replicas.iter().any(|new| new.id == old.id) != wrong.contains(old)
            };
            !now.is_changing()
                && now.replicas.len() == before.replicas.len()
                && before.replicas.iter().all(is_kept_if_right)
        };
        let nodes = self.cluster.nodes();
        self.until("the replicas are replaced", || {
            nodes.iter().filter_map(|node| self.descriptor_on(*node)).any(is_repaired)
        })
        .await
    }

    /// Runs `work` while a client writes. Every write must succeed, and must be readable
    /// afterwards.
    pub(super) async fn beside_writes(&self, work: impl Future<Output = Outcome>) -> Outcome {
        let is_done = Cell::new(false);
        let write = async {
            let mut keys = Vec::new();
            while !is_done.get() {
                let key = Bytes::from(format!("written/{:03}", keys.len()));
                self.client.put(key.clone(), key.clone()).await?;
                keys.push(key);
                sleep(Duration::from_millis(100)).await;
            }
            Ok(keys)
        };
        let (keys, ()) = try_join(write, async { work.await.map(|()| is_done.set(true)) }).await?;
        let rows = self.client.batch_get(keys.clone(), ReadLevel::Linearizable).await?;
        assert!(!keys.is_empty());
        assert_eq!(rows.into_iter().flatten().map(|row| row.value).collect::<Vec<_>>(), keys);
        Ok(())
    }

    /// Expects that all replicas become equal and serve the right value, and that a check finds
    /// nothing and clears the finding.
    pub(super) async fn expect_healthy(&self) -> Outcome {
        self.cluster.converged().await?;
        assert_eq!(self.first_finding().await?, None);
        let nodes: Vec<_> =
            self.descriptor().await?.replicas.iter().map(|replica| replica.node).collect();
        self.until("the finding is gone", || {
            nodes.iter().all(|node| self.finding(*node).is_none())
        })
        .await?;
        for node in nodes {
            assert_eq!(self.read_on(node).await?.as_deref(), Some(RIGHT), "on {node}");
            self.expect_metric(node, "findings 0");
        }
        Ok(())
    }
}
