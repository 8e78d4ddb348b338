//! `namespace`: lists, creates, renames and deletes namespaces, and sets their quotas.

use kontiki::access::{Mode, Right, relative_time};
use kontiki::admin::{AccessChanged, NamespaceChange, Quotas};
use kontiki::namespace::{Namespace, NamespaceList, Selection, Usage};
use kontiki::{Client, Error, ErrorKind};
use kontiki_backup::shared::recreate_pinned;
use serde_json::{Value, json};

use super::user::unconfirmed;
use crate::log::note;
use crate::output::{self, Output, Stop};
use crate::values::{mark_unverified, show_bytes};

/// Applies a change to a namespace, or lists the namespaces if `change` is `None`.
pub async fn run(
    client: &Client,
    output: Output,
    change: Option<NamespaceChange>,
) -> Result<(), Stop> {
    let Some(change) = change else { return list(&client.namespaces().await?, output) };
    let changed = match &change {
        NamespaceChange::Pin { name } => pin(client, name).await?,
        _ => client.change_namespace(change.clone()).await?,
    };
    let unconfirmed = unconfirmed(&changed.unconfirmed);
    if matches!(change, NamespaceChange::Create { .. } | NamespaceChange::Pin { .. }) {
        warn_of_wide_grants(client).await;
    }
    let human = match &change {
        NamespaceChange::Delete { name, now: false } => {
            format!(
                "done: {change}; its keys are removed in 24 hours, unless you run: kontiki \
                 namespace undelete {name}"
            )
        }
        _ => format!("done: {change}"),
    };
    output.confirm(
        human,
        json!({
            "change": change.to_string(),
            "rules_version": changed.version,
            "unconfirmed": unconfirmed,
        }),
    )
}

/// Warns about users whose store-wide grants cover a new namespace. If this check fails, the
/// namespace is still created.
async fn warn_of_wide_grants(client: &Client) {
    let Some(all) = client.users().await.ok().filter(|all| all.mode == Mode::Closed) else {
        return;
    };
    let wide = [Right::Read.everywhere(), Right::Write.everywhere()];
    let users =
        all.users.iter().filter(|(_, user)| user.grants.iter().any(|grant| wide.contains(grant)));
    let names: Vec<_> = users.map(|(name, _)| name.as_str()).collect();
    if !names.is_empty() {
        note(&format!(
            "grants on all namespaces cover this one too: those of {}; grant with \
             --namespace to keep teams apart",
            names.join(", ")
        ));
    }
}

/// Creates a pinned (etcd-compatible) namespace. If another one has had the name, the revisions go
/// on above its own.
async fn pin(client: &Client, name: &str) -> Result<AccessChanged, Error> {
    let refusal =
        match client.change_namespace(NamespaceChange::PinOnce { name: name.to_owned() }).await {
            Err(error) if error.kind() == ErrorKind::Invalid => error,
            created => return created,
        };
    if client
        .list_namespaces(Selection::All)
        .await?
        .namespaces
        .iter()
        .any(|one| one.is_called(name))
    {
        return Err(refusal);
    }
    recreate_pinned(client, name).await
}

fn list(all: &NamespaceList, output: Output) -> Result<(), Stop> {
    let with_usage = || {
        all.namespaces.iter().map(|one| (one, all.usages.get(&one.id).copied().unwrap_or_default()))
    };
    let mut header = vec!["NAMESPACE", "ID", "SIZE", "READS/S", "WRITES/S", "WEIGHT"];
    header.extend(
        all.namespaces.iter().any(|one| remark(one, all.now_ms).is_some()).then_some("REMARK"),
    );
    let rows = with_usage().map(|(one, usage)| cells(one, usage, all.now_ms));
    let objects: Value = with_usage().map(|(one, usage)| described(one, usage)).collect();
    output.print(
        output::table(&header, rows),
        json!({ "rules_version": all.version, "namespaces": objects }),
    )
}

fn cells(one: &Namespace, usage: Usage, now_ms: u64) -> Vec<String> {
    let of = |used: u64, quota: u64, show: fn(u64) -> String| match quota {
        Quotas::UNLIMITED => show(used),
        quota => format!("{} of {}", show(used), show(quota)),
    };
    let rate = |asked: u64, refused: u64, quota: u64| {
        let accepted = of(asked.saturating_sub(refused), quota, |count| count.to_string());
        if refused > 0 { format!("{accepted}, {refused} refused") } else { accepted }
    };
    let total = match one.quotas.total_bytes {
        Quotas::UNLIMITED => String::new(),
        quota => format!(", with history {}", of(usage.total_bytes, quota, show_bytes)),
    };
    let cells = [
        one.name.clone(),
        one.id.to_string(),
        mark_unverified(of(usage.bytes, one.quotas.bytes, show_bytes), usage.is_size_unverified)
            + &total,
        rate(usage.reads, usage.refused_reads, one.quotas.reads),
        rate(usage.writes, usage.refused_writes, one.quotas.writes),
        one.quotas.weight.to_string(),
    ];
    cells.into_iter().chain(remark(one, now_ms)).collect()
}

fn remark(one: &Namespace, now_ms: u64) -> Option<String> {
    match one.gone_at_ms {
        _ if one.is_reserved() => Some("being pinned".to_owned()),
        Some(at_ms) => Some(format!(
            "deleted: its keys are removed {}",
            relative_time(at_ms.max(now_ms + 1000), now_ms)
        )),
        None => {
            (!one.aliases.is_empty()).then(|| format!("also called {}", one.aliases.join(", ")))
        }
    }
}

fn described(one: &Namespace, usage: Usage) -> Value {
    let limit = |quota: u64| (quota != Quotas::UNLIMITED).then_some(quota);
    let quotas = one.quotas;
    let mut described = json!({
        "namespace": one.name,
        "id": one.id.0,
        "aliases": one.aliases,
        "gone_at_ms": one.gone_at_ms,
        "quotas": {
            "bytes": limit(quotas.bytes),
            "reads": limit(quotas.reads),
            "writes": limit(quotas.writes),
            "weight": quotas.weight,
        },
        "usage": {
            "bytes": usage.bytes,
            "reads": usage.reads,
            "writes": usage.writes,
            "refused_reads": usage.refused_reads,
            "refused_writes": usage.refused_writes,
            "load_us": usage.load_us,
            "size_unverified": usage.is_size_unverified,
        },
    });
    if let Some(quota) = limit(quotas.total_bytes) {
        described["quotas"]["total_bytes"] = quota.into();
        described["usage"]["total_bytes"] = usage.total_bytes.into();
    }
    described
}
