//! Decides what a method requires of its caller, and whose permissions apply to a call: those of a
//! token, of a certificate's user, or of the connection.

use std::sync::{Arc, Once};

use http::header::{AUTHORIZATION, HeaderName};
use http::{HeaderMap, HeaderValue};
use kontiki_types::access::Need;
use tonic::{Code, Status};

use crate::error::{etcd, failed};
use crate::host::Caller;

/// The headers that may carry a token, in gRPC and in the gateway.
static TOKEN_HEADERS: [HeaderName; 3] = [
    HeaderName::from_static("token"),
    AUTHORIZATION,
    HeaderName::from_static("grpc-metadata-token"),
];

/// The name prefixes of the methods that any trusted certificate may call under [`Rules::Cluster`].
/// The other methods change the cluster itself.
const OF_THE_KEYS: [&str; 12] = [
    "etcdserverpb.KV/",
    "etcdserverpb.Watch/",
    "etcdserverpb.Lease/",
    "v3lockpb.Lock/",
    "v3electionpb.Election/",
    "etcdserverpb.Cluster/MemberList",
    "etcdserverpb.Maintenance/Status",
    "etcdserverpb.Maintenance/Alarm",
    "etcdserverpb.Maintenance/Defragment",
    "etcdserverpb.Maintenance/Hash",
    "etcdserverpb.Maintenance/Snapshot",
    "etcdserverpb.Auth/AuthStatus",
];

/// Whose rules decide what each method requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rules {
    Cluster,
    /// Those of etcd before 3.4.42, 3.5.28 and 3.6.9. Its clients may look for members before they
    /// log in.
    OlderEtcd,
    /// Those of later versions. Before 3.5.32 and 3.6.12, only the role root may call `Status`.
    Etcd {
        hides_status: bool,
    },
}

impl Rules {
    /// Returns the rules of an etcd version.
    pub(super) fn of_etcd(version: &str) -> Self {
        let numbers: Vec<u32> =
            version.split('.').filter_map(|number| number.parse().ok()).collect();
        match numbers[..] {
            [3, 0..4, _] | [3, 4, 0..42] | [3, 5, 0..28] | [3, 6, 0..9] => Self::OlderEtcd,
            [3, 4, _] | [3, 5, 0..32] | [3, 6, 0..12] => Self::Etcd { hides_status: true },
            _ => Self::Etcd { hides_status: false },
        }
    }
}

/// What a method requires before its request is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Requires {
    Nothing,
    /// A token or a certificate, even if its user has no permission. The method runs with the
    /// node's own client.
    Identity,
    /// A known user, whose permissions are checked against the request.
    User,
    Admin,
}

impl Requires {
    fn of(method: &str, has_auth: bool, rules: Rules) -> Self {
        match (method.rsplit('/').next().unwrap_or_default(), rules) {
            ("Authenticate", _) => Self::Nothing,
            _ if !has_auth => Self::User,
            ("MemberList", Rules::Etcd { .. })
            | ("Status", Rules::Etcd { hides_status: false })
            | ("Alarm", _) => Self::Identity,
            ("Status" | "Compact", Rules::Etcd { .. }) | ("MemberAdd" | "MoveLeader", _) => {
                Self::Admin
            }
            ("MemberList" | "Status", _) => Self::Nothing,
            (_, Rules::Cluster) => Self::User,
            ("Snapshot" | "HashKV", _) => Self::Admin,
            (name, _) if name.starts_with("Lease") => Self::Identity,
            _ => Self::User,
        }
    }
}

/// The credentials of a call. They are kept so that each of its requests can be checked.
#[derive(Clone)]
pub(super) struct Identity {
    connection: Arc<dyn Caller>,
    token: Option<HeaderValue>,
    pub(super) method: &'static str,
    pub(super) rules: Rules,
    pub(super) requires: Requires,
    /// Whether etcd's authentication was enabled when the call began.
    pub(super) has_auth: bool,
}

