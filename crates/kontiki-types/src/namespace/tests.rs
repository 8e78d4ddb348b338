//! Tests of namespace changes: rejections, limits, the stored encoding, and that each id and name
//! has only one owner.

use proptest::prelude::*;

use super::*;
use crate::encoding;
use crate::limits::{NAMESPACE_KEPT_MS, NAMESPACES_MAX};

fn create(name: &str) -> NamespaceChange {
    NamespaceChange::Create { name: name.into(), quotas: QuotaChange::default() }
}

fn rename(name: &str, to: &str, keep: bool) -> NamespaceChange {
    NamespaceChange::Rename { name: name.into(), to: to.into(), keep }
}

fn delete(name: &str, now: bool) -> NamespaceChange {
    NamespaceChange::Delete { name: name.into(), now }
}

fn after(changes: impl IntoIterator<Item = NamespaceChange>) -> Namespaces {
    let mut table = Namespaces::default();
    changes.into_iter().for_each(|change| assert!(change.apply(&mut table, 0).is_ok(), "{change}"));
    table
}

#[test]
fn refusals_name_the_mistake_and_the_remedy() {
    let table = after([create("a"), rename("a", "b", true), create("old"), delete("old", false)]);
    let quotas = |quotas| NamespaceChange::SetQuotas { name: "b".into(), quotas };
    for (change, words) in [
        (create("Orders"), "`Orders` is not a valid namespace name; give 1 to 64"),
        (create(""), "`` is not a valid namespace name"),
        (create("default"), "exists already"),
        (create("a"), "a is an alias of the namespace b"),
        (create("old"), "kontiki namespace delete old --now"),
        (rename("b", "old", false), "deleted namespace"),
        (rename("default", "x", false), "built in"),
        (delete("default", true), "built in"),
        (delete("x", false), "there is no namespace x"),
        (NamespaceChange::Expire { name: "b".into() }, "not due"),
        (NamespaceChange::Expire { name: "old".into() }, "not due"),
        (quotas(QuotaChange::default()), "sets no quota"),
        (quotas(QuotaChange::default().writes(0)), "a rate of 0"),
        (quotas(QuotaChange::default().weight(1001)), "the weight is 1001; give 1 to 1000"),
    ] {
        let refused =
            change.apply(&mut table.clone(), NAMESPACE_KEPT_MS - 1).expect_err(words).to_string();
        assert!(refused.contains(words), "{change}: {refused}");
    }

    let expire = NamespaceChange::Expire { name: "old".into() };
    assert_eq!(expire.apply(&mut table.clone(), NAMESPACE_KEPT_MS), Ok(NamespaceId(3)));
}

#[test]
fn names_and_namespaces_are_bounded() {
    let mut table = after([
        create("a"),
        rename("a", "b", true),
        rename("a", "c", true),
        rename("c", "d", true),
    ]);
    assert!(
        rename("d", "e", true)
            .apply(&mut table, 0)
            .unwrap_err()
            .to_string()
            .contains("4 former names, the limit is 3")
    );
    rename("a", "d", false).apply(&mut table, 0).unwrap();
    assert_eq!(table.get(NamespaceId(2)), Some(&Namespace::new(NamespaceId(2), "d")));

    let all = (2..=NAMESPACES_MAX as u32).map(|id| Namespace::new(NamespaceId(id), id.to_string()));
    let mut full = Namespaces::of(NamespaceId(5000), all);
    assert!(
        create("x")
            .apply(&mut full, 0)
            .unwrap_err()
            .to_string()
            .contains("4096 namespaces, which is the limit")
    );
}

#[test]
fn golden_bytes() {
    let quotas = QuotaChange::default().bytes(9).reads(8).writes(7).weight(6);
    let table =
        after([NamespaceChange::Create { name: "a".into(), quotas }, rename("a", "b", true)]);
    assert_eq!(
        encoding::encode(table.get(NamespaceId(2)).unwrap()),
        [1, 2, 1, b'b', 1, 1, b'a', 9, 8, 7, 6, 0]
    );
}

fn a_change() -> impl Strategy<Value = NamespaceChange> {
    let name = || prop::sample::select(vec!["a", "b", "c", "d", "e", "default"]);
    prop_oneof![
        3 => name().prop_map(create),
        2 => (name(), name(), any::<bool>()).prop_map(|(name, to, keep)| rename(name, to, keep)),
        2 => (name(), any::<bool>()).prop_map(|(name, now)| delete(name, now)),
        1 => name().prop_map(|name| NamespaceChange::Undelete { name: name.into() }),
    ]
}

proptest! {
    #[test]
    fn ids_and_names_have_one_owner_and_only_the_keys_of_removed_records_are_gone(
        changes in prop::collection::vec(a_change(), 0..40),
    ) {
        let mut table = Namespaces::default();
        let mut given = vec![NamespaceId::DEFAULT];
        for change in changes {
            let before = table.clone();
            match change.apply(&mut table, 0) {
                Ok(id) if matches!(change, NamespaceChange::Create { .. }) => {
                    prop_assert!(!given.contains(&id));
                    given.push(id);
                }
                Ok(_) => {}
                Err(_) => prop_assert_eq!(&table, &before),
            }
            for name in ["a", "b", "c", "d", "e", "default"] {
                prop_assert!(
                    table.all().filter(|namespace| namespace.is_called(name)).count() <= 1
                );
            }
            for id in (0..45).map(NamespaceId) {
                let is_gone = given.contains(&id) && table.get(id).is_none();
                prop_assert_eq!(table.is_gone(id), is_gone);
                prop_assert_eq!(
                    table.gone().any(|keys| keys.overlaps(&KeyRange::namespace(id))),
                    is_gone
                );
            }
        }
    }
}

#[test]
fn the_versions_of_names_that_were_taken_over_follow_the_table() {
    use crate::access::{Policy, Rules};
    let mut table = Namespaces::default();
    let id = create("orders").apply(&mut table, 0).expect("created");
    let before = Policy::with_logins(Rules::default(), table.clone(), Default::default()).encode();
    table.set_named_at(id, Version(5));
    let after = Policy::with_logins(Rules::default(), table.clone(), Default::default()).encode();
    assert_eq!(after, [&before[..], &[1, 5, 2]].concat());
    assert_eq!(Policy::decode(&after).expect("decodes").namespaces(), &table);
    assert_eq!(Policy::decode(&before).expect("decodes").named_after(Version::ZERO).count(), 0);
}

#[test]
fn the_quotas_of_total_bytes_follow_the_versions_of_names() {
    use crate::access::{Policy, Rules};
    let mut table = Namespaces::default();
    let id = create("etcd").apply(&mut table, 0).expect("created");
    let before = Policy::with_logins(Rules::default(), table.clone(), Default::default()).encode();
    assert_eq!(Policy::decode(&before).expect("decodes").namespaces(), &table);
    table.set_total_quota(id, 7);
    let after = Policy::with_logins(Rules::default(), table.clone(), Default::default()).encode();
    assert_eq!(after, [&before[..], &[0, 1, 2, 7]].concat());
    assert_eq!(Policy::decode(&after).expect("decodes").namespaces(), &table);
    assert_eq!(
        encoding::encode(&QuotaChange::default().bytes(7)),
        [1, 1, 7, 0, 0, 0],
        "an older node hashes these bytes"
    );
}
