//! The virtual network between the machines of a run. This process forwards IP packets from one
//! machine's interface to another's, and drops, delays or throttles them according to the rules of
//! the links. Both ends use the kernel's own TCP.
//!
//! ```text
//!   node 1 ── card ─┐                                   ┌─ card ── node 2
//!                   ├── read ── Link(from, to) ── write ┤
//!   clients ─ card ─┘             drop, delay, rate     └─ card ── node 3
//! ```
//!
//! In the diagram and the code, a *card* is a TUN interface in its own network namespace. One
//! thread reads each interface, and another thread delivers delayed packets.
//!
//! **Invariant:** a link without a rule delivers immediately, in order and without loss. Packets
//! that are in flight when a rule changes are still delivered.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use parking_lot::{Condvar, Mutex, RwLock};

use crate::links::{Fate, Links};

/// The size of the read buffer, which exceeds the largest packet (`MTU` in `machine`).
const PACKET_BYTES_MAX: usize = 64 * 1024;

/// The virtual network. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Wire(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    links: Links,
    cards: RwLock<BTreeMap<Ipv4Addr, Arc<File>>>,
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

/// A packet in flight: its arrival time, a sequence number that breaks ties, its destination and
/// its bytes.
type Delayed = Reverse<(Instant, u64, Ipv4Addr, Vec<u8>)>;

/// The packets in flight.
#[derive(Debug, Default)]
struct Waiting {
    packets: BinaryHeap<Delayed>,
    /// The sequence number that keeps packets with the same arrival time in order.
    count: u64,
}

impl Wire {
    /// Creates a network without interfaces that applies the rules of `links`.
    pub fn new(links: &Links) -> Self {
        let wire = Self(Arc::new(Inner {
            links: links.clone(),
            cards: RwLock::default(),
            waiting: Mutex::default(),
            changed: Condvar::new(),
        }));
        let delivering = wire.clone();
        thread::spawn(move || delivering.deliver_for_ever());
        wire
    }

    /// Connects an interface that has these addresses.
    ///
    /// # Errors
    /// If its file descriptor cannot be duplicated.
    pub fn connect(&self, card: File, addresses: &[Ipv4Addr]) -> std::io::Result<()> {
        let writing = Arc::new(card.try_clone()?);
        self.0
            .cards
            .write()
            .extend(addresses.iter().map(|address| (*address, Arc::clone(&writing))));
        let wire = self.clone();
        thread::spawn(move || wire.carry_from(card));
        Ok(())
    }

    fn carry_from(&self, mut card: File) {
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        // The loop ends when the interface is removed with its machine.
        while let Ok(length) = card.read(&mut buffer) {
            if let Some((from, to)) = ends(&buffer[..length]) {
                self.carry(from, to, &buffer[..length]);
            }
        }
    }

    fn carry(&self, from: Ipv4Addr, to: Ipv4Addr, packet: &[u8]) {
        if tcp_port(packet).is_some_and(|port| self.0.links.is_closed(from, to, port)) {
            return;
        }

        let now = Instant::now();
        match self.0.links.pass(from, to, now, packet.len()) {
            Fate::Lost => {}
            Fate::Now => self.deliver(to, packet),
            Fate::At(at) => {
                let mut waiting = self.0.waiting.lock();
                waiting.count += 1;
                let number = waiting.count;
                waiting.packets.push(Reverse((at, number, to, packet.to_vec())));
                self.0.changed.notify_one();
            }
        }
    }

    fn deliver(&self, to: Ipv4Addr, packet: &[u8]) {
        let card = self.0.cards.read().get(&to).cloned();
        if let Some(card) = card {
            // Ignore errors: an interface that is down or has a full queue drops packets, as real
            // hardware does.
            let _ = (&*card).write(packet);
        }
    }

    fn deliver_for_ever(&self) {
        let mut waiting = self.0.waiting.lock();
        loop {
            let next = waiting.packets.peek().map(|Reverse((at, ..))| *at);
            match next {
                None => self.0.changed.wait(&mut waiting),
                Some(at) if at > Instant::now() => {
                    self.0.changed.wait_until(&mut waiting, at);
                }
                Some(_) => {
                    if let Some(Reverse((_, _, to, packet))) = waiting.packets.pop() {
                        parking_lot::MutexGuard::unlocked(&mut waiting, || {
                            self.deliver(to, &packet)
                        });
                    }
                }
            }
        }
    }
}

/// Returns the source and destination of an IPv4 packet.
fn ends(packet: &[u8]) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let address = |at: usize| {
        packet.get(at..at + 4)?.try_into().ok().map(|bytes: [u8; 4]| Ipv4Addr::from(bytes))
    };
    let is_ipv4 = packet.first().is_some_and(|first| first >> 4 == 4);
    if is_ipv4 { Some((address(12)?, address(16)?)) } else { None }
}

/// Returns the destination port of an IPv4 packet that carries TCP.
fn tcp_port(packet: &[u8]) -> Option<u16> {
    const TCP: u8 = 6;
    let header_bytes = usize::from(packet.first()? & 0xf) * 4;
    let port = packet.get(header_bytes + 2..header_bytes + 4)?.try_into().ok()?;
    (packet.get(9) == Some(&TCP)).then(|| u16::from_be_bytes(port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ends_of_a_packet_are_read_and_other_packets_are_nobodys() {
        let mut packet = vec![0x45; 20];
        packet[12..20].copy_from_slice(&[10, 77, 0, 1, 10, 77, 0, 2]);
        assert_eq!(ends(&packet), Some((Ipv4Addr::new(10, 77, 0, 1), Ipv4Addr::new(10, 77, 0, 2))));
        assert_eq!(ends(&packet[..19]), None);
        packet[0] = 0x60;
        assert_eq!(ends(&packet), None);
        assert_eq!(ends(&[]), None);
    }
}
