//! Checks what a leader sends against what this replica has committed. Raft guarantees that the two
//! agree, but only if no replica forgets anything. A majority that was started on older copies of
//! its directories commits a second history. openraft would acknowledge that history's entries
//! without storing them, because it trusts every index that is committed here.
//!
//! ```text
//!   the leader contradicts this replica ── has it committed an entry of its own term?
//!       yes: a majority follows its history, so this replica has diverged, and stops
//!       no:  either side may be the minority, so this replica refuses that leader, and keeps
//!            running
//! ```
//!
//! The second rule keeps a diverged replica that wins an election from stopping the majority.

use std::sync::OnceLock;

use parking_lot::Mutex;
use tokio::task::coop::unconstrained;

use crate::adapter::log_store::GroupLog;
use crate::base::codec;
use crate::base::type_config::{AppendRequest, LeaderId, LogId, Vote, conflicts};

/// Why a leader's message must not reach the Raft core.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Contradiction {
    /// No majority is known to follow the leader's history.
    Undecided(String),
    /// A majority follows the leader's history.
    Diverged(String),
}

/// What a replica knows about histories other than its own.
pub(crate) struct Divergence {
    log: GroupLog,
    /// Keeps appends in their order while one of them waits for a read of the log.
    order: tokio::sync::Mutex<()>,
    refused: Mutex<Option<Refused>>,
    /// Whether the first leader that this replica heard from had committed an entry of its own term
    /// already.
    first_leader_was_established: OnceLock<bool>,
    diverged: OnceLock<()>,
}

/// The newest leader that has contradicted this replica. Its other messages are refused too,
/// although they may show no conflict.
struct Refused {
    leader: LeaderId,
    why: String,
    /// What this replica had committed at the time.
    committed: Option<LogId>,
}

impl Divergence {
    pub(crate) fn new(log: GroupLog) -> Self {
        Self {
            log,
            order: tokio::sync::Mutex::default(),
            refused: Mutex::default(),
            first_leader_was_established: OnceLock::new(),
            diverged: OnceLock::new(),
        }
    }

    /// Checks an append. Pass it to the Raft core without waiting for anything else, or a later
    /// append may overtake it.
    pub(crate) async fn check_append(&self, request: &AppendRequest) -> Result<(), Contradiction> {
        let leader = request.vote.leader_id;
        let is_established =
            request.leader_commit.is_some_and(|committed| committed.leader_id == leader);
        self.first_leader_was_established.get_or_init(|| is_established);

        let why = match self.refusal_of(leader) {
            Some(why) => Some(why),
            None if self.continues_log(request) && self.order.try_lock().is_ok() => None,
            None => Box::pin(self.compare_append(request)).await,
        };
        match why {
            None => Ok(()),
            Some(why) if is_established => Err(Contradiction::Diverged(why)),
            Some(why) => Err(Contradiction::Undecided(self.refuse(leader, why))),
        }
    }

    /// Checks the offer of a snapshot that ends at `last`. An offer does not show whether a
    /// majority follows its sender, so the leader's next heartbeat decides.
    pub(crate) async fn check_snapshot(&self, vote: &Vote, last: LogId) -> Result<(), String> {
        let why = match self.refusal_of(vote.leader_id) {
            Some(why) => Some(why),
            None => self.compare_id(last).await,
        };
        why.map_or(Ok(()), |why| Err(self.refuse(vote.leader_id, why)))
    }

    /// Returns whether an append fits this replica without a read of the log. Nearly all do.
    fn continues_log(&self, request: &AppendRequest) -> bool {
        let bounds = self.log.bounds();
        let fits = |id: LogId| {
            bounds.committed.is_none_or(|own| {
                id.leader_id == own.leader_id
                    || (id.leader_id > own.leader_id && id.index > own.index)
            })
        };
        let is_new = request
            .entries
            .first()
            .is_none_or(|first| Some(first.log_id.index) > bounds.last.map(|last| last.index));
        is_new && request.prev_log_id.is_none_or(fits) && request.leader_commit.is_none_or(fits)
    }

