//! Free ports for processes that must know each other's ports before they start.
//!
//! They are chosen below the kernel's ephemeral port range (32768 and up on Linux). Otherwise a
//! restarted node would occasionally find its port taken by one of the clients' many outgoing
//! connections.
//!
//! A port looks free while its node is down, so tests in other processes could take it too. A
//! process therefore reserves a block of TCP ports by binding the UDP port with the block's first
//! number.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

const FIRST: u16 = 10_000;
const BLOCKS: u16 = 400;
const BLOCK_PORTS: u16 = 50;

/// The UDP sockets that reserve this process's blocks of ports, and the unused ports of the newest
/// block.
static RESERVED: Mutex<(Vec<UdpSocket>, Range<u16>)> = Mutex::new((Vec::new(), 0..0));

/// Reserves a block of ports until the socket is closed.
fn reserve() -> Result<(UdpSocket, Range<u16>), String> {
    let begin = (std::process::id() % u32::from(BLOCKS)) as u16;
    let mut starts = (0..BLOCKS).map(|step| FIRST + (begin + step) % BLOCKS * BLOCK_PORTS);
    let found = starts.find_map(|start| {
        Some((UdpSocket::bind(("127.0.0.1", start)).ok()?, start..start + BLOCK_PORTS))
    });
    found.ok_or_else(|| {
        format!(
            "none of the ports {FIRST} to {} on 127.0.0.1 is free",
            FIRST + BLOCKS * BLOCK_PORTS - 1
        )
    })
}

/// Returns a free port of 127.0.0.1 that no running test or benchmark has been given before.
pub fn try_free_port() -> Result<u16, String> {
    let (held, unused) = &mut *RESERVED.lock().expect("nothing panics under this lock");
    loop {
        if let Some(port) = unused.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()) {
            return Ok(port);
        }
        let (socket, block) = reserve()?;
        held.push(socket);
        *unused = block;
    }
}

/// Like [`try_free_port`], but panics if no port is free.
pub fn free_port() -> u16 {
    try_free_port().expect("a free port")
}

/// `127.0.0.1:port` for a free port.
pub fn free_addr() -> String {
    format!("127.0.0.1:{}", free_port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_in_use_is_not_handed_out_and_none_twice() {
        let first = free_port();
        let _taken = TcpListener::bind(("127.0.0.1", first + 1));
        let ports: std::collections::BTreeSet<u16> =
            (0..2 * BLOCK_PORTS).map(|_| free_port()).collect();
        assert_eq!(ports.len(), usize::from(2 * BLOCK_PORTS));
        assert!(
            !ports.contains(&first) && !ports.contains(&(first + 1)),
            "{first} and its neighbour are among {ports:?}"
        );
    }

    #[test]
    fn a_reserved_block_is_given_to_nobody_else() {
        let (_held, one) = reserve().unwrap();
        let (_, other) = reserve().unwrap();
        assert!(one.end <= other.start || other.end <= one.start, "{one:?} overlaps {other:?}");
    }
}
