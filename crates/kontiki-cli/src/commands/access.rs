//! The `access` command. It shows whether a cluster requires authentication (a "closed" cluster),
//! turns authentication on and off, and lists denied calls and the audit log.

use futures::TryStreamExt as _;
use kontiki::access::{
    AccessChange, AccessStatus, AuditRow, EXPIRY_WARNING_MS, Mode, Refusals, Right, relative_time,
};
use kontiki::{Client, Error, ErrorKind, NodeId};
use kontiki_client::rpc::health::{Health, Member};
use serde_json::{Value, json};

use super::user::apply;
use crate::args::access::AccessCommand;
use crate::log::note;
use crate::output::{self, Output, Stop};
use crate::values::{time_of, timestamp, wall_ms};

pub async fn run(client: &Client, output: Output, command: AccessCommand) -> Result<(), Stop> {
    let (mode, force, done) = match command {
        AccessCommand::Status => return status(client, output).await,
        AccessCommand::Refusals => return refusals(client, output).await,
        AccessCommand::Audit { after, follow } => {
            return audit(client, output, after, follow).await;
        }
        AccessCommand::Open => {
            (Mode::Open, false, "the cluster is open: every caller may do everything".to_owned())
        }
        AccessCommand::Close { rehearse: true, .. } => (
            Mode::Rehearsing,
            false,
            "the cluster refuses nothing yet; `kontiki access refusals` shows what it would refuse"
                .to_owned(),
        ),
        AccessCommand::Close { force, .. } => {
            // List the administrators, because any caller could have made itself one while
            // authentication was off.
            let admins = client
                .users()
                .await?
                .users
                .into_iter()
                .filter(|(_, user)| user.grants.contains(&Right::Admin.everywhere()));
            let admins: String = admins.map(|(name, _)| format!(", {name}")).collect();
            (
                Mode::Closed,
                force,
                format!("the cluster is closed; its administrators are: root{admins}"),
            )
        }
    };
    apply(client, output, AccessChange::SetMode { mode, force }, &done).await
}

type ByNode<N, T> = Vec<(N, Result<T, Error>)>;

/// Returns the responses of all nodes, or an error if every call failed and at least one was
/// denied.
pub fn unless_denied<N, T>(answers: ByNode<N, T>) -> Result<ByNode<N, T>, Error> {
    let denied = answers
        .iter()
        .filter_map(|(_, answer)| answer.as_ref().err())
        .find(|error| error.kind() == ErrorKind::Denied);
    match denied {
        Some(denied) if answers.iter().all(|(_, answer)| answer.is_err()) => Err(denied.clone()),
        _ => Ok(answers),
    }
}

/// Warns about problems of one node that need an operator's attention. `due_ms` is when the node
/// wants a new certificate, if its release reports that.
fn warn(node: NodeId, status: &AccessStatus, due_ms: Option<u64>) {
    let now_ms = wall_ms();
    if let Some(end) = status
        .certificate_expires_ms
        .filter(|end| now_ms >= due_ms.unwrap_or(end.saturating_sub(EXPIRY_WARNING_MS)))
    {
        let verb = if end > now_ms { "expires" } else { "expired" };
        note(&format!(
            "the certificate of {node} {verb} {}; replace it",
            relative_time(end, now_ms)
        ));
    }
    if let Some(why) = &status.distrusted {
        note(&format!("{node} is not recognized as a node by its peers; {why}"));
    }
}

pub fn status_json(status: &AccessStatus) -> Value {
    json!({
        "mode": status.mode.to_string(),
        "tls": status.has_tls,
        "certificate_expires_ms": status.certificate_expires_ms,
        "rules_version": status.rules_version,
        "rules_age_ms": status.rules_age_ms,
    })
}

