//! The calls of [`Local`] for pinned (etcd-compatible, single-partition) namespaces.

use std::time::Duration;

use kontiki_raft::Group;
use kontiki_types::access::Need;
use kontiki_types::command::Route;
use kontiki_types::lease::LeaseId;
use kontiki_types::pinned::{
    Answer, Body, Call, Change, Freshness, Import, Lease, NO_LEASE, Op, OpReply, Pair, PinnedStep,
    Query, Txn, TxnReply,
};
use kontiki_types::read::Changes;
use kontiki_types::txn::ReadRange;
use kontiki_types::{Bytes, CallError, KeyRange, NamespaceId, Read, Reject, Version, key};

use super::Local;
use crate::cluster::namespaces::{full, pinning, total, usage};
use crate::cluster::replicas::disk_space;
use crate::state::tenants::Demand;

/// How long a status query waits after a compaction for the size of a full namespace to be measured
/// again. The wait is short, because the etcd front end tracks the leader with these queries.
const STATUS_RECOUNT_TIMEOUT: Duration = Duration::from_millis(250);

/// Returns the number of key-value pairs in a reply, and their total size.
fn returned(reply: &TxnReply) -> (usize, usize) {
    let of_pairs = |pairs: &[Pair]| {
        (pairs.len(), pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum())
    };
    let each = reply.replies.iter().map(|reply| match reply {
        OpReply::Range(_, page) => of_pairs(&page.pairs),
        OpReply::Block(inner) => returned(inner),
        OpReply::Put(..) | OpReply::Delete(..) => (0, 0),
    });
    each.fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1))
}

impl Local {
    async fn pinned_group(&self, route: Route) -> Result<(Group, NamespaceId), CallError> {
        self.authorize("Pinned/Call", Need::Partition(route.partition))?;
        let group = self.group(route).await?;
        let own = group.descriptor();
        if !own.is_pinned() {
            return Err(Reject::invalid(format!("{} holds no pinned namespace", own.id)).into());
        }
        Ok((group, key::namespace_of(&own.range.start)))
    }

    /// Checks that the caller has any permission in a pinned namespace. A large call must pass this
    /// check before it is decoded, because decoding can take many times its size in memory.
    pub(crate) async fn admit_pinned(
        &self,
        route: Route,
        within: Duration,
    ) -> Result<(), CallError> {
        let found = tokio::time::timeout(within, self.pinned_group(route)).await;
        let (_, namespace) = found
            .map_err(|_| CallError::unavailable(format!("{} is not ready", route.partition)))??;
        self.authorize("Pinned/Call", Need::Within(&KeyRange::namespace(namespace)))
    }

    pub(super) async fn pinned_now(
        &self,
        route: Route,
        call: Call,
        wait: Duration,
    ) -> Result<Answer, CallError> {
        let follower_rules = self.follower_rules(
            route,
            matches!(call, Call::Query(Query::Read(_), Freshness::Linearizable)),
        )?;
        let (group, namespace) = self.pinned_group(route).await?;
        let is_small = call.is_small();
        self.this.authorizer.check_namespace(namespace)?;

        let authorized_by = self.this.access.version();
        self.authorize_pinned(&group, namespace, &call)?;
        match call {
            Call::Change(step) => self.change_pinned(&group, namespace, step, wait).await,
            Call::Renew(lease) => {
                let ttls = group.renew(route.epoch, vec![LeaseId(lease.cast_unsigned())]).await?;
                self.this.metrics.leases.renewals.inc();
                let lease = ttls.first().filter(|ttl_ms| **ttl_ms > 0).map(|&ttl_ms| Lease {
                    ttl_ms,
                    left_ms: ttl_ms,
                    keys: Vec::new(),
                });
                let answer =
                    group.query_pinned(Query::Members, (Freshness::AtLeast(0), true), wait).await?;
                Ok(Answer { body: Ok(Body::Lease(lease)), ..answer })
            }
            Call::Query(query, freshness) => {
                let again = (!self.this.authorizer.is_exempt(&self.origin))
                    .then(|| Call::Query(query.clone(), freshness));
                let answer = self
                    .query_pinned(
                        &group,
                        namespace,
                        query,
                        (freshness, is_small),
                        follower_rules,
                        wait,
                    )
                    .await?;
                // Authorize again if the access rules have changed. A query may wait, and must not
                // return data written after the caller's permission was revoked.
                if let Some(call) = again.filter(|_| authorized_by != self.this.access.version()) {
                    self.authorize_pinned(&group, namespace, &call)?;
                }
                Ok(answer)
            }
        }
    }

