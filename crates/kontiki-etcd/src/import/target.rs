//! Fills a pinned (etcd-compatible) namespace with the key-value pairs of another store, in batches
//! that each fit into a Raft log entry.

use bytes::Bytes;
use kontiki_client::Client;
use kontiki_types::limits::{PINNED_RAISED_BYTES_MAX, PINNED_REQUEST_BYTES_MAX};
use kontiki_types::pinned::{Change, Import, Pair, Refusal, Revision};
use kontiki_types::{Error, ErrorKind, KeyRange, key};

use crate::store::proposal;

/// The total size of key-value pairs at which a batch is full.
pub(super) const STEP_BYTES: usize = 1024 * 1024;
/// The maximum number of bytes of a key that an error message shows.
const SHOWN_BYTES_MAX: usize = 512;

/// A namespace that is being filled by an import. It rejects client writes until
/// [`Target::finish`].
pub struct Target {
    client: Client,
    revision: Revision,
    /// All pairs before this key have been copied.
    copied: Bytes,
    waiting: Vec<Pair>,
    waiting_bytes: usize,
}

impl Target {
    /// Starts a copy into the client's namespace. `source` is the id of the source store, and
    /// `revision` is the revision being copied.
    pub async fn begin(client: Client, source: u64, revision: Revision) -> Result<Self, Error> {
        let target =
            Self { client, revision, copied: Bytes::new(), waiting: Vec::new(), waiting_bytes: 0 };
        target.step(Import::Begin { source, revision }).await?;
        Ok(target)
    }

    pub(super) async fn step(&self, step: Import) -> Result<(), Error> {
        let answer = self.client.rpc().pinned(proposal(Change::Import(step))).await?;
        let why = match answer.body {
            Ok(_) => return Ok(()),
            Err(Refusal::NotEmpty) => {
                "has been written, or holds an unfinished import of another etcd"
            }
            Err(_) => {
                "is not where this import has left it: another import runs, or the etcd was rolled \
                 back"
            }
        };
        let advice = "to drop all that it holds, run `kontiki namespace delete NAME --now`";
        Err(Error::new(
            ErrorKind::Invalid,
            format!("the namespace, at revision {}, {why}; {advice}", answer.revision),
        ))
    }

    /// Checks that the namespace can hold a key-value pair. The error names the key.
    pub(super) fn check(pair: &Pair) -> Result<(), Error> {
        let key_bytes = pair.key.len();
        let bytes = pair.key.len() + pair.value.len();
        let shrink = "shorten or delete it in the source, and run the command again";
        let why = if key_bytes > PINNED_REQUEST_BYTES_MAX {
            format!("has {key_bytes} bytes, and the limit is {PINNED_REQUEST_BYTES_MAX}; {shrink}")
        } else if bytes > PINNED_RAISED_BYTES_MAX {
            format!(
                "has {bytes} bytes with its value, and the limit is {PINNED_RAISED_BYTES_MAX}; \
                 {shrink}"
            )
        } else {
            return Ok(());
        };

        let shown = &pair.key[..key_bytes.min(SHOWN_BYTES_MAX)];
        let more = if key_bytes > SHOWN_BYTES_MAX { "..." } else { "" };
        Err(Error::new(
            ErrorKind::Invalid,
            format!("the key `{}{more}` {why}", shown.escape_ascii()),
        ))
    }

    /// Adds the next pair. Pairs must be added in key order.
    pub async fn push(&mut self, pair: Pair) -> Result<(), Error> {
        if self.waiting_bytes + pair.size_bytes() > STEP_BYTES
            && let Some(last) = self.waiting.last()
        {
            self.copy_upto(key::successor(&last.key)).await?;
        }
        Self::check(&pair)?;
        self.waiting_bytes += pair.size_bytes();
        self.waiting.push(pair);
        Ok(())
    }

    /// Completes the copy, after the last pair has been added.
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.copy_upto(Bytes::new()).await
    }

    async fn copy_upto(&mut self, end: Bytes) -> Result<(), Error> {
        let range = KeyRange::new(std::mem::replace(&mut self.copied, end.clone()), end);
        let pairs = std::mem::take(&mut self.waiting);
        self.waiting_bytes = 0;
        self.step(Import::Copy { revision: self.revision, range, pairs }).await
    }

    /// Starts the countdown of the leases, and allows client writes.
    pub async fn finish(self) -> Result<(), Error> {
        self.step(Import::Finish).await
    }
}
