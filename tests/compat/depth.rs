//! Holds the depth of the public futures. To prove that a future is `Send`, the compiler descends
//! through every future and type inside it, and stops at the recursion limit of the caller's crate.
//! What Kontiki uses of those 128 levels, a service cannot.
//!
//! This program only has to compile. It is a crate of its own, because the limit applies to a whole
//! crate, and because the compiler does not descend again into a type that it has proved before.
//! Add new calls, and never raise the limit. If a call exceeds it, erase the type of an inner
//! future with `.boxed()`; `Box::pin` keeps the type.
#![recursion_limit = "64"]
#![allow(dead_code, reason = "nothing here runs")]

use std::time::Duration;

use kontiki::admin::PartitionId;
use kontiki::recipes::{
    Election, Held, Instance, Lock, Query, Queue, Registration, Registry, Table, TableMirror,
    TableStream, Term, UniqueIndex, Watched,
};
use kontiki::{
    Client, ClientOptions, Error, Lease, Mark, Node, NodeBuilder, NodeId, PageStream, ReadLevel,
    ScanOptions, ScanStream, Token, Transaction, Watch, WatchOptions, WriteBatch,
};
use kontiki_backup::{Backup, Restore};

const SECOND: Duration = Duration::from_secs(1);

fn spawn(_: impl Future + Send) {}

/// Asserts auto traits, which a change to a private field can remove.
macro_rules! implements {
    ($first:ident $(+ $bound:tt)*: $($type:ty),*) => {
        const _: () = {
            const fn requires<T: $first $(+ $bound)*>() {}
            $(requires::<$type>();)*
        };
    };
}

