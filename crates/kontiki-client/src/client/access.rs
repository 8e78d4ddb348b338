//! Calls about access: users, grants, closing the cluster, refusals and audit rows; and clients with the rights of others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use kontiki_tls::UserToken;
use kontiki_types::access::{AccessChange, AuditRow, Caller, Fingerprint, Grant, OnBehalf, Refusals, Users};
use kontiki_types::{Error, NodeId, PartitionId, PartitionMap};

use super::Client;
use crate::endpoint::Endpoint;

/// How long a change waits for all members to confirm it.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);

/// A change of the rules that is committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessChanged {
    /// The version of the rules that has it.
    pub version: u64,
    /// The members that have not confirmed it. They judge by older rules until they have contact again.
    pub unconfirmed: Vec<NodeId>,
}

pub(super) fn members(map: &PartitionMap) -> impl Iterator<Item = NodeId> {
    map.nodes.iter().filter(|node| node.state.is_member()).map(|node| node.id)
}

/// Users and rights.
impl Client {
    /// The same client with only the rights of a user, also in an open cluster. Works for the client of a node and for
    /// `root`; the calls of any other are denied.
    pub fn acting_as(&self, user: impl Into<String>) -> Self {
        self.on_behalf(OnBehalf { callers: vec![Caller::ActingAs(user.into())], rules_version: 0 })
    }

    /// The same client for calls that a node forwards. Callers that were named before stay in front.
    pub fn on_behalf(&self, mut callers: OnBehalf) -> Self {
        if let Some(before) = &self.on_behalf {
            callers.callers.splice(..0, before.callers.iter().cloned());
        }
        Self { on_behalf: Some(Arc::new(callers)), ..self.clone() }
    }

    /// The mode and the users: all for an administrator, else the caller itself.
    pub async fn users(&self) -> Result<Users, Error> {
        self.router().users(true, self.call()).await.map_err(|error| self.failed(error))
    }

    /// The certificate keys that are refused because their nodes were removed. Needs admin and cluster level 10.
    pub async fn revoked_node_keys(&self) -> Result<BTreeMap<Fingerprint, NodeId>, Error> {
        self.router().revoked_node_keys(self.call()).await.map_err(|error| self.failed(error))
    }

    /// Changes the rules, and waits up to 5 s for all members to judge by them.
    pub async fn change_access(&self, change: AccessChange) -> Result<AccessChanged, Error> {
        let version = self.router().change_access(&change, self.call()).await.map_err(|error| self.failed(error))?;
        Ok(self.confirmed(version).await)
    }

    /// Waits for the members to judge by a version of the rules.
    pub(super) async fn confirmed(&self, version: u64) -> AccessChanged {
        let router = self.router();
        let patient = self.with_timeout(CONFIRM_WITHIN.min(self.timeout / 2));
        // The old map will do if there is no new one: the change is made.
        let _ = router.refresh(&patient.call(), router.map.view().generation).await;
        let map = self.map();
        let confirmed = join_all(members(&map).map(|node| router.confirms(&map, node, version, patient.call()))).await;
        let unconfirmed = members(&map).zip(confirmed).filter(|(_, confirmed)| !confirmed).map(|(node, _)| node).collect();
        AccessChanged { version, unconfirmed }
    }

    /// Creates a user without any grant, unless it exists, and returns a new token for it. The token is made in this
    /// process, and cannot be shown again.
    pub async fn add_user(&self, user: impl Into<String>, valid: Option<Duration>) -> Result<(UserToken, AccessChanged), Error> {
        let now = self.router().users(false, self.call()).await.map_err(|error| self.failed(error))?;
        let expires_ms = valid.map(|valid| now.now_ms.saturating_add(valid.as_millis().try_into().unwrap_or(u64::MAX)));
        let token = UserToken::generate(&now.authority, expires_ms)?;
        let changed = self.change_access(AccessChange::AddUser { user: user.into(), key: Some(token.key()?) }).await?;
        Ok((token, changed))
    }

    /// Gives a user grants.
    pub async fn grant(&self, user: impl Into<String>, grants: impl Into<Vec<Grant>>) -> Result<AccessChanged, Error> {
        self.change_access(AccessChange::Grant { user: user.into(), grants: grants.into() }).await
    }

    /// Takes grants back, exactly as they were given.
    pub async fn revoke(&self, user: impl Into<String>, grants: impl Into<Vec<Grant>>) -> Result<AccessChanged, Error> {
        self.change_access(AccessChange::Revoke { user: user.into(), grants: grants.into() }).await
    }

    /// What each member has refused, in the order of their ids.
    pub async fn refusals(&self) -> Result<Vec<(NodeId, Result<Refusals, Error>)>, Error> {
        let map = self.refresh_map().await?;
        let answers = join_all(members(&map).map(|node| self.router().refusals(&map, node, self.call()))).await;
        Ok(members(&map).zip(answers).map(|(node, answer)| (node, answer.map_err(|error| self.failed(error)))).collect())
    }

    /// The audit rows behind number `after`, each once, the oldest first. With `follow` the stream goes on with new rows,
    /// across changes of leader. Ends after an error.
    pub fn audit(&self, after: u64, follow: bool) -> BoxStream<'static, Result<AuditRow, Error>> {
        let rows = stream::try_unfold((self.clone(), None, after), move |(client, mut rows, after)| async move {
            client.router().await_access_level(&mut client.call()).await.map_err(|error| client.failed(error))?;
            let open = |endpoint: &dyn Endpoint, time| endpoint.audit(after, follow, time);
            let row = client.router().next_item(&mut rows, PartitionId::SYSTEM, || client.call(), open).await;
            let Some(row) = row.map_err(|error| client.failed(error))? else { return Ok(None) };
            let after = row.number;
            Ok(Some((row, (client, rows, after))))
        });
        rows.boxed()
    }
}
