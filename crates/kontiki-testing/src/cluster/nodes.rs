//! Faults of a single machine's process, disk or clock.

use std::time::Duration;

use kontiki_types::{Error, ErrorKind, NodeId};
use tokio::time::sleep;

use super::{Cluster, not_running};
use crate::clock::millis;
use crate::host::{Death, Hang, Pace};
use crate::links::{How, Trouble};
use crate::{clock, process};

/// The call that fails after [`Cluster::fail_disk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// The next fsync of the raft log. The unsynced data may be lost, even if a later fsync
    /// succeeds.
    Sync,
    /// The next write to the raft log.
    Write,
    /// The next read of the raft log.
    Read,
    /// The next write or flush of the state machine's engine.
    Engine,
}

/// Killing, restarting and freezing node processes.
impl Cluster {
    /// Kills a node's process, if it is running. The machine's page cache keeps everything that the
    /// process wrote, synced or not. Its peers see their connections close.
    pub async fn crash(&self, node: impl Into<NodeId>) -> Result<(), Error> {
        self.end([node.into()], Death::Killed, false, "is killed").await
    }

    /// Cuts the power of a node's machine. Unsynced data is lost or torn. Peers are not notified,
    /// not even by a closed connection. If the process was already dead, the machine still loses
    /// its page cache.
    pub async fn power_cut(&self, node: impl Into<NodeId>) -> Result<(), Error> {
        self.end([node.into()], Death::PowerCut, true, "loses its power").await
    }

    /// Cuts the power of all the nodes' machines at the same moment.
    pub async fn blackout(&self) {
        // Cannot fail: all these nodes exist.
        let _ = self.end(self.nodes(), Death::PowerCut, true, "loses its power").await;
    }

    /// Starts a node's process, killing it first if it is running. Resolves when the node begins to
    /// start. Client calls wait for the node automatically. To wait explicitly, use
    /// [`Cluster::ready`].
    pub async fn restart(&self, node: impl Into<NodeId>) -> Result<(), Error> {
        let index = self.index(node)?;
        self.order(move |stage| {
            stage.machines.kill(index, Death::Killed, false);
            stage.tell(format!("{} is started", stage.machines.hosts()[index].node));
            stage.machines.revive(index);
        })
        .await;
        Ok(())
    }

    /// Starts every node that is down.
    pub async fn restart_all(&self) {
        let members = self.shared.members;
        self.order(move |stage| {
            stage.tell("every node that is down is started");
            (0..members).for_each(|index| stage.machines.revive(index));
        })
        .await;
    }

    /// Freezes a node's machine for `duration`, in whole milliseconds. It neither sends nor
    /// receives, and its disk does not respond, but its timers keep running. Resolves when the
    /// freeze ends. To stop its code too, use [`Cluster::pause`].
    pub async fn freeze(&self, node: impl Into<NodeId>, duration: Duration) -> Result<(), Error> {
        let index = self.index(node)?;
        let trouble = Trouble { from: 1 << index, to: !(1 << index), how: How::Held };
        let until_us =
            clock::now_us() + u64::try_from(duration.as_micros()).unwrap_or(u64::MAX / 2);
        self.order(move |stage| {
            let host = &stage.machines.hosts()[index];
            stage.tell(format!("{} stands still for {duration:?}", host.node));
            host.stall_until_us(until_us);
            stage.trouble(trouble);
        })
        .await;
        sleep(duration).await;
        self.order(move |stage| stage.end_trouble(trouble)).await;
        Ok(())
    }

    /// Pauses a node's process for `duration`, as SIGSTOP or a stalled virtual machine would. No
    /// code of the node or of your service runs. Afterwards the process finds that its clocks have
    /// advanced, its timers are due and messages are waiting. Resolves when the pause ends.
    ///
    /// # Errors
    /// There is no such node, or it is not running. The program must call
    /// [`deterministic!`](crate::deterministic), on Linux.
    pub async fn pause(&self, node: impl Into<NodeId>, duration: Duration) -> Result<(), Error> {
        let host = self.host(node)?;
        if !self.shared.is_deterministic {
            let why = "a pause needs Linux, and `kontiki::testing::deterministic!();` in the \
                       test's program";
            return Err(Error::new(ErrorKind::Config, why));
        }

        self.order(move |stage| {
            let until_us = clock::now_us()
                .saturating_add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
            if !process::pause(&host, until_us) {
                return Err(not_running(&host));
            }
            stage.tell(format!("{} is paused for {duration:?}", host.node));
            Ok(())
        })
        .await?;
        sleep(duration).await;
        Ok(())
    }

