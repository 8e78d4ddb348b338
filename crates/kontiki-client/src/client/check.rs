//! Replica checks that a caller starts explicitly. A check compares the data of a partition's
//! replicas.

use bytes::Bytes;
use kontiki_types::check::CheckedSpan;
use kontiki_types::command::Route;
use kontiki_types::{Descriptor, Error, KeyRange, PartitionId, Reject};

use super::Client;

/// A comparison of replicas in progress. It advances only while [`ReplicaCheck::next`] is awaited.
#[derive(Debug)]
#[must_use = "a check does nothing until `next` is awaited"]
pub struct ReplicaCheck {
    client: Client,
    /// The internal keys that remain to be checked. `None` once the check is complete.
    remaining: Option<KeyRange>,
    /// The partition that is partly checked, and the position of its next span.
    resume: Option<(Route, Bytes)>,
    discard_diverged: bool,
}

impl ReplicaCheck {
    /// Replaces the replicas that differ from a majority by copies of the majority's. **This
    /// deletes the writes that only they hold.** Such writes exist if most nodes were started on
    /// older snapshots of their volumes.
    pub fn discard_diverged(self) -> Self {
        Self { discard_diverged: true, ..self }
    }

    /// Checks the next span (a part of one partition's key range), which takes about half a second.
    /// Returns `None` once all spans have been checked. After an error, the next call tries the
    /// same span again.
    ///
    /// A partition that is split or merged meanwhile is checked again from its start.
    pub async fn next(&mut self) -> Result<Option<CheckedSpan>, Error> {
        let Some(remaining) = self.remaining.clone() else { return Ok(None) };
        let checked = self
            .client
            .check_span(&remaining.start, self.resume.as_ref(), self.discard_diverged)
            .await;
        let (descriptor, span) = checked?;
        self.resume = (!span.is_last()).then(|| (descriptor.route(), span.next.clone()));
        if span.is_last() {
            let end = descriptor.range.end;
            self.remaining = (!end.is_empty() && remaining.contains(&end))
                .then(|| KeyRange::new(end, remaining.end));
        }
        Ok(Some(span))
    }
}

/// Replica checks. The cluster also runs them by itself, once a week by default.
impl Client {
    /// Compares the replicas of all partitions, in all namespaces, span by span. A replica that
    /// differs from a majority is stopped, and keeps its data unless you call
    /// [`ReplicaCheck::discard_diverged`]. One that cannot be read is replaced. Requires the
    /// permission `admin`, and every voter of a partition must answer.
    ///
    /// ```no_run
    /// # async fn check(client: kontiki_client::Client) -> Result<(), kontiki_client::Error> {
    /// let mut check = client.check_replicas();
    /// while let Some(span) = check.next().await? {
    ///     if let Some(finding) = span.finding {
    ///         eprintln!("{}: {}", span.partition, finding.detail);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn check_replicas(&self) -> ReplicaCheck {
        ReplicaCheck {
            client: self.clone(),
            remaining: Some(KeyRange::default()),
            resume: None,
            discard_diverged: false,
        }
    }

    /// Like [`Client::check_replicas`], for the keys that one partition holds now.
    pub async fn check_partition(&self, partition: PartitionId) -> Result<ReplicaCheck, Error> {
        let range =
            self.refresh_map().await?.get(partition).map(|descriptor| descriptor.range.clone());
        let unknown = || {
            Reject::invalid(format!(
                "there is no partition {partition}; `kontiki partitions` lists them"
            ))
        };
        let remaining = Some(range.ok_or_else(|| self.failed(unknown().into()))?);
        Ok(ReplicaCheck { remaining, ..self.check_replicas() })
    }

    pub(super) async fn check_span(
        &self,
        key: &[u8],
        resume: Option<&(Route, Bytes)>,
        discard_diverged: bool,
    ) -> Result<(Descriptor, CheckedSpan), Error> {
        self.router()
            .check_span(key, resume, discard_diverged, self.call())
            .await
            .map_err(|error| self.failed(error))
    }
}
