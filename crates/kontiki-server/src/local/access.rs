//! The access control calls of [`Local`], and the authorization of clock advances, which depends on
//! the partitions' clocks as well as on the access rules.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki_client::rpc::Answers;
use kontiki_raft::Group;
use kontiki_storage::system::access::read_audit;
use kontiki_types::access::{AuditRow, Fingerprint, Need, Users};
use kontiki_types::limits::USER_CLOCK_AHEAD_MS_MAX;
use kontiki_types::logins::Logins;
use kontiki_types::{CallError, NodeId, PartitionId, Reject, Retry, Version};
use tokio::time::timeout;

use super::Local;
use crate::cluster::members::changes;
use crate::cluster::system::system_write;

/// An idle stream of audit rows checks at this interval that its node is still the leader.
const STILL_LEADS_EVERY: Duration = Duration::from_secs(2);

impl Local {
    /// Queues an audit row if a user requested the change. The placement driver makes the same
    /// kinds of change, and those are not audited.
    pub(super) fn audit_later(&self, change: String) {
        let Self { this, origin, .. } = self;
        if this.authorizer.as_if_closed(origin, Need::Node).is_err()
            && let Ok(user) = this.authorizer.as_if_closed(origin, Need::Known)
            && let Err(full) = this.audit.try_send((user, change))
        {
            let (user, change) = full.into_inner();
            tracing::warn!(
                target: "kontiki::audit",
                user,
                "{change} (no audit row is written: the queue is full)"
            );
        }
    }

    /// Authorizes advancing a partition's clock. A user may advance it at most a minute into the
    /// future, and an admin as far as the replica allows. Anyone may advance it to another
    /// partition's clock, as a scan across partitions must.
    pub(super) async fn authorize_advance(
        &self,
        partition: PartitionId,
        to: Version,
    ) -> Result<(), CallError> {
        let Self { this, origin, .. } = self;
        self.authorize("advance_clock", Need::Partition(partition))?;
        let mut newest = Version::from_ms(this.wall_ms().saturating_add(USER_CLOCK_AHEAD_MS_MAX));
        if to <= newest {
            return Ok(());
        }

        let group = this.replicas.get(partition).ok_or(Retry::UnknownPartition { partition })?;
        if this.authorizer.may(origin, Need::Admin) {
            newest = group.version_max();
        }
        if to <= newest { Ok(()) } else { self.check_reached(&group, to, newest).await }
    }

    /// Lets a replica's clock advance beyond `newest` to a version that some partition has reached,
    /// as after a wall clock was ahead.
    pub(super) async fn check_reached(
        &self,
        group: &Group,
        version: Version,
        newest: Version,
    ) -> Result<(), CallError> {
        let this = &self.this;
        let map = this.map.current();
        // The clock of a pinned partition counts revisions, which an import may set.
        let has_reached = |partition, clock| {
            clock >= version && map.get(partition).is_none_or(|one| !one.is_pinned())
        };

        if !this.replicas.all().iter().any(|own| has_reached(own.partition(), own.reader().clock()))
        {
            let members = map.nodes.iter().filter(|node| node.state.is_member());
            let statuses = join_all(members.map(|node| changes::answer(this, node))).await;
            let mut replicas = statuses.iter().flatten().flat_map(|status| &status.partitions);
            let is_reached = replicas.any(|replica| has_reached(replica.id, replica.clock));
            if !is_reached && statuses.iter().any(Option::is_none) {
                return Err(CallError::unavailable(format!(
                    "no node that answers has reached version {version}"
                )));
            }
            if !is_reached {
                return Err(Reject::VersionInFuture { version, newest }.into());
            }
        }

        group.note_reached(version);
        Ok(())
    }

    pub(super) async fn users_now(&self, with_users: bool) -> Result<Users, CallError> {
        let Self { this, origin, .. } = self;
        system_write::newest(this).await?;
        self.authorize("Access/Users", Need::Known)?;
        let policy = this.access.policy();
        let sees_all = this.authorizer.may(origin, Need::Admin);
        let own = this.authorizer.caller_name(origin);
        let rules = policy.rules();
        let shown =
            rules.users.iter().filter(|(name, _)| with_users && (sees_all || **name == own));
        Ok(Users {
            version: rules.head.version,
            mode: this.access.mode(&policy),
            users: shown.map(|(name, user)| (name.clone(), user.clone())).collect(),
            authority: this.access.own().authority.into(),
            now_ms: this.wall_ms(),
        })
    }

    pub(super) async fn revoked_now(&self) -> Result<BTreeMap<Fingerprint, NodeId>, CallError> {
        system_write::newest(&self.this).await?;
        self.authorize("Access/RevokedKeys", Need::Admin)?;
        Ok(self.this.access.policy().rules().head.revoked.clone())
    }

    pub(super) async fn logins_now(&self) -> Result<Logins, CallError> {
        let Self { this, origin, .. } = self;
        system_write::newest(this).await?;
        self.authorize("Access/Logins", Need::Known)?;
        Ok(this.access.policy().logins().shown(this.authorizer.may(origin, Need::Admin)))
    }

    pub(super) async fn rules_kept(&self, version: u64) -> Result<(), CallError> {
        let access = &self.this.access;
        access.reach(version).await;
        access.until_stored(version).await;
        Ok(())
    }

    pub(super) async fn audit_rows(
        &self,
        after: u64,
        follow: bool,
    ) -> Result<Answers<AuditRow>, CallError> {
        system_write::newest(&self.this).await?;
        self.authorize("Access/Audit", Need::Admin)?;
        let pages = stream::try_unfold((self.clone(), after), move |(local, after)| async move {
            let page =
                local.this.stopping.run_until_cancelled(local.audit_page(after, follow)).await;
            let page = page.ok_or_else(|| CallError::unavailable("the node is stopping"))??;
            let last = page.last().map(|row| row.number);
            Ok::<_, CallError>(last.map(|last| (stream::iter(page).map(Ok), (local, last))))
        });
        Ok(pages.try_flatten().boxed())
    }

    /// Returns the next page of audit rows, waiting for some if `follow` is set. Each page is
    /// authorized separately.
    async fn audit_page(&self, after: u64, follow: bool) -> Result<Vec<AuditRow>, CallError> {
        let mut changes = self.this.system.changes();
        loop {
            changes.mark_unchanged();
            let reader = system_write::newest(&self.this).await?.reader().clone();
            self.authorize("Access/Audit", Need::Admin)?;
            let rows =
                self.this.replicas.read_blocking(move || read_audit(&reader, after)).await??;
            if !follow || !rows.is_empty() {
                return Ok(rows);
            }
            let _ = timeout(STILL_LEADS_EVERY, changes.changed()).await;
        }
    }
}