async fn status(client: &Client, output: Output) -> Result<(), Stop> {
    let health = Health::survey(client, false).await?;
    let now_ms = wall_ms();
    let mut rows = Vec::new();
    let mut nodes = Vec::new();

    for Member { info: node, status, own, .. } in &health.nodes {
        let (cells, mut json) = match status.as_ref().map(|status| &status.access) {
            Err(error) => (vec!["unreachable".to_owned()], json!({ "error": error.to_string() })),
            Ok(access) => {
                warn(node.id, access, own.as_ref().and_then(|own| own.certificate_due_ms));
                let tls = access
                    .certificate_expires_ms
                    .map(|end| format!("certificate ends {}", relative_time(end, now_ms)));
                let age = access
                    .rules_age_ms
                    .map_or_else(|| "never".to_owned(), |age_ms| relative_time(0, age_ms));
                (
                    vec![
                        access.mode.to_string(),
                        access.rules_version.to_string(),
                        age,
                        tls.unwrap_or_else(|| "no".to_owned()),
                    ],
                    status_json(access),
                )
            }
        };

        json["node"] = node.id.0.into();
        nodes.push(json);
        rows.push([vec![node.id.to_string()], cells].concat());
    }

    // List the hosts that have called without credentials. Callers with only the `observe`
    // permission may not see them.
    let reports = client
        .refusals()
        .await?
        .into_iter()
        .filter_map(|(node, report)| Some((node, report.ok()?.keyless)));
    let keyless: Vec<_> =
        reports.flat_map(|(node, hosts)| hosts.into_iter().map(move |host| (node, host))).collect();
    let mut human = output::table(&["NODE", "MODE", "RULES", "CONFIRMED", "TLS"], rows);
    if !keyless.is_empty() {
        let hosts = keyless.iter().map(|(node, one)| {
            let last = relative_time(one.last_ms.min(now_ms), now_ms);
            vec![one.host.clone(), node.to_string(), one.connections.to_string(), last]
        });
        let header = ["HOST WITHOUT A KEY", "AT", "OPEN CONNECTIONS", "LAST CONNECTED"];
        human += &format!("\n\n{}", output::table(&header, hosts));
    }

    let hosts = keyless.iter().map(|(node, one)| {
        json!({
            "node": node.0,
            "host": one.host,
            "connections": one.connections,
            "last_ms": one.last_ms,
        })
    });
    output.print(human, json!({ "nodes": nodes, "keyless": hosts.collect::<Value>() }))
}

async fn refusals(client: &Client, output: Output) -> Result<(), Stop> {
    let mut all = Vec::new();
    for (node, report) in unless_denied(client.refusals().await?)? {
        match report {
            Ok(Refusals { calls, .. }) => all.extend(calls.into_iter().map(|call| (node, call))),
            Err(error) => note(&format!("the refusals of {node} are missing: {error}")),
        }
    }

    let now_ms = wall_ms();
    let rows = all.iter().cloned().map(|(node, call)| {
        let last = relative_time(call.last_ms.min(now_ms), now_ms);
        vec![
            node.to_string(),
            call.user,
            call.host,
            call.method,
            call.count.to_string(),
            last,
            call.message,
        ]
    });

    let objects = all.iter().map(|(node, call)| {
        json!({
            "node": node.0,
            "user": call.user,
            "host": call.host,
            "method": call.method,
            "reason": call.reason,
            "count": call.count,
            "last_ms": call.last_ms,
            "message": call.message,
        })
    });
    output.print(
        output::table(&["NODE", "USER", "HOST", "METHOD", "COUNT", "LAST", "WHY"], rows),
        json!({ "refusals": objects.collect::<Value>() }),
    )
}

async fn audit(client: &Client, output: Output, after: u64, follow: bool) -> Result<(), Stop> {
    let mut rows = client.audit(after, follow);
    while let Some(AuditRow { number, at_ms, user, change }) = rows.try_next().await? {
        let time = timestamp(time_of(at_ms));
        output.print(
            format!("{number:<5} {time:.0}  {user:<12} {change}"),
            json!({ "number": number, "at_ms": at_ms, "user": user, "change": change }),
        )?;
    }
    Ok(())
}
