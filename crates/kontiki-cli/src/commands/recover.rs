//! `recover`: creates a new cluster from the surviving data directories of an old cluster in which
//! a partition has lost its quorum, or its only replica is damaged. It works offline, on copies.
//! The original directories are locked while they are copied, and stay unchanged.
//!
//! ```text
//!   survivors ── copy ──> survey: logs replayed ── choice: per key, the newest range epoch and log ──> rows ──> a new cluster
//! ```
//!
//! Writes that only the lost nodes held are lost, and cannot be listed. The command therefore
//! reports exactly where data may be missing, and refuses a cluster that can still serve.

mod choice;
mod copy;
mod losses;
mod source;
mod survey;
mod tables;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use kontiki::access::{Mode, Policy};
use kontiki::admin::offline::LogEnd;
use kontiki::namespace::Namespaces;
use kontiki::{NodeId, limits};
use kontiki_backup::shared::{Plan, TargetDir};
use serde_json::{Value, json};

use self::choice::{Piece, SurvivingReplica};
use self::losses::Loss;
use self::survey::Survey;
use super::backup::shown_in;
use super::cluster::{other_namespace, show_keys, user_bound};
use super::findings;
use super::import::bar;
use super::restore::start_with;
use crate::args::low::RecoverArgs;
use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::log::note;
use crate::output::{self, Output, Stop};
use crate::values::show_rows;

/// What the directories hold, and what they have lost.
struct Found {
    survey: Survey,
    policy: Policy,
    losses: Vec<Loss>,
}

pub async fn run(output: Output, asked: RecoverArgs, has_credentials: bool) -> Result<(), Stop> {
    let place = TargetDir::claim(&asked.to, &asked.from)?;
    let sources = place.sources();
    let from = asked.from.clone();
    let found =
        tokio::task::spawn_blocking(move || inspect(&from, &sources, has_credentials)).await;
    let found =
        found.map_err(|error| Failure::internal(format!("inspecting the directories: {error}")))?;
    let Found { survey, policy, losses } =
        match found.and_then(|found| check(&found, &asked, output.encoding).map(|()| found)) {
            Ok(found) => found,
            Err(failure) => {
                // Ignore a failed cleanup: the original error matters more, and the next attempt
                // removes any leftovers.
                let _ = place.give_up();
                return Err(failure.into());
            }
        };

    let report = report(&survey);
    let damaged = losses::json(&losses, output.encoding);
    let has_lost_replicas = has_stand_in(&survey);
    let mut lines = lines(&survey, output.encoding);
    lines.extend(damage(&survey, &losses, output.encoding).map(|damage| format!("\n{damage}")));

    let cluster_name = asked.cluster.cluster_name.unwrap_or_else(|| survey.cluster_name.clone());
    let table = policy.namespaces();
    let mut plan = Plan::new(cluster_name, survey.clock());
    plan.namespaces = table.all().filter(|namespace| !namespace.is_reserved()).cloned().collect();
    plan.rules = policy.rules().clone();
    plan.pinned = survey.pinned();
    plan.logins = policy.logins().shown(true);

    plan.pinned.retain(|id, _| {
        !table.is_gone(*id) && table.get(*id).is_none_or(|namespace| !namespace.is_reserved())
    });
    plan.boundaries = boundaries(&survey.pieces);
    plan.inherits_cut = true;
    plan.partitioning = survey.partitioning.clone();
    if let Some(replication) = &survey.replication {
        plan.replication = replication.clone();
    }
    plan.replication.restore_with(asked.cluster.replicas);
    plan.level_max = asked.cluster.level_max;

    let start = start_with(&asked.to, plan.rules.head.mode == Mode::Closed);
    let old = survey.cluster;
    let to = asked.to.display().to_string();
    let bar = bar(None);
    plan.report_to(note, shown_in(&bar));

    // The closure owns the survey, so the copied data directories are closed before they are
    // removed.
    let building =
        plan.build(
            place,
            format!("{to} is not complete, and the same command starts over"),
            move |intake| {
                // The keys of a deleted namespace may not have been purged yet.
                intake.send(survey.rows().filter(|row| {
                    !row.as_ref().is_ok_and(|(id, _)| policy.namespaces().is_gone(*id))
                }))
            },
        );
    let built = building.await;
    bar.finish_and_clear();

    let (cluster, rows) = built?;
    output.confirm(
        format!(
            "{lines}\nrecovered {} into {to}: the cluster {cluster}, in place of {old}\n\
             start it: {start}",
            show_rows(rows)
        ),
        json!({
            "rows": rows,
            "cluster": cluster.to_string(),
            "old_cluster": old.to_string(),
            "data": to,
            "partitions": report,
            "damaged": damaged,
            "replica_records_lost": has_lost_replicas,
        }),
    )
}

