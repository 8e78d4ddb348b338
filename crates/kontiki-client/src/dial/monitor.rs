//! Distinguishes a slow HTTP/2 connection from a dead one. The monitor sits between the HTTP/2
//! library and the decrypted byte stream.
//!
//! The library still sends the keepalive pings, but must not apply a timeout to them: on a slow
//! link, a ping waits in the socket buffers behind megabytes of data. The monitor fails a
//! connection only if a ping is unanswered and no data arrives at all. The sender of a large
//! message would normally receive nothing during the upload, so the receiver sends progress
//! reports:
//!
//! ```text
//!   sender ── DATA ── DATA ── DATA ── ... ── PING ──> receiver
//!          <── RECEIVING ──── RECEIVING ── ... ─────  at each tick in which data has arrived
//! ```
//!
//! If a ping stays unanswered while such reports arrive, the ping is waiting in a long queue, which
//! means that the link is congested. TCP then needs seconds to recover from a lost packet, and
//! delivers nothing in the meantime. The sender reports `CONGESTED`, and both ends tolerate longer
//! silences for a while.
//!
//! A node uses a long timeout for clients, because a silent client may merely be paused. If the
//! client is running but its packets do not reach the node, the node's `NOT_RECEIVING` reports tell
//! it to reconnect.
//!
//! A client whose call takes long reports `ASKING`, and the peer replies with `ALIVE` at once. That
//! tells a silent node from a busy one sooner than pings do.
//!
//! Reports are empty HTTP/2 extension frames, which peers ignore if they do not support them (RFC
//! 9113, section 5.5). Time is measured by counting this process's timer ticks, so a pause of this
//! process is not mistaken for a silent peer.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use kontiki_tls::Io;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::activity::Activity;
use super::frames::{Frames, HEADER_BYTES, PREFACE};

/// The maximum interval of the monitor's timer ticks.
const TICK_MAX: Duration = Duration::from_millis(250);
/// The number of bytes per tick that counts as a bulk transfer. Pings and watch heartbeats are far
/// smaller.
const TRANSFER_BYTES_MIN: usize = 1024;
/// After this much silence with an unanswered ping, the peer is sent `NOT_RECEIVING`.
const REPORT_SILENCE_AFTER: Duration = Duration::from_secs(1);

/// The link counts as congested once the peer has reported progress in this many ticks without
/// answering a ping.
const CONGESTED_AFTER_REPORTS: u32 = 3;
/// The extra time for which a congested link may be silent.
const CONGESTION_GRACE: Duration = Duration::from_secs(8);
/// The grace period ends once data has been arriving for this long without new signs of congestion.
const CONGESTED_FOR: Duration = Duration::from_secs(10);

/// The frame type of pings, and the flag that marks their acknowledgements.
const PING: u8 = 0x6;
const ACK: u8 = 0x1;
/// The custom frame type of the monitor's progress reports, followed by the flags that a report can
/// carry.
const REPORT: u8 = 0xf4;
const RECEIVING: u8 = 0x1;
const NOT_RECEIVING: u8 = 0x2;
const CONGESTED: u8 = 0x4;
const ASKING: u8 = 0x8;
const ALIVE: u8 = 0x10;

/// The keepalive settings of one end of a connection.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct KeepAlive {
    /// The idle time after which the HTTP/2 library sends a ping.
    pub interval: Duration,
    /// How long a silent peer has to acknowledge a ping.
    pub timeout: Duration,
}

impl KeepAlive {
    /// The ping timeout to give the HTTP/2 library, so that it leaves the decision to the monitor.
    pub const LIBRARY_TIMEOUT: Duration = Duration::from_hours(24);

    /// Creates settings that ping after `interval` and wait `timeout` for the acknowledgement.
    pub const fn new(interval: Duration, timeout: Duration) -> Self {
        Self { interval, timeout }
    }
}

/// A connection whose reads and writes fail with `TimedOut` once its peer is silent.
pub struct Monitored {
    io: Box<dyn Io>,
    activity: Arc<Activity>,
    keep_alive: KeepAlive,
    ticks: Interval,
    /// The part of the HTTP/2 connection preface that has not arrived yet. Until it arrives, the
    /// peer could be using another protocol.
    awaited_preface: &'static [u8],
    is_other_protocol: bool,
    incoming: Frames,
    outgoing: Frames,
    tick: Tick,
    /// How long the peer has shown no sign of life.
    silent_for: Duration,
    /// The age of the unanswered ping, if there is one.
    pinged_for: Option<Duration>,
    /// The number of ticks in which the peer has reported progress since the unanswered ping was
    /// sent.
    reports_since_ping: u32,
    /// How much longer the link counts as congested.
    congested_for: Duration,
    /// How long the peer has been reporting that it receives nothing.
    unheard_for: Duration,
    /// Whether the last write found the buffers full.
    is_blocked: bool,
    /// The flags of a pending report, which is sent at the next frame boundary.
    due_flags: u8,
    /// The last report frame. The next two fields say how many of its bytes are still to be
    /// written, and whether it still needs a flush.
    report: [u8; HEADER_BYTES],
    report_unwritten: usize,
    is_report_unflushed: bool,
}

