//! The faults that wait for a call of the service. The nemesis arms them, and the endpoints trigger them.

use std::any::Any;
use std::fmt;

use kontiki_types::lease::Life;
use kontiki_types::read::{ReadData, ReadReply};
use kontiki_types::txn::Txn;
use kontiki_types::{Bytes, NamespaceId, NodeId, Op, Read, key};

use super::plan::{LOCK_INFIX, Moment, Planned, Profile, Site};

/// After this many calls at other sites, a fault takes any call. The service may never return to its site.
const MISSES_MAX: u32 = 40;
/// Faults do not wait for longer TTLs to pass.
const TTL_MS_MAX: u64 = 60_000;

/// A read or write of the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Call {
    site: Site,
    /// The first internal key.
    key: Bytes,
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.site.is_write { "write" } else { "read" };
        let key = key::display_internal(&self.key);
        match key.split_once(LOCK_INFIX) {
            Some((name, _)) => write!(f, "{verb} of the lock `{name}`"),
            None => write!(f, "{verb} of `{key}`"),
        }
    }
}

/// A fault of a machine that has found its call.
pub(super) struct Triggered {
    pub(super) planned: Planned,
    pub(super) node: NodeId,
    pub(super) call: Call,
}

struct Armed {
    planned: Planned,
    misses: u32,
}

#[derive(Default)]
pub(super) struct Traps {
    pub(super) profile: Profile,
    /// The node that has acquired a lock most recently.
    pub(super) holder: Option<NodeId>,
    armed: Vec<Armed>,
    pub(super) triggered: Vec<Triggered>,
}

impl Traps {
    pub(super) fn note_write(&mut self, txn: &Txn) -> Option<Call> {
        for op in txn.ops() {
            // The key of an append lies behind all that it can create, so a split there would fail every later append.
            if !matches!(op, Op::Append { .. } | Op::DeleteRange { .. }) {
                self.note_key(op.key());
            }
            if let (Op::Grant { ttl_ms, .. }, _) | (_, Some(Life::Ms(ttl_ms))) = (op, op.life())
                && *ttl_ms <= TTL_MS_MAX
            {
                self.profile.ttl_ms = self.profile.ttl_ms.max(*ttl_ms);
            }
        }
        Some(self.note_call(true, txn.ops().next()?.key()))
    }

    pub(super) fn note_read(&mut self, read: &Read) -> Option<Call> {
        let key = match read {
            Read::Get { keys } => keys.first().inspect(|key| self.note_key(key))?,
            Read::Scan(scan) => &scan.range.start,
            Read::Clock | Read::Changes(_) => return None,
        };
        Some(self.note_call(false, key))
    }

    /// Returns whether a fault may be injected at this reply. For a read of a lock's wait queue, that is so only if the caller is
    /// first in the queue, so that the fault hits the lock's holder.
    pub(super) fn note_reply(&mut self, node: NodeId, call: &Call, reply: &dyn Any) -> bool {
        let Some(read) = reply.downcast_ref::<ReadReply>().filter(|_| call.site.is_lock) else { return true };
        let is_holder = matches!(&read.data, ReadData::Page { rows, .. } if rows.len() == 1);
        if is_holder {
            self.holder = Some(node);
        }
        is_holder
    }

    fn note_key(&mut self, internal: &[u8]) {
        if let Some((NamespaceId::DEFAULT, user @ [_, ..])) = key::split_internal(internal) {
            self.profile.keys.insert(Bytes::copy_from_slice(user));
        }
    }

    fn note_call(&mut self, is_write: bool, key: &[u8]) -> Call {
        let site = Site::of(is_write, key);
        self.profile.sites.insert(site.clone());
        for armed in self.armed.iter_mut().filter(|armed| armed.planned.site.as_ref() != Some(&site)) {
            armed.misses += 1;
        }
        Call { site, key: Bytes::copy_from_slice(key) }
    }

    pub(super) fn arm(&mut self, planned: Planned) {
        self.armed.push(Armed { planned, misses: 0 });
    }

    /// Takes a fault back, unless it has been triggered.
    pub(super) fn disarm(&mut self, number: usize) -> Option<Planned> {
        let at = self.armed.iter().position(|armed| armed.planned.number == number)?;
        Some(self.armed.remove(at).planned)
    }

    pub(super) fn disarm_all(&mut self) {
        self.armed.clear();
    }

    /// Returns a fault that waits for this request, or for its reply. The caller injects an error, and the nemesis any other fault.
    pub(super) fn trigger(&mut self, node: NodeId, call: &Call, is_request: bool) -> Option<Planned> {
        let at = self.armed.iter().position(|Armed { planned, misses }| {
            (planned.moment == Moment::Request) == is_request
                && (call.site.is_write || !planned.fault.needs_write())
                && (*misses > MISSES_MAX || planned.site.as_ref().is_none_or(|site| *site == call.site))
        })?;

        let planned = self.armed.remove(at).planned;
        if !planned.fault.is_error() {
            self.triggered.push(Triggered { planned: planned.clone(), node, call: call.clone() });
        }
        Some(planned)
    }
}
