//! Tests of the access rules: their decisions (compared with a naive model), their limits and their
//! stored encoding.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::read::{Changes, Scan};
use crate::{
    Condition, Epoch, KeyRange, NamespaceId, NodeId, Op, PartitionId, Read, StoreId, Version,
    Write, encoding, key,
};

const OWN: Fingerprint = Fingerprint([9; 32]);

struct At(u64);

impl Facts for At {
    fn now_ms(&self) -> u64 {
        self.0
    }

    fn former_member(&self, store: StoreId) -> Option<NodeId> {
        (store == StoreId([3; 16])).then_some(NodeId(3))
    }

    fn is_own(&self, key: Fingerprint) -> bool {
        key == OWN
    }

    fn trusts(&self, authority: AuthorityId) -> bool {
        authority == AuthorityId([1; 8])
    }
}

fn rules_of(grants: Vec<Grant>) -> Rules {
    let keys =
        vec![UserKey { fingerprint: Fingerprint([1; 32]), expires_ms: Some(100), authority: None }];
    Rules {
        users: [("ann".to_owned(), User { keys, grants })].into(),
        ..Rules::empty(2, Mode::Closed)
    }
}

fn allows(grants: &[Grant], need: Need<'_>) -> bool {
    let policy = Policy::new(rules_of(grants.to_vec()));
    policy.identify(&Caller::Key(Fingerprint([1; 32])), &At(0)).unwrap().check(need).is_ok()
}

fn short(lengths: std::ops::Range<usize>) -> impl Strategy<Value = Vec<u8>> {
    vec(select(vec![0, 1, 255]), lengths)
}

fn grants() -> impl Strategy<Value = Vec<Grant>> {
    let grant = (select(vec![Right::Read, Right::Write, Right::Admin]), short(1..3), 0..20);
    vec(
        grant.prop_map(
            |(right, prefix, dice)| {
                if dice == 0 { right.everywhere() } else { right.on_prefix(prefix) }
            },
        ),
        0..7,
    )
}

/// The reference model, which checks each grant individually.
fn has(grants: &[Grant], right: Right, key: &[u8]) -> bool {
    let covers = |grant: &&Grant| grant.prefix().is_none_or(|prefix| key.starts_with(prefix));
    grants.iter().filter(covers).any(|grant| [right, Right::Admin].contains(&grant.right()))
}

fn write_of(conditions: Vec<Condition<Bytes>>, ops: Vec<Op<Bytes>>) -> Write<Bytes> {
    Write { epoch: Epoch::default(), request: None, conditions, ops }
}

