//! Streaming calls. The router opens a stream like any other call. After an error, it reopens the
//! stream at the caller's position, on the new leader if necessary.

use std::time::Duration;

use futures::StreamExt as _;
use kontiki_types::{CallError, PartitionId};

use super::retry::{Action, decide};
use super::write::locate_partition;
use super::{Aim, Call, Failure, Router, Target};
use crate::endpoint::{Answer, Answers, Endpoint};

impl Router {
    /// Returns the next item of a stream from a partition's leader, or `None` if the stream is
    /// complete. `stream` is initially `None`. `open` must request the items after the last one
    /// returned. Each time the stream is reopened, `call` supplies a new timeout.
    pub(crate) async fn next_item<T: 'static>(
        &self,
        stream: &mut Option<Answers<T>>,
        partition: PartitionId,
        call: impl Fn() -> Call,
        open: impl Fn(&dyn Endpoint, Duration) -> Answer<Answers<T>>,
    ) -> Result<Option<T>, CallError> {
        loop {
            if let Some(items) = stream {
                match items.next().await.transpose() {
                    Err(error) if decide(&error) != Action::GiveUp => {
                        self.pause(&mut call(), Duration::ZERO).await?
                    }
                    item => return item,
                }
            }
            let send = |target: &Target, (), time| open(target.endpoint.as_ref(), time);
            let opened = self
                .perform(&mut call(), Aim::Leader, |map| locate_partition(map, partition), send)
                .await;
            *stream = Some(opened.map_err(Failure::into_call)?.1);
        }
    }
}
