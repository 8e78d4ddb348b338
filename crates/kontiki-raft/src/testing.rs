//! Shared test support for this crate: an executor with real threads, and an in-process transport
//! that can simulate network partitions.

pub(crate) mod cluster;
pub(crate) mod full;

use std::collections::{HashMap, HashSet};
use std::future::ready;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use kontiki_types::{NodeId, PartitionId};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::base::transport::Answers;
use crate::node::groups::Groups;
use crate::{Envelope, Exec, LogWriter, Member, Members, Suspicion, Transport, TransportError};

/// An executor that uses real threads.
pub(crate) struct Threads;

impl Exec for Threads {
    #[allow(
        clippy::disallowed_types,
        clippy::disallowed_methods,
        reason = "tests run the log writer on a real thread, as production does"
    )]
    fn spawn_log_writer(&self, writer: LogWriter) -> io::Result<()> {
        std::thread::Builder::new().name("log".into()).spawn(move || writer.run())?;
        Ok(())
    }

    #[allow(clippy::disallowed_methods, reason = "tests run blocking work where production does")]
    fn blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let _ = tokio::task::spawn_blocking(work).await;
        })
    }
}

/// The in-process network of a test: its nodes, and the links that are cut.
#[derive(Clone, Default)]
pub(crate) struct Wires {
    inner: Arc<Mutex<Inner>>,
    /// The paths on which traffic is currently delayed.
    held: Arc<watch::Sender<HashSet<Way>>>,
}

/// A path: one kind of traffic from one node to another.
pub(crate) type Way = (NodeId, NodeId, Part);

/// A kind of traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Part {
    /// Requests of unary calls.
    Calls,
    /// Messages of streams.
    Streams,
    /// Replies to calls or streams.
    Answers,
}

#[derive(Default)]
struct Inner {
    nodes: HashMap<NodeId, Weak<Groups>>,
    cut: HashSet<NodeId>,
    /// Pairs of nodes that cannot reach each other, with the lower id first.
    parted: HashSet<(NodeId, NodeId)>,
    /// The Raft group whose unary calls, including its vote requests, are all dropped.
    silenced: Option<PartitionId>,
    /// How many times a stream to each node was requested.
    dialled: HashMap<NodeId, u64>,
    /// How many messages or replies were delayed on each path.
    waited: HashMap<Way, u64>,
    /// Intercepts each snapshot message in transit, if set.
    tamper: Option<Tamper>,
    /// All messages delivered so far by call or stream, except for snapshots. `None` until a test
    /// enables recording.
    kept: Option<Vec<(NodeId, Envelope)>>,
}

/// Replaces one message with any number of messages. A `None` among them breaks the stream.
pub(crate) type Tamper = Box<dyn FnMut(Envelope) -> Vec<Option<Envelope>> + Send>;

impl Wires {
    /// Makes a node reachable.
    pub(crate) fn plug(&self, groups: &Arc<Groups>) {
        self.inner.lock().nodes.insert(groups.node(), Arc::downgrade(groups));
    }

    /// Isolates a node in both directions, or reconnects it.
    pub(crate) fn cut(&self, node: NodeId, cut: bool) {
        let mut inner = self.inner.lock();
        if cut {
            inner.cut.insert(node);
        } else {
            inner.cut.remove(&node);
        }
    }

    /// Cuts only the link between two nodes.
    pub(crate) fn part(&self, one: NodeId, other: NodeId) {
        self.inner.lock().parted.insert((one.min(other), one.max(other)));
    }

    /// Keeps one partition from electing a leader. `None` lifts the block.
    pub(crate) fn silence(&self, partition: Option<PartitionId>) {
        self.inner.lock().silenced = partition;
    }

    /// Holds back the traffic on a path, preserving its order, or releases it.
    pub(crate) fn hold(&self, way: Way, hold: bool) {
        self.held.send_if_modified(|held| if hold { held.insert(way) } else { held.remove(&way) });
    }

    /// Returns how many messages or replies have been delayed on this path so far.
    pub(crate) fn waited(&self, way: Way) -> u64 {
        self.inner.lock().waited.get(&way).copied().unwrap_or(0)
    }

    async fn pass(&self, way: Way) {
        let mut held = self.held.subscribe();
        if held.borrow().contains(&way) {
            *self.inner.lock().waited.entry(way).or_default() += 1;
        }
        let _ = held.wait_for(|held| !held.contains(&way)).await;
    }

    /// Returns how many times a stream to a node was requested.
    pub(crate) fn dialled(&self, node: NodeId) -> u64 {
        self.inner.lock().dialled.get(&node).copied().unwrap_or(0)
    }

    /// Passes all further snapshot messages through `tamper`.
    pub(crate) fn tamper(
        &self,
        tamper: impl FnMut(Envelope) -> Vec<Option<Envelope>> + Send + 'static,
    ) {
        self.inner.lock().tamper = Some(Box::new(tamper));
    }

    /// Starts recording delivered messages, so that a test can replay them.
    pub(crate) fn keep(&self) {
        self.inner.lock().kept = Some(Vec::new());
    }

    /// Returns the messages delivered since [`Wires::keep`], in order.
    pub(crate) fn kept(&self) -> Vec<(NodeId, Envelope)> {
        self.inner.lock().kept.clone().unwrap_or_default()
    }

    fn deliver(&self, to: NodeId, message: &Envelope) {
        if let Some(kept) = &mut self.inner.lock().kept {
            kept.push((to, message.clone()));
        }
    }

    fn tampered(&self, message: Envelope) -> Vec<Option<Envelope>> {
        match &mut self.inner.lock().tamper {
            Some(tamper) => tamper(message),
            None => vec![Some(message)],
        }
    }