implements!(Send + 'static: NodeBuilder);
implements!(Send + Sync + 'static: Client, ClientOptions, Error, Lease, Mark, Node, Token, Transaction);
implements!(Send + Sync + 'static: ScanOptions, WatchOptions, WriteBatch);
implements!(Send + Sync + 'static: Election, Held, Lock, Queue, Registration, Registry, Term, Watched<String>);
implements!(Send + Sync + 'static: Query<u64, String>, Table<u64, String>, TableMirror<u64, String>);
implements!(Send + Sync + Unpin + 'static: PageStream, ScanStream, TableStream<String>, Watch);

fn transactions(client: &Client, tx: &mut Transaction, borrowed: &str) {
    spawn(client.transact(async |tx| tx.get(borrowed).await));
    spawn(client.update("key", Ok));
    spawn(client.transact(async |tx| tx.get("key").await));
    spawn(
        client.transact_with(async |tx| Ok::<_, Error>(tx.scan(ScanOptions::all()).await?.len())),
    );
    spawn(tx.batch_get(["key"]));
    spawn(client.transact(async |tx| {
        tx.batch_get(borrowed.split(',').map(|name| name.trim_matches(' '))).await
    }));
}

fn keys(client: &Client, lease: &Lease, watch: &mut Watch) {
    spawn(client.get("key"));
    spawn(client.get_many(["key"]));
    spawn(client.batch_get(["key"], ReadLevel::Linearizable));
    spawn(client.snapshot_version());
    spawn(client.put("key", "value"));
    spawn(client.delete("key"));
    spawn(client.add("key", 1));
    spawn(client.write(WriteBatch::new()));
    spawn(client.write_or_else(WriteBatch::new(), WriteBatch::new()));
    spawn(client.delete_range("a", "z"));
    spawn(client.open_session("key"));
    spawn(client.lease("key", SECOND));
    spawn(client.leases());
    spawn(client.ttl("key"));
    spawn(lease.end());
    spawn(watch.next());
}

fn administration(client: &Client) {
    spawn(Client::connect(["address"]));
    spawn(client.refresh_map());
    spawn(client.namespace("name"));
    spawn(client.create_namespace("name", Default::default()));
    spawn(client.pin_namespace("name"));
    spawn(client.problems());
    spawn(client.status());
    spawn(client.can_stop(&[]));
    spawn(client.transactions());
    spawn(client.split_at("key"));
    spawn(client.merge_at("key"));
    spawn(client.change_partition_settings(Default::default()));
    spawn(client.replica_reports());
    spawn(client.transfer_leader(PartitionId(2), NodeId(1)));
    spawn(client.decommission(NodeId(1)));
    spawn(client.remove_node(NodeId(1), false));
    spawn(client.set_replicas(3));
    spawn(client.set_namespace_replicas("name", None));
    spawn(client.add_user("name", None));
    spawn(client.grant("name", Vec::new()));
    spawn(client.check_partition(PartitionId(2)));
}

fn nodes(node: Node, other: Node, client: &Client) {
    spawn(Node::open("data"));
    spawn(Node::builder("data").start());
    spawn(node.stop());
    spawn(other.leave(SECOND));
    spawn(Backup::new(client, "folder").run());
    spawn(Restore::new("folder").verify());
    spawn(Restore::new("folder").compare(client));
    spawn(Restore::new("folder").into_namespace(client, "name").run());
    spawn(Restore::new("folder").into_directory("data").run());
}

fn counters(client: &Client, table: &Table<u64, i64>) {
    spawn(table.add(&1, 1));
    spawn(client.transact(async |tx| table.add_in(tx, &1, 1).await));
}

fn tables(table: &Table<u64, u64>, index: &UniqueIndex<u64, u64, u64>, tx: &mut Transaction) {
    spawn(table.get(&1));
    spawn(table.put(&1, &1));
    spawn(table.put_in(tx, &1, &1));
    spawn(table.delete(&1));
    spawn(table.range(..).fetch());
    spawn(table.range(..).fetch_in(tx));
    spawn(table.get_many(&[1]));
    spawn(table.get_many_in(tx, &[1]));
    spawn(table.range(..).count());
    spawn(table.range(..).count_in(tx));
    spawn(table.range(..).delete());
    spawn(table.upgrade(|_, value| Ok(value)));
    spawn(table.mirror());
    spawn(table.insert(&1, &1));
    spawn(table.insert_many([(1, 1)]));
    spawn(async { table.insert_many([1].iter().map(|id| (id, id))).await });
    spawn(table.range(..).keys());
    spawn(table.range(..).delete_in(tx));
    spawn(table.update(&1, |value| *value += 1));
    spawn(table.put_if(&1, kontiki::Version::ZERO, &1));
    spawn(table.touch(&1, SECOND));
    spawn(table.range(..).revert_to(kontiki::Version::ZERO));
    spawn(index.range(..).page(1, None));
    spawn(async { table.mirror().await?.wait_for(&Token::default()).await });
    spawn(index.get(&1));
    spawn(index.get_in(tx, &1));
    spawn(index.rebuild());
    spawn(index.check());
}

fn recipes(client: &Client, held: Held, term: Term, watched: &Watched<u64>, instance: Instance) {
    spawn(Lock::new(client, "name").acquire());
    spawn(Lock::new(client, "name").acquire_within(SECOND));
    spawn(held.release());
    spawn(Election::new(client, "name").campaign("value"));
    spawn(Election::new(client, "name").follow());
    spawn(
        Election::new(client, "name")
            .while_leading("value", async |term| client.write(WriteBatch::new().guard(term)).await),
    );
    spawn(term.resign());
    spawn(Queue::new(client, "name").push("key", "body"));
    spawn(Queue::new(client, "name").push_after(SECOND, "key", "body"));
    spawn(Queue::new(client, "name").work(1, async |_| Ok(WriteBatch::new())));
    spawn(
        Queue::new(client, "name").work_until(async {}, SECOND, 1, async |_| Ok(WriteBatch::new())),
    );
    spawn(Queue::new(client, "name").dead_letters(1));
    spawn(Queue::new(client, "name").stats());
    spawn(Queue::new(client, "name").retry("key", 1));
    spawn(Queue::new(client, "name").cancel("key", 1));
    spawn(Registry::new(client).register("service", instance));
    spawn(Registry::new(client).channel("service"));
    spawn(Watched::<u64>::or_insert(client, "key", &1));
    spawn(watched.update(|value| *value += 1));
}
