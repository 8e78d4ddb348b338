//! Says who may call this node: in the log, and as a problem while other machines need no
//! credentials.

use kontiki_types::NodeId;
use kontiki_types::access::Mode;
use kontiki_types::problem::{Problem, Severity, code};

use crate::state::{Access, Problems};

/// The node's addresses that other machines can reach.
#[derive(Clone)]
pub(crate) struct Exposure {
    /// The first one that serves everybody while the node is open.
    pub addr: Option<String>,
    /// The first one that serves everybody until etcd's authentication is enabled, even if the node
    /// is closed.
    pub open_etcd: Option<String>,
}

impl Exposure {
    fn problem(&self, access: &Access, node: NodeId) -> Option<Problem> {
        let (addr, remedy) = match (&self.addr, &self.open_etcd) {
            (Some(addr), _) if !access.is_closed() && !access.has_tls() => (
                addr,
                "restart each node with a secret or certificates as well, then run \
                 `kontiki access close`",
            ),
            (Some(addr), _) if !access.is_closed() => {
                (addr, "give the clients credentials, then run `kontiki access close`")
            }
            (_, Some(addr)) if !access.has_logins() => {
                (addr, "run `etcdctl auth enable`, or leave out --etcd-open")
            }
            _ => return None,
        };
        let summary =
            format!("{node} serves other machines on {addr} without asking for credentials");
        Some(Problem::new(code::NODE_OPEN, Severity::Warning, summary, remedy).on(node))
    }
}

/// Runs until the node stops.
pub(super) async fn report(access: &Access, problems: &Problems, node: NodeId, exposure: Exposure) {
    let mut adopted = access.versions();
    let mut logged = None;
    loop {
        let now = describe(access);
        if logged.replace(now) != Some(now) {
            tracing::info!("{now}");
        }
        problems.note("exposure", exposure.problem(access, node));

        if adopted.changed().await.is_err() {
            return;
        }
    }
}

fn describe(access: &Access) -> &'static str {
    if access.policy().rules().head.mode == Mode::Closed {
        "the node is closed: callers need a key"
    } else if access.is_closed() {
        "the node is closed, because it has credentials: callers and other members need a key, \
         although its cluster was open (docs/operate/security.md#close-a-running-cluster)"
    } else if access.is_protected() {
        "etcd's authentication protects its keys and the administration; other namespaces are open"
    } else if access.has_tls() {
        "the node speaks TLS, but is open until `kontiki access close`"
    } else {
        "the node is open: it has no secret or certificates, and every caller may do everything"
    }
}
