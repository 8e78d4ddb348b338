//! The `Endpoint` of one node of the in-memory cluster, with its network delays and faults.

use super::*;
use crate::endpoint::status::NodeStatus;
use crate::endpoint::{Answer, Contact};

/// One node of the cluster, as an endpoint.
pub(in crate::tests) struct Node {
    pub(super) id: NodeId,
    pub(super) cluster: Cluster,
    /// Whether this endpoint serves linearizable reads as a follower.
    pub(super) is_follower: bool,
}

impl Node {
    /// Responds after a simulated network delay of one millisecond.
    fn answer<T: Send + 'static>(
        &self,
        work: impl FnOnce(NodeId, &mut State) -> Result<T, CallError> + Send + 'static,
    ) -> Answer<T> {
        let id = self.id;
        let cluster = self.cluster.clone();
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let mut state = cluster.state();
            let done = work(id, &mut state);
            state.changed.notify_waiters();
            done
        })
    }
}

impl Endpoint for Node {
    fn write(&self, route: Route, write: Write<Bytes>, timeout: Duration) -> Answer<WriteReply> {
        let id = self.id;
        let cluster = self.cluster.clone();
        let upload = self.cluster.state().upload;
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(1) + upload).await;
            let fault = {
                let mut state = cluster.state();
                let request = write.request.expect("every write has an id");
                state.asked.push(Asked::Write { node: id, request: Some(request), timeout });
                let content = Write { request: None, epoch: Default::default(), ..write.clone() };
                let known = state
                    .contents
                    .entry((request.session, request.sequence))
                    .or_insert_with(|| content.clone());
                assert_eq!(known, &content, "one number stands for one content, for ever");
                assert!(request.acknowledged_below <= request.sequence);
                // Faults apply only at a node that would accept the write.
                if state.enter(id, route, true).is_ok() { state.faults.pop_front() } else { None }
            };

            cluster.state().changed.notify_waiters();
            let lost = || CallError::ambiguous("the connection broke");
            match fault {
                None => cluster.state().write(id, route, &write),
                Some(Fault::Fail(error)) => Err(error),
                Some(Fault::LoseRequest) => Err(lost()),
                Some(Fault::LoseReply) => {
                    let _ = cluster.state().write(id, route, &write);
                    cluster.state().changed.notify_waiters();
                    Err(lost())
                }
                Some(Fault::Hang) => {
                    let _ = cluster.state().write(id, route, &write);
                    tokio::time::sleep(timeout).await;
                    Err(CallError::ambiguous("no answer in time"))
                }
                Some(Fault::Late(after)) => {
                    cluster.state().late += 1;
                    tokio::spawn(async move {
                        tokio::time::sleep(after).await;
                        let mut state = cluster.state();
                        let _ = state.write(id, route, &write);
                        state.late -= 1;
                        state.changed.notify_waiters();
                    });
                    Err(lost())
                }
            }
        })
    }

    fn open_session(&self, route: Route, _: Duration) -> Answer<SessionId> {
        let delay = self.cluster.state().session_delay;
        let opened = self.answer(move |id, state| {
            let partition = state.enter(id, route, true)?;
            partition.clock += 1;
            let session =
                SessionId { partition: route.partition, opened: Version(partition.clock) };
            partition.sessions.insert(session, Remembered::default());
            state.sessions_opened += 1;
            Ok(session)
        });
        Box::pin(async move {
            tokio::time::sleep(delay).await;
            opened.await
        })
    }

    fn read(&self, route: Route, level: ReadLevel, read: Read, _: Duration) -> Answer<ReadReply> {
        let is_follower = self.is_follower;
        let latency = self.cluster.state().read_latencies.get(&self.id).copied();
        let answer = self.answer(move |node, state| {
            let asked = Asked::Read { node, partition: route.partition, level: level.clone() };
            state.asked.push(asked);
            let leader =
                state.partitions.get(&route.partition).and_then(|partition| partition.leader);
            let like = leader
                .filter(|_| is_follower && !state.redirecting.contains(&node))
                .unwrap_or(node);
            state.read(like, route, &level, &read)
        });
        match latency {
            Some(latency) => Box::pin(async move {
                tokio::time::sleep(latency).await;
                answer.await
            }),
            None => answer,
        }
    }

    fn cluster_level(&self) -> Option<Level> {
        Some(self.cluster.state().level)
    }

    fn as_follower(&self) -> Option<Arc<dyn Endpoint>> {
        Some(Arc::new(Self { is_follower: true, ..self.cluster.node(self.id) }))
    }

    fn advance_clock(&self, route: Route, to: Version, _: Duration) -> Answer<Version> {
        self.answer(move |id, state| {
            state.asked.push(Asked::Advance { to });
            let partition = state.enter(id, route, true)?;
            partition.clock = partition.clock.max(to.0);
            Ok(Version(partition.clock))
        })
    }

    fn map(&self, _: Duration) -> Answer<PartitionMap> {
        self.answer(|id, state| {
            state.reach(id)?;
            state.maps_given += 1;
            Ok(state.old_maps.get(&id).cloned().unwrap_or_else(|| state.map()))
        })
    }

    fn status(&self, _: Duration) -> Answer<NodeStatus> {
        self.answer(|id, state| {
            state.reach(id)?;
            Ok(NodeStatus {
                node: NodeInfo { id, addr: addr(id), ..NodeInfo::default() },
                cluster: ClusterId::default(),
                cluster_name: String::new(),
                version: "test".into(),
                uptime_ms: 1,
                ready: true,
                partitions: vec![],
                log_bytes: 0,
                data_bytes: 0,
                fault: None,
                fsync_us: 0,
                round_trips_us: BTreeMap::default(),
                known_level: Level::NEWEST,
                cluster_level: Level::NEWEST,
                access: Default::default(),
                earlier_starts: Vec::new(),
                replicas: 0,
                is_new: false,
            })
        })
    }

    fn contact(&self) -> Contact {
        if self.cluster.state().stopped.contains(&self.id) {
            Contact::Over
        } else {
            Contact::Answers
        }
    }

    fn transfer_leader(&self, partition: PartitionId, to: NodeId, _: Duration) -> Answer<()> {
        self.answer(move |id, state| {
            let epoch =
                state.partitions.get(&partition).map(|p| p.descriptor.epoch).unwrap_or_default();
            state.enter(id, Route { partition, epoch }, true)?.leader = Some(to);
            Ok(())
        })
    }
}
