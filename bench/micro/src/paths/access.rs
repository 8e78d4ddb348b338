//! The permission check that an authenticated cluster makes for every user call.

use std::hint::black_box;

use kontiki_bench::Failure;
use kontiki_types::access::{
    AuthorityId, Caller, Facts, Fingerprint, Need, Policy, Right, Rules, User, UserKey,
};
use kontiki_types::limits::USER_GRANTS_MAX;
use kontiki_types::{Bytes, Epoch, NamespaceId, NodeId, Op, StoreId, Write, key};

use super::Operation;

/// The number of users in the cluster.
const USERS: u8 = 16;

struct NoFacts;

impl Facts for NoFacts {
    fn now_ms(&self) -> u64 {
        0
    }

    fn former_member(&self, _: StoreId) -> Option<NodeId> {
        None
    }

    fn is_own(&self, _: Fingerprint) -> bool {
        false
    }

    fn trusts(&self, _: AuthorityId) -> bool {
        true
    }
}

pub(super) fn judge() -> Result<Box<dyn Operation>, Failure> {
    let user = |number: u8| {
        let grants =
            (0..USER_GRANTS_MAX).map(|at| Right::Write.on_prefix(format!("team/{at}/"))).collect();
        let key =
            UserKey { fingerprint: Fingerprint([number; 32]), expires_ms: None, authority: None };
        (number.to_string(), User { keys: vec![key], grants })
    };
    let policy = Policy::new(Rules { users: (0..USERS).map(user).collect(), ..Rules::default() });
    let caller = Caller::Key(Fingerprint([USERS - 5; 32]));
    let ops = vec![Op::Put {
        key: key::internal(NamespaceId::DEFAULT, b"team/37/order/1234"),
        value: Bytes::new(),
    }];
    let write = Write { epoch: Epoch::default(), request: None, conditions: Vec::new(), ops };
    Ok(Box::new(move || {
        let judged = policy
            .identify(black_box(&caller), &NoFacts)
            .and_then(|user| user.check(Need::Write(black_box(&write))));
        judged.map_err(|denied| Failure::new(denied.message))
    }))
}
