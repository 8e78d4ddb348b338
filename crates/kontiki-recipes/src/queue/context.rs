//! What the parts of a worker share, for the lifetime of one lease.

use bytes::Bytes;
use kontiki_client::{Client, WriteBatch};
use tokio::sync::Semaphore;

use super::clock::Clock;
use super::combiner::Combiner;
use super::policy::{Failed, Policy};
use super::report::Reporter;
use super::stored::Keys;

pub(super) struct Context<'a> {
    pub(super) client: &'a Client,
    pub(super) keys: &'a Keys,
    pub(super) policy: &'a Policy,
    pub(super) reporter: &'a Reporter,
    /// The id of the worker's lease, and the key that exists for as long as that lease does.
    pub(super) id: String,
    pub(super) member: Bytes,
    pub(super) clock: Clock,
    pub(super) completions: Combiner,
    /// A worker runs one suspect at a time, so that a job which kills workers does not use up the attempts of others.
    pub(super) suspects: Semaphore,
}

impl<'a> Context<'a> {
    pub(super) fn new(client: &'a Client, keys: &'a Keys, policy: &'a Policy, reporter: &'a Reporter, id: String) -> Self {
        let member = keys.member(&id);
        let completions = Combiner::new(client, WriteBatch::new().if_exists(member.clone()));
        Self { client, keys, policy, reporter, id, member, clock: Clock::default(), completions, suspects: Semaphore::new(1) }
    }

    /// Adds the condition that the worker still has its lease.
    pub(super) fn guarded(&self, batch: WriteBatch) -> WriteBatch {
        WriteBatch::new().if_exists(self.member.clone()).and(batch)
    }

    pub(super) fn report(&self, failed: &Failed) {
        self.reporter.failed(failed.number, &failed.error, failed.is_dead);
    }
}
