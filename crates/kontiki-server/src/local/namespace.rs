//! The namespace calls of [`Local`], and the namespace checks that every call with keys goes
//! through.

use std::time::Duration;

use kontiki_raft::Group;
use kontiki_types::access::Need;
use kontiki_types::command::Route;
use kontiki_types::namespace::{NamespaceList, Selection};
use kontiki_types::txn::Txn;
use kontiki_types::{CallError, NamespaceId, Op, Read, key};

use super::Local;
use crate::cluster::namespaces::{full, usage};
use crate::cluster::system::system_write;
use crate::state::tenants::{Demand, Ticket};

/// Returns the namespace of a read's keys, or `None` if it has no key.
pub(super) fn namespace_of(read: &Read) -> Option<NamespaceId> {
    let key = match read {
        Read::Get { keys } => keys.first()?,
        Read::Scan(scan) | Read::Count(scan) => &scan.range.start,
        Read::Changes(changes) => &changes.range.start,
        Read::Clock => return None,
    };
    Some(key::namespace_of(key))
}

impl Local {
    /// Checks that a read's namespace exists and is not deleted, and that the caller is authorized
    /// for the read.
    #[inline]
    pub(super) fn authorize_read(
        &self,
        method: &'static str,
        route: Route,
        read: &Read,
    ) -> Result<(), CallError> {
        namespace_of(read).map_or(Ok(()), |id| self.this.authorizer.check_namespace(id))?;
        self.authorize(method, Need::Read(route.partition, read))
    }

    /// Like [`Local::group`], for a call without keys. The caller needs a permission in some
    /// namespace of that partition.
    pub(super) async fn group_in_reach(
        &self,
        method: &'static str,
        route: Route,
    ) -> Result<Group, CallError> {
        let group = self.group(route).await?;
        let own = group.descriptor();
        // Skip the authorization if the route is stale. After a split, the caller should get the
        // new ranges rather than a permission error.
        if self.this.access.tenants().is_used() && own.epoch.bounds == route.epoch.bounds {
            self.authorize(method, Need::Within(&own.range))?;
        }
        Ok(group)
    }

    /// Admits a write according to its namespace's quotas and fair share.
    pub(super) async fn admit_write(
        &self,
        txn: &Txn,
        within: Duration,
    ) -> Result<Option<Ticket<'_>>, CallError> {
        let id = txn.namespace();
        if self.this.access.tenants().full(id).is_some()
            && !Box::pin(full::accepts(&self.this, txn, within / 2)).await?
        {
            usage::check_room(&self.this, id).await?;
        }
        let only_removes = txn
            .ops()
            .all(|op| matches!(op, Op::Delete { .. } | Op::DeleteRange { .. } | Op::End { .. }));
        let demand = Demand::of_write(txn.ops().count(), txn.size_bytes()).removing(only_removes);
        Ok(self.this.access.tenants().admit(id, demand).await?)
    }

    pub(super) async fn namespaces_now(
        &self,
        selection: Selection,
    ) -> Result<NamespaceList, CallError> {
        let Self { this, origin, .. } = self;
        system_write::newest(this).await?;
        self.authorize("Namespaces/List", Need::Known)?;
        let only = if let Selection::Named(name) = &selection {
            Some(this.authorizer.namespace_called(origin, name)?)
        } else {
            None
        };
        let is_shown = |id: NamespaceId| {
            only.map_or_else(|| this.authorizer.sees(origin, id), |only| only == id)
        };
        let mut list = NamespaceList::default();
        if selection == Selection::Measured {
            list.usages = usage::total(this).await;
            list.usages.retain(|id, _| is_shown(*id));
        }
        let policy = this.access.policy();
        list.namespaces =
            policy.namespaces().all().filter(|namespace| is_shown(namespace.id)).cloned().collect();
        if only.is_some() && list.namespaces.is_empty() {
            return Err(CallError::unavailable("the namespace has changed meanwhile; ask again"));
        }
        list.version = policy.rules().head.version;
        list.now_ms = this.wall_ms();
        Ok(list)
    }
}