    /// Describes how an append contradicts this replica, if it does.
    async fn compare_append(&self, request: &AppendRequest) -> Option<String> {
        // A task that has used up its budget would yield before it joins the queue.
        let _in_order = unconstrained(self.order.lock()).await;

        if let Some(committed) = request.leader_commit
            && let Some(why) = self.compare_id(committed).await
        {
            return Some(why);
        }

        // A deposed leader may well hold entries that were never committed. The Raft core rejects
        // it by its vote.
        let bounds = self.log.bounds();
        if bounds.vote.is_some_and(|own| own.leader_id > request.vote.leader_id) {
            return None;
        }

        // Logs that share an entry share all earlier ones, so only the ids on both sides of the
        // commit index matter.
        let committed_index = bounds.committed.map(|own| own.index);
        let ids = || {
            request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id))
        };
        let newest_committed = ids().rfind(|id| Some(id.index) <= committed_index);
        let oldest_uncommitted = ids().find(|id| Some(id.index) > committed_index);
        for id in newest_committed.into_iter().chain(oldest_uncommitted) {
            if let Some(why) = self.compare_id(id).await {
                return Some(why);
            }
        }

        self.compare_contents(request).await
    }

    /// Describes why no log can hold both `id` and the entries that are committed here, if that is
    /// so.
    async fn compare_id(&self, id: LogId) -> Option<String> {
        let bounds = self.log.bounds();
        let committed = bounds.committed?;
        let describe = |own: LogId| {
            format!("the leader has {}, and {} is committed here", show(id), show(own))
        };
        if let Some(own) =
            [committed].into_iter().chain(bounds.purged).find(|own| conflicts(*own, id))
        {
            return Some(describe(own));
        }
        if id.index >= committed.index || id.leader_id == committed.leader_id {
            return None;
        }

        // Until it is purged, the log below an installed snapshot may hold entries that were never
        // committed.
        self.stored_id(committed.index).await.filter(|stored| *stored == committed)?;
        self.stored_id(id.index).await.filter(|stored| *stored != id).map(describe)
    }

    /// Compares the entries of the leader's own term that this replica holds already. A leader that
    /// was started on an older copy can win the same term twice, and then gives the same ids to
    /// other entries.
    async fn compare_contents(&self, request: &AppendRequest) -> Option<String> {
        let own_term = request
            .entries
            .iter()
            .position(|entry| entry.log_id.leader_id == request.vote.leader_id)?;
        let sent = &request.entries[own_term..];
        let from = sent.first()?.log_id.index;

        let stored = self.log.read_all(from, from + sent.len() as u64).await.ok()?;
        let differing = stored.iter().find(|stored| {
            let sent = sent.get((stored.log_id.index - from) as usize);
            sent.is_some_and(|sent| {
                sent.log_id == stored.log_id
                    && codec::entry_parts(sent) != codec::entry_parts(stored)
            })
        })?;
        Some(format!(
            "the leader's {} differs from the one that is stored here",
            show(differing.log_id)
        ))
    }

    /// Returns the id of a stored entry. An entry that is purged or unreadable proves nothing.
    async fn stored_id(&self, index: u64) -> Option<LogId> {
        self.log.read_all(index, index + 1).await.ok()?.first().map(|entry| entry.log_id)
    }

    fn refusal_of(&self, leader: LeaderId) -> Option<String> {
        self.refused
            .lock()
            .as_ref()
            .filter(|refused| refused.leader == leader)
            .map(|refused| refused.why.clone())
    }

    fn refuse(&self, leader: LeaderId, why: String) -> String {
        let committed = self.log.bounds().committed;
        *self.refused.lock() = Some(Refused { leader, why: why.clone(), committed });
        why
    }

    /// Returns whether this replica has refused a leader, and has committed no entry since.
    pub(super) fn is_undecided(&self) -> bool {
        let committed = self.log.bounds().committed;
        self.refused.lock().as_ref().is_some_and(|refused| refused.committed == committed)
    }

    /// Records that this replica has diverged. Returns false if that was known.
    pub(crate) fn set_diverged(&self) -> bool {
        self.diverged.set(()).is_ok()
    }

    pub(super) fn has_diverged(&self) -> bool {
        self.diverged.get().is_some()
    }

    pub(super) fn has_found_established_leader(&self) -> bool {
        self.first_leader_was_established.get() == Some(&true)
    }
}

fn show(id: LogId) -> String {
    format!(
        "entry {} of term {} (written by r{})",
        id.index, id.leader_id.term, id.leader_id.node_id
    )
}