proptest! {
    #[test]
    fn one_foreign_key_anywhere_refuses_the_call(
        grants in grants(),
        parts in vec((0..6, short(1..4)), 1..5)
    ) {
        let mut write = write_of(vec![], vec![]);
        let mut keys = vec![];
        let mut may_write = true;
        let mut may_get = true;
        for (kind, user) in parts {
            let reads = has(&grants, Right::Read, &user);
            let writes = has(&grants, Right::Write, &user);
            let key = key::internal(NamespaceId::DEFAULT, &user);
            let value = Bytes::new();
            keys.push(key.clone());
            may_get &= reads;
            may_write &= match kind { 0 | 1 => writes, 2 => reads, _ => reads || writes };
            match kind {
                0 => write.ops.push(Op::Put { key, value }),
                1 => write.ops.push(Op::Delete { key }),
                2 => write.conditions.push(Condition::ValueIs { key, value }),
                3 => write.conditions.push(Condition::Exists { key }),
                4 => write.conditions.push(Condition::Absent { key }),
                _ => write.conditions.push(Condition::VersionIs { key, version: Version(1) }),
            }
        }
        prop_assert_eq!(allows(&grants, Need::Write(&write)), may_write);
        prop_assert_eq!(allows(&grants, Need::Read(PartitionId(2), &Read::Get { keys })), may_get);
    }

    #[test]
    fn a_range_is_allowed_if_all_its_keys_are(
        grants in grants(),
        a in short(0..4),
        b in short(0..4)
    ) {
        let (start, end) = if a < b { (a, b) } else { (a, vec![]) };
        // Any part of the range that no grant covers begins at the range's start, or at a key made
        // of at most two of these bytes.
        let bytes = [0, 1, 2, 255];
        let probes = bytes
            .iter()
            .flat_map(|a| bytes.iter().map(|b| vec![*a, *b]).chain([vec![*a]]))
            .chain([start.clone()]);
        let inside: Vec<_> =
            probes.filter(|key| *key >= start && (end.is_empty() || *key < end)).collect();
        let all = |right| inside.iter().all(|key| has(&grants, right, key));
        let range = KeyRange::in_namespace(NamespaceId::DEFAULT, &start, &end);
        let scan = Scan {
            range: range.clone(),
            reverse: false,
            keys_only: true,
            rows_max: 1,
            bytes_max: 1,
        };
        let changes =
            Changes { range: range.clone(), after: Version(1), rows_max: 1, bytes_max: 1 };
        for read in [Read::Count(scan.clone()), Read::Scan(scan), Read::Changes(changes)] {
            prop_assert_eq!(allows(&grants, Need::Read(PartitionId(2), &read)), all(Right::Read));
        }
        let delete = write_of(vec![], vec![Op::DeleteRange { start: range.start, end: range.end }]);
        prop_assert_eq!(allows(&grants, Need::Write(&delete)), all(Right::Write));
    }

    #[test]
    fn any_bytes_name_callers_or_are_refused(
        body in vec(prop_oneof![0..5_u8, any::<u8>()], 0..40)
    ) {
        if let Ok(named) = OnBehalf::decode(&[&[1][..], &body].concat()) {
            prop_assert_eq!(OnBehalf::decode(&named.encode()), Ok(named));
        }
    }
}

#[test]
fn no_grant_reaches_the_keys_of_the_system() {
    let read = Read::Get { keys: vec![key::internal(NamespaceId::SYSTEM, b"access")] };
    assert!(!allows(&[Right::Admin.everywhere()], Need::Read(PartitionId::SYSTEM, &read)));
    assert!(!allows(&[Right::Admin.everywhere()], Need::Partition(PartitionId::SYSTEM)));
}

#[test]
fn the_admin_of_a_prefix_grants_read_and_write_inside_it() {
    let may = |grant| {
        allows(
            &[Right::Admin.on_prefix("a/")],
            Need::Change(&AccessChange::Grant { user: "bo".into(), grants: vec![grant] }),
        )
    };
    assert!(may(Right::Read.on_prefix("a/")) && may(Right::Write.on_prefix("a/b")));
    for wider in [
        Right::Read.on_prefix("a"),
        Right::Read.everywhere(),
        Right::Admin.on_prefix("a/"),
        Right::Observe.everywhere(),
    ] {
        assert!(!may(wider));
    }
}

#[test]
fn a_node_speaks_only_for_itself_and_not_after_its_removal() {
    let mut rules = rules_of(vec![]);
    let key = |byte| Fingerprint([byte; 32]);
    for (node, byte) in [(1, 1), (2, 2), (3, 3), (3, 2), (3, 9), (8, 3)] {
        rules.head.bind(NodeId(node), key(byte));
    }
    assert!(rules.head.revoke(NodeId(3), |node| node.0 < 3));
    let policy = Policy::new(rules);
    let sends = |byte, store: Option<u8>, node: u8| {
        let caller =
            Caller::Node { key: key(byte), store: store.map(|store| StoreId([store; 16])) };
        policy.check_sender(&caller, NodeId(node.into()), StoreId([node; 16]), &At(0)).is_ok()
    };
    assert!(sends(0, Some(1), 1) && !sends(0, Some(2), 1) && !sends(0, Some(3), 3));
    assert!(sends(1, None, 1) && !sends(2, None, 1) && !sends(3, None, 3) && !sends(3, None, 4));
    assert!(sends(2, None, 2) && sends(9, None, 2), "keys that the removed node shared");
    assert!(sends(7, None, 1), "a renewed certificate");
}

