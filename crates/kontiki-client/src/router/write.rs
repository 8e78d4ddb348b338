//! Routes writes. Each atomic write has one request id, and is retried for as long as the deadline
//! allows.

use std::pin::pin;
use std::time::Duration;

use kontiki_types::txn::{Branch, Txn};
use kontiki_types::{
    CallError, NamespaceId, PartitionId, PartitionMap, Reject, RequestId, SessionId, Version,
    WriteReply, limits,
};
use tokio::time::{Instant, timeout_at};

use super::gateway::HEAD_START;
use super::locate::locate_key;
use super::session::{Ticket, reply_bytes};
use super::{Aim, Call, Failure, Location, Next, Router, Target};
use crate::endpoint::EndpointExt as _;
use crate::endpoint::request::OpenSession;

/// A multi-partition write gets this multiple of the usual extra time for replication
/// (`limits::replication_allowance`). Such a write's data is transferred twice, to the partitions'
/// leaders and on to their followers, and the coordinator reserves some of the time for the commit.
const COORDINATED_ALLOWANCES: u32 = 4;

/// How many partitions a write may span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    /// A single partition. A write that spans more fails with `Failure::Across`.
    Partition,
    /// Any number of partitions.
    Any,
}

/// A write that was applied.
pub(crate) struct Written {
    /// The partition that decided the outcome: the one that holds `Txn::anchor`.
    pub(crate) partition: PartitionId,
    /// The other partitions that the write touched.
    pub(crate) others: Vec<PartitionId>,
    pub(crate) branch: Branch,
    pub(crate) reply: WriteReply,
}

impl Router {
    /// Applies one atomic write exactly once. If its outcome is unknown, the error says so. Unless
    /// the caller supplied a request id, the write gets a sequence number in the client's session
    /// with the coordinating partition. `seen` is the highest version that the client has observed.
    /// The large arguments are borrowed, so that the future does not store them twice.
    pub(crate) async fn write(
        &self,
        txn: &mut Txn,
        seen: Version,
        extent: Extent,
        call: &mut Call,
    ) -> Result<Written, Failure> {
        limits::check_txn(txn).map_err(CallError::from)?;
        call.name("write");
        let allowance = limits::replication_allowance(txn.size_bytes());

        // Order the write after everything that this client has seen, in any partition.
        let demanded = txn.after;
        txn.after = demanded.max(seen);

        let request = txn.write.request;
        let mut ticket = None::<Ticket>;
        let namespace = txn.namespace();
        let new_watches = self.new_watches.affected_by(txn);
        loop {
            // Locate the leader anew for each attempt, because a failed one may have corrected the
            // map.
            let (target, others) =
                match self.target(call, Aim::Leader, |map| place(map, txn, extent)).await {
                    Ok(found) => found,
                    Err(Failure::Across(reject)) if call.history.may_be_applied => {
                        return Err(call.final_error(reject.into()).into());
                    }
                    Err(failure) => return Err(failure),
                };
            call.allowance =
                if others.is_empty() { allowance } else { allowance * COORDINATED_ALLOWANCES };

            // Take a sequence number, and keep it across attempts, so that the partition recognises
            // a retry. Usually a session is open and has room, and there is no need to wait.
            if request.is_none() && ticket.is_none() {
                ticket = self.sessions.try_begin((target.partition, namespace), reply_bytes(txn));
            }
            if request.is_none() && ticket.is_none() {
                let time = self.attempt_time(call)?;
                match Box::pin(self.ticket(call, &target, namespace, reply_bytes(txn), time)).await
                {
                    Ok(given) => ticket = Some(given),
                    Err(error) => {
                        // Only opening the session failed. The write itself was not sent.
                        Box::pin(self.after(call, &target, error, false)).await?;
                        continue;
                    }
                }
                call.check_reserve()?;
                if target.is_relayed {
                    continue; // The gateway may have been replaced during the wait.
                }
            }

            // Send the write. If it spans partitions, the target coordinates a two-phase commit.
            txn.write.epoch = target.route.epoch;
            txn.write.request = request.or_else(|| ticket.as_ref().map(Ticket::request_id));
            let send =
                |time| target.endpoint.commit(target.route, txn.clone(), others.clone(), time);
            let attempted = self.attempt(call, &target, Aim::Leader, true, send).await;

            // The inner error says how to retry. After an outer error, the same request is not sent
            // again.
            match attempted {
                Ok(Ok((branch, reply))) => {
                    self.note_version(reply.version);
                    // With the caller's own request id, the reply may be that of an earlier call.
                    if request.is_none() || reply.version > seen {
                        new_watches.report(reply.version);
                    }
                    return Ok(Written { partition: target.partition, others, branch, reply });
                }
                Ok(Err(Next::Again)) => {}
                Ok(Err(Next::NewSession(session))) => self.renew(
                    call,
                    (target.partition, namespace),
                    session,
                    request,
                    ticket.take(),
                )?,
                // Retry without requiring the write's version to be above `seen`. A clock that is
                // far ahead in one partition, or a bad read token, must not block the client's
                // writes to all other partitions.
                Err(CallError::Reject(Reject::VersionInFuture { .. })) if txn.after > demanded => {
                    txn.after = demanded
                }
                Err(error) => {
                    if let CallError::Reject(Reject::ConditionFailed {
                        version: Some(version),
                        ..
                    }) = &error
                    {
                        self.note_version(*version);
                    }
                    return Err(error.into());
                }
            }
        }
    }

