//! Fills a pinned namespace with the pairs of another store, in steps that fit into a log entry.

use bytes::Bytes;
use kontiki_client::Client;
use kontiki_types::pinned::{Call, Change, Import, Pair, PinnedStep, Refusal, Revision};
use kontiki_types::{Error, ErrorKind, KeyRange, key};

/// Bytes of pairs after which a step ends.
pub(super) const STEP_BYTES: usize = 1024 * 1024;

/// A namespace that is being filled. It takes no writes of callers before [`Target::finish`].
pub struct Target {
    client: Client,
    revision: Revision,
    /// All pairs before this key are copied.
    copied: Bytes,
    waiting: Vec<Pair>,
    waiting_bytes: usize,
}

impl Target {
    /// Begins a copy at a revision of the store `source`, in the namespace of the client.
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
            Err(_) => "is not where this import has left it: another import runs, or the etcd has gone back",
        };
        let advice = "to drop all that it holds, run `kontiki namespace delete NAME --now`";
        Err(Error::new(ErrorKind::Invalid, format!("the namespace, at revision {}, {why}; {advice}", answer.revision)))
    }

    /// Takes the next pair, in key order.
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

    /// Ends the copy: there are no further pairs.
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.copy_upto(Bytes::new()).await
    }

    async fn copy_upto(&mut self, end: Bytes) -> Result<(), Error> {
        let (range, pairs) =
            (KeyRange::new(std::mem::replace(&mut self.copied, end.clone()), end), std::mem::take(&mut self.waiting));
        self.waiting_bytes = 0;
        self.step(Import::Copy { revision: self.revision, range, pairs }).await
    }

    /// Starts the leases, and lets callers write.
    pub async fn finish(self) -> Result<(), Error> {
        self.step(Import::Finish).await
    }
}