    async fn change_pinned(
        &self,
        group: &Group,
        namespace: NamespaceId,
        step: PinnedStep,
        wait: Duration,
    ) -> Result<Answer, CallError> {
        step.change.check_size()?;
        let (keys, grows) = match &step.change {
            Change::Txn(txn) => {
                if let Err(refusal) = txn.check_raised() {
                    return Ok(Answer { revision: 0, compacted: 0, term: 0, body: Err(refusal) });
                }
                let puts_when_full = self.this.access.tenants().full(namespace).is_some()
                    && txn.ops().any(|op| matches!(op, Op::Put(_)));
                (
                    txn.ops().count(),
                    puts_when_full && !Box::pin(full::accepts_pinned(group, txn, wait / 2)).await?,
                )
            }
            Change::Import(Import::Copy { pairs, .. } | Import::Follow { changes: pairs }) => {
                (pairs.len(), true)
            }
            change => (0, matches!(change, Change::Grant { .. })),
        };

        if grows {
            usage::check_room(&self.this, namespace).await?;
        }

        let bytes = step.change.size_bytes();
        let compacts = matches!(step.change, Change::Compact(_) | Change::Import(Import::Finish));
        let only_removes = match &step.change {
            Change::Txn(txn) => !txn.ops().any(|op| matches!(op, Op::Put(_))),
            change => matches!(change, Change::Revoke(_)),
        };

        // As in etcd, the size limit applies to a transaction with a put in any branch, and to a
        // lease grant.
        if grows || (!only_removes && matches!(step.change, Change::Txn(_))) {
            if self.this.fitness.is_any_full() {
                disk_space::check_room(&self.this, &group.descriptor())?;
            }
            total::check_room(&self.this, group, wait / 4).await?;
        }

        let _ticket = self
            .this
            .access
            .tenants()
            .admit(namespace, Demand::of_write(keys, bytes).removing(only_removes))
            .await?;
        let _admitted = self.this.admission.write(bytes)?;
        self.this.meters.pinned(group.partition(), keys, Some(bytes));

        let answer = group.change_pinned_within(step, Some(wait / 2)).await?;
        if compacts && answer.body.is_ok() {
            let group = group.clone();
            tokio::spawn(
                self.this
                    .stopping
                    .clone()
                    .run_until_cancelled_owned(async move { pinning::trim(&group).await }),
            );
        }
        Ok(answer)
    }

    async fn query_pinned(
        &self,
        group: &Group,
        namespace: NamespaceId,
        query: Query,
        mut how: (Freshness, bool),
        follower_rules: Option<u64>,
        wait: Duration,
    ) -> Result<Answer, CallError> {
        // Watches and cluster queries count toward no quota. Other queries count as a get or a
        // small page.
        let like = if how.1 {
            Read::Clock
        } else {
            ReadRange { range: KeyRange::all(), since: Version::ZERO }.first_change()
        };
        let is_counted = matches!(query, Query::Read(_) | Query::Hash(_));
        let mut ticket = if is_counted {
            self.this.access.tenants().admit(namespace, Demand::of_read(&like)).await?
        } else {
            None
        };
        let is_waiting = matches!(&query, Query::History(asked) if asked.is_live);
        let _admitted = self.this.admission.read(if is_waiting { &Read::Clock } else { &like })?;

        if let Some(rules_version) = follower_rules {
            Box::pin(group.confirm_as_follower(rules_version, wait)).await?;
            how.0 = Freshness::AtLeast(0);
        }

        let mut answer = group.query_pinned(query, how, wait).await?;
        match &mut answer.body {
            Ok(Body::Txn(reply)) => {
                let (pairs, bytes) = returned(reply);
                self.this.meters.pinned(group.partition(), pairs, None);
                ticket
                    .iter_mut()
                    .for_each(|ticket| ticket.returned(bytes, (!how.1).then_some(pairs)));
            }
            Ok(Body::Lease(Some(lease))) if !self.this.authorizer.is_exempt(&self.origin) => {
                let may_read =
                    |user: &Bytes| Read::Get { keys: vec![key::internal(namespace, user)] };
                lease.keys.retain(|user| {
                    self.this
                        .authorizer
                        .may(&self.origin, Need::Read(group.partition(), &may_read(user)))
                });
            }
            Ok(Body::Status(status)) => {
                status.is_full = self.this.access.tenants().full(namespace).is_some();
                if let Some((bytes, quota)) =
                    total::measure(&self.this, group, STATUS_RECOUNT_TIMEOUT.min(wait / 4)).await
                {
                    status.bytes = bytes;
                    status.is_full = status.is_full || bytes >= quota;
                }
            }
            _ => {}
        }
        Ok(answer)
    }

