//! The access rules, the namespaces and the audit rows, stored as keys of the system partition.
//! This file reads them, and builds the conditions and operations that change them.

use bytes::Bytes;
use kontiki_types::access::{
    AuditRow, Mode, Policy, Rules, RulesHead, User, authorities_of, set_authorities,
};
use kontiki_types::limits::{AUDIT_ROWS_MAX, FORMER_NAMES_MAX, FORMER_PINNED_NAMES_MAX};
use kontiki_types::logins::Logins;
use kontiki_types::namespace::{Namespace, Namespaces, Quotas};
use kontiki_types::{Condition, Fault, KeyRange, NamespaceId, Op, Row, Version, encoding, key};

use super::{corrupt, decode, named, numbered, prefixed, put, rows, value};
use crate::machine::MachineReader;

const HEAD: &[u8] = b"access";
const USER: &[u8] = b"user/";
const NEXT_NAMESPACE: &[u8] = b"namespace";
const NAMESPACE: &[u8] = b"namespace/";
const FORMER_PINNED_NAMES: &[u8] = b"former-pinned-names";
const FORMER_NAMES: &[u8] = b"former-names";
const LOGINS: &[u8] = b"logins";
const LAST_ROW: &[u8] = b"audit";
const ROW: &[u8] = b"audit/";

/// The maximum number of audit rows that are read at once.
const PAGE_ROWS: u64 = 256;

/// Reads the access rules, the namespaces and etcd's accounts and roles of a cluster that has been
/// created, all at one version. Returns `None` if the rules are no newer than version `known`.
pub fn read_policy(reader: &MachineReader, known: u64) -> Result<Option<Policy>, Fault> {
    let at = reader.clock();
    let head = value(reader, named(HEAD), at)?
        .unwrap_or_else(|| Rules::empty(Rules::UNWRITTEN, Mode::Open).head);
    if head.version <= known {
        return Ok(None);
    }
    let name = |key: &[u8]| {
        String::from_utf8_lossy(&key[key::NAMESPACE_PREFIX_BYTES + USER.len()..]).into_owned()
    };
    let users =
        rows(reader, prefixed(USER), at)?.into_iter().map(|row| Ok((name(&row.key), user(&row)?)));
    let rules = Rules { head, users: users.collect::<Result<_, Fault>>()? };
    let stored: Vec<Namespace> =
        rows(reader, prefixed(NAMESPACE), at)?.iter().map(namespace).collect::<Result<_, _>>()?;
    let next = value(reader, named(NEXT_NAMESPACE), at)?.unwrap_or_default();
    let mut logins = Logins::default();
    for row in rows(reader, prefixed(LOGINS), at)? {
        let suffix = &row.key[key::NAMESPACE_PREFIX_BYTES + LOGINS.len()..];
        logins.add_record(suffix, &row.value).map_err(|error| corrupt(&row, error))?;
    }
    Ok(Some(Policy::with_logins(rules, Namespaces::of(next, stored), logins)))
}

/// Returns the operations that turn the stored accounts and roles from `before` into `after`.
pub fn change_logins(before: &Logins, after: &Logins) -> Vec<Op<Bytes>> {
    let mut stale = before.records();
    let mut ops = Vec::new();
    let key_of = |suffix: &[u8]| named(&[LOGINS, suffix].concat());
    for (suffix, value) in after.records() {
        if stale.remove(&suffix).as_ref() != Some(&value) {
            ops.push(Op::Put { key: key_of(&suffix), value: value.into() });
        }
    }
    ops.extend(stale.keys().map(|suffix| Op::Delete { key: key_of(suffix) }));
    ops
}

/// Decodes the record of a user. From cluster level 18 on, the authorities of its keys may be
/// appended to it.
fn user(row: &Row) -> Result<User, Fault> {
    let decoded = encoding::decode_parts(&row.value, |parts| {
        let mut user: User = parts.required()?;
        set_authorities(user.keys.iter_mut(), parts.or_default()?);
        Ok(user)
    });
    decoded.map_err(|error| corrupt(row, error))
}

/// Decodes the record of a namespace. From cluster level 11 on, its `named_at` field may be
/// appended to it, and from level 16 on, its quota `total_bytes` may follow that.
fn namespace(row: &Row) -> Result<Namespace, Fault> {
    let decoded = encoding::decode_parts(&row.value, |parts| {
        let mut namespace: Namespace = parts.required()?;
        namespace.named_at = parts.or_default()?;
        namespace.quotas.total_bytes = parts.optional()?.unwrap_or(Quotas::UNLIMITED);
        Ok(namespace)
    });
    decoded.map_err(|error| corrupt(row, error))
}

