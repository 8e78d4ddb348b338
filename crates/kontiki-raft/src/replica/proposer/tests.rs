//! Tests of the queue of proposals.

use kontiki_types::{Epoch, Op};

use super::*;

fn proposal(
    key: &'static str,
    queued: &AtomicUsize,
) -> (Proposal, oneshot::Receiver<Result<Stepped, CallError>>) {
    let ops =
        vec![Op::Put { key: Bytes::from_static(key.as_bytes()), value: Bytes::from(vec![0; 100]) }];
    let write = Write { epoch: Epoch::default(), request: None, conditions: vec![], ops };
    let (answer, reply) = oneshot::channel();
    let bytes = write.size_bytes();
    queued.fetch_add(bytes, Ordering::Relaxed);
    (
        Proposal::Step(Queued {
            step: Step::Write(write),
            after: Version::ZERO,
            timestamp: None,
            bytes,
            since: Instant::now(),
            queue_timeout: None,
            answer,
        }),
        reply,
    )
}

#[tokio::test]
async fn writes_whose_caller_has_gone_are_not_proposed() {
    let load = Arc::<Load>::default();
    let (sender, queue) = mpsc::channel(16);
    let mut waiting = Waiting { queue, load: load.clone(), held: VecDeque::new() };
    let mut callers = Vec::new();
    for (key, gone) in [("a", true), ("b", false), ("c", true), ("d", false)] {
        let (proposal, reply) = proposal(key, &load.bytes);
        sender.try_send(proposal).unwrap_or_else(|_| panic!("there is room"));
        callers.extend((!gone).then_some(reply));
    }
    let Some(Proposal::Step(first)) = waiting.take() else { panic!("a write waits") };
    let (steps, answers, after, ..) = waiting.gather(first);
    let Command::Writes { writes, .. } = command_of(steps, after, 0) else {
        panic!("plain writes keep their command")
    };
    let keys: Vec<_> = writes.iter().map(|write| write.ops[0].key().to_vec()).collect();
    assert_eq!(keys, [b"b", b"d"]);
    assert_eq!((answers.len(), load.bytes.load(Ordering::Relaxed)), (2, 0));
}

#[tokio::test]
async fn a_sweep_refuses_only_impatient_writes_and_keeps_the_order() {
    let load = Arc::<Load>::default();
    let (sender, queue) = mpsc::channel(16);
    let start = Instant::now();
    let mut waiting = Waiting { queue, load: load.clone(), held: VecDeque::new() };
    let mut replies = Vec::new();
    for (key, queue_timeout_s) in [("a", None), ("b", Some(1)), ("c", Some(3))] {
        let (Proposal::Step(queued), reply) = proposal(key, &load.bytes) else {
            panic!("it is a step")
        };
        let queue_timeout = queue_timeout_s.map(Duration::from_secs);
        sender
            .try_send(Proposal::Step(Queued { since: start, queue_timeout, ..queued }))
            .unwrap_or_else(|_| panic!("there is room"));
        replies.push(reply);
    }
    waiting.sweep(start + Duration::from_secs(2));
    assert!(matches!(
        replies[1].try_recv(),
        Ok(Err(CallError::Retry(Retry::Overloaded { limit: 1000, .. })))
    ));
    let Some(Proposal::Step(first)) = waiting.take() else { panic!("a write waits") };
    let Command::Writes { writes, .. } = command_of(waiting.gather(first).0, Version::ZERO, 0)
    else {
        panic!("plain writes")
    };
    assert_eq!(
        writes.iter().map(|write| write.ops[0].key().to_vec()).collect::<Vec<_>>(),
        [b"a", b"c"]
    );
    assert_eq!((load.bytes.load(Ordering::Relaxed), load.held.load(Ordering::Relaxed)), (0, 0));
}

#[tokio::test]
async fn what_is_newer_than_the_cluster_level_is_refused_before_it_waits() {
    let (sender, mut queue) = mpsc::channel(16);
    let load = Arc::default();
    let in_flight = Arc::new(InFlight::new(Latency(Arc::new(crate::testing::Wires::default()))));
    let level = ClusterLevel::new(kontiki_types::Level(0), kontiki_types::Level::NEWEST);
    let proposer = Proposer {
        partition: PartitionId(2),
        sender,
        load,
        in_flight,
        hurry: Arc::default(),
        level,
    };
    let write = Write { epoch: Epoch::default(), request: None, conditions: vec![], ops: vec![] };
    let refused = [
        proposer
            .step(Step::Write(write), Weight::default(), Version::ZERO, None, None)
            .await
            .map(drop)
            .expect_err("too new"),
        proposer
            .command(Command::OpenSession { stamp_ms: 1 }, None)
            .await
            .map(drop)
            .expect_err("too new"),
    ];
    for refused in refused {
        assert!(
            refused.to_string().contains("needs cluster level 1, and the cluster is at 0"),
            "{refused}"
        );
    }
    assert!(queue.try_recv().is_err(), "nothing waits");
}
