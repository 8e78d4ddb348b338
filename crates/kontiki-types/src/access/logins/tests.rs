//! Tests the changes of etcd's accounts and roles, and their stored records.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::access::{Caller, Facts, Fingerprint, Need, Policy, Rules};
use crate::namespace::{Namespace, Namespaces};
use crate::{NodeId, PartitionId, Read, StoreId};

const PINNED: NamespaceId = NamespaceId(2);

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

    fn trusts(&self, _: crate::access::AuthorityId) -> bool {
        true
    }
}

fn policy_after(changes: &[LoginChange]) -> Policy {
    let mut logins = Logins::default();
    let mut rules = Rules::default();
    for change in changes {
        change.apply(&mut logins, &mut rules, [7; 32]).unwrap();
    }
    logins.set_pinned([PINNED].into());
    Policy::with_logins(
        rules,
        Namespaces::of(NamespaceId(3), [Namespace::new(PINNED, "etcd")]),
        logins,
    )
}

fn user_with(user: &str, permissions: Vec<Permission>) -> [LoginChange; 2] {
    let password = Password::Bcrypt("hash".to_owned());
    let roles = ["r".to_owned()].into();
    [
        LoginChange::SetRole { role: "r".to_owned(), permissions },
        LoginChange::SetAccount { user: user.to_owned(), password, roles },
    ]
}

fn get(namespace: NamespaceId, user: &[u8]) -> Read {
    Read::Get { keys: vec![key::internal(namespace, user)] }
}

fn may(policy: &Policy, user: &str, need: Need<'_>) -> bool {
    policy
        .identify(&Caller::Certified(vec![user.to_owned()]), &NoFacts)
        .and_then(|subject| subject.check(need))
        .is_ok()
}

#[test]
fn golden_records() {
    let policy = policy_after(&user_with("a", vec![Permission::new(b"k", b"l", true, false)]));
    let head = [&[1, 0, 2][..], &[0; 32][..], &[1, 2][..]].concat();
    let expected = BTreeMap::from([
        (Vec::new(), head),
        (b"/role/r".to_vec(), b"\x01\x01\x01k\x01l\x01\x00".to_vec()),
        (b"/user/a".to_vec(), b"\x01\x02\x04hash\x01\x01r\x02".to_vec()),
    ]);
    assert_eq!(policy.logins().records(), expected);
    let mut read = Logins::default();
    expected.iter().for_each(|(suffix, value)| read.add_record(suffix, value).unwrap());
    assert_eq!(&read, policy.logins());
    assert_eq!(Policy::decode(&policy.encode()).unwrap().logins(), policy.logins());
    assert!(
        Logins::default().records().is_empty(),
        "nothing is stored for a cluster that does not use them"
    );
}

#[test]
fn an_account_is_the_user_of_its_name_if_there_can_be_one() {
    for (name, is_user) in [("ann", true), ("Ann@Example", false), ("anonymous", false)] {
        let policy = policy_after(&user_with(name, vec![Permission::new(b"k", b"", true, false)]));
        assert_eq!(policy.rules().users.contains_key(name), is_user);
        assert!(may(&policy, name, Need::Read(PartitionId(2), &get(PINNED, b"k"))));
        assert!(!may(&policy, name, Need::Read(PartitionId(2), &get(NamespaceId::DEFAULT, b"k"))));
        assert!(!may(&policy, name, Need::Admin));
    }
    for name in ["a\nb", "a\"b", "a".repeat(256).as_str()] {
        let add = LoginChange::AddUser { user: name.to_owned(), password: Password::Never };
        let refused =
            add.apply(&mut Logins::default(), &mut Rules::default(), [0; 32]).unwrap_err();
        assert!(refused.to_string().contains("at most 255 bytes"), "{refused}");
    }
}

#[test]
fn authentication_protects_pinned_keys_and_the_administration_and_nothing_else() {
    let on = policy_after(&[LoginChange::Protect]);
    let off = policy_after(&[]);
    let reads =
        [PINNED, NamespaceId::SYSTEM, NamespaceId::DEFAULT].map(|namespace| get(namespace, b"k"));
    let whole = KeyRange::namespace(PINNED);
    let other = KeyRange::namespace(NamespaceId::DEFAULT);
    for (need, is_protected) in [
        (Need::Read(PartitionId(2), &reads[0]), true),
        (Need::Read(PartitionId(2), &reads[1]), true),
        (Need::Read(PartitionId(2), &reads[2]), false),
        (Need::WriteRange(&whole), true),
        (Need::WriteRange(&other), false),
        (Need::Within(&whole), true),
        (Need::Within(&other), false),
        (Need::Admin, true),
        (Need::Node, true),
        (Need::Observe, false),
    ] {
        assert_eq!((on.protects(need), off.protects(need)), (is_protected, false), "{need:?}");
    }
}

#[test]
fn secrets_are_not_shown() {
    let policy =
        policy_after(&[&[LoginChange::Protect][..], &user_with("a", Vec::new())[..]].concat());
    let logins = policy.logins();
    let text = format!("{policy:?}");
    assert!(!text.contains("hash") && !text.contains("7, 7"), "{text}");
    assert_eq!((logins.token_key(), logins.shown(true).token_key()), (&[7; 32], &[0; 32]));
    assert!(logins.shown(false).enabled && logins.shown(false).accounts.is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn a_role_allows_exactly_the_keys_of_its_permissions(
        bounds in prop::collection::vec(
            (
                prop::collection::vec(0..3_u8, 1..3),
                prop::collection::vec(0..3_u8, 0..3),
                any::<bool>(),
            ),
            0..5
        ),
        asked in prop::collection::vec(0..3_u8, 1..4),
    ) {
        let valid: Vec<_> = bounds
            .into_iter()
            .filter(|(key, end, _)| end.is_empty() || end[..] == [0] || key < end)
            .collect();
        let policy = policy_after(&user_with(
            "a",
            valid
                .iter()
                .map(|(key, end, reads)| Permission::new(key, end, *reads, !*reads))
                .collect(),
        ));
        let covers = |for_reads: bool| valid.iter().any(|(
            key,
            end,
            reads
        )| *reads == for_reads && match &end[..] {
            [] => *key == asked,
            [0] => *key <= asked,
            _ => *key <= asked && asked < *end,
        });
        let read = get(PINNED, &asked);
        let range = KeyRange::of_key(&key::internal(PINNED, &asked));
        prop_assert_eq!(may(&policy, "a", Need::Read(PartitionId(2), &read)), covers(true));
        prop_assert_eq!(may(&policy, "a", Need::WriteRange(&range)), covers(false));
    }
}
