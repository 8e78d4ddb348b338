//! Jobs that are due at a time, instead of after a delay.

use std::time::{SystemTime, UNIX_EPOCH};

use kontiki_client::WriteBatch;
use kontiki_types::Error;

use super::stored::Schedule;
use super::{Queue, clock};

/// Pushing jobs for a time.
impl Queue {
    /// Like [`Queue::push`], but the job is due when the cluster's clock reaches `time`. A time in
    /// the past means now.
    #[doc(alias = "schedule")]
    pub async fn push_at(
        &self,
        time: SystemTime,
        order_key: impl AsRef<[u8]>,
        body: impl AsRef<[u8]>,
    ) -> Result<u128, Error> {
        self.send(Some(at(time)), order_key.as_ref(), body.as_ref()).await
    }

    /// Returns the batch that [`Queue::push_at`] would write.
    pub fn pushing_at(
        &self,
        time: SystemTime,
        order_key: impl AsRef<[u8]>,
        body: impl AsRef<[u8]>,
    ) -> Result<WriteBatch, Error> {
        self.batch(Some(at(time)), order_key.as_ref(), body.as_ref())
    }
}

fn at(time: SystemTime) -> Schedule {
    Schedule { delay_ms: 0, at_ms: clock::ms(time.duration_since(UNIX_EPOCH).unwrap_or_default()) }
}