fn inspect(from: &[PathBuf], sources: &Path, has_credentials: bool) -> Result<Found, Failure> {
    let survey = Survey::new(from, sources)?;
    let policy = survey.policy(has_credentials);
    let losses = losses::list(&survey, &policy)?;
    Ok(Found { survey, policy, losses })
}

fn check(
    Found { survey, losses, .. }: &Found,
    asked: &RecoverArgs,
    encoding: Encoding,
) -> Result<(), Failure> {
    if survey.is_empty() {
        return Err(Failure::bad_file(
            "the directories hold no replica at all: there is nothing to recover",
        ));
    }

    for (node, why) in &survey.refusals {
        note(&format!("{node} would not serve: {why}"));
    }
    if survey.is_healthy() && !asked.force {
        let refused: Vec<String> = survey.refusals.keys().map(NodeId::to_string).collect();
        let except = if refused.is_empty() {
            String::new()
        } else {
            format!(" except {}", refused.join(", "))
        };
        return Err(Failure::usage(format!(
            "every partition has a majority of its replicas in these directories: the cluster is \
             healthy. Start these nodes{except} and nothing is lost; then replace the others \
             (`kontiki node remove`). To leave that cluster behind anyway, or if these are volume \
             snapshots, use --force (docs/operate/backup.md#restore-volume-snapshots)"
        )));
    }

    let missing =
        survey.pieces.iter().filter(|piece| !piece.is_system() && piece.source.is_none()).map(
            |piece| {
                let keys = show_keys(&piece.keys, &Namespaces::default(), Encoding::default());
                piece.partition.as_ref().map_or_else(
                    || format!("the keys {keys}"),
                    |known| format!("{} ({keys})", known.id),
                )
            },
        );

    let missing: Vec<String> = missing.collect();
    if !missing.is_empty() && !asked.accept_loss {
        return Err(Failure::bad_file(format!(
            "no readable replica is left of {}; give more directories with --from, or use \
             --accept-loss to continue without those keys",
            missing.join(", ")
        )));
    }

    match damage(survey, losses, encoding) {
        Some(damage) if !asked.accept_loss => Err(Failure::bad_file(format!(
            "{damage}\nrestore a backup, give the directories of other nodes with --from, or add \
             --accept-loss to continue"
        ))),
        _ => Ok(()),
    }
}

/// Returns whether some rows come from a directory that has lost the records of its replicas.
fn has_stand_in(survey: &Survey) -> bool {
    survey.pieces.iter().any(|piece| {
        !piece.is_system() && piece.source.as_ref().is_some_and(SurvivingReplica::is_stand_in)
    })
}

/// Describes what damage has cost, or returns `None` if it has cost nothing.
fn damage(survey: &Survey, losses: &[Loss], encoding: Encoding) -> Option<String> {
    let stand_in = "the records of the replicas are lost: a transaction that was in progress may \
                    be partly applied, and keys that only other nodes held cannot be listed";
    let mut parts = Vec::new();
    parts.extend(has_stand_in(survey).then(|| stand_in.to_owned()));
    parts.extend(survey.pieces.iter().filter_map(failed_check));
    parts.extend((!losses.is_empty()).then(|| losses::table(losses, encoding)));
    (!parts.is_empty()).then(|| parts.join("\n"))
}

/// Describes the replica check that the source of a range has failed, if it has.
fn failed_check(piece: &Piece) -> Option<String> {
    let source = piece.source.as_ref()?;
    let [detail, span, _] = findings::describe(source.failed_check()?);
    let (node, partition) = source.name();
    Some(format!(
        "the replica of {partition} on {node} has failed a check, so its rows may be wrong: \
         {detail}, {span}"
    ))
}

/// Returns the split keys of the namespace `default`, from the newest known partitions. Their
/// descriptors may date from different times, so there may be more partitions than a cluster
/// allows. The list is then truncated to that limit.
fn boundaries(pieces: &[Piece]) -> Vec<Bytes> {
    let id = |piece: &Piece| piece.partition.as_ref().map(|known| known.id);
    let starts = pieces
        .windows(2)
        .filter(|pair| id(&pair[0]) != id(&pair[1]))
        .map(|pair| &pair[1].keys.start);
    let starts =
        starts.filter(|start| other_namespace(start).is_none()).map(|start| user_bound(start));
    starts
        .filter(|user| !user.is_empty())
        .take(limits::PARTITIONS_MAX as usize - 2)
        .map(Bytes::copy_from_slice)
        .collect()
}

