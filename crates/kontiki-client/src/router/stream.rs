//! Streaming calls. The router opens a stream like any other call. After an error, it reopens the
//! stream at the caller's position, on the new leader if necessary.

use std::time::Duration;

use futures::StreamExt as _;
use kontiki_types::CallError;

use super::retry::{Action, decide};
use super::{Call, Router};
use crate::endpoint::Answers;
use crate::endpoint::request::TypedRequest;

impl Router {
    /// Returns the next item of a stream, or `None` if the stream is complete. `stream` is
    /// initially `None`. `request` must ask for the items after the last one returned. Each time
    /// the stream is reopened, `call` supplies a new timeout.
    pub(crate) async fn next_item<T>(
        &self,
        stream: &mut Option<Answers<T>>,
        request: impl TypedRequest<Reply = Answers<T>> + Clone,
        call: impl Fn() -> Call,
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
            *stream = Some(self.ask(request.clone(), call()).await?);
        }
    }
}