/// What has happened since the last tick.
#[derive(Default)]
struct Tick {
    read_bytes: usize,
    /// Whether a blocked write was able to continue, which shows that the peer is reading.
    was_unblocked: bool,
    /// The flags of all progress reports received from the peer during this tick.
    reported: u8,
}

impl Monitored {
    /// Monitors the client side of a connection.
    pub fn client(io: Box<dyn Io>, activity: Arc<Activity>, keep_alive: KeepAlive) -> Self {
        Self {
            outgoing: Frames::after(PREFACE.len()),
            ..Self::new(io, activity, keep_alive, TICK_MAX)
        }
    }

    /// Monitors the server side of a connection. Monitoring stops if the protocol turns out not to
    /// be HTTP/2.
    pub fn server(io: Box<dyn Io>, activity: Arc<Activity>, keep_alive: KeepAlive) -> Self {
        Self::new(io, activity, keep_alive, TICK_MAX).accepting()
    }

    /// Like [`Monitored::server`], but for clients that are never sent progress reports. Its timer
    /// fires far less often.
    pub fn server_without_reports(io: Box<dyn Io>, keep_alive: KeepAlive) -> Self {
        Self::new(io, Arc::default(), keep_alive, Duration::MAX).accepting()
    }

    fn accepting(self) -> Self {
        Self { incoming: Frames::after(PREFACE.len()), awaited_preface: PREFACE, ..self }
    }