    /// Assigns a sequence number in the client's session with the target partition.
    pub(super) async fn ticket(
        &self,
        call: &mut Call,
        target: &Target,
        namespace: NamespaceId,
        reply_bytes: u64,
        time: Duration,
    ) -> Result<Ticket, CallError> {
        if let Some(ticket) = self.sessions.try_begin((target.partition, namespace), reply_bytes) {
            return Ok(ticket);
        }

        let since = Instant::now();
        let open = async || {
            // Callers take turns to open a session. Each would otherwise spend an attempt on a
            // gateway that has been replaced.
            if target.is_relayed && since.elapsed() >= HEAD_START {
                return Err(CallError::unavailable(format!(
                    "no session could be opened at {}",
                    target.node
                )));
            }
            let opened = target.endpoint.send(OpenSession { route: target.route }, time);
            self.await_leader(call, target, Instant::now(), time, opened, false).await.flatten()
        };

        // Memory is most of what a waiting caller costs, and a future that is passed by value takes
        // its room twice or more.
        let begun = {
            let begin = pin!(self.sessions.begin((target.partition, namespace), reply_bytes, open));
            let begin = pin!(self.unless_deposed(target, since, begin));
            timeout_at(call.deadline, self.supervised(target, begin)).await
        };
        match begun.map(Result::flatten) {
            Ok(ticket) => {
                // A long queue says nothing about the partition, so count only the time in which
                // one span of numbers was used.
                let spans = ticket.as_ref().map_or(0, |ticket| ticket.spans_waited);
                let waited = since.elapsed();
                let write_time = waited / spans.max(1);

                // A session that is slow to open indicates congestion: opening takes one commit, so
                // the write would take as long again. If opening was slow and failed, the leader
                // may simply have died, so a slow failure counts as congestion only for a large
                // write.
                if write_time >= self.attempt_timeout / 2
                    && (ticket.is_ok() || !call.allowance.is_zero())
                {
                    call.note_congestion(write_time, self.attempt_timeout);
                } else if spans > 0 {
                    // Under overload, each caller's turn comes just before its deadline. If all
                    // were sent, none would finish.
                    call.keep_in_reserve((2 * write_time).min(waited / 4));
                }
                ticket
            }
            Err(_) => Err(CallError::unavailable(format!(
                "the session at {} is still being opened, or has too many writes in flight",
                target.partition
            ))),
        }
    }

    /// Handles a session that the partition no longer knows. A write that was definitely not
    /// applied continues in a new session. Any other write fails here, because a new session could
    /// apply it a second time.
    pub(super) fn renew(
        &self,
        call: &Call,
        place: (PartitionId, NamespaceId),
        session: SessionId,
        request: Option<RequestId>,
        ticket: Option<Ticket>,
    ) -> Result<(), CallError> {
        let expired = Reject::SessionExpired {
            session,
            sequence: request.map_or(0, |request| request.sequence),
        };
        let Some(ticket) = ticket.filter(|_| request.is_none()) else {
            return Err(call.final_error(expired.into()));
        };
        // If another partition opened the session before a split, the session is still valid in
        // that partition, so keep it.
        if ticket.session().partition == place.0 {
            self.sessions.retire(place, ticket.session());
        }
        if call.history.may_be_applied {
            let sequence = ticket.request_id().sequence;
            return Err(call.final_error(Reject::SessionExpired { session, sequence }.into()));
        }
        Ok(())
    }

    /// Opens a session in the partition that holds `key`, for a caller that generates its own
    /// request ids.
    pub(crate) async fn open_session(
        &self,
        key: &[u8],
        mut call: Call,
    ) -> Result<(PartitionId, SessionId), CallError> {
        let open = |target: &Target, (), time| {
            target.endpoint.send(OpenSession { route: target.route }, time)
        };
        let (partition, session) =
            self.perform(&mut call, Aim::Leader, |map| locate_key(map, key), open).await?;
        self.note_version(session.opened);
        Ok((partition, session))
    }
}

/// Locates the partition that coordinates a write (the one that holds `Txn::anchor`), and lists the
/// other partitions that the write touches.
fn place(map: &PartitionMap, txn: &Txn, extent: Extent) -> Location<Vec<PartitionId>> {
    let Some(at) = map.index_of(txn.anchor()) else { return Location::Nowhere };
    let home = &map.partitions[at];
    if txn.lies_in(&home.range) {
        return Location::At(at, Vec::new());
    }
    if extent == Extent::Partition {
        return Location::Across(Reject::StaleEpoch {
            partition: home.id,
            descriptors: vec![home.clone()],
        });
    }
    let Some(parts) = txn.cut(map) else { return Location::Nowhere };
    Location::At(
        at,
        parts
            .into_keys()
            .filter(|other| *other != at)
            .map(|other| map.partitions[other].id)
            .collect(),
    )
}
