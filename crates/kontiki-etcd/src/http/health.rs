//! The endpoints for probes: `/health`, `/livez` and `/readyz`, and the individual checks under
//! `/livez` and `/readyz`.

use http::{Response, StatusCode};
use tonic::body::Body;

use super::response::{TEXT, page, refusal};
use crate::services::{Current, check_health};

/// One check of `/livez` or `/readyz`.
#[derive(Clone, Copy)]
enum Check {
    Live,
    Intact,
    CaughtUp,
    Read { is_serializable: bool },
}

/// The checks, with the names that etcd uses. Checks that need no other node come first.
const LIVE: &[(&str, Check)] = &[("serializable_read", Check::Live)];
const READY: &[(&str, Check)] = &[
    ("data_corruption", Check::Intact),
    ("non_learner", Check::CaughtUp),
    ("serializable_read", Check::Read { is_serializable: true }),
    ("linearizable_read", Check::Read { is_serializable: false }),
];

impl Check {
    /// Returns why the check fails, if it does.
    async fn failure(self, current: &Current) -> Option<&'static str> {
        let host = &current.host;
        match self {
            // A node that is waiting for its cluster still counts as live.
            Self::Live => (!host.is_live()).then_some("the node has failed; its log says why"),
            Self::Intact => {
                host.is_corrupt().then_some("the node's data is damaged, and is being replaced")
            }
            Self::CaughtUp if host.disk_hangs() => Some("the node's disk is stalled"),
            Self::CaughtUp => {
                (!host.is_ready()).then_some("the node is not ready; `kontiki status` says why")
            }
            Self::Read { is_serializable } => {
                let has_failed = check_health(current, is_serializable).await.is_err();
                has_failed.then_some(
                    "the etcd namespace does not respond to reads; the node's log says why",
                )
            }
        }
    }
}

/// Returns the values of a parameter in a query string.
fn values<'q>(query: &'q str, name: &str) -> Vec<&'q str> {
    let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.filter(|(found, _)| *found == name).map(|(_, value)| value).collect()
}

/// The checks that a request selects.
pub(super) struct Checks(Vec<(&'static str, Check)>);

impl Checks {
    /// Returns `None` unless the path is `/livez`, `/readyz`, or a check below one of them.
    pub(super) fn of(path: &str, query: &str) -> Option<Self> {
        let (all, rest) = match path.strip_prefix("/livez") {
            Some(rest) => (LIVE, rest),
            None => (READY, path.strip_prefix("/readyz")?),
        };
        if rest.is_empty() {
            let mut excluded = values(query, "exclude");
            if values(query, "serializable").contains(&"true") {
                excluded.push("linearizable_read");
            }
            return Some(Self(
                all.iter().copied().filter(|(name, _)| !excluded.contains(name)).collect(),
            ));
        }
        all.iter()
            .find(|(name, _)| rest.strip_prefix('/') == Some(*name))
            .map(|check| Self(vec![*check]))
    }

    /// Runs the checks up to the first failure, so that a probe does not wait for reads on a node
    /// that is not ready.
    pub(super) async fn answer(self, current: &Current, query: &str) -> Response<Body> {
        let mut passed = String::new();
        for (name, check) in self.0 {
            if let Some(why) = check.failure(current).await {
                return refusal(
                    StatusCode::SERVICE_UNAVAILABLE,
                    &format!("{passed}[-]{name} failed: {why}"),
                );
            }
            passed.extend(["[+]", name, " ok\n"]);
        }
        page(
            StatusCode::OK,
            TEXT,
            if values(query, "verbose").is_empty() { "ok\n".to_owned() } else { passed + "ok\n" },
        )
    }
}

/// Answers `/health`. It ignores readiness, because it is also used as a liveness probe, where a
/// failure would kill a node that is catching up.
pub(super) async fn health(current: &Current, query: &str) -> Response<Body> {
    let is_serializable = values(query, "serializable").contains(&"true");
    let heeds_space = !values(query, "exclude").contains(&"NOSPACE");
    let reason = if current.host.disk_hangs() {
        "DISK HANGS"
    } else if check_health(current, is_serializable).await.is_err() {
        "RAFT NO LEADER"
    } else if heeds_space && is_full(current).await {
        "ALARM NOSPACE"
    } else {
        ""
    };
    let status = if reason.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    page(status, TEXT, format!(r#"{{"health":"{}","reason":"{reason}"}}"#, reason.is_empty()))
}

async fn is_full(current: &Current) -> bool {
    let Ok(store) = current.store().await else { return false };
    // If the replica is slow to answer, its last known status is used.
    let _ = store.poll_status().await.map(drop);
    store.figures.status().is_full
}