fn report(survey: &Survey) -> Vec<Value> {
    let each = survey.pieces.iter().filter_map(|piece| {
        let id = piece.partition_id()?;
        let source = piece.source.as_ref();
        let log = source.filter(|source| !source.is_stand_in());
        let end = |end: LogEnd| {
            json!({
                "term": end.term,
                "leader": end.leader.0,
                "index": end.index,
            })
        };
        Some(json!({
            "partition": id.0,
            "range": piece.keys.to_string(),
            "taken_from": source.map(|source| source.node.0),
            "taken_from_partition": log.map(|source| source.now.id.0),
            "applied": log.map(|source| end(source.found.applied)),
            "committed": log.map(|source| end(source.found.committed)),
            "last": log.map(|source| end(source.found.last)),
            "majority_seen": piece.has_quorum(),
            "not_seen": piece.not_seen().iter().map(|node| node.0).collect::<Vec<_>>(),
            "failed_check": source.and_then(SurvivingReplica::failed_check).map(findings::to_json),
            "broken": survey
                .broken
                .get(&id)
                .into_iter()
                .flat_map(|nodes| nodes.values())
                .collect::<Vec<_>>(),
        }))
    });
    each.collect()
}

fn lines(survey: &Survey, encoding: Encoding) -> String {
    let pieces = &survey.pieces;
    let affected = survey.affected();
    let rows = pieces.iter().filter(|piece| piece.partition.is_some() || !piece.is_system()).map(
        |piece| {
            let id = piece.partition_id();
            let node = piece.source.as_ref().map(|source| source.node);
            let source = piece.source.as_ref().filter(|source| !source.is_stand_in());
            let or_none = |cell: Option<String>| cell.unwrap_or_else(|| "none".to_owned());
            let end = |end: Option<LogEnd>| {
                or_none(end.map(|end| format!("{} of term {}", end.index, end.term)))
            };

            let other = source.map(|source| source.now.id).filter(|other| Some(*other) != id);
            let other = other.map_or_default(|other| format!(" of {other}"));
            let nodes: Vec<String> = piece.not_seen().iter().map(NodeId::to_string).collect();
            let lost = match source.map(|source| source.found.last.index) {
                None if node.is_none() => "EVERYTHING: no replica is left".to_owned(),
                None if nodes.is_empty() => "what was damaged".to_owned(),
                None => format!("what was damaged, and what only {} knew", nodes.join(", ")),
                Some(_) if source.and_then(SurvivingReplica::failed_check).is_some() => {
                    "ANYTHING: it has failed a check".to_owned()
                }
                Some(_)
                    if piece.has_quorum()
                        && affected.iter().any(|keys| keys.overlaps(&piece.keys)) =>
                {
                    "what was damaged".to_owned()
                }
                Some(last) if piece.has_quorum() && !survey.would_serve(piece) => {
                    format!("what was written after entry {last}{other}, if anything")
                }
                Some(_) if piece.has_quorum() => "nothing: a majority was seen".to_owned(),
                Some(last) if nodes.is_empty() => {
                    format!("what was written after entry {last}{other}")
                }
                Some(last) => format!("what {} knew after entry {last}{other}", nodes.join(", ")),
            };

            vec![
                id.map_or_else(|| "unknown".to_owned(), |id| id.to_string()),
                if piece.is_system() {
                    "(system)".to_owned()
                } else {
                    show_keys(&piece.keys, &Namespaces::default(), encoding)
                },
                or_none(node.map(|node| node.to_string())),
                end(source.map(|source| source.found.applied)),
                end(source.map(|source| source.found.committed)),
                end(source.map(|source| source.found.last)),
                lost,
            ]
        },
    );

    let header =
        ["PARTITION", "KEYS", "TAKEN FROM", "APPLIED", "COMMITTED", "LAST ENTRY", "MAY BE LOST"];
    let table = output::table(&header, rows);
    let mut users = pieces.iter().filter(|piece| !piece.is_system());
    if users.clone().count() < 2 || users.all(Piece::has_quorum) {
        return table;
    }
    format!(
        "{table}\nwhere entries are lost, a transaction over several partitions may be partly \
         applied"
    )
}
