//! Connects to a host name, whose name server may be slow and some of whose addresses may be silent. The caller supplies the
//! lookup and the sockets.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::sleep;

/// How long an address has to respond before the next one is tried as well (Happy Eyeballs, RFC 8305).
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);
/// How long a name server has to respond before the name's previous addresses are tried.
const PREVIOUS_AFTER: Duration = Duration::from_millis(250);
/// The number of names whose addresses are remembered.
const NAMES_MAX: usize = 1024;

/// The result of the last lookup of each name. The whole process shares it, because a node opens many short connections whose
/// timeouts are shorter than a slow lookup.
static PREVIOUS: Mutex<BTreeMap<String, Vec<SocketAddr>>> = Mutex::new(BTreeMap::new());

/// Connects to one of the addresses that `lookup` returns, beginning with the one at index `first`.
pub(super) async fn connect<T, F: Future<Output = io::Result<T>>>(
    name: String,
    first: usize,
    lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    open: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let previous = PREVIOUS.lock().get(&name).cloned().unwrap_or_default();

    // The lookup outlives a caller that gives up, so that the next caller has its result.
    let lookup = tokio::spawn(async move {
        let found = lookup.await;
        let mut known = PREVIOUS.lock();
        if known.remove(&name).is_none() && known.len() >= NAMES_MAX {
            known.pop_first();
        }
        found.inspect(|addrs| drop(known.insert(name, addrs.clone())))
    });

    let meanwhile = async {
        sleep(PREVIOUS_AFTER).await;
        race(ordered(previous, first), &open).await
    };
    let found = tokio::select! {
        biased;
        found = lookup => found.map_err(io::Error::other)??,
        Ok(connection) = meanwhile => return Ok(connection),
    };
    race(ordered(found, first), &open).await
}

/// Alternates between IPv6 and IPv4, of which a network may drop one, and moves the address at index `first` to the front.
fn ordered(addrs: Vec<SocketAddr>, first: usize) -> Vec<SocketAddr> {
    let mut counts = [0_usize; 2];
    let mut ranked = Vec::new();
    for addr in addrs {
        let count = &mut counts[usize::from(addr.is_ipv6())];
        *count += 1;
        ranked.push((*count, addr));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    let first = first.checked_rem(ranked.len()).unwrap_or(0);
    ranked.rotate_left(first);
    ranked.into_iter().map(|(_, addr)| addr).collect()
}

/// Returns the first connection that is established, or the last error.
async fn race<T, F: Future<Output = io::Result<T>>>(addrs: Vec<SocketAddr>, open: &impl Fn(SocketAddr) -> F) -> io::Result<T> {
    let mut untried = addrs.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut last = io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
    loop {
        attempts.extend(untried.next().map(open));
        tokio::select! {
            biased;
            ended = attempts.next() => match ended {
                Some(Ok(connection)) => return Ok(connection),
                Some(Err(error)) => last = error,
                None => return Err(last),
            },
            () = sleep(NEXT_ADDRESS_AFTER), if !untried.as_slice().is_empty() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, timeout};

    use super::*;

    const SILENT: &str = "127.0.0.1:1";
    const SILENT_V6: &str = "[::1]:1";
    const REFUSES: &str = "127.0.0.1:2";
    const SLOW: &str = "127.0.0.1:3";
    const WORKS: &str = "127.0.0.1:4";
    const WORKS_V6: &str = "[::1]:4";

    /// Returns the address that was reached or the error, and the time taken in ms. It opens no socket.
    async fn reach(name: &str, lookup_ms: u64, addrs: &[&str], first: usize) -> (String, u128) {
        let addrs: Vec<SocketAddr> = addrs.iter().map(|addr| addr.parse().unwrap()).collect();
        let lookup = async move {
            sleep(Duration::from_millis(lookup_ms)).await;
            Ok(addrs)
        };
        let open = |addr: SocketAddr| async move {
            match addr.port() {
                1 => std::future::pending().await,
                2 => return Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
                3 => sleep(Duration::from_millis(900)).await,
                _ => {}
            }
            Ok(addr.to_string())
        };
        let since = Instant::now();
        let reached = connect(name.to_owned(), first, lookup, open).await;
        (reached.unwrap_or_else(|error| error.to_string()), since.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn every_address_gets_its_chance() {
        for (addrs, first, reached, ms) in [
            (vec![WORKS, WORKS_V6], 0, WORKS, 0),
            (vec![WORKS, WORKS_V6], 3, WORKS_V6, 0),
            (vec![WORKS, SILENT], 1, WORKS, 250),
            (vec![SILENT, REFUSES, SILENT, WORKS], 0, WORKS, 500),
            (vec![SILENT_V6, SILENT_V6, SILENT_V6, WORKS], 0, WORKS, 250),
            (vec![SLOW, SILENT, REFUSES], 0, SLOW, 900),
            (vec![REFUSES, REFUSES], 0, "connection refused", 0),
            (vec![], 1, "the name has no address", 0),
        ] {
            assert_eq!(reach("many", 0, &addrs, first).await, (reached.to_owned(), ms), "{addrs:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_lookup_serves_later_callers_and_a_prompt_one_wins() {
        timeout(Duration::from_secs(1), reach("slow", 5000, &[WORKS], 0)).await.unwrap_err();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(reach("slow", 5000, &[WORKS], 0).await, (WORKS.to_owned(), 250));
        assert_eq!(reach("slow", 100, &[REFUSES], 0).await, ("connection refused".to_owned(), 100));
        assert_eq!(reach("slow", 1000, &[WORKS_V6], 0).await, (WORKS_V6.to_owned(), 1000));
    }
}
