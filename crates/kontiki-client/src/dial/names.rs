//! Connects to a host name, whose name server may be slow or fail, and some of whose addresses may
//! be silent. The caller supplies the lookup and the sockets.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

/// How long an address has to respond before the next one is tried as well (Happy Eyeballs, RFC
/// 8305).
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);
/// How long a name server has to respond before the name's previous addresses are tried.
const PREVIOUS_AFTER: Duration = Duration::from_millis(250);
/// The number of names whose addresses are remembered.
const NAMES_MAX: usize = 1024;

/// The last known addresses of names. A name keeps them until a lookup gives others, so a failed
/// name server breaks no connection that worked before. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Names(Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>);

impl Names {
    /// Connects to one of the addresses that `lookup` returns, beginning with the one at index
    /// `first`.
    pub async fn connect<T, F: Future<Output = io::Result<T>>>(
        &self,
        name: String,
        first: usize,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
        open: impl Fn(SocketAddr) -> F,
    ) -> io::Result<T> {
        let previous = ordered(self.previous(&name), first);
        let meanwhile = async {
            sleep(PREVIOUS_AFTER).await;
            race(previous.clone(), &open).await
        };
        let found = tokio::select! {
            biased;
            found = self.look_up(name, lookup) => found,
            Ok(connection) = meanwhile => return Ok(connection),
        };

        match found {
            Ok(found) => race(ordered(found, first), &open).await,
            Err(failure) if previous.is_empty() => Err(failure),
            Err(failure) => race(previous, &open).await.map_err(|error| {
                io::Error::new(
                    error.kind(),
                    format!(
                        "{error} at the last known address, and the lookup has failed: {failure}"
                    ),
                )
            }),
        }
    }

    /// Returns the addresses that `lookup` returns, or the last known ones if it is slow or fails.
    pub async fn addresses(
        &self,
        name: String,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let previous = self.previous(&name);
        let found = self.look_up(name, lookup);
        if previous.is_empty() {
            return found.await;
        }
        Ok(timeout(PREVIOUS_AFTER, found).await.ok().and_then(Result::ok).unwrap_or(previous))
    }

    fn previous(&self, name: &str) -> Vec<SocketAddr> {
        self.0.lock().get(name).cloned().unwrap_or_default()
    }

    /// Runs a lookup, and remembers its addresses. It outlives a caller that gives up, so that the
    /// next caller has its result.
    async fn look_up(
        &self,
        name: String,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let names = self.clone();
        let running = tokio::spawn(async move {
            let found = lookup.await?;
            if found.is_empty() {
                return Err(no_address());
            }

            let mut known = names.0.lock();
            if !known.contains_key(&name) && known.len() >= NAMES_MAX {
                known.pop_first();
            }
            known.insert(name, found.clone());
            Ok(found)
        });
        running.await.map_err(io::Error::other)?
    }
}

fn no_address() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "the name has no address")
}

/// Alternates between IPv6 and IPv4, of which a network may drop one, and moves the address at
/// index `first` to the front.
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
async fn race<T, F: Future<Output = io::Result<T>>>(
    addrs: Vec<SocketAddr>,
    open: &impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let mut untried = addrs.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut last = no_address();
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
    use tokio::time::Instant;

    use super::*;

    const SILENT: &str = "127.0.0.1:1";
    const SILENT_V6: &str = "[::1]:1";
    const REFUSES: &str = "127.0.0.1:2";
    const SLOW: &str = "127.0.0.1:3";
    const WORKS: &str = "127.0.0.1:4";
    const WORKS_V6: &str = "[::1]:4";

    /// Returns the address that was reached or the error, and the time taken in ms. It opens no
    /// socket. Without `addrs`, the lookup fails.
    async fn reach(names: &Names, lookup_ms: u64, addrs: &[&str], first: usize) -> (String, u128) {
        let addrs: Vec<SocketAddr> = addrs.iter().map(|addr| addr.parse().unwrap()).collect();
        let lookup = async move {
            sleep(Duration::from_millis(lookup_ms)).await;
            if addrs.is_empty() { Err(io::Error::other("no name server")) } else { Ok(addrs) }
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
        let reached = names.connect("name".to_owned(), first, lookup, open).await;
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
            (vec![], 1, "no name server", 0),
        ] {
            assert_eq!(
                reach(&Names::default(), 0, &addrs, first).await,
                (reached.to_owned(), ms),
                "{addrs:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_lookup_serves_later_callers_and_a_prompt_one_wins() {
        let names = Names::default();
        timeout(Duration::from_secs(1), reach(&names, 5000, &[WORKS], 0)).await.unwrap_err();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(reach(&names, 5000, &[WORKS], 0).await, (WORKS.to_owned(), 250));
        assert_eq!(reach(&names, 100, &[REFUSES], 0).await, ("connection refused".to_owned(), 100));
        assert_eq!(reach(&names, 1000, &[WORKS_V6], 0).await, (WORKS_V6.to_owned(), 1000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_keeps_its_addresses_until_a_lookup_gives_others() {
        let names = Names::default();
        reach(&names, 0, &[WORKS], 0).await;
        for _ in 0..2 {
            assert_eq!(reach(&names, 0, &[], 0).await, (WORKS.to_owned(), 0));
        }
        let empty = names.addresses("name".to_owned(), async { Ok(Vec::new()) }).await.unwrap();
        assert_eq!(empty, [WORKS.parse::<SocketAddr>().unwrap()]);

        reach(&names, 0, &[REFUSES], 0).await;
        let (error, _) = reach(&names, 0, &[], 0).await;
        assert_eq!(
            error,
            "connection refused at the last known address, and the lookup has failed: no name \
             server"
        );
    }
}
