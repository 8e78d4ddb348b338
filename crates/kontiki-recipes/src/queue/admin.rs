//! What an operator sees of a queue and can do to it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::{FutureExt as _, TryStreamExt as _};
use kontiki_client::{ScanOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind, Row, Version};

use super::job::{Job, RETURNED_TOO_LATE};
use super::stored::{Keys, Place, Slot, State, Stored, is_scheduled};
use super::{Queue, clock};

/// The state of a job that has been neither completed nor cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum JobState {
    /// Its time has come. It waits for a worker, or for an earlier job of its order key.
    Due,
    /// It waits for its delay, its time or its next retry.
    Delayed,
    /// A worker has started it. If that worker has gone, the job keeps this state until another one notices.
    Running,
    /// It is a dead letter.
    Dead,
}

/// A job in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedJob {
    /// The key under which the job is stored now. Pass the last one of a page to [`Queue::jobs`] for the next page.
    pub key: Bytes,
    /// The job. Its number is 0 if it is a delayed job of Kontiki 0.1.12 that no worker has adopted yet. It cannot be
    /// cancelled until then.
    pub job: Job,
    /// The job's state.
    pub state: JobState,
    /// When a due or delayed job may start, when a running one started, or when a dead one was pushed.
    pub at: SystemTime,
    /// The first 1024 bytes of the job's last error message. Empty if it has not failed.
    pub error: String,
}

/// A job that has failed for good. It is kept until it is retried or cancelled, or its key is deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The key under which the dead letter is stored.
    pub key: Bytes,
    /// The job.
    pub job: Job,
    /// The first 1024 bytes of the job's last error message.
    pub error: String,
}

/// The number of jobs in each [`JobState`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueStats {
    /// The jobs whose time has come, including those that an earlier job holds back.
    pub due: u64,
    /// The jobs that wait for their time or their next retry.
    pub delayed: u64,
    /// The jobs that workers have started.
    pub running: u64,
    /// The dead letters.
    pub dead: u64,
    /// How long the oldest due job has been due.
    pub oldest_due: Option<Duration>,
    /// Whether the queue is paused.
    pub is_paused: bool,
    /// Whether the queue has more jobs than were counted. The other figures are then lower bounds.
    pub is_partial: bool,
}

/// Returns the job in a row, unless the row is a hint, a timer or the stand-in of a dead letter.
fn listed(keys: &Keys, row: &Row, now: Version) -> Result<Option<ListedJob>, Error> {
    if matches!(keys.slot(&row.key)?, Slot::Hint { .. } | Slot::OldTimer) {
        return Ok(None);
    }

    let Stored { key, slot, job, error, state, due_ms, .. } = Stored::read(keys, row)?;
    let state = match state {
        State::Blocking => return Ok(None),
        State::Running { .. } => JobState::Running,
        State::Waiting { .. } if matches!(slot, Slot::Dead { .. }) => JobState::Dead,
        State::Waiting { .. } if due_ms > now.max(row.version).ms() => JobState::Delayed,
        State::Waiting { .. } => JobState::Due,
    };
    Ok(Some(ListedJob { key, job, state, at: time_of(Version::from_ms(due_ms)), error }))
}

fn time_of(version: Version) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(version.ms())
}

/// Inspection and repair.
impl Queue {
    /// Counts the jobs, at one version. This reads every job, so take frequent figures from [`Queue::on_report`] instead.
    pub async fn stats(&self) -> Result<QueueStats, Error> {
        let keys = self.keys()?;
        let now = clock::read(&self.client, &keys).boxed().await?;
        let mut stats = QueueStats { is_paused: self.client.get(keys.paused()).boxed().await?.is_some(), ..Default::default() };

        let mut rows = self.client.scan(keys.everything());
        while let Some(row) = rows.try_next().await? {
            let Some(job) = listed(&keys, &row, now)? else { continue };
            match job.state {
                JobState::Due => {
                    stats.due += 1;
                    stats.oldest_due = stats.oldest_due.max(Some(time_of(now).duration_since(job.at).unwrap_or_default()));
                }
                JobState::Delayed => stats.delayed += 1,
                JobState::Running => stats.running += 1,
                JobState::Dead => stats.dead += 1,
            }
        }
        Ok(stats)
    }

    /// Returns up to `limit` jobs in a state, from the beginning or after the [`ListedJob::key`] that ended the previous page. Dead
    /// letters come oldest first, and other jobs by lane. A job that workers move between two pages may be missed or repeated.
    pub async fn jobs(&self, state: JobState, after: Option<&[u8]>, limit: u64) -> Result<Vec<ListedJob>, Error> {
        let keys = self.keys()?;
        let (mut range, now) = match state {
            JobState::Dead => (ScanOptions::prefix(keys.dead()).limit(limit), Version::ZERO),
            _ => (keys.everything(), clock::read(&self.client, &keys).boxed().await?),
        };
        if let Some(after) = after {
            range = range.after(after);
        }

        let mut rows = self.client.scan(range);
        let mut jobs = Vec::new();
        while (jobs.len() as u64) < limit
            && let Some(row) = rows.try_next().await?
        {
            jobs.extend(listed(&keys, &row, now)?.filter(|job| job.state == state));
        }
        Ok(jobs)
    }

