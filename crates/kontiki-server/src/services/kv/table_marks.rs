//! Keeps the counts of tables right while clients of 0.1.13 write to them.
//!
//! White space after a table's schema record marks that its indexes have no stale entries, so that
//! a count need not read the rows. A writer that may leave such an entry removes the mark. Clients
//! of 0.1.13 do not know that rule, and nothing else shows that they have deleted a row.
//!
//! **Invariant:** the mark is gone before a node passes on their write. A table is marked only at
//! a cluster level at which every node does so.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_client::{Client, WriteBatch};
use kontiki_proto::convert::Space;
use kontiki_types::txn::Txn;
use kontiki_types::{Error, ErrorKind, key};
use tonic::Status;

use super::client_failed;
use crate::services::NodeService;

/// Returns the key of the schema record, if an internal key is that of a table's row.
fn record_of(key: &[u8]) -> Option<Vec<u8>> {
    let (_, key) = key::split_internal(key)?;
    let (name, rest) = key.split_at(key.windows(2).position(|pair| pair == b"/.")?);
    rest.starts_with(b"/.rows/").then(|| [name, b"/.schema"].concat())
}

async fn remove_mark(client: &Client, record: &[u8]) -> Result<(), Error> {
    while let Some(row) = client.get(record).await? {
        let unmarked = row.value.slice_ref(row.value.trim_ascii_end());
        if unmarked == row.value || !unmarked.starts_with(br#"{"min_version":"#) {
            break;
        }
        let write = WriteBatch::new().if_version(record, row.version).put(record, unmarked);
        match client.write(write).await {
            Err(error) if error.kind() == ErrorKind::ConditionFailed => {}
            written => return written.map(drop),
        }
    }
    Ok(())
}

impl NodeService {
    /// Removes the marks of the tables whose rows a write changes, with the caller's permissions.
    pub(super) async fn remove_table_marks(&self, txn: &Txn, time: Duration) -> Result<(), Status> {
        let ops = txn.write.ops.iter();
        let records: BTreeSet<_> = ops.filter_map(|op| record_of(op.key())).collect();
        for record in records {
            let (client, _place) = self.forward(Space::named(txn.namespace().0), time)?;
            match remove_mark(&client, &record).await {
                // Every user of a table has permissions on its record, so this is a raw write.
                Err(error) if error.kind() == ErrorKind::Denied => {}
                removed => removed.map_err(client_failed)?,
            }
        }
        Ok(())
    }
}
