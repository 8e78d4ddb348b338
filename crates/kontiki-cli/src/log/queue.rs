//! The queue between a server's log and standard error.
//!
//! ```text
//!   log lines ──> queue of bounded size ──> one thread ──> standard error: the disk may be full, the reader may block
//! ```

use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The capacity of the queue, enough for tens of thousands of lines.
const WAITING_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A queue of log lines that never blocks the caller.
#[derive(Clone, Default)]
pub struct Queue(Arc<Shared>);

#[derive(Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    /// Signalled when lines are queued or have been written.
    changed: Condvar,
}

#[derive(Default)]
struct Waiting {
    text: Vec<u8>,
    /// The number of lines dropped since the last write because the queue was full.
    lost: u64,
    /// Whether a write to the sink is in progress.
    writing: bool,
}

impl Queue {
    /// Starts the writer thread. If lines were dropped, the thread calls `lost` with their number
    /// after the next write.
    pub fn start(
        mut sink: impl Write + Send + 'static,
        lost: impl Fn(u64) + Send + 'static,
    ) -> io::Result<Self> {
        let queue = Self::default();
        let written = queue.clone();
        std::thread::Builder::new().name("log".to_owned()).spawn(move || {
            loop {
                match written.write_next(&mut sink) {
                    0 => {}
                    lines => lost(lines),
                }
            }
        })?;
        Ok(queue)
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.0.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for queued lines and writes them. Returns the number of lines dropped since the
    /// previous write.
    fn write_next(&self, sink: &mut impl Write) -> u64 {
        let waiting = self.0.changed.wait_while(self.lock(), |waiting| waiting.text.is_empty());
        let mut waiting = waiting.unwrap_or_else(PoisonError::into_inner);
        let text = std::mem::take(&mut waiting.text);
        let lost = std::mem::take(&mut waiting.lost);
        waiting.writing = true;
        drop(waiting);
        // Ignore a write error, such as a full disk. These lines are lost, but later writes may
        // succeed.
        let _ = sink.write_all(&text).and_then(|()| sink.flush());
        self.lock().writing = false;
        self.0.changed.notify_all();
        lost
    }

    /// Adds a line, if there is room.
    pub fn push(&self, line: &[u8]) {
        let mut waiting = self.lock();
        if waiting.text.len() + line.len() > WAITING_BYTES_MAX {
            waiting.lost += 1;
            return;
        }
        waiting.text.extend_from_slice(line);
        drop(waiting);
        self.0.changed.notify_all();
    }

    /// Waits until all queued lines are written. Returns `false` on timeout.
    pub fn is_written_within(&self, timeout: Duration) -> bool {
        let is_left = |waiting: &mut Waiting| waiting.writing || !waiting.text.is_empty();
        let waited = self.0.changed.wait_timeout_while(self.lock(), timeout, is_left);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }
}

impl Write for Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A sink whose writes block until the test receives them.
    struct Reader(mpsc::SyncSender<Vec<u8>>);

    impl Write for Reader {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.send(bytes.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn callers_do_not_wait_for_a_reader_that_stands_still() {
        let (sender, reader) = mpsc::sync_channel(0);
        let (told, lost) = mpsc::channel();
        let queue =
            Queue::start(Reader(sender), move |lines| told.send(lines).expect("the test listens"))
                .expect("a thread");
        queue.push(b"first");
        while !queue.lock().writing {
            std::thread::yield_now();
        }
        let line = [b'x'; 1024];
        let fit = WAITING_BYTES_MAX / line.len();
        (0..fit + 3).for_each(|_| queue.push(&line));
        assert!(!queue.is_written_within(Duration::from_millis(1)), "nothing is read");
        assert_eq!(reader.recv_timeout(LONG).expect("read"), b"first");
        assert_eq!(reader.recv_timeout(LONG).expect("read").len(), WAITING_BYTES_MAX);
        assert!(queue.is_written_within(LONG));
        assert_eq!(lost.recv_timeout(LONG), Ok(3));
    }

    #[test]
    fn a_reader_that_has_ended_costs_its_lines() {
        let (sender, reader) = mpsc::sync_channel(0);
        drop(reader);
        let queue = Queue::start(Reader(sender), |_| {}).expect("a thread");
        queue.push(b"one\n");
        assert!(queue.is_written_within(LONG));
        queue.push(b"two\n");
        assert!(queue.is_written_within(LONG));
    }
}