    /// Checks the caller's permissions for both branches of a transaction, as etcd does. Granting a
    /// lease requires write permission somewhere in the namespace. Using, renewing or revoking one
    /// requires write permission on all its keys.
    fn authorize_pinned(
        &self,
        group: &Group,
        namespace: NamespaceId,
        call: &Call,
    ) -> Result<(), CallError> {
        if self.this.authorizer.is_exempt(&self.origin) {
            return Ok(());
        }

        let authorize = |need: Need<'_>| self.authorize("Pinned/Call", need);
        let whole = || KeyRange::namespace(namespace);
        let internal = |user: &KeyRange| KeyRange::in_namespace(namespace, &user.start, &user.end);
        let read = |user: &KeyRange| {
            let read = Read::Changes(Changes {
                range: internal(user),
                after: Version::ZERO,
                rows_max: 1,
                bytes_max: 1,
            });
            authorize(Need::Read(group.partition(), &read))
        };
        let write = |user: &KeyRange, with_previous: bool| {
            authorize(Need::WriteRange(&internal(user)))
                .and_then(|()| if with_previous { read(user) } else { Ok(()) })
        };

        let of_lease = |lease: i64| {
            authorize(Need::WriteWithin(&whole()))?;
            let expiry = group.reader().ends();
            let lease = LeaseId(lease.cast_unsigned());
            let span = {
                let table = expiry.lock();
                let bounds = table.keys_of(lease).next().zip(table.keys_of(lease).next_back());
                bounds.map(|(first, last)| KeyRange::new(first.clone(), key::successor(last)))
            };

            // Fast path: a single permission usually covers all keys of a lease, however many there
            // are.
            if span
                .is_none_or(|span| self.this.authorizer.may(&self.origin, Need::WriteRange(&span)))
            {
                return Ok(());
            }

            let keys: Vec<_> = expiry.lock().keys_of(lease).cloned().collect();
            keys.iter().try_for_each(|key| authorize(Need::WriteRange(&KeyRange::of_key(key))))
        };

        let of_txn = |txn: &Txn| {
            txn.compares().try_for_each(|compare| read(&compare.range))?;
            txn.ops().try_for_each(|op| match op {
                Op::Range(range) => read(&range.range),
                Op::Put(put) => {
                    write(&KeyRange::of_key(&put.key), put.with_previous).and_then(|()| {
                        put.lease.filter(|lease| *lease != NO_LEASE).map_or(Ok(()), of_lease)
                    })
                }
                Op::Delete(delete) => write(&delete.range, delete.with_previous),
                Op::Block(_) => Ok(()),
            })
        };

        // A permission on any range implies a permission in the namespace, so transactions, the
        // most frequent calls, skip the separate namespace check.
        if let Call::Change(PinnedStep { change: Change::Txn(txn), .. })
        | Call::Query(Query::Read(txn), _) = call
            && txn.ops().any(|op| !matches!(op, Op::Block(_)))
        {
            return of_txn(txn);
        }

        authorize(Need::Within(&whole()))?;
        match call {
            Call::Change(PinnedStep { change, .. }) => match change {
                Change::Txn(txn) => of_txn(txn),
                Change::Grant { .. } => authorize(Need::WriteWithin(&whole())),
                Change::Revoke(lease) => of_lease(*lease),
                Change::Compact(_) | Change::Trim | Change::Import(_) => {
                    authorize(Need::WriteRange(&whole()))
                }
                Change::SetMember(_) | Change::RemoveMember(_) => authorize(Need::Admin),
            },
            Call::Query(Query::Read(txn), _) => of_txn(txn),
            Call::Query(Query::History(asked), _) => read(&asked.range),
            Call::Query(Query::Hash(_), _) => read(&KeyRange::all()),
            Call::Renew(lease) => of_lease(*lease),
            Call::Query(
                Query::Lease { .. } | Query::Leases | Query::Members | Query::Status,
                _,
            ) => Ok(()),
        }
    }
}