#[test]
fn changes_beyond_a_limit_are_refused_with_it() {
    let refused = |change: AccessChange, rules| change.apply(rules, 0).unwrap_err().to_string();
    let grant = |grant| AccessChange::Grant { user: "ann".into(), grants: vec![grant] };
    let full = rules_of((0..64).map(|at| Right::Read.on_prefix(vec![at])).collect());
    assert!(
        refused(grant(Right::Read.everywhere()), full.clone())
            .contains("65 grants of ann, the limit is 64")
    );
    assert!(
        refused(grant(Right::Read.on_prefix("")), full.clone()).contains("the prefix is empty")
    );
    assert!(
        refused(grant(Right::Read.on_prefix(vec![0; 1025])), full)
            .contains("1025 bytes, the limit is 1024")
    );

    let add = |user: &str, byte| AccessChange::AddUser {
        user: user.into(),
        key: Some(UserKey {
            fingerprint: Fingerprint([byte; 32]),
            expires_ms: None,
            authority: None,
        }),
    };
    let eight =
        (2..=8).fold(rules_of(vec![]), |rules, byte| add("ann", byte).apply(rules, 0).unwrap());
    assert!(refused(add("ann", 9), eight.clone()).contains("9 keys of ann, the limit is 8"));
    assert!(add("ann", 9).apply(eight.clone(), 100).is_ok(), "an expired key makes room");
    for (name, why) in
        [("bo", "another user"), ("root", "built in"), ("Ann\n", "a-z 0-9"), ("", "1 to 64")]
    {
        assert!(refused(add(name, 2), eight.clone()).contains(why), "{name}");
    }
    let users = (0..4096).map(|at| (at.to_string(), User::default())).collect();
    assert!(
        refused(add("bo", 1), Rules { users, ..Rules::default() })
            .contains("4097 users, the limit is 4096")
    );
}

#[test]
fn golden_bytes() {
    let mut rules = rules_of(vec![Right::Observe.everywhere(), Right::Write.on_prefix("a")]);
    rules.head.bind(NodeId(4), OWN);
    rules.head.recent.push((2, 7));
    let head = [&[1, 2, 2, 1, 4, 1][..], &OWN.0, &[0, 1, 2, 7]].concat();
    let users = [&b"\x01\x03ann\x01"[..], &[1; 32], &[1, 100, 2, 0, 3, 1, 1, 1, b'a', 1]].concat();
    assert_eq!(encoding::encode(&rules), [head, users].concat());
    let row = AuditRow { number: 5, at_ms: 6, user: "u".into(), change: "c".into() };
    assert_eq!(encoding::encode(&row), b"\x01\x05\x06\x01u\x01c");
    let node = Caller::Node { key: OWN, store: None };
    let callers = vec![
        Caller::Anonymous,
        Caller::Key(OWN),
        Caller::Certified(vec![]),
        node,
        Caller::ActingAs("u".into()),
    ];
    let named = [&[1, 5, 0, 1][..], &OWN.0, &[2, 0, 3], &OWN.0, &[0, 4, 1, b'u', 8]].concat();
    assert_eq!(OnBehalf { callers, rules_version: 8 }.encode(), named);
}

#[test]
fn a_key_counts_only_while_its_authority_is_trusted() {
    for (authority, is_accepted) in
        [(None, true), (Some(AuthorityId([1; 8])), true), (Some(AuthorityId([2; 8])), false)]
    {
        let mut rules = rules_of(Vec::new());
        rules.users.values_mut().for_each(|user| user.keys[0].authority = authority);
        let bytes = Policy::new(rules.clone()).encode();
        assert_eq!(
            bytes == encoding::encode(&rules),
            authority.is_none(),
            "older programs read rules without authorities"
        );
        assert!(authority.is_none_or(|id| bytes.ends_with(&[&[1, 1][..], &id.0].concat())));

        let policy = Policy::decode(&bytes).expect("decodes");
        assert_eq!(policy.rules(), &rules);
        assert_eq!(
            policy.identify(&Caller::Key(Fingerprint([1; 32])), &At(0)).is_ok(),
            is_accepted
        );
    }
}
