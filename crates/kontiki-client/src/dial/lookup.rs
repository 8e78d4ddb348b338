//! Looks up host names with the system's resolver. Its call blocks for as long as the name servers
//! are silent, and cannot be cancelled.
//!
//! **Invariant:** a name has at most one lookup in flight, on a thread of its own. In tokio's
//! blocking pool, lookups would take the threads that the disk needs.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this is the network seam of the client"
)]

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::Shared;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The number of names that are looked up at a time. It is several times the number of nodes that a
/// cluster may have.
const IN_FLIGHT_MAX: usize = 256;

type Found = Result<Vec<SocketAddr>, Arc<io::Error>>;
type Lookup = Shared<oneshot::Receiver<Found>>;

/// The lookups of the whole process, by `host:port`.
static IN_FLIGHT: Mutex<BTreeMap<String, Lookup>> = Mutex::new(BTreeMap::new());

/// Returns the addresses of `addr` (`host:port`). It joins the lookup of that name that is in
/// flight, if there is one.
pub async fn look_up(addr: String) -> io::Result<Vec<SocketAddr>> {
    let lookup = join_or_start(addr, |addr| addr.to_socket_addrs().map(Vec::from_iter))?;
    let found = lookup.await.map_err(io::Error::other)?;
    found.map_err(|error| io::Error::new(error.kind(), error.to_string()))
}

fn join_or_start(
    addr: String,
    resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Lookup> {
    let mut in_flight = IN_FLIGHT.lock();
    if let Some(lookup) = in_flight.get(&addr) {
        return Ok(lookup.clone());
    }
    if in_flight.len() >= IN_FLIGHT_MAX {
        return Err(io::Error::other(format!(
            "the lookups of {IN_FLIGHT_MAX} other names have not ended; check the name servers"
        )));
    }

    let (sender, receiver) = oneshot::channel();
    let name = addr.clone();
    std::thread::Builder::new().name("kontiki-lookup".to_owned()).spawn(move || {
        let found = resolve(&name).map_err(Arc::new);
        IN_FLIGHT.lock().remove(&name);
        // All callers may have given up.
        let _ = sender.send(found);
    })?;

    let lookup = receiver.shared();
    in_flight.insert(addr, lookup.clone());
    Ok(lookup)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn callers_share_a_lookup_that_hangs_and_other_names_go_on() {
        let address = |port| vec![SocketAddr::from(([127, 0, 0, 1], port))];
        let (answer, silence) = std::sync::mpsc::channel();
        let hanging = move |_: &str| silence.recv().map_err(io::Error::other);
        drop(join_or_start("silent:1".to_owned(), hanging).unwrap());
        let later: Vec<_> = (0..1000)
            .map(|_| join_or_start("silent:1".to_owned(), move |_| Ok(address(2))).unwrap())
            .collect();

        assert_eq!(look_up("127.0.0.1:3".to_owned()).await.unwrap(), address(3));
        answer.send(address(1)).unwrap();
        for lookup in later {
            assert_eq!(lookup.await.unwrap().unwrap(), address(1));
        }

        let next = join_or_start("silent:1".to_owned(), move |_| Ok(address(4))).unwrap();
        assert_eq!(next.await.unwrap().unwrap(), address(4), "a result is not cached");
    }
}
