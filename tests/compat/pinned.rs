//! Test data for cluster level 9 and above: an etcd-compatible (pinned) namespace with a member, a
//! lease, history and a compaction. As in the module `left`, the data that is written here must
//! never change.

use kontiki::Client;
use kontiki::admin::{KeyRange, NamespaceChange, QuotaChange};
use kontiki_client::rpc::pinned::{
    Answer, Body, Call, Change, Delete, Freshness, History, Member, Op, PinnedStep, Put, Query,
    Range, Refusal,
};
use kontiki_types::logins::{LoginChange, Password, Permission};

const NAME: &str = "pinned";
const LEASE: i64 = -5;

async fn change(client: &Client, changes: impl IntoIterator<Item = Change>) {
    let client = client.pin_namespace(NAME).await.expect("pinned");
    for change in changes {
        client
            .rpc()
            .pinned(Call::Change(PinnedStep { request: None, change }))
            .await
            .expect("answered")
            .body
            .expect("made");
    }
}

fn put(key: &'static str, value: &'static str, lease: i64) -> Change {
    Change::Txn(
        Op::Put(Put {
            key: key.into(),
            value: Some(value.into()),
            lease: Some(lease),
            with_previous: false,
        })
        .into(),
    )
}

fn member() -> Member {
    Member { id: 7, peer_urls: vec!["http://later:1".to_owned()], ..Member::default() }
}

/// Writes the first half of the test data, which is flushed: revisions 2 to 4.
pub(crate) async fn begin(client: &Client) {
    let grant = Change::Grant { lease: LEASE, ttl_ms: 365 * 24 * 3_600_000 };
    change(
        client,
        [
            Change::SetMember(member()),
            grant,
            put("a", "1", 0),
            put("b", "1", 0),
            put("c", "1", LEASE),
        ],
    )
    .await;
}

/// Writes the second half of the test data, which is only in the Raft log: revisions 5 and 6.
pub(crate) async fn end(client: &Client) {
    let delete = Change::Txn(
        Op::Delete(Delete { range: KeyRange::of_key(b"b"), with_previous: false }).into(),
    );
    change(client, [put("a", "2", 0), delete, Change::Compact(3)]).await;
}

/// Checks both halves of the test data. A restored or recovered copy has only the keys without a
/// lease.
pub(crate) async fn is_in(client: &Client, is_copy: bool) {
    let client = client.namespace(NAME).await.expect("it is there");
    let ask = async |query| -> Answer {
        client.rpc().pinned(Call::Query(query, Freshness::Linearizable)).await.expect("answered")
    };
    let all =
        ask(Query::Read(Op::Range(Range { range: KeyRange::all(), ..Range::default() }).into()))
            .await;
    let pairs = all.into_page().expect("a page").pairs;
    let pairs: Vec<_> = pairs
        .iter()
        .map(|pair| (&pair.key[..], &pair.value[..], pair.created, pair.modified, pair.lease))
        .collect();
    assert_eq!(
        pairs,
        [(&b"a"[..], &b"2"[..], 2, 5, 0), (b"c", b"1", 4, 4, LEASE)][..if is_copy { 1 } else { 2 }]
    );
    if is_copy {
        return;
    }
    let history = async |from| {
        ask(Query::History(History {
            range: KeyRange::all(),
            from,
            upto: 6,
            with_previous: false,
            is_live: false,
        }))
        .await
        .body
    };
    let Ok(Body::Events(events, 6)) = history(3).await else { panic!("the history is not whole") };
    assert_eq!(
        events.iter().map(|event| (event.pair.key[0], event.pair.version)).collect::<Vec<_>>(),
        [(b'b', 1), (b'c', 1), (b'a', 2), (b'b', 0)]
    );
    assert_eq!(history(2).await, Err(Refusal::Compacted));
    assert_eq!(ask(Query::Leases).await.body, Ok(Body::Leases(vec![LEASE])));
    assert_eq!(ask(Query::Members).await.body, Ok(Body::Members(vec![member()])));
}

fn permissions() -> Vec<Permission> {
    vec![Permission::new(b"a", b"b", true, false)]
}

fn password() -> Password {
    Password::Bcrypt(format!("$2b$10${}", ".".repeat(53)))
}

/// Adds a role, an account, and a quota that counts history. Needs cluster level 16, and makes
/// three audit rows.
pub(crate) async fn logins(client: &Client) {
    let role = "reader".to_owned();
    let roles = ["reader".to_owned()].into();
    client
        .rpc()
        .change_logins(LoginChange::SetRole { role, permissions: permissions() })
        .await
        .expect("set");
    client
        .rpc()
        .change_logins(LoginChange::SetAccount {
            user: "Ann".to_owned(),
            password: password(),
            roles,
        })
        .await
        .expect("set");
    let quotas = QuotaChange::default().total_bytes(1 << 30);
    client
        .change_namespace(NamespaceChange::SetQuotas { name: NAME.to_owned(), quotas })
        .await
        .expect("set");
}

/// Checks the effects of [`logins`].
pub(crate) async fn has_logins(client: &Client) {
    let found = client.rpc().logins().await.expect("read");
    let account = &found.accounts["Ann"];
    assert_eq!((&found.roles["reader"], &account.password), (&permissions(), &password()));
    assert!(account.roles.contains("reader"));
    let all = client.namespaces().await.expect("listed").namespaces;
    assert_eq!(
        all.iter().find(|one| one.name == NAME).expect("it is there").quotas.total_bytes,
        1 << 30
    );
}