/// Returns two operations. The first stores a namespace's record, or deletes it if `table` lacks
/// the namespace. The second stores the next namespace id.
pub fn set_namespace(table: &Namespaces, id: NamespaceId) -> [Op<Bytes>; 2] {
    let key = numbered(NAMESPACE, id.0.into());
    let record = match table.get(id) {
        Some(namespace) if namespace.quotas.total_bytes != Quotas::UNLIMITED => {
            put(key, &(namespace, namespace.named_at, namespace.quotas.total_bytes))
        }
        Some(namespace) if namespace.named_at > Version::ZERO => {
            put(key, &(namespace, namespace.named_at))
        }
        Some(namespace) => put(key, namespace),
        None => Op::Delete { key },
    };
    [record, put(named(NEXT_NAMESPACE), &table.next())]
}

/// Reads the former names of pinned (etcd-compatible) namespaces that were renamed or deleted,
/// oldest first.
pub fn read_former_pinned_names(reader: &MachineReader) -> Result<Vec<String>, Fault> {
    Ok(value(reader, named(FORMER_PINNED_NAMES), reader.clock())?.unwrap_or_default())
}

/// Returns the operation that stores the former names of pinned (etcd-compatible) namespaces,
/// keeping only the newest names.
pub fn put_former_pinned_names(names: &[String]) -> Op<Bytes> {
    let newest = &names[names.len().saturating_sub(FORMER_PINNED_NAMES_MAX)..];
    put(named(FORMER_PINNED_NAMES), &newest)
}

/// Reads the namespace names that a rename or a deletion has freed, oldest first, each with the
/// namespace that last had it.
pub fn read_former_names(reader: &MachineReader) -> Result<Vec<(String, NamespaceId)>, Fault> {
    Ok(value(reader, named(FORMER_NAMES), reader.clock())?.unwrap_or_default())
}

/// Returns the operation that stores the freed namespace names, keeping only the newest names.
pub fn put_former_names(names: &[(String, NamespaceId)]) -> Op<Bytes> {
    let newest = &names[names.len().saturating_sub(FORMER_NAMES_MAX)..];
    put(named(FORMER_NAMES), &newest)
}

/// Returns a condition that the access rules have not changed since `head` was read.
pub fn head_is(head: &RulesHead) -> Condition<Bytes> {
    match head.version {
        ..=Rules::UNWRITTEN => Condition::Absent { key: named(HEAD) },
        _ => Condition::ValueIs { key: named(HEAD), value: encoding::encode(head).into() },
    }
}

/// Returns the operation that stores the access rules other than the users: their version, the mode
/// and the nodes' certificate keys.
pub fn put_head(head: &RulesHead) -> Op<Bytes> {
    put(named(HEAD), head)
}

/// Sets a user, or removes it.
pub fn set_user(name: &str, user: Option<&User>) -> Op<Bytes> {
    let key = named(&[USER, name.as_bytes()].concat());
    let Some(user) = user else { return Op::Delete { key } };
    let value = match authorities_of(user.keys.iter()) {
        Some(authorities) => encoding::encode(&(user, authorities)),
        None => encoding::encode(user),
    };
    Op::Put { key, value: value.into() }
}

/// Returns the number of the last audit row, or 0 if there is none.
pub fn last_audit_row(reader: &MachineReader) -> Result<u64, Fault> {
    Ok(value(reader, named(LAST_ROW), reader.clock())?.unwrap_or(0))
}

/// Reads the next page of audit rows after number `after`. The result is empty if there are none.
pub fn read_audit(reader: &MachineReader, after: u64) -> Result<Vec<AuditRow>, Fault> {
    let last = last_audit_row(reader)?;
    let first = after.clamp(last.saturating_sub(AUDIT_ROWS_MAX), last) + 1;
    let range = KeyRange::new(numbered(ROW, first), numbered(ROW, first + PAGE_ROWS));
    rows(reader, range, reader.clock())?.iter().map(decode).collect()
}

