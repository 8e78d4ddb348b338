//! Lets the responses of concurrent calls share one write to their connection.
//!
//! Calls usually finish in groups, after one commit or one leadership check. Each call has its own task and wakes the task of its
//! connection, which tokio runs next. Without batching, every response would therefore cost a system call and a packet, and a
//! wake-up of the client.

use std::pin::Pin;
use std::task::Poll;

/// Drives a connection. Each time the connection is woken, the other tasks that are ready run first. No timer is involved, so a
/// single call is not delayed.
pub(super) async fn after_ready_tasks<F: Future>(mut connection: Pin<&mut F>) -> F::Output {
    loop {
        tokio::task::yield_now().await;
        if let Poll::Ready(ended) = futures::poll!(connection.as_mut()) {
            return ended;
        }
        futures::pending!();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    const CALLS: usize = 8;

    /// Starts calls that respond at once, and returns the number of responses that are ready together with the first.
    async fn connection() -> usize {
        let (sender, mut responses) = tokio::sync::mpsc::unbounded_channel();
        for _ in 0..CALLS {
            let sender = sender.clone();
            tokio::spawn(async move { sender.send(()) });
        }
        responses.recv_many(&mut Vec::new(), CALLS).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn responses_that_are_ready_together_are_collected_together() {
        assert_eq!(tokio::spawn(async { after_ready_tasks(pin!(connection())).await }).await.unwrap(), CALLS);
        assert!(tokio::spawn(connection()).await.unwrap() < CALLS, "tokio batches by itself, so this module is not needed");
    }
}
