//! Network faults. They accumulate until [`Cluster::heal`].
//!
//! The methods accept machines as arguments. A node's machine is identified by the node id. The
//! machine on which the test and its clients run is [`Machine::Test`].

use std::time::Duration;

use kontiki_types::{Error, NodeId};

use super::Cluster;
use crate::clock::millis;
use crate::links::{How, Set, Trouble};

/// A machine in the simulated network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Machine {
    /// The machine of a node.
    Node(NodeId),
    /// The machine of the test and its clients.
    Test,
}

impl From<NodeId> for Machine {
    fn from(node: NodeId) -> Self {
        Self::Node(node)
    }
}

impl From<u64> for Machine {
    fn from(node: u64) -> Self {
        Self::Node(NodeId(node))
    }
}

impl Cluster {
    /// Cuts the links between `these` and `those` machines; messages in flight are lost. Other
    /// links stay as they are: the test's clients still reach a leader that is cut off from the
    /// other nodes, unless [`Machine::Test`] is among `those`.
    pub async fn partition<A: Into<Machine>, B: Into<Machine>>(
        &self,
        these: impl IntoIterator<Item = A>,
        those: impl IntoIterator<Item = B>,
    ) -> Result<(), Error> {
        self.trouble(these, those, How::Cut, "do not reach each other").await
    }

    /// Cuts the links `from` these machines `to` those; messages in the other direction still
    /// arrive.
    pub async fn partition_one_way<A: Into<Machine>, B: Into<Machine>>(
        &self,
        from: impl IntoIterator<Item = A>,
        to: impl IntoIterator<Item = B>,
    ) -> Result<(), Error> {
        self.trouble(from, to, How::OneWay, "are not heard by").await
    }

    /// Holds back messages between `these` and `those` machines until the network is healed, and
    /// then delivers them all at once.
    pub async fn hold<A: Into<Machine>, B: Into<Machine>>(
        &self,
        these: impl IntoIterator<Item = A>,
        those: impl IntoIterator<Item = B>,
    ) -> Result<(), Error> {
        self.trouble(these, those, How::Held, "wait for each other's messages").await
    }

    /// Delays each message between `these` and `those` machines by a random time of up to
    /// `at_most`, in whole milliseconds. The order of messages changes only between connections,
    /// not inside one.
    pub async fn delay<A: Into<Machine>, B: Into<Machine>>(
        &self,
        these: impl IntoIterator<Item = A>,
        those: impl IntoIterator<Item = B>,
        at_most: Duration,
    ) -> Result<(), Error> {
        let ms_max = millis(at_most);
        self.trouble(
            these,
            those,
            How::Delayed { ms_max },
            &format!("are up to {ms_max} ms further apart"),
        )
        .await
    }

    /// Gives each message between two nodes a latency in this range, for good. Do not use
    /// [`Cluster::delay`] on the same link.
    pub async fn set_latency(
        &self,
        one: NodeId,
        other: NodeId,
        latency: std::ops::RangeInclusive<Duration>,
    ) -> Result<(), Error> {
        let a = self.index(one)?;
        let b = self.index(other)?;
        self.order(move |stage| {
            stage.tell(format!("messages between {one} and {other} take {latency:?}"));
            stage.machines.set_latency(a, b, &latency);
        })
        .await;
        Ok(())
    }

    /// Loses one in `one_in` messages between `these` and `those` machines. The simulated network
    /// does not retransmit, so a loss stalls its connection until keep-alives close it.
    pub async fn lose<A: Into<Machine>, B: Into<Machine>>(
        &self,
        these: impl IntoIterator<Item = A>,
        those: impl IntoIterator<Item = B>,
        one_in: u64,
    ) -> Result<(), Error> {
        self.trouble(these, those, How::Lossy { one_in }, &format!("lose one message in {one_in}"))
            .await
    }

    /// Cuts a machine off from all others, including the test's.
    pub async fn isolate(&self, machine: impl Into<Machine>) -> Result<(), Error> {
        let machine = machine.into();
        self.partition([machine], self.machines().into_iter().filter(|other| *other != machine))
            .await
    }

    /// Ends all network faults. Nodes that are down stay down, and disks and clocks are not
    /// affected.
    pub async fn heal(&self) {
        self.order(|stage| {
            stage.tell("the network is healed");
            stage.heal();
        })
        .await;
    }

    /// All machines.
    pub(super) fn machines(&self) -> Vec<Machine> {
        self.nodes().into_iter().map(Machine::Node).chain([Machine::Test]).collect()
    }

    async fn trouble<A: Into<Machine>, B: Into<Machine>>(
        &self,
        from: impl IntoIterator<Item = A>,
        to: impl IntoIterator<Item = B>,
        how: How,
        words: &str,
    ) -> Result<(), Error> {
        let (from, from_words) = self.set(from)?;
        let (to, to_words) = self.set(to)?;
        let told = format!("{from_words} {words} {to_words}");
        self.order(move |stage| {
            stage.tell(told);
            stage.trouble(Trouble { from, to, how });
        })
        .await;
        Ok(())
    }

    /// Returns the machines as a bit set, and as text for the event log.
    fn set<A: Into<Machine>>(
        &self,
        machines: impl IntoIterator<Item = A>,
    ) -> Result<(Set, String), Error> {
        let mut set = 0;
        let mut words = Vec::new();
        for machine in machines {
            let (index, word) = match machine.into() {
                Machine::Node(node) => (self.index(node)?, node.to_string()),
                // The test's machine is added after the nodes' machines.
                Machine::Test => (self.shared.hosts.len(), "the test".to_owned()),
            };
            set |= 1 << index;
            words.push(word);
        }
        Ok((set, format!("[{}]", words.join(", "))))
    }
}