impl Identity {
    /// Reads the credentials of a call. As in etcd, a token is ignored while authentication is
    /// disabled.
    pub(super) fn new(
        connection: Arc<dyn Caller>,
        method: &'static str,
        headers: &HeaderMap,
        has_auth: bool,
        rules: Rules,
    ) -> Self {
        let mut tokens =
            TOKEN_HEADERS.iter().filter(|_| has_auth).filter_map(|name| headers.get(name));
        let token = tokens.find(|value| !value.is_empty()).cloned();
        Self {
            connection,
            token,
            method,
            rules,
            requires: Requires::of(method, has_auth, rules),
            has_auth,
        }
    }

    pub(super) fn is_watch(&self) -> bool {
        self.method.ends_with("/Watch")
    }

    /// Returns the caller whose permissions apply, if that caller currently has what the method
    /// requires.
    pub(super) fn check(&self) -> Result<Arc<dyn Caller>, Status> {
        if self.requires == Requires::Nothing {
            return Ok(self.connection.clone());
        }
        let caller = match self.other_than_connection()? {
            Some(caller)
                if self.requires == Requires::Identity
                    && self.rules != Rules::Cluster
                    && self.token.is_none() =>
            {
                return Ok(caller);
            }
            other => other.unwrap_or_else(|| self.connection.clone()),
        };
        // An open cluster admits a caller without a name, so such a caller is asked for a
        // permission that it cannot have.
        let is_nameless = self.has_auth && self.token.is_none() && caller.name().is_none();
        let need =
            if self.requires == Requires::Admin || is_nameless { Need::Admin } else { Need::Known };
        caller
            .judge(self.method, need)
            .map_err(failed)
            .inspect_err(|status| self.advise(status))?;
        Ok(caller)
    }

    /// As in etcd, a token takes precedence over a certificate.
    fn other_than_connection(&self) -> Result<Option<Arc<dyn Caller>>, Status> {
        let Self { connection, method, .. } = self;
        if !self.has_auth {
            let is_included = || {
                self.rules != Rules::Cluster
                    || OF_THE_KEYS.iter().any(|start| method.starts_with(start))
            };
            return Ok(connection.by_certificate().filter(|_| is_included()));
        }
        let Some(token) = &self.token else { return Ok(connection.certified_user()) };
        let text = token.to_str().unwrap_or_default();
        // Accept an expired token for lease renewals. A client that only renews a lease never logs
        // in again, and must not lose the lease when it reconnects.
        let caller = connection.with_token(
            text.strip_prefix("Bearer ").unwrap_or(text),
            method.ends_with("/LeaseKeepAlive"),
        );
        caller.map(Some).ok_or_else(|| etcd(Code::Unauthenticated, "invalid auth token"))
    }

    /// Logs the remedy for a refusal that etcd would not make. The error cannot carry it, because
    /// clients match its exact text.
    fn advise(&self, refusal: &Status) {
        static WARNED: Once = Once::new();
        if !self.has_auth && refusal.code() == Code::InvalidArgument {
            WARNED.call_once(|| {
                tracing::warn!(
                    "an etcd client is refused with `user name is empty`, because the cluster is \
                     closed. To admit clients as etcd does, restart with --etcd-open or \
                     --etcd-trusted-ca-file (docs/etcd/security.md); `kontiki access open` would \
                     open all ports"
                );
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reported_version_selects_the_rules() {
        assert_eq!(
            ["3.3.27", "3.4.41", "3.5.27", "3.6.8"].map(Rules::of_etcd),
            [Rules::OlderEtcd; 4]
        );
        assert!(
            ["3.4.42", "3.5.28", "3.6.9", "3.7.0"]
                .iter()
                .all(|version| Rules::of_etcd(version) != Rules::OlderEtcd)
        );
    }

    #[test]
    fn status_requires_what_the_reported_version_does() {
        let requires = |version| {
            Requires::of("etcdserverpb.Maintenance/Status", true, Rules::of_etcd(version))
        };
        assert_eq!(["3.5.27", "3.6.8"].map(requires), [Requires::Nothing; 2]);
        assert_eq!(["3.4.42", "3.5.28", "3.5.31", "3.6.11"].map(requires), [Requires::Admin; 4]);
        assert_eq!(["3.5.32", "3.6.12", "3.7.0"].map(requires), [Requires::Identity; 3]);
    }
}
