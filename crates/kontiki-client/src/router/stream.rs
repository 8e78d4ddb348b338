//! Streaming calls. The router opens one like any other call, and after an error opens it again at the position that the
//! caller has reached: on the new leader, if need be.

use std::time::Duration;

use futures::StreamExt as _;
use kontiki_types::{CallError, PartitionId};

use super::retry::{Action, decide};
use super::write::place_of_partition;
use super::{Aim, Call, Failure, Router, Target};
use crate::endpoint::{Answer, Answers, Endpoint};

impl Router {
    /// The next item of a stream from the leader of a partition; `None`: it is complete. `stream` is empty at first.
    /// `open` asks for the items behind the last one returned. Each opening has the time of one `call`.
    pub(crate) async fn next_item<T>(
        &self,
        stream: &mut Option<Answers<T>>,
        partition: PartitionId,
        call: impl Fn() -> Call,
        open: impl Fn(&dyn Endpoint, Duration) -> Answer<Answers<T>>,
    ) -> Result<Option<T>, CallError> {
        loop {
            if let Some(items) = stream {
                match items.next().await.transpose() {
                    Err(error) if decide(&error) != Action::GiveUp => self.pause(&mut call(), Duration::ZERO).await?,
                    item => return item,
                }
            }
            let send = |target: &Target, (), time| open(target.endpoint.as_ref(), time);
            let opened = self.perform(&mut call(), Aim::Leader, |map| place_of_partition(map, partition), send).await;
            *stream = Some(opened.map_err(Failure::into_call)?.1);
        }
    }
}
