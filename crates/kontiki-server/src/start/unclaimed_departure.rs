//! Decides whose departure a file of version 0.1.11 records. It names no store, and after a
//! rollback and a readmission it lies in the directory of a live member, which must keep its data.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::{ClientOptions, Dial};
use kontiki_types::{Error, NodeState};

use crate::base::env::{DataDir, Env};
use crate::base::layout::DEPARTURE_FILE;
use crate::base::remote::remote;
use crate::base::small_file::{self, file_error};
use crate::cluster::identity::belonging;
use crate::directory::departure::Departure;
use crate::directory::identity::Identity;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether the nodes at these addresses list this node as active. A node that has left may
/// get no answer at all.
pub(super) async fn is_active(
    dial: &Arc<dyn Dial>,
    identity: &Identity,
    addrs: impl Iterator<Item = &String>,
) -> bool {
    let nodes: Vec<_> =
        addrs.filter_map(|addr| remote(dial, addr, None, &ClientOptions::default()).ok()).collect();
    let requests: Vec<_> = nodes.iter().map(|node| belonging::ask(node, REQUEST_TIMEOUT)).collect();

    let mut states = Vec::new();
    for (status, map) in join_all(requests).await.into_iter().flatten() {
        if status.cluster == identity.cluster {
            states.extend(map.node(identity.node).map(|own| own.state));
        }
    }
    !states.is_empty() && states.iter().all(|state| *state == NodeState::Active)
}

/// Replaces the file with the departure of this store, or removes it if there is none.
pub(super) async fn settle(
    env: &Env,
    dir: Arc<dyn DataDir>,
    identity: &Identity,
    own: Option<Departure>,
) -> Result<(), Error> {
    let store = identity.store;
    env.blocking(move || {
        let settled = match own {
            Some(departure) => departure.keep(dir.as_ref(), store),
            None => small_file::remove(dir.as_ref(), DEPARTURE_FILE),
        };
        settled.map_err(|error| file_error(dir.as_ref(), DEPARTURE_FILE, "replaced", error))
    })
    .await?
}
