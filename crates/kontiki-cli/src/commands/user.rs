//! `user`: lists, adds and removes users, grants and revokes rights.

use std::collections::{BTreeMap, BTreeSet};

use kontiki::Client;
use kontiki::access::{
    AccessChange, Fingerprint, Grant, Mode, Right, User, UserKey, Users, relative_time,
};
use kontiki::admin::NamespaceId;
use kontiki::namespace::{Namespaces, Selection};
use serde_json::{Value, json};

use crate::args::access::{GrantArgs, UserCommand};
use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::log::note;
use crate::output::{self, Output, Stop};

pub async fn run(
    client: &Client,
    namespace: Option<&str>,
    output: Output,
    command: UserCommand,
) -> Result<(), Stop> {
    let change = match command {
        UserCommand::List => {
            let mut all = client.users().await?;
            let (roles, has_auth) = roles_of(client).await?;
            for name in roles.keys() {
                all.users.entry(name.clone()).or_default();
            }
            if all.mode != Mode::Closed && !has_auth {
                note(
                    "the cluster is open: every caller may do everything until \
                     `kontiki access close`",
                );
            }
            return list(
                &all,
                &roles,
                &names_for(client, all.users.values().flat_map(|user| &user.grants)).await?,
                output,
            );
        }
        UserCommand::Add { name, no_token: false, valid } => {
            let (token, changed) = client.add_user(&name, valid).await?;
            let key = token.key()?;
            let unconfirmed = unconfirmed(&changed.unconfirmed);
            if token.authority()?.is_empty() {
                note(
                    "the nodes have no secret, so a client needs --tls-ca beside this \
                     token",
                );
            }
            let object = json!({
                "user": name,
                "token": token.expose(),
                "key": key.fingerprint.to_string(),
                "expires_ms": key.expires_ms,
                "unconfirmed": unconfirmed,
            });
            return output.print(token.expose(), object);
        }
        UserCommand::Add { name, .. } => AccessChange::AddUser { user: name, key: None },
        UserCommand::Remove { name, key: None } => AccessChange::RemoveUser { user: name },
        UserCommand::Remove { name, key: Some(key) } => AccessChange::RemoveKey {
            key: find_key(&client.users().await?, &name, &key)?,
            user: name,
        },
        UserCommand::Grant(args) => AccessChange::Grant {
            grants: grants(client, namespace, &args, output.encoding).await?,
            user: args.name,
        },
        UserCommand::Revoke(args) => AccessChange::Revoke {
            grants: grants(client, namespace, &args, output.encoding).await?,
            user: args.name,
        },
    };
    let done = format!("done: {}", change.described(&names_for(client, change.grants()).await?));
    apply(client, output, change, &done).await
}

/// Applies a change, and prints `done` as the human-readable confirmation.
pub async fn apply(
    client: &Client,
    output: Output,
    change: AccessChange,
    done: &str,
) -> Result<(), Stop> {
    let text = change.to_string();
    let changed = client.change_access(change).await?;
    let unconfirmed = unconfirmed(&changed.unconfirmed);
    output.confirm(
        done,
        json!({ "change": text, "rules_version": changed.version, "unconfirmed": unconfirmed }),
    )
}

/// Warns about the nodes that have not confirmed a change of the access rules, and returns their
/// ids.
pub fn unconfirmed(nodes: &[kontiki::NodeId]) -> Vec<u64> {
    for node in nodes {
        note(&format!(
            "{node} has not confirmed the change; it enforces the previous access rules \
             until it reconnects"
        ));
    }
    nodes.iter().map(|node| node.0).collect()
}

async fn grants(
    client: &Client,
    namespace: Option<&str>,
    args: &GrantArgs,
    encoding: Encoding,
) -> Result<Vec<Grant>, Failure> {
    if args.all_namespaces && namespace.is_some() {
        return Err(Failure::usage(
            "--all-namespaces contradicts --namespace (KONTIKI_NAMESPACE); give one of them",
        ));
    }

    let unprefixed = |right: Right| match right {
        Right::Read | Right::Write if !args.all_namespaces => {
            right.on_namespace(NamespaceId::DEFAULT)
        }
        _ => right.everywhere(),
    };
    let prefixes: Vec<_> = args
        .prefix
        .iter()
        .map(|prefix| encoding.decode_key("prefix", prefix))
        .collect::<Result<_, _>>()?;
    let mut grants = Vec::new();
    for right in args.rights.iter().flat_map(|rights| &rights.0) {
        grants.extend(prefixes.iter().map(|prefix| right.on_prefix(prefix)));
        grants.extend(prefixes.is_empty().then(|| unprefixed(*right)));
    }
    let Some(name) = namespace else { return Ok(grants) };
    let id = client.namespace(name).await?.namespace_id();
    Ok(grants.into_iter().map(|grant| grant.within(id)).collect())
}

