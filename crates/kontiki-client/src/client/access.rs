//! Access control: users, grants, enforcing authentication, denied requests, the audit log, and
//! acting on behalf of other users.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use kontiki_tls::UserToken;
use kontiki_types::access::{AccessChange, AuditRow, Caller, Grant, OnBehalf, Refusals, Users};
use kontiki_types::{CallError, Error, NodeId};

use super::{Client, members};
use crate::endpoint::request::{ChangeAccess, GetRefusals, GetUsers, ReadAudit, TypedRequest};

/// How long to wait for all members to confirm that they enforce a change of the access rules.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// A committed change of the access rules.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessChanged {
    /// The version of the access rules that contains the change.
    pub version: u64,
    /// The members that have not confirmed the change. They authorize requests with older rules
    /// until they are reachable again.
    pub unconfirmed: Vec<NodeId>,
}

/// Users and permissions.
impl Client {
    /// Returns a clone that has only the permissions of `user`, even in an open (unauthenticated)
    /// cluster.
    ///
    /// This works for a node's embedded client and for `root`. For any other client, the calls of
    /// the clone are denied.
    pub fn acting_as(&self, user: impl Into<String>) -> Self {
        self.rpc()
            .on_behalf(OnBehalf { callers: vec![Caller::ActingAs(user.into())], rules_version: 0 })
    }

    /// Returns the access mode and the users. An administrator sees all users, and any other caller
    /// sees only itself.
    pub async fn users(&self) -> Result<Users, Error> {
        self.ask(GetUsers { with_users: true }).await
    }

    /// Changes the access rules, and waits up to 5 s for all members to enforce the new rules.
    pub async fn change_access(&self, change: AccessChange) -> Result<AccessChanged, Error> {
        change.check().map_err(|reject| self.failed(reject.into()))?;
        let version = self.change_rules(|after| ChangeAccess { change, after }).await;
        Ok(self.confirmed(version.map_err(|error| self.failed(error))?).await)
    }

    /// Changes the access rules or a namespace exactly once, and returns the rules' new version.
    /// Every attempt carries the version that they had before the first one, so that the leader can
    /// detect duplicates.
    pub(super) async fn change_rules<R: TypedRequest<Reply = u64>>(
        &self,
        request: impl FnOnce(u64) -> R,
    ) -> Result<u64, CallError> {
        let call = self.call();
        let before = self.router().ask(GetUsers { with_users: false }, call.part()).await?;
        self.router().ask(request(before.version), call).await
    }

    /// Waits for the members to enforce the given version of the access rules.
    pub(super) async fn confirmed(&self, version: u64) -> AccessChanged {
        let router = self.router();
        let patient = self.with_timeout(CONFIRM_TIMEOUT.min(self.timeout / 2));
        // The change is already committed, so the cached map is good enough if the refresh fails.
        let refresh = patient.call();
        let _ = router.refresh(&refresh, router.map.view().generation).await;
        router.refresh_from_source(&refresh).await;
        let map = self.map();
        let confirmed =
            join_all(members(&map).map(|node| router.confirms(node, version, patient.call())))
                .await;
        let unconfirmed = members(&map)
            .zip(confirmed)
            .filter(|(_, confirmed)| !confirmed)
            .map(|(node, _)| node)
            .collect();
        AccessChanged { version, unconfirmed }
    }

    /// Creates a user without any grants, unless the user exists, and returns a new access token
    /// for that user. The token expires after `valid`, if that is given. The token is generated in
    /// this process and cannot be retrieved later.
    pub async fn add_user(
        &self,
        user: impl Into<String>,
        valid: Option<Duration>,
    ) -> Result<(UserToken, AccessChanged), Error> {
        let now = self.ask(GetUsers { with_users: false }).await?;
        let expires_ms = valid.map(|valid| {
            now.now_ms.saturating_add(valid.as_millis().try_into().unwrap_or(u64::MAX))
        });
        let token = UserToken::generate(&now.authority, expires_ms)?;
        let changed = self
            .change_access(AccessChange::AddUser { user: user.into(), key: Some(token.key()?) })
            .await?;
        Ok((token, changed))
    }

    /// Adds grants to a user.
    pub async fn grant(
        &self,
        user: impl Into<String>,
        grants: impl Into<Vec<Grant>>,
    ) -> Result<AccessChanged, Error> {
        self.change_access(AccessChange::Grant { user: user.into(), grants: grants.into() }).await
    }

    /// Revokes grants from a user. Each grant must be specified exactly as it was granted.
    pub async fn revoke(
        &self,
        user: impl Into<String>,
        grants: impl Into<Vec<Grant>>,
    ) -> Result<AccessChanged, Error> {
        self.change_access(AccessChange::Revoke { user: user.into(), grants: grants.into() }).await
    }

    /// Returns the requests that each member has denied, ordered by node id.
    pub async fn refusals(&self) -> Result<Vec<(NodeId, Result<Refusals, Error>)>, Error> {
        self.ask_members(GetRefusals).await
    }

    /// Streams the audit log entries numbered above `after`, each exactly once, oldest first. With
    /// `follow`, the stream continues with new entries, even across leader changes. The stream ends
    /// after an error.
    pub fn audit(&self, after: u64, follow: bool) -> BoxStream<'static, Result<AuditRow, Error>> {
        let rows = stream::try_unfold(
            (self.clone(), None, after),
            move |(client, mut rows, after)| async move {
                let request = ReadAudit { after, follow };
                let row = client.router().next_item(&mut rows, request, || client.call()).await;
                let Some(row) = row.map_err(|error| client.failed(error))? else { return Ok(None) };
                let after = row.number;
                Ok(Some((row, (client, rows, after))))
            },
        );
        rows.boxed()
    }
}
