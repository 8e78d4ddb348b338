//! Closes a store that gets its first port together with a secret or certificates.
//!
//! A cluster that gets credentials stays open, so that its callers can follow one by one. A store that has never had a port has no
//! such callers. The file PORTS records whether a store has had one. Only a store that has run without gRPC has that file, and
//! for a store of an older release, the node's address in the map decides.
//!
//! **Invariant:** the ports answer no call, and PORTS does not record them, until the store is closed.

use std::time::Duration;

use kontiki_client::Client;
use kontiki_types::access::{AccessChange, Mode};
use kontiki_types::{Error, ErrorKind, Level, PartitionId};
use tokio::time::{sleep, timeout};

use crate::base::layout::PORTS_FILE;
use crate::base::options::LISTEN_ANYWHERE;
use crate::base::small_file::{self, io_error};
use crate::cluster::system::system_write;
use crate::start::site::{Member, Settings};
use crate::state::this_node::ThisNode;

/// How long the start waits for the system partition to apply its log. On a full disk, it cannot elect a leader.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_EVERY: Duration = Duration::from_millis(5);
/// How long closing the store may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether this start gives the store its first port for gRPC or etcd's API.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FirstPort {
    No,
    /// It does, and the node has no credentials or the store is closed already.
    Record,
    /// It does, and the store must be closed.
    Close,
}

impl FirstPort {
    /// Must run before the placement loop, which writes the node's new address into the map.
    pub(super) async fn detect(this: &ThisNode, settings: &Settings, member: &Member) -> Result<Self, Error> {
        let options = &settings.options;
        let has_port = options.network || !options.etcd.listens().is_empty();
        let has_others = !member.last_members.is_empty() || this.map.current().nodes.len() > 1;
        if has_others || member.identity.joined || member.identity.members.len() > 1 {
            return Ok(Self::No);
        }

        let may_close = has_port && options.security.has_credentials() && !this.access.is_closed();
        let dir = member.dir.clone();
        let had_port = match settings.env.blocking(move || small_file::read(dir.as_ref(), PORTS_FILE, "it is rewritten")).await? {
            Ok(had_port) => had_port,
            // The map does not show the ports of the cluster that a backup came from.
            Err(_) if options.network && (!may_close || member.identity.is_restored()) => true,
            Err(_) => {
                // Nor does it show a port for etcd's API, so such a port may have callers already.
                let had_port = (has_port && !options.network) || has_address(this).await;
                record(settings, member, had_port)
                    .await
                    .or_else(|error| if may_close && !had_port { Err(error) } else { warn(&error) })?;
                had_port
            }
        };

        Ok(match (has_port && !had_port, may_close) {
            (false, _) => Self::No,
            (true, false) => Self::Record,
            (true, true) => Self::Close,
        })
    }

    /// Closes the store if that is due, and records the port.
    pub(super) async fn secure(self, client: &Client, settings: &Settings, member: &Member) -> Result<(), Error> {
        if self == Self::Close {
            let what = "the store gets its first port together with a secret or certificates, so it must be closed";
            let given = settings.options.level_max;
            let needed = Level::ACCESS;
            if given < needed {
                return Err(Error::new(ErrorKind::Config, format!("{what}, but level_max is {given}; raise it to {needed}")));
            }
            let closed = client
                .with_timeout(CLOSE_TIMEOUT)
                .change_access(AccessChange::SetMode { mode: Mode::Closed, force: false })
                .await;
            closed.map_err(|error| Error::with_source(error.kind(), format!("{what}, which has failed: {error}"), error))?;
        }
        if self == Self::No { Ok(()) } else { record(settings, member, true).await.or_else(|error| warn(&error)) }
    }
}

/// Returns whether the map has a real address for any node.
async fn has_address(this: &ThisNode) -> bool {
    let mut map = this.map.current();
    if let Some(system) = this.replicas.get(PartitionId::SYSTEM) {
        // After a crash, the newest map may be only in the log.
        let replayed = async {
            while system_write::newest(this).await.is_err() {
                sleep(POLL_EVERY).await;
            }
        };
        let _ = timeout(REPLAY_TIMEOUT, replayed).await;
        map = this.system.read(&system).await.map_or(map, |held| held.map);
    }
    map.nodes.iter().any(|node| node.addr != LISTEN_ANYWHERE)
}

async fn record(settings: &Settings, member: &Member, had_port: bool) -> Result<(), Error> {
    let dir = member.dir.clone();
    let written = settings.env.blocking(move || small_file::write(dir.root()?.as_ref(), PORTS_FILE, &had_port)).await?;
    written.map_err(|error| io_error(member.dir.path(), &format!("has a file {PORTS_FILE} that cannot be written"), error))
}

/// Lets the start go on after PORTS could not be written, because a node must be able to start on a full disk.
fn warn(error: &Error) -> Result<(), Error> {
    tracing::warn!(%error, "it could not be noted whether this store has had a port; the next start tries again");
    Ok(())
}