    /// Returns up to `limit` dead letters, oldest first.
    pub async fn dead_letters(&self, limit: u64) -> Result<Vec<DeadLetter>, Error> {
        let jobs = self.jobs(JobState::Dead, None, limit).await?;
        Ok(jobs.into_iter().map(|ListedJob { key, job, error, .. }| DeadLetter { key, job, error }).collect())
    }

    /// Makes a failed job due now. A dead letter gets all its attempts again, and runs before the waiting jobs of its order key.
    /// Returns `false` if the job is neither dead nor waiting for a retry, or if `complete_in` has already completed it.
    pub async fn retry(&self, order_key: impl AsRef<[u8]>, number: u128) -> Result<bool, Error> {
        let retry = |keys: &Keys, mut stored: Stored, is_blocking: bool| {
            let due = State::Waiting { pause_ms: 0 };
            match stored.slot {
                Slot::Dead { .. } if stored.error == RETURNED_TOO_LATE => None,
                Slot::Dead { .. } => {
                    stored.job.failures = 0;
                    let place = if is_blocking { Place::started(number) } else { Place::pushed(number) };
                    let filed = keys.filed(&stored.job.order_key, place);
                    Some(stored.unchanged().delete(stored.key.clone()).put(filed, stored.filed_value(&due)))
                }
                _ if matches!(stored.state, State::Waiting { pause_ms: 1.. }) => {
                    Some(stored.unchanged().put(stored.key.clone(), stored.filed_value(&due)))
                }
                _ => None,
            }
        };
        self.change(order_key.as_ref(), number, retry).boxed().await
    }

    /// Removes a job or a dead letter, so that its successors can run. Returns `false` if there is no such job. An attempt that is
    /// already running goes on, but its batch and its `complete_in` are refused.
    pub async fn cancel(&self, order_key: impl AsRef<[u8]>, number: u128) -> Result<bool, Error> {
        let cancel = |keys: &Keys, stored: Stored, is_blocking: bool| {
            let batch = stored.unchanged().delete(stored.key.clone());
            Some(if is_blocking { batch.delete(keys.filed(&stored.job.order_key, Place::started(number))) } else { batch })
        };
        self.change(order_key.as_ref(), number, cancel).boxed().await
    }

    /// Keeps all workers from starting jobs, until [`Queue::resume`]. Running jobs finish, and pushes are accepted.
    pub async fn pause(&self) -> Result<(), Error> {
        self.client.put(self.keys()?.paused(), "").boxed().await.map(drop)
    }

    /// Ends a pause.
    pub async fn resume(&self) -> Result<(), Error> {
        self.client.delete(self.keys()?.paused()).boxed().await.map(drop)
    }

    /// Applies a conditional change to a job, wherever a worker moves it meanwhile, and has its order key looked at.
    async fn change(
        &self,
        order_key: &[u8],
        number: u128,
        change: impl Fn(&Keys, Stored, bool) -> Option<WriteBatch>,
    ) -> Result<bool, Error> {
        let keys = self.keys()?;
        loop {
            let Some((stored, is_blocking)) = self.find(&keys, order_key, number).await? else { return Ok(false) };
            let Some(batch) = change(&keys, stored, is_blocking) else { return Ok(false) };
            match self.client.write(batch.put(keys.hint(0, order_key), "")).await {
                Err(error) if error.kind() == ErrorKind::ConditionFailed => {}
                written => return written.map(|_| true),
            }
        }
    }

    /// Looks for a job in the order in which workers move it. Also returns whether it is a dead letter that holds back successors.
    async fn find(&self, keys: &Keys, order_key: &[u8], number: u128) -> Result<Option<(Stored, bool)>, Error> {
        let started = keys.filed(order_key, Place::started(number));
        let mut found = self.read(keys, keys.pushed(number)).await?;
        if found.is_none() {
            found = self.read(keys, keys.filed(order_key, Place::pushed(number))).await?;
        }
        if found.is_none() && is_scheduled(number) {
            let mut rows = self.client.scan(ScanOptions::prefix(keys.line(order_key)).keys_only());
            while let Some(row) = rows.try_next().await? {
                if matches!(keys.slot(&row.key)?, Slot::Filed { place, .. } if place.number == number) {
                    found = self.read(keys, row.key).await?;
                    break;
                }
            }
        }

        let mut is_blocking = false;
        if found.as_ref().is_none_or(|found| found.state == State::Blocking) {
            let rows = self.client.get_many([started, keys.dead_letter(number)]).await?;
            is_blocking = rows.iter().all(Option::is_some);
            found = rows.iter().flatten().next_back().map(|row| Stored::read(keys, row)).transpose()?;
        }
        Ok(found.filter(|found| found.job.order_key == order_key && found.job.number == number).map(|found| (found, is_blocking)))
    }

    async fn read(&self, keys: &Keys, key: Bytes) -> Result<Option<Stored>, Error> {
        self.client.get(key).await?.map(|row| Stored::read(keys, &row)).transpose()
    }
}