    /// Simulates the connection setup that precedes sending to a node.
    fn dial(&self, to: NodeId) -> Result<(), TransportError> {
        let mut inner = self.inner.lock();
        *inner.dialled.entry(to).or_default() += 1;
        if inner.cut.contains(&to) {
            return Err(TransportError::Unreachable("the link is cut".into()));
        }
        Ok(())
    }

    fn reach(&self, from: NodeId, to: NodeId) -> Result<Arc<Groups>, TransportError> {
        let inner = self.inner.lock();
        if inner.cut.contains(&from)
            || inner.cut.contains(&to)
            || inner.parted.contains(&(from.min(to), from.max(to)))
        {
            return Err(TransportError::Unreachable("the link is cut".into()));
        }
        let node = inner.nodes.get(&to).and_then(Weak::upgrade);
        node.ok_or_else(|| TransportError::Unreachable(format!("{to} is down")))
    }
}

/// An open stream: its two endpoints, and the messages that arrive until the link is cut.
struct OpenStream {
    from: NodeId,
    peer: Arc<Groups>,
    sent: BoxStream<'static, Envelope>,
}

impl Wires {
    /// Opens a stream. The first message identifies the sender. Returns `None` if there is no
    /// message.
    async fn open_stream(
        &self,
        to: NodeId,
        messages: BoxStream<'static, Envelope>,
    ) -> Result<Option<OpenStream>, TransportError> {
        let mut messages = messages.peekable();
        let Some(first) = std::pin::Pin::new(&mut messages).peek().await else { return Ok(None) };
        let from = first.from_node;
        let peer = self.reach(from, to)?;
        let out = self.clone();
        let held = self.clone();
        let sent = messages.then(move |message| {
            let held = held.clone();
            async move {
                held.pass((from, to, Part::Streams)).await;
                message
            }
        });
        let sent = sent.take_while(move |_| ready(out.reach(from, to).is_ok())).boxed();
        Ok(Some(OpenStream { from, peer, sent }))
    }

    /// Forwards replies until the link is cut.
    fn back(&self, from: NodeId, to: NodeId, answers: Answers) -> Answers {
        let wires = self.clone();
        let held = self.clone();
        let arrived = answers.then(move |answer| {
            let held = held.clone();
            async move {
                held.pass((to, from, Part::Answers)).await;
                answer
            }
        });
        arrived.map(move |answer| wires.reach(from, to).and(answer)).boxed()
    }
}

impl Transport for Wires {
    fn call(
        &self,
        to: NodeId,
        message: Envelope,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Envelope, TransportError>> {
        let wires = self.clone();
        Box::pin(async move {
            let from = message.from_node;
            let peer = wires.reach(from, to)?;
            if wires.inner.lock().silenced == Some(message.partition) {
                return Err(TransportError::Unreachable("the partition is silenced".into()));
            }
            let answered = async {
                wires.pass((from, to, Part::Calls)).await;
                wires.deliver(to, &message);
                let answer = peer.receive(message).await;
                wires.pass((to, from, Part::Answers)).await;
                answer
            };
            let answer = tokio::time::timeout(timeout, answered).await;
            let answer = answer.map_err(|_| TransportError::Timeout(format!("{to}")))??;
            wires.reach(from, to)?;
            Ok(answer)
        })
    }

    fn stream(
        &self,
        to: NodeId,
        messages: BoxStream<'static, Envelope>,
        _timeout: Duration,
    ) -> BoxFuture<'static, Result<Answers, TransportError>> {
        let wires = self.clone();
        Box::pin(async move {
            wires.dial(to)?;
            let Some(OpenStream { from, peer, sent }) = wires.open_stream(to, messages).await?
            else {
                return Ok(stream::empty().boxed());
            };
            let up = wires.clone();
            let sent = sent.inspect(move |message| up.deliver(to, message)).boxed();
            Ok(wires.back(from, to, peer.receive_stream(sent)))
        })
    }

    fn snapshot(
        &self,
        to: NodeId,
        messages: BoxStream<'static, Envelope>,
        _timeout: Duration,
    ) -> BoxFuture<'static, Result<Answers, TransportError>> {
        let wires = self.clone();
        Box::pin(async move {
            let Some(OpenStream { from, peer, sent }) = wires.open_stream(to, messages).await?
            else {
                return Ok(stream::empty().boxed());
            };
            let up = wires.clone();
            let sent = sent.flat_map(move |message| stream::iter(up.tampered(message)));
            // A broken stream ends for both sides.
            let sent = sent.take_while(|message| ready(message.is_some())).filter_map(ready);
            Ok(wires.back(from, to, peer.receive_snapshot(sent.boxed())))
        })
    }
}

/// What the nodes of a test know about each other. It is empty unless the test fills it.
#[derive(Default)]
pub(crate) struct Acquaintance {
    pub(crate) members: Mutex<HashMap<NodeId, Member>>,
    pub(crate) suspected: Mutex<Vec<Suspicion>>,
}

impl Members for Acquaintance {
    fn member(&self, node: NodeId) -> Option<Member> {
        self.members.lock().get(&node).copied()
    }

    fn suspect(&self, suspicion: Suspicion) {
        self.suspected.lock().push(suspicion);
    }
}

#[allow(clippy::disallowed_methods, reason = "a test copies a directory as an operator would")]
pub(crate) fn copy_files(from: &std::path::Path, to: &std::path::Path) {
    for entry in std::fs::read_dir(from).expect("reads").map(|entry| entry.expect("an entry")) {
        std::fs::copy(entry.path(), to.join(entry.file_name())).expect("copies");
    }
}
