//! Finds the namespace of a call in this node's copy of the rules, and hides the keys of other namespaces from its caller.

use std::sync::Arc;

use kontiki_types::access::{Caller, Need};
use kontiki_types::namespace::{DEFAULT_NAME, check_name};
use kontiki_types::{Bytes, CallError, Denial, Descriptor, KeyRange, NamespaceId, PartitionMap, key};

use super::ThisNode;
use crate::base::security::RULES_CURRENT_WITHIN;
use crate::state::origin::Origin;
use crate::state::tenants::Tenants;
use crate::state::usage::UsageBook;

impl ThisNode {
    /// What namespaces take of this node.
    #[inline]
    pub(crate) fn tenants(&self) -> &Tenants {
        &self.access().tenants
    }

    /// Their sizes, and their usage on other nodes.
    pub(crate) fn usage(&self) -> &UsageBook {
        &self.inner.usage
    }

    /// The namespace with a name, if it is in use and the caller may see it. The refusal does not say which is lacking.
    pub(crate) fn namespace_called(&self, origin: &Origin, name: &str) -> Result<NamespaceId, CallError> {
        check_name(name)?;
        if name == DEFAULT_NAME {
            return Ok(NamespaceId::DEFAULT);
        }
        match self.access().policy().namespaces().named(name).filter(|found| self.sees(origin, found.id)) {
            Some(found) => self.check_namespace(found.id).map(|()| found.id),
            None => Err(self.no_namespace(format!(
                "there is no namespace {name} that {} may use; `kontiki namespace list` shows those there are",
                self.caller_name(origin)
            ))),
        }
    }

    /// Checks that this node has heard of a namespace.
    pub(crate) fn check_namespace_known(&self, id: NamespaceId) -> Result<(), CallError> {
        if id < self.access().policy().namespaces().next() {
            return Ok(());
        }
        // The caller may have the id from the leader, a moment before this node hears of it.
        self.access().behind.notify_one();
        Err(CallError::unavailable(format!(
            "{} knows no namespace {id} yet; `kontiki namespace list` shows the ids",
            self.node()
        )))
    }

    /// Checks that a namespace is in use.
    #[inline]
    pub(crate) fn check_namespace(&self, id: NamespaceId) -> Result<(), CallError> {
        if id <= NamespaceId::DEFAULT { Ok(()) } else { self.check_created(id) }
    }

    fn check_created(&self, id: NamespaceId) -> Result<(), CallError> {
        let policy = self.access().policy();
        match policy.namespaces().get(id) {
            Some(found) if found.gone_at_ms.is_none() => Ok(()),
            Some(_) => {
                // Any caller may get this message, so it does not state the name.
                Err(self.no_namespace(format!(
                    "the namespace {id} is deleted or replaced; look its name up again, or find it in `kontiki namespace list` \
                     and run `kontiki namespace undelete NAME`"
                )))
            }
            None if policy.namespaces().is_gone(id) => Err(Denial::NoNamespace
                .because(format!("the namespace {id} is gone with its keys; look its name up again"))
                .into()),
            None => self.check_namespace_known(id).and(Err(CallError::unavailable("the rules have changed meanwhile"))),
        }
    }

    /// A client gives up after `NoNamespace`, so a node that is not sure says `Unavailable`.
    fn no_namespace(&self, why: String) -> CallError {
        if self.rules_age().is_some_and(|age| age <= RULES_CURRENT_WITHIN) {
            return Denial::NoNamespace.because(why).into();
        }
        CallError::unavailable(format!("{} cannot confirm its rules at present; by those that it has, {why}", self.node()))
    }

    /// Whether a caller may know of a namespace, and where its partitions are cut.
    pub(crate) fn sees(&self, origin: &Origin, id: NamespaceId) -> bool {
        self.is_exempt(origin) || self.may(origin, Need::Within(&KeyRange::namespace(id))) || self.may(origin, Need::Observe)
    }

    fn hides(&self, origin: &Origin, bound: &[u8]) -> bool {
        key::split_internal(bound).is_some_and(|(id, user)| !user.is_empty() && !self.sees(origin, id))
    }

    /// Whether a caller may know both bounds of a partition.
    pub(crate) fn shows(&self, origin: &Origin, Descriptor { range, .. }: &Descriptor) -> bool {
        !self.tenants().is_used() || !(self.hides(origin, &range.start) || self.hides(origin, &range.end))
    }

    /// The map for a caller. Bounds are keys, so numbers stand for those in namespaces that it does not see. The map keeps
    /// all its partitions: a client takes a missing one for merged.
    pub(crate) fn map_for(&self, origin: &Origin, mut map: Arc<PartitionMap>) -> Arc<PartitionMap> {
        // A node that was removed lacks all rights, and still mixes the maps of others into its own.
        let is_node = origin.on_behalf.is_none()
            && origin.link.as_ref().is_some_and(|link| matches!(link.proof.caller, Caller::Node { .. }));
        if is_node || self.is_exempt(origin) || !self.tenants().is_used() {
            return map;
        }
        let mask = |bound: &mut Bytes, number: usize| {
            if self.hides(origin, bound) {
                *bound = key::internal(key::namespace_of(bound), &(number as u32).to_be_bytes());
            }
        };
        for (at, Descriptor { range, .. }) in Arc::make_mut(&mut map).partitions.iter_mut().enumerate() {
            mask(&mut range.start, at);
            mask(&mut range.end, at + 1);
        }
        map
    }
}