    async fn end(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
        death: Death,
        silent: bool,
        words: &'static str,
    ) -> Result<(), Error> {
        let indices =
            nodes.into_iter().map(|node| self.index(node)).collect::<Result<Vec<_>, _>>()?;
        self.order(move |stage| {
            for index in indices {
                stage.tell(format!("{} {words}", stage.machines.hosts()[index].node));
                if stage.machines.is_alive(index) {
                    stage.machines.kill(index, death, silent);
                } else {
                    // The process is already dead, but its machine still has a page cache that a
                    // power cut must affect.
                    stage.machines.hosts()[index].die(death);
                }
            }
        })
        .await;
        Ok(())
    }
}

/// Disk faults.
impl Cluster {
    /// Makes the disk of a node slow: each operation takes up to `at_most`, in whole milliseconds.
    pub async fn slow_disk(&self, node: impl Into<NodeId>, at_most: Duration) -> Result<(), Error> {
        let host = self.host(node)?;
        let ms = millis(at_most);
        self.shared.story.tell(format!("the disk of {} takes up to {ms} ms", host.node));
        host.set_pace(Pace { sync_ms_max: ms, work_ms_max: ms });
        Ok(())
    }

    /// Leaves only `room_bytes` of free space on the disk of a node's raft log. Once that is used
    /// up, writes fail as on a full disk. The log can still use its few preallocated segments of
    /// 256 KiB each.
    pub async fn full_disk(&self, node: impl Into<NodeId>, room_bytes: u64) -> Result<(), Error> {
        let host = self.host(node)?;
        self.shared.story.tell(format!("the disk of {} has {room_bytes} bytes left", host.node));
        host.log.full(Some(host.log.used_bytes() + room_bytes));
        Ok(())
    }

    /// Erases a node's disk, killing its process first if it is running. After
    /// [`Cluster::restart`], it rejoins automatically as a new node.
    pub async fn wipe(&self, node: impl Into<NodeId>) -> Result<(), Error> {
        let index = self.index(node)?;
        self.order(move |stage| {
            stage.machines.kill(index, Death::Killed, false);
            let host = &stage.machines.hosts()[index];
            stage.tell(format!("{} loses what is on its disk", host.node));
            host.replace_disks(None);
        })
        .await;
        Ok(())
    }

    /// Makes the next call of this kind on a node's disk fail. The node may stop, and then reports
    /// that in its status. Restart it with [`Cluster::restart`], as an operator would.
    pub async fn fail_disk(&self, node: impl Into<NodeId>, fault: DiskFault) -> Result<(), Error> {
        let host = self.host(node)?;
        self.shared.story.tell(format!("{} gets an error from its disk: {fault:?}", host.node));
        match fault {
            DiskFault::Sync => host.log.fail_next_sync(),
            DiskFault::Write => host.log.fail_next_write(),
            DiskFault::Read => host.log.fail_next_read(),
            DiskFault::Engine => host.engine().fail_next(std::io::ErrorKind::Other),
        }
        Ok(())
    }

    /// Makes the calls of this kind on a node's disk hang until [`Cluster::repair_disk`]. The node
    /// keeps running.
    pub async fn hang_disk(&self, node: impl Into<NodeId>, hang: Hang) -> Result<(), Error> {
        let host = self.host(node)?;
        self.shared.story.tell(format!("the disk of {} hangs: {hang:?}", host.node));
        host.set_hang(hang, true);
        Ok(())
    }

    /// Ends the faults of a node's disk: it has its normal speed and free space again, hanging
    /// calls return, and pending errors are cancelled. Lost data stays lost.
    pub async fn repair_disk(&self, node: impl Into<NodeId>) -> Result<(), Error> {
        let host = self.host(node)?;
        self.shared.story.tell(format!("the disk of {} is repaired", host.node));
        host.set_pace(host.own_pace());
        host.hang_no_more();
        host.log.full(None);
        host.log.fail_no_more();
        host.engine().fail_no_more();
        Ok(())
    }
}

/// Wall clock faults. None of Kontiki's guarantees depend on wall clocks, and these methods let you
/// test that your service does not depend on them either. In a program that calls
/// [`deterministic!`](crate::deterministic), `SystemTime::now` shows the machine's clock to all
/// code in the node's process. Otherwise only the node sees the fault.
impl Cluster {
    /// Moves a node's wall clock forward by `by_ms`, or back if `by_ms` is negative.
    pub async fn jump_clock(&self, node: impl Into<NodeId>, by_ms: i64) -> Result<(), Error> {
        let host = self.host(node)?;
        self.shared.story.tell(format!("the clock of {} jumps by {by_ms} ms", host.node));
        host.wall.jump_ms(by_ms);
        Ok(())
    }

    /// Makes a node's wall clock run too fast by `ppm` parts per million, or too slow if that is
    /// negative. 0 ends the drift but keeps the accumulated offset.
    pub async fn drift_clock(&self, node: impl Into<NodeId>, ppm: i64) -> Result<(), Error> {
        let host = self.host(node)?;
        self.shared.story.tell(format!("the clock of {} is wrong by {ppm} ppm", host.node));
        host.wall.drift(ppm);
        Ok(())
    }
}
