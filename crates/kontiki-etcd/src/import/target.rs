//! Fills a pinned (etcd-compatible) namespace with the key-value pairs of another store, in batches that each fit into a Raft log
//! entry.

use bytes::Bytes;
use kontiki_client::Client;
use kontiki_types::pinned::{Call, Change, Import, Pair, PinnedStep, Refusal, Revision};
use kontiki_types::{Error, ErrorKind, KeyRange, key};

/// The total size of key-value pairs at which a batch is full.
pub(super) const STEP_BYTES: usize = 1024 * 1024;

/// A namespace that is being filled by an import. It rejects client writes until [`Target::finish`].
pub struct Target {
    client: Client,
    revision: Revision,
    /// All pairs before this key have been copied.
    copied: Bytes,
    waiting: Vec<Pair>,
    waiting_bytes: usize,
}

impl Target {
    /// Starts a copy into the client's namespace. `source` is the id of the source store, and `revision` is the revision
    /// being copied.
    pub async fn begin(client: Client, source: u64, revision: Revision) -> Result<Self, Error> {
        let target = Self { client, revision, copied: Bytes::new(), waiting: Vec::new(), waiting_bytes: 0 };
        target.step(Import::Begin { source, revision }).await?;
        Ok(target)
    }

    pub(super) async fn step(&self, step: Import) -> Result<(), Error> {
        let answer = self.client.pinned(Call::Change(PinnedStep { request: None, change: Change::Import(step) })).await?;
        let why = match answer.body {
            Ok(_) => return Ok(()),
            Err(Refusal::NotEmpty) => "has been written, or holds an unfinished import of another etcd",
            Err(_) => "is not where this import has left it: another import runs, or the etcd was rolled back",
        };
        let advice = "to drop all that it holds, run `kontiki namespace delete NAME --now`";
        Err(Error::new(ErrorKind::Invalid, format!("the namespace, at revision {}, {why}; {advice}", answer.revision)))
    }

    /// Adds the next pair. Pairs must be added in key order.
    pub async fn push(&mut self, pair: Pair) -> Result<(), Error> {
        if self.waiting_bytes + pair.size_bytes() > STEP_BYTES
            && let Some(last) = self.waiting.last()
        {
            self.copy_upto(key::successor(&last.key)).await?;
        }
        self.waiting_bytes += pair.size_bytes();
        self.waiting.push(pair);
        Ok(())
    }

    /// Completes the copy, after the last pair has been added.
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.copy_upto(Bytes::new()).await
    }

    async fn copy_upto(&mut self, end: Bytes) -> Result<(), Error> {
        let (range, pairs) =
            (KeyRange::new(std::mem::replace(&mut self.copied, end.clone()), end), std::mem::take(&mut self.waiting));
        self.waiting_bytes = 0;
        self.step(Import::Copy { revision: self.revision, range, pairs }).await
    }

    /// Starts the countdown of the leases, and allows client writes.
    pub async fn finish(self) -> Result<(), Error> {
        self.step(Import::Finish).await
    }
}