/// Fetches the namespaces needed to display grants. Skips the request if no grant refers to a
/// namespace.
async fn names_for<'a>(
    client: &Client,
    grants: impl IntoIterator<Item = &'a Grant>,
) -> Result<Namespaces, Failure> {
    if grants.into_iter().all(|grant| grant.named_namespace().is_none()) {
        return Ok(Namespaces::default());
    }
    Ok(Namespaces::of(
        NamespaceId::default(),
        client.list_namespaces(Selection::All).await?.namespaces,
    ))
}

/// The roles of each user that has an account in etcd's `Auth` service.
type Roles = BTreeMap<String, BTreeSet<String>>;

/// Returns the users' roles, and whether etcd's authentication is enabled.
async fn roles_of(client: &Client) -> Result<(Roles, bool), Failure> {
    let logins = client.rpc().logins().await?;
    Ok((
        logins.accounts.into_iter().map(|(name, account)| (name, account.roles)).collect(),
        logins.enabled,
    ))
}

fn find_key(all: &Users, name: &str, typed: &str) -> Result<Fingerprint, Failure> {
    let mut keys =
        all.users.get(name).into_iter().flat_map(|user| &user.keys).map(|key| key.fingerprint);
    let missing = || {
        Failure::usage(format!(
            "{name} has no such key; give the 16 digits that `kontiki user list` shows"
        ))
    };
    keys.find(|key| key.to_string().eq_ignore_ascii_case(typed.trim())).ok_or_else(missing)
}

/// Returns whether a token was issued under another secret than the cluster's newest.
fn is_of_former_secret(key: &UserKey, all: &Users) -> bool {
    key.authority.is_some() && key.authority != kontiki_tls::authority_id(&all.authority)
}

fn list(all: &Users, roles: &Roles, names: &Namespaces, output: Output) -> Result<(), Stop> {
    let key = |key: &UserKey| match key.expires_ms {
        _ if is_of_former_secret(key, all) => format!("{} (of a former secret)", key.fingerprint),
        Some(end) if end <= all.now_ms => format!("{} (expired)", key.fingerprint),
        Some(end) => format!("{} (expires {})", key.fingerprint, relative_time(end, all.now_ms)),
        None => key.fingerprint.to_string(),
    };

    let cell =
        |items: Vec<String>| if items.is_empty() { "-".to_owned() } else { items.join(", ") };
    let rows = all.users.iter().map(|(name, user)| {
        let own_roles = roles.get(name).into_iter().flatten().map(|role| format!("role {role}"));
        vec![
            name.clone(),
            cell(user.grants.iter().map(|grant| grant.described(names)).chain(own_roles).collect()),
            cell(user.keys.iter().map(key).collect()),
        ]
    });

    let users = all.users.iter().map(|(name, user)| {
        let mut object = user_json(name, user, names, output.encoding);
        if let Some(own_roles) = roles.get(name) {
            object["roles"] = json!(own_roles);
        }
        object
    });
    output.print(
        output::table(&["USER", "GRANTS", "KEYS"], rows),
        json!({
            "mode": all.mode.to_string(),
            "rules_version": all.version,
            "users": users.collect::<Value>(),
        }),
    )
}

fn user_json(name: &str, user: &User, names: &Namespaces, encoding: Encoding) -> Value {
    let grants = user.grants.iter().map(|grant| {
        let mut object = json!({ "right": grant.right().to_string() });
        if let Some(id) = grant.named_namespace() {
            object["namespace"] =
                names.get(id).map_or_else(|| id.to_string(), |found| found.name.clone()).into();
        }
        if let Some(prefix) = grant.prefix().filter(|prefix| !prefix.is_empty()) {
            encoding.add_field(&mut object, "prefix", prefix);
        }
        object
    });
    let keys = user
        .keys
        .iter()
        .map(|key| json!({ "key": key.fingerprint.to_string(), "expires_ms": key.expires_ms }));
    json!({ "user": name, "grants": grants.collect::<Value>(), "keys": keys.collect::<Value>() })
}