    fn new(
        io: Box<dyn Io>,
        activity: Arc<Activity>,
        keep_alive: KeepAlive,
        tick_max: Duration,
    ) -> Self {
        let period = (keep_alive.timeout / 4).clamp(Duration::from_millis(1), tick_max);
        let mut ticks = interval_at(Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        Self {
            io,
            activity,
            keep_alive,
            ticks,
            awaited_preface: &[],
            is_other_protocol: false,
            incoming: Frames::after(0),
            outgoing: Frames::after(0),
            tick: Tick::default(),
            silent_for: Duration::ZERO,
            pinged_for: None,
            reports_since_ping: 0,
            congested_for: Duration::ZERO,
            unheard_for: Duration::ZERO,
            is_blocked: false,
            due_flags: 0,
            report: [0; HEADER_BYTES],
            report_unwritten: 0,
            is_report_unflushed: false,
        }
    }

    fn note_read(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        if !self.awaited_preface.is_empty() {
            let (expected, rest) =
                self.awaited_preface.split_at(self.awaited_preface.len().min(bytes.len()));
            self.is_other_protocol |= !bytes.starts_with(expected);
            self.awaited_preface = rest;
        }
        self.activity.note_read();
        self.tick.read_bytes += bytes.len();
        self.incoming.advance(bytes, |kind, flags| match kind {
            REPORT => {
                self.tick.reported |= flags;
                if flags & ASKING != 0 {
                    self.due_flags |= ALIVE;
                }
            }
            PING => {
                // A ping shows that the peer is receiving data: the peer sends a new ping only
                // after its last ping was answered.
                self.unheard_for = Duration::ZERO;
                self.pinged_for = self.pinged_for.filter(|_| flags & ACK == 0);
            }
            _ => {}
        });
    }

    fn note_written(&mut self, bytes: &[u8]) {
        self.outgoing.advance(bytes, |kind, flags| {
            if kind == PING && flags & ACK == 0 {
                self.pinged_for = Some(Duration::ZERO);
                self.reports_since_ping = 0;
            }
        });
    }

    /// Updates the liveness and congestion state at the end of a timer tick, and decides which
    /// report to send to the peer.
    fn end_tick(&mut self) -> io::Result<()> {
        let tick = std::mem::take(&mut self.tick);
        let period = self.ticks.period();
        let is_receiving = tick.read_bytes >= TRANSFER_BYTES_MIN;
        let is_received = tick.reported & RECEIVING != 0;
        let is_heard = tick.read_bytes > 0 || tick.was_unblocked;
        self.silent_for = if is_heard { Duration::ZERO } else { self.silent_for + period };
        self.pinged_for = self.pinged_for.map(|age| age + period);
        if is_received {
            self.unheard_for = Duration::ZERO;
        } else if tick.reported & NOT_RECEIVING != 0 {
            self.unheard_for += period;
        }

        let is_ping_queued = is_received && self.pinged_for.is_some();
        self.reports_since_ping = self.reports_since_ping.saturating_add(is_ping_queued.into());
        let finds_congestion = is_ping_queued && self.reports_since_ping >= CONGESTED_AFTER_REPORTS;
        if finds_congestion || tick.reported & CONGESTED != 0 {
            self.congested_for = CONGESTED_FOR;
        } else if is_heard {
            self.congested_for = self.congested_for.saturating_sub(period);
        }
        let grace = if self.congested_for.is_zero() { Duration::ZERO } else { CONGESTION_GRACE };
        if is_receiving || is_received {
            self.activity.note_transfer(grace);
        }

        let is_silent = self.pinged_for.is_some_and(|age| age > period)
            && self.silent_for >= REPORT_SILENCE_AFTER;
        if self.activity.sends_reports() {
            let flag = |holds: bool, flag: u8| if holds { flag } else { 0 };
            self.due_flags = flag(is_receiving, RECEIVING)
                | flag(is_silent, NOT_RECEIVING)
                | flag(self.activity.take_ask(), ASKING)
                | (self.due_flags & ALIVE)
                | flag(finds_congestion || self.due_flags & CONGESTED != 0, CONGESTED);
        }
        self.check_alive(grace)
    }

    fn check_alive(&self, grace: Duration) -> io::Result<()> {
        let timeout =
            self.activity.timeout().unwrap_or(self.keep_alive.timeout).saturating_add(grace);
        let is_overdue = self.is_blocked || self.pinged_for.is_some_and(|age| age >= timeout);
        if is_overdue && self.silent_for >= self.keep_alive.interval.saturating_add(timeout) {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("the peer has sent nothing for {:?}", self.silent_for),
            ));
        }
        if self.unheard_for >= timeout.max(REPORT_SILENCE_AFTER) {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the peer reports that it receives nothing",
            ));
        }
        Ok(())
    }

    /// Processes timer ticks while a read or write is pending. Returns `Ready` only with an error.
    fn poll_waiting<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        while !self.is_other_protocol && self.ticks.poll_tick(cx).is_ready() {
            self.end_tick()?;
        }
        // Ignore a write error here, because there may still be responses to read. The HTTP/2
        // library discovers it on its next write.
        if self.poll_write_report(cx).is_ready() && self.is_report_unflushed {
            self.is_report_unflushed = Pin::new(&mut self.io).poll_flush(cx).is_pending();
        }
        Poll::Pending
    }

    /// Finishes a partly written report frame, or writes the pending report if the HTTP/2 library's
    /// output is at a frame boundary.
    fn poll_write_report(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.due_flags != 0 && self.report_unwritten == 0 && self.outgoing.allows_insertion() {
            self.report = [0, 0, 0, REPORT, std::mem::take(&mut self.due_flags), 0, 0, 0, 0];
            self.report_unwritten = HEADER_BYTES;
            self.is_report_unflushed = true;
        }
        while self.report_unwritten > 0 {
            match ready!(
                Pin::new(&mut self.io)
                    .poll_write(cx, &self.report[HEADER_BYTES - self.report_unwritten..])
            )? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.report_unwritten -= written,
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Runs a write or flush for the HTTP/2 library, after writing any report frame that must
    /// precede it.
    fn poll_output<T>(
        &mut self,
        cx: &mut Context<'_>,
        output: impl FnOnce(Pin<&mut Box<dyn Io>>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let result = if self.poll_write_report(cx)?.is_ready() {
            output(Pin::new(&mut self.io), cx)
        } else {
            Poll::Pending
        };
        self.tick.was_unblocked |= self.is_blocked && result.is_ready();
        self.is_blocked = result.is_pending();
        if self.is_blocked { self.poll_waiting(cx) } else { result }
    }
}

impl AsyncRead for Monitored {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        if Pin::new(&mut self.io).poll_read(cx, buf)?.is_pending() {
            return self.poll_waiting(cx);
        }
        self.note_read(&buf.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Monitored {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.poll_output(cx, |io, cx| io.poll_write(cx, buf)))?;
        self.note_written(&buf[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.poll_output(cx, |io, cx| io.poll_write_vectored(cx, bufs)))?;
        let mut left = written;
        for buf in bufs {
            let taken = left.min(buf.len());
            self.note_written(&buf[..taken]);
            left -= taken;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(cx, |io, cx| io.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(cx, |io, cx| io.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests;
