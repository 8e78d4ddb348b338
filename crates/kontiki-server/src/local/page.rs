//! Serves small scan pages without a change of threads, which takes ten times as long as reading a
//! few cached rows.
//!
//! **Invariant:** a page never waits in its caller's task. A paused stream stops polling in the
//! middle of a page, and would keep that page's admission slot.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use kontiki_client::rpc::Answer;
use kontiki_types::read::ReadData;
use kontiki_types::{CallError, ReadReply};
use tokio::task::coop::{consume_budget, unconstrained};

use super::Local;

/// The rows that count as one operation of the caller's task, which tokio makes yield after 128
/// operations.
const ROWS_PER_OPERATION: usize = 16;

impl Local {
    /// Polls a read once in the caller's task. If it has to wait, for a quorum or a disk, it goes
    /// on in a task of its own.
    pub(super) fn begun_inline(&self, mut page: Answer<ReadReply>) -> Answer<ReadReply> {
        let local = self.clone();
        Box::pin(async move {
            let polled = poll_fn(|cx| {
                // The timers and tasks that it starts must not depend on the caller's runtime.
                let _entered = local.this.feeds.runtime.enter();
                Poll::Ready(pin!(unconstrained(&mut page)).poll(cx))
            });
            let Poll::Ready(reply) = polled.await else {
                return local.admitted(None, CallError::unavailable, |_, _| page).await;
            };

            // A loop of scans never waits, so it must be made to yield to the host's other tasks.
            let rows = match &reply {
                Ok(ReadReply { data: ReadData::Page { rows, .. }, .. }) => rows.len(),
                Ok(ReadReply { data: ReadData::Count { rows, .. }, .. }) => *rows as usize,
                _ => 0,
            };
            for _ in 0..=rows / ROWS_PER_OPERATION {
                consume_budget().await;
            }
            reply
        })
    }
}
