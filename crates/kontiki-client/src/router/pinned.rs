//! Routes the calls for a pinned (etcd-compatible) namespace to its single partition.

use kontiki_types::pinned::{self, Answer, Change, Freshness, PinnedStep, Query};
use kontiki_types::{CallError, KeyRange, NamespaceId, PartitionMap, limits};

use super::session::{REPLY_BYTES_MIN, Ticket};
use super::{Aim, Call, Location, Next, Router};
use crate::endpoint::Endpoint;

/// Locates the partition of a namespace, if the map shows it as pinned.
fn place(map: &PartitionMap, namespace: NamespaceId) -> Location<()> {
    let at = map
        .index_of(&KeyRange::namespace(namespace).start)
        .filter(|at| map.partitions[*at].is_pinned());
    Location::of(at, ())
}

impl Router {
    /// Sends a request to a pinned namespace. A write is applied exactly once, or the error says
    /// that its outcome is unknown.
    pub(crate) async fn pinned(
        &self,
        namespace: NamespaceId,
        asked: pinned::Call,
        mut call: Call,
    ) -> Result<Answer, CallError> {
        call.is_patient = !asked.is_small();
        call.name("pinned");
        let aim = match asked {
            pinned::Call::Change(step) => {
                return self.change_pinned(namespace, step.change, call).await;
            }
            pinned::Call::Query(_, Freshness::AtLeast(_)) => Aim::Any,
            pinned::Call::Query(_, Freshness::Linearizable) | pinned::Call::Renew(_) => Aim::Leader,
        };

        // Large range reads skip the followers: they may need the call's whole timeout, and a
        // follower gets only half of it.
        let mut may_try_follower = !call.is_patient
            && matches!(asked, pinned::Call::Query(Query::Read(_), Freshness::Linearizable));
        loop {
            let (target, ()) = self.target(&mut call, aim, |map| place(map, namespace)).await?;
            let send =
                |endpoint: &dyn Endpoint, time| endpoint.pinned(target.route, asked.clone(), time);
            let answer = if may_try_follower
                && let Some(follower) = self.follower_for(&call, &target, None)
            {
                may_try_follower = false;
                Box::pin(self.ask_follower(&call, &target, follower, send)).await
            } else {
                self.attempt(&mut call, &target, aim, false, |time| {
                    send(target.endpoint.as_ref(), time)
                })
                .await?
                .ok()
            };
            if let Some(answer) = answer {
                return Ok(answer);
            }
        }
    }

    async fn change_pinned(
        &self,
        namespace: NamespaceId,
        change: Change,
        mut call: Call,
    ) -> Result<Answer, CallError> {
        change.check_size()?;

        // Give a large write the call's whole timeout. On a slow link, a retry would only queue
        // behind the earlier attempt that is still being replicated.
        call.is_patient |= !limits::replication_allowance(change.size_bytes()).is_zero();
        let mut ticket = None::<Ticket>;
        loop {
            let (target, ()) =
                self.target(&mut call, Aim::Leader, |map| place(map, namespace)).await?;
            if ticket.is_none() {
                let time = self.attempt_time(&call)?;
                match Box::pin(self.ticket(&mut call, &target, namespace, REPLY_BYTES_MIN, time))
                    .await
                {
                    Ok(given) => ticket = Some(given),
                    Err(error) => {
                        Box::pin(self.after(&mut call, &target, error, false)).await?;
                        continue;
                    }
                }
            }

            let step = PinnedStep {
                request: ticket.as_ref().map(Ticket::request_id),
                change: change.clone(),
            };
            let send =
                |time| target.endpoint.pinned(target.route, pinned::Call::Change(step), time);
            match self.attempt(&mut call, &target, Aim::Leader, true, send).await? {
                Ok(answer) => return Ok(answer),
                Err(Next::Again) => {}
                Err(Next::NewSession(session)) => {
                    self.renew(&call, (target.partition, namespace), session, None, ticket.take())?
                }
            }
        }
    }
}
