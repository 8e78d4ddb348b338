//! The queue between two openraft tasks. It usually holds one message, and both sides run on the
//! worker. A ring buffer under an uncontended lock reuses the same few cache lines, whereas tokio's
//! queue moves through blocks of 32 messages.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::task::{Poll, Waker};

use openraft::async_runtime::{
    Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError,
};
use parking_lot::Mutex;

pub(crate) struct Queue;

struct State<T> {
    messages: VecDeque<T>,
    capacity: usize,
    senders: usize,
    has_receiver: bool,
    receiving: Option<Waker>,
    /// The wakers of senders that found the queue full.
    sending: Vec<Waker>,
}

pub(crate) struct Sender<T>(Arc<Mutex<State<T>>>);
pub(crate) struct WeakSender<T>(Arc<Mutex<State<T>>>);
pub(crate) struct Receiver<T>(Arc<Mutex<State<T>>>);

impl Mpsc for Queue {
    type Sender<T: openraft::OptionalSend> = Sender<T>;
    type Receiver<T: openraft::OptionalSend> = Receiver<T>;
    type WeakSender<T: openraft::OptionalSend> = WeakSender<T>;

    fn channel<T: openraft::OptionalSend>(capacity: usize) -> (Sender<T>, Receiver<T>) {
        let state = State {
            messages: VecDeque::new(),
            capacity,
            senders: 1,
            has_receiver: true,
            receiving: None,
            sending: Vec::new(),
        };
        let state = Arc::new(Mutex::new(state));
        (Sender(state.clone()), Receiver(state))
    }

    fn buffer_size_range() -> RangeInclusive<usize> {
        1..=usize::MAX
    }
}

impl<T: Send> MpscSender<Queue, T> for Sender<T> {
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + Send {
        let mut message = Some(message);
        poll_fn(move |context| {
            let mut state = self.0.lock();
            if !state.has_receiver {
                return Poll::Ready(message.take().map(SendError).map_or(Ok(()), Err));
            }
            if state.messages.len() >= state.capacity {
                state.sending.push(context.waker().clone());
                return Poll::Pending;
            }
            if let Some(message) = message.take() {
                state.messages.push_back(message);
            }
            let receiving = state.receiving.take();
            drop(state);
            receiving.into_iter().for_each(Waker::wake);
            Poll::Ready(Ok(()))
        })
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(self.0.clone())
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.lock().senders += 1;
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.senders -= 1;
        let receiving = if state.senders == 0 { state.receiving.take() } else { None };
        drop(state);
        receiving.into_iter().for_each(Waker::wake);
    }
}

impl<T: Send> MpscWeakSender<Queue, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let mut state = self.0.lock();
        (state.senders > 0).then(|| {
            state.senders += 1;
            Sender(self.0.clone())
        })
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Receiver<T> {
    /// Takes the next message. If the queue is empty, registers `waker` to be woken by the next
    /// message.
    fn take(&self, waker: Option<&Waker>) -> Result<T, TryRecvError> {
        let mut state = self.0.lock();
        let Some(message) = state.messages.pop_front() else {
            if let Some(waker) = waker {
                super::register(&mut state.receiving, waker);
            }
            return Err(if state.senders == 0 {
                TryRecvError::Disconnected
            } else {
                TryRecvError::Empty
            });
        };
        let sending = std::mem::take(&mut state.sending);
        drop(state);
        sending.into_iter().for_each(Waker::wake);
        Ok(message)
    }
}

impl<T: Send> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + Send {
        poll_fn(|context| match self.take(Some(context.waker())) {
            Err(TryRecvError::Empty) => Poll::Pending,
            taken => Poll::Ready(taken.ok()),
        })
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.take(None)
    }
}

impl<T> Drop for Receiver<T> {
    /// Drops the queued messages, so their callers learn that no reply will come. A message may
    /// contain a sender, so the lock is released first.
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.has_receiver = false;
        let _messages = std::mem::take(&mut state.messages);
        let sending = std::mem::take(&mut state.sending);
        drop(state);
        sending.into_iter().for_each(Waker::wake);
    }
}
