//! Finds the namespace of a call in this node's copy of the rules, and hides the keys of other
//! namespaces from its caller.

use std::sync::Arc;

use kontiki_types::access::Need;
use kontiki_types::namespace::{DEFAULT_NAME, check_name};
use kontiki_types::{
    Bytes, CallError, Denial, Descriptor, KeyRange, NamespaceId, PartitionMap, key,
};

use super::Authorizer;
use crate::base::security::RULES_CURRENT_WITHIN;
use crate::state::origin::Origin;

impl Authorizer {
    /// Looks up a namespace by name. It must exist, not be deleted, and be visible to the caller. A
    /// namespace that the caller may not see causes the same error as one that does not exist.
    pub(crate) fn namespace_called(
        &self,
        origin: &Origin,
        name: &str,
    ) -> Result<NamespaceId, CallError> {
        check_name(name)?;
        if name == DEFAULT_NAME {
            return Ok(NamespaceId::DEFAULT);
        }
        match self
            .access
            .policy()
            .namespaces()
            .named(name)
            .filter(|found| self.sees(origin, found.id))
        {
            Some(found) => self.check_namespace(found.id).map(|()| found.id),
            None => Err(self.no_namespace(format!(
                "there is no namespace {name} that {} may use; `kontiki namespace list` lists the \
                 namespaces",
                self.caller_name(origin)
            ))),
        }
    }

    /// Checks that this node knows of a namespace id.
    pub(crate) fn check_namespace_known(&self, id: NamespaceId) -> Result<(), CallError> {
        if id < self.access.policy().namespaces().next() {
            return Ok(());
        }
        // Fetch newer access rules, because the caller may have received the id from the system
        // partition's leader before this node learned of the namespace.
        self.access.note_behind();
        Err(CallError::unavailable(format!(
            "{} does not know namespace {id} yet; `kontiki namespace list` shows the ids",
            self.node
        )))
    }

    /// Checks that a namespace exists and is not deleted.
    #[inline]
    pub(crate) fn check_namespace(&self, id: NamespaceId) -> Result<(), CallError> {
        if id <= NamespaceId::DEFAULT { Ok(()) } else { self.check_created(id) }
    }

    fn check_created(&self, id: NamespaceId) -> Result<(), CallError> {
        let policy = self.access.policy();
        match policy.namespaces().get(id) {
            Some(found) if found.gone_at_ms.is_none() => Ok(()),
            Some(_) => {
                // Any caller may get this message, so it does not reveal the namespace's name.
                Err(self.no_namespace(format!(
                    "the namespace {id} is deleted or replaced; look its name up again, or find it \
                     in `kontiki namespace list` and run `kontiki namespace undelete NAME`"
                )))
            }
            None if policy.namespaces().is_gone(id) => Err(Denial::NoNamespace
                .because(format!(
                    "the namespace {id} is gone with its keys; look its name up again"
                ))
                .into()),
            None => self
                .check_namespace_known(id)
                .and(Err(CallError::unavailable("the access rules have changed meanwhile"))),
        }
    }

    /// Builds the error for a missing namespace. A client does not retry after `NoNamespace`, so a
    /// node whose namespace table may be out of date returns `Unavailable`.
    fn no_namespace(&self, why: String) -> CallError {
        if self.system.rules_age().is_some_and(|age| age <= RULES_CURRENT_WITHIN) {
            return Denial::NoNamespace.because(why).into();
        }
        CallError::unavailable(format!(
            "{} cannot confirm its rules at present; according to its last known access rules, \
             {why}",
            self.node
        ))
    }

    /// Returns whether a caller may see a namespace and its split keys.
    pub(crate) fn sees(&self, origin: &Origin, id: NamespaceId) -> bool {
        self.is_exempt(origin)
            || self.may(origin, Need::Within(&KeyRange::namespace(id)))
            || self.may(origin, Need::Observe)
    }

    fn hides(&self, origin: &Origin, bound: &[u8]) -> bool {
        key::split_internal(bound)
            .is_some_and(|(id, user)| !user.is_empty() && !self.sees(origin, id))
    }

    /// Returns whether a caller may see both bounds of a partition.
    pub(crate) fn shows(&self, origin: &Origin, Descriptor { range, .. }: &Descriptor) -> bool {
        !self.access.tenants().is_used()
            || !(self.hides(origin, &range.start) || self.hides(origin, &range.end))
    }

    /// Returns the map as a caller may see it. Partition bounds reveal keys, so bounds in
    /// namespaces that the caller cannot see are replaced by numbers. All partitions stay in the
    /// map, because a client would assume that a missing one was merged.
    pub(crate) fn map_for(&self, origin: &Origin, mut map: Arc<PartitionMap>) -> Arc<PartitionMap> {
        // Never mask the map for a node. A removed node has no permissions, but still merges other
        // nodes' maps into its own.
        let is_node = origin.on_behalf.is_none() && origin.is_from_node();
        if is_node || self.is_exempt(origin) || !self.access.tenants().is_used() {
            return map;
        }
        let mask = |bound: &mut Bytes, number: usize| {
            if self.hides(origin, bound) {
                *bound = key::internal(key::namespace_of(bound), &(number as u32).to_be_bytes());
            }
        };
        for (at, Descriptor { range, .. }) in
            Arc::make_mut(&mut map).partitions.iter_mut().enumerate()
        {
            mask(&mut range.start, at);
            mask(&mut range.end, at + 1);
        }
        map
    }
}