/// Returns a write that appends an audit row unless its number is taken, and deletes the oldest row
/// once the retention limit is reached.
pub fn append_audit(row: &AuditRow) -> (Condition<Bytes>, [Op<Bytes>; 3]) {
    let key = numbered(ROW, row.number);
    let ops = [
        put(key.clone(), row),
        put(named(LAST_ROW), &row.number),
        Op::Delete { key: numbered(ROW, row.number.saturating_sub(AUDIT_ROWS_MAX)) },
    ];
    (Condition::Absent { key }, ops)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_records_of_names_that_change_their_owner() {
        let names = Op::Put {
            key: Bytes::from_static(b"\0\0\0\0former-names"),
            value: Bytes::from_static(b"\x01\x01\x01a\x02"),
        };
        assert_eq!(put_former_names(&[("a".to_owned(), NamespaceId(2))]), names);
        let record = Namespace::new(NamespaceId(2), "a");
        let mut table = Namespaces::of(NamespaceId(3), [record.clone()]);
        table.set_named_at(record.id, Version(5));
        let [Op::Put { value, .. }, _] = set_namespace(&table, record.id) else {
            panic!("the record is stored")
        };
        assert_eq!(value, [&encoding::encode(&record)[..], &[5]].concat());
    }

    #[test]
    fn golden_record_with_a_quota_of_total_bytes() {
        let plain = Namespace::new(NamespaceId(2), "a");
        let mut record = plain.clone();
        record.quotas.total_bytes = 7;
        let table = Namespaces::of(NamespaceId(3), [record.clone()]);
        let [Op::Put { key, value }, _] = set_namespace(&table, record.id) else {
            panic!("the record is stored")
        };
        assert_eq!(value, [&encoding::encode(&plain)[..], &[0, 7]].concat());
        assert_eq!(namespace(&Row { key, value, version: Version(1) }).expect("decodes"), record);
    }

    #[test]
    fn golden_record_of_a_user_with_authorities() {
        use kontiki_types::access::{AuthorityId, Fingerprint, UserKey};

        let key =
            |authority| UserKey { fingerprint: Fingerprint([1; 32]), expires_ms: None, authority };
        for (authority, appended) in
            [(None, &[][..]), (Some(AuthorityId([7; 8])), &[2, 0, 1, 7, 7, 7, 7, 7, 7, 7, 7][..])]
        {
            let record = User { keys: vec![key(None), key(authority)], grants: Vec::new() };
            let Op::Put { key, value } = set_user("ann", Some(&record)) else {
                panic!("the record is stored")
            };
            assert_eq!(value, [&encoding::encode(&record)[..], appended].concat());
            assert_eq!(user(&Row { key, value, version: Version(1) }).expect("decodes"), record);
        }
    }

    #[test]
    fn only_the_changed_records_of_logins_are_written() {
        let mut before = Logins::default();
        let mut after = Logins::default();
        before.roles.extend([("kept".to_owned(), Vec::new()), ("old".to_owned(), Vec::new())]);
        after.roles.insert("kept".to_owned(), Vec::new());
        assert_eq!(
            change_logins(&before, &after),
            [Op::Delete { key: Bytes::from_static(b"\0\0\0\0logins/role/old") }]
        );
        assert_eq!(change_logins(&Logins::default(), &after)[0].key(), b"\0\0\0\0logins");
    }

    #[test]
    fn golden_keys() {
        assert_eq!(put_head(&RulesHead::default()).key(), b"\0\0\0\0access");
        assert_eq!(set_user("ann", None).key(), b"\0\0\0\0user/ann");
        let [record, next] = set_namespace(&Namespaces::default(), NamespaceId(2));
        assert_eq!(
            (record.key(), next.key()),
            (&b"\0\0\0\0namespace/\0\0\0\0\0\0\0\x02"[..], &b"\0\0\0\0namespace"[..])
        );
        let names = Op::Put {
            key: Bytes::from_static(b"\0\0\0\0former-pinned-names"),
            value: Bytes::from_static(b"\x01\x01\x04etcd"),
        };
        assert_eq!(put_former_pinned_names(&["etcd".to_owned()]), names);
        let (_, ops) = append_audit(&AuditRow {
            number: 10_001,
            at_ms: 0,
            user: String::new(),
            change: String::new(),
        });
        let keys = [
            "0000000061756469742f0000000000002711",
            "000000006175646974",
            "0000000061756469742f0000000000000001",
        ];
        assert_eq!(ops.map(|op| hex::encode(op.key())), keys);
    }
}
