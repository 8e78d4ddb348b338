//! Keeps large responses off the shared stream, where all later responses would wait for them.
//!
//! Only the node knows the size of a get's response. It refuses to put a large one on the stream,
//! and the get is repeated as a separate gRPC call, whose frames HTTP/2 interleaves with those of
//! other calls.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kontiki_proto::v1::stream_answer::Response as Answered;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_types::limits::Limit;
use kontiki_types::{CallError, PartitionId, Reject};
use tokio::time::Instant;

use super::pipeline::SMALL_BYTES_MAX;
use super::{Remote, time_left};

/// After a large response, gets avoid the stream until this many in a row had small ones. So
/// however large and small values are mixed, few gets are sent twice.
const SEPARATE_AFTER_LARGE: u32 = 16;

/// The number of small responses that must still arrive before gets use the stream to a node again.
#[derive(Default)]
pub(super) struct LargeReads(AtomicU32);

impl LargeReads {
    fn expects_one(&self) -> bool {
        self.0.load(Relaxed) > 0
    }

    fn note_large(&self) {
        self.0.store(SEPARATE_AFTER_LARGE, Relaxed);
    }

    fn note_small(&self) {
        // A response that loses a race is not counted, which only keeps one more get off the
        // stream.
        let left = self.0.load(Relaxed);
        if left > 0 {
            let _ = self.0.compare_exchange(left, left - 1, Relaxed, Relaxed);
        }
    }
}

/// Returns whether a node has refused to put a response on the stream because of its size.
pub(super) fn is_too_large_for_stream(error: &CallError) -> bool {
    matches!(error, CallError::Reject(reject) if Limit::of(reject) == Some(Limit::StreamAnswer))
}

impl Remote {
    /// Sends the get, batch get or short scan that `question` builds.
    pub(super) async fn ask_for_rows(
        &self,
        partition: PartitionId,
        question: &impl Fn() -> Result<Question, Reject>,
        timeout: Duration,
    ) -> Result<Answered, CallError> {
        let until = self.deadline_for(timeout);
        let tries_stream = !self.node.large_reads.expects_one();
        if tries_stream {
            match self.ask(question()?, timeout, false).await {
                Err(error) if is_too_large_for_stream(&error) => self.node.large_reads.note_large(),
                answered => return answered,
            }
        }

        // Boxed, to keep the futures of the many gets that use the stream small.
        Box::pin(self.ask_for_large_rows(partition, question, (timeout, until), tries_stream)).await
    }

    /// Sends a read as a separate gRPC call. `is_large` says that the stream has refused it.
    async fn ask_for_large_rows(
        &self,
        partition: PartitionId,
        question: &impl Fn() -> Result<Question, Reject>,
        (timeout, until): (Duration, Instant),
        is_large: bool,
    ) -> Result<Answered, CallError> {
        let large_reads = &self.node.large_reads;
        let mut place = self.take_place(partition, until).await?;

        // The gets ahead of this one may have shown that the responses are small again.
        if !is_large && !large_reads.expects_one() {
            drop(place);
            match Box::pin(self.ask(question()?, time_left(timeout, until), false)).await {
                Err(error) if is_too_large_for_stream(&error) => large_reads.note_large(),
                answered => return answered,
            }
            place = self.take_place(partition, until).await?;
        }

        // Boxed, to keep the futures of the reads that wait for a place small.
        let timeout = time_left(timeout, until);
        let answered =
            Box::pin(self.call(timeout, false, self.ask_unary(question()?, timeout))).await?;
        if answered.encoded_len() > SMALL_BYTES_MAX {
            large_reads.note_large();
        } else {
            large_reads.note_small();
        }
        drop(place);
        Ok(answered)
    }
}
