//! `status`, `partitions`, `transfer-leader`: the cluster as its operators see it.

use std::collections::BTreeMap;

use kontiki::admin::{
    BoundaryReason, Descriptor, Figures, Hot, KeyRange, NamespaceId, NodeInfo, PartitionId,
    PartitionSettings, ReplicaReport, Role, SplitLimit, key,
};
use kontiki::namespace::{Namespaces, Selection};
use kontiki::{Error, ErrorKind, NodeId};
use kontiki_client::Client;
use kontiki_client::admin::{NodeStatus, PartitionStatus, Problem, Severity};
use kontiki_client::rpc::health::{Health, Partition};
use serde_json::{Value, json};

use super::node::NOTE_TIMEOUT;
use super::{access, backup, doctor, findings};
use crate::args::low::TransferLeaderArgs;
use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::log::{note, say};
use crate::output::{self, Output, Stop, or_dash};
use crate::values::{mark_unverified, show_bytes, show_ms};

/// The status of each node, or the error from requesting it.
pub type Statuses = Vec<(NodeInfo, Result<NodeStatus, Error>)>;

/// Joins the lists of all nodes, and calls `missing` for each node that has sent none. Fails if no
/// node has answered, or if one has denied the call.
pub fn gathered<N, T>(
    answers: Vec<(N, Result<Vec<T>, Error>)>,
    missing: impl Fn(N, Error),
) -> Result<Vec<T>, Error> {
    let has_answer = answers.iter().any(|(_, answer)| answer.is_ok());
    let mut all = Vec::new();
    for (node, answer) in answers {
        match answer {
            Ok(listed) => all.extend(listed),
            Err(error) if !has_answer || error.kind() == ErrorKind::Denied => return Err(error),
            Err(error) => missing(node, error),
        }
    }
    Ok(all)
}

/// Summarizes a node's status in one word.
fn state(status: &Result<NodeStatus, Error>) -> &'static str {
    match status {
        Err(_) => "unreachable",
        Ok(status) if status.fault.is_some() => "fault",
        Ok(status) if status.ready => "ready",
        Ok(_) => "starting",
    }
}

/// Fails with exit code 3 unless every node is serving and every partition has a leader, so that
/// scripts can wait for a healthy cluster.
fn all_serve(statuses: &Statuses, partitions: &[Partition]) -> Result<(), Stop> {
    let mut bad: Vec<String> = statuses
        .iter()
        .filter(|(_, status)| state(status) != "ready")
        .map(|(node, status)| match status {
            Ok(NodeStatus { fault: Some(fault), .. }) => {
                format!("{} has stopped working ({fault})", node.id)
            }
            Ok(_) => format!("{} is starting", node.id),
            Err(error) => format!("{} does not answer ({error})", node.id),
        })
        .collect();
    let leaderless = partitions.iter().find(|partition| partition.leader.is_none());
    bad.extend(leaderless.map(|partition| format!("{} has no leader", partition.descriptor.id)));
    if bad.is_empty() { Ok(()) } else { Err(Failure::unavailable(bad.join("; ")).into()) }
}

/// Fails with exit code 3 for a critical problem of a cluster that serves.
fn none_is_critical(problems: &[Problem]) -> Result<(), Stop> {
    let Some(problem) = problems.iter().find(|one| one.severity == Severity::Critical) else {
        return Ok(());
    };
    let message = format!("the cluster has the critical problem {}", problem.code.escape_debug());
    Err(Failure::unavailable(message).into())
}

/// Prints the status of each node, and the problems on standard error. Exits with code 3 if a node
/// is not serving, or a problem is critical.
pub async fn status(client: &Client, output: Output) -> Result<(), Stop> {
    let health = Health::survey(client, true).await?;
    let problems = health.problems();
    let (backup_line, backups) = backup::status(&health).unzip();

    let statuses: Statuses =
        health.nodes.into_iter().map(|node| (node.info, node.status)).collect();
    let rows = statuses.iter().map(|(node, status)| {
        let mut cells = vec![node.id.to_string(), node.addr.clone(), state(status).to_owned()];
        if let Ok(status) = status {
            let leads = health.partitions.iter().filter(|p| p.leader == Some(node.id)).count();
            cells.push(format!("{} of {}", leads, status.partitions.len()));
            cells.extend([
                show_bytes(status.log_bytes),
                show_bytes(status.data_bytes),
                show_ms(status.uptime_ms),
                status.version.clone(),
                level(status),
            ]);
        }
        cells
    });

    let header = ["NODE", "ADDRESS", "STATE", "LEADS", "LOG", "DATA", "UPTIME", "VERSION", "LEVEL"];
    let nodes: Value = statuses.iter().map(status_json).collect();
    let printed = output.print(
        output::table(&header, rows),
        json!({ "nodes": nodes, "problems": doctor::to_json(&problems), "backups": backups }),
    );

    backup_line.iter().for_each(|line| note(line));
    problems.iter().for_each(|problem| say(&doctor::line(problem)));

    // A closed pipe (`| head -1`) must not hide an unhealthy cluster.
    all_serve(&statuses, &health.partitions).and(none_is_critical(&problems)).and(printed)
}

/// Formats the cluster level (feature version) that a node uses, and the highest level that its
/// binary supports if that differs. The cluster level cannot exceed what the oldest binary
/// supports.
fn level(status: &NodeStatus) -> String {
    match (status.cluster_level, status.known_level) {
        (now, known) if now == known => now.to_string(),
        (now, known) => format!("{now} (knows {known})"),
    }
}

fn status_json((node, status): &(NodeInfo, Result<NodeStatus, Error>)) -> Value {
    let mut object = json!({ "node": node.id.0, "address": node.addr, "state": state(status) });
    match status {
        Err(error) => object["error"] = error.to_string().into(),
        Ok(status) => {
            object["cluster"] = status.cluster.to_string().into();
            object["version"] = status.version.clone().into();
            object["cluster_level"] = status.cluster_level.0.into();
            object["known_level"] = status.known_level.0.into();
            object["uptime_ms"] = status.uptime_ms.into();
            object["log_bytes"] = status.log_bytes.into();
            object["data_bytes"] = status.data_bytes.into();
            object["fsync_us"] = status.fsync_us.into();
            object["round_trips"] = status
                .round_trips_us
                .iter()
                .map(|(node, took)| json!({ "node": node.0, "us": took }))
                .collect();
            object["access"] = access::status_json(&status.access);
            object["fault"] = status.fault.clone().into();
            object["partitions"] = status.partitions.iter().map(replica_json).collect();
        }
    }
    object
}

fn replica_json(status: &PartitionStatus) -> Value {
    json!({
        "partition": status.id.0,
        "replica": status.replica.0,
        "leader": status.leader.map(|node| node.0),
        "term": status.term,
        "applied_index": status.applied_index,
        "committed_index": status.committed_index,
        "last_index": status.last_index,
        "clock": output::version(status.clock),
        "keys_hint": status.keys_hint,
        "fault": status.fault,
    })
}

/// A partition with the statuses of its replicas.
struct View<'a> {
    descriptor: &'a Descriptor,
    replicas: BTreeMap<NodeId, &'a PartitionStatus>,
    /// The reason for the split at the partition's start key, if one was reported.
    boundary: Option<BoundaryReason>,
}

impl<'a> View<'a> {
    fn new(descriptor: &'a Descriptor, statuses: &'a Statuses) -> Self {
        let of_node = |(node, status): &'a (NodeInfo, Result<NodeStatus, Error>)| {
            let found = status.as_ref().ok()?.partitions.iter().find(|p| p.id == descriptor.id)?;
            Some((node.id, found))
        };
        Self { descriptor, replicas: statuses.iter().filter_map(of_node).collect(), boundary: None }
    }

    /// Returns the leader that a majority has just confirmed. Only such a one reports its voters,
    /// and it does not know at once that they have gone.
    fn leader(&self) -> Option<NodeId> {
        let confirmed = self.replicas.iter().filter(|(_, status)| !status.voters.is_empty());
        let (leader, _) = confirmed.max_by_key(|(_, status)| status.term)?;
        let voters = || self.descriptor.voters();
        let answers = voters().filter(|voter| self.replicas.contains_key(&voter.node)).count();
        (2 * answers > voters().count()).then_some(*leader)
    }

    fn term(&self) -> Option<u64> {
        self.replicas.values().map(|p| p.term).max()
    }

    /// Formats each replica's applied index and its lag behind the highest committed index:
    /// `n1 412, n2 412, n3 410 (-2)`.
    fn progress(&self) -> String {
        let committed = self.replicas.values().map(|p| p.committed_index).max().unwrap_or_default();
        let of = |replica: &kontiki::admin::Replica| {
            let node = match replica.role {
                Role::Voter => replica.node.to_string(),
                other => format!("{} {}", replica.node, role(other)),
            };
            match self.replicas.get(&replica.node) {
                None => format!("{node} ?"),
                Some(p) if p.fault.is_some() => format!("{node} stopped"),
                Some(p) if p.applied_index < committed => {
                    format!("{node} {} (-{})", p.applied_index, committed - p.applied_index)
                }
                Some(p) => format!("{node} {}", p.applied_index),
            }
        };
        self.descriptor.replicas.iter().map(of).collect::<Vec<_>>().join(", ")
    }

    /// Returns the size and load that the leader has measured, if they are for the partition's
    /// current key range.
    fn figures<'r>(&self, reports: &'r [ReplicaReport]) -> Option<&'r Figures> {
        let leader = self.leader()?;
        let is_same = |other: &Descriptor| {
            other.id == self.descriptor.id && other.range == self.descriptor.range
        };
        reports
            .iter()
            .find(|report| report.node == leader && is_same(&report.descriptor))?
            .figures
            .as_ref()
    }

    /// Returns the report of the replica that has applied the most entries.
    fn newest<'r>(&self, reports: &'r [ReplicaReport]) -> Option<&'r ReplicaReport> {
        let own = reports.iter().filter(|report| report.descriptor.id == self.descriptor.id);
        own.max_by_key(|report| self.replicas.get(&report.node).map(|status| status.applied_index))
    }

    fn cells(&self, figures: Option<&Figures>, names: &Namespaces, output: Output) -> Vec<String> {
        let measured = |show: fn(&Figures) -> String| or_dash(figures.map(show));
        let mut cells = vec![
            self.descriptor.id.to_string(),
            show_range(self.descriptor, names, output.encoding),
            self.leader().map_or_else(|| "none".to_owned(), |node| node.to_string()),
            self.term().map_or_default(|term| term.to_string()),
            measured(|figures| {
                mark_unverified(show_bytes(figures.size_bytes), figures.is_size_unverified)
            }),
            or_dash(figures.and_then(|figures| figures.stored_bytes).map(show_bytes)),
            measured(|figures| format!("{} ms/s", figures.load_us.saturating_add(500) / 1000)),
            self.boundary.map_or("-", BoundaryReason::name).to_owned(),
            self.progress(),
        ];
        cells.extend(
            hot_key(figures).map(|key| format!("hot: one key {}", show_key(key, output.encoding))),
        );
        cells
    }

    fn json(
        &self,
        figures: Option<&Figures>,
        newest: Option<&ReplicaReport>,
        encoding: Encoding,
    ) -> Value {
        let replicas = self.descriptor.replicas.iter().map(|replica| {
            let status =
                self.replicas.get(&replica.node).map_or(Value::Null, |status| replica_json(status));
            json!({
                "node": replica.node.0,
                "replica": replica.id.0,
                "role": role(replica.role),
                "voter": replica.votes(),
                "status": status,
            })
        });
        let of_newer_leader = figures.filter(|figures| figures.stored_bytes.is_some());
        let mut object = json!({
            "leader": self.leader().map(|node| node.0),
            "size_bytes": figures.map(|figures| figures.size_bytes),
            "size_unverified": figures.map(|figures| figures.is_size_unverified),
            "stored_bytes": figures.and_then(|figures| figures.stored_bytes),
            "boundary": self.boundary.map(BoundaryReason::name),
            "calls_us": of_newer_leader.map(|figures| figures.calls_us),
            "apply_us": of_newer_leader.map(|figures| figures.apply_us),
            "load_us": figures.map(|figures| figures.load_us),
            "hot": hot_key(figures).is_some(),
            "checked_ms": newest.and_then(|report| report.checked_ms),
            "finding": newest.and_then(|report| report.finding.as_ref()).map(findings::to_json),
            "replicas": replicas.collect::<Value>(),
        });
        if let Some(key) = hot_key(figures) {
            encoding.add_field(&mut object, "hot_key", key);
        }
        with_descriptor(object, self.descriptor, encoding)
    }
}

/// Returns the key that causes most of a hot partition's load, if there is one. Splitting cannot
/// spread such a load.
fn hot_key(figures: Option<&Figures>) -> Option<&[u8]> {
    match figures?.hot.as_ref()? {
        Hot::Key(key) => Some(user_bound(key)),
        Hot::Cut { .. } => None,
    }
}

/// Returns the leader of a partition according to the nodes' statuses.
pub fn leader_of(descriptor: &Descriptor, statuses: &Statuses) -> Option<NodeId> {
    View::new(descriptor, statuses).leader()
}

/// Adds the id, key range and epoch of a partition to a JSON object.
pub fn with_descriptor(mut object: Value, descriptor: &Descriptor, encoding: Encoding) -> Value {
    object["partition"] = descriptor.id.0.into();
    object["system"] = (descriptor.id == PartitionId::SYSTEM).into();
    object["epoch"] = json!({ "conf": descriptor.epoch.conf, "bounds": descriptor.epoch.bounds });
    if descriptor.id != PartitionId::SYSTEM {
        for (name, bound) in [("start", &descriptor.range.start), ("end", &descriptor.range.end)] {
            encoding.add_field(&mut object, name, user_bound(bound));
            if let Some(id) = other_namespace(bound) {
                object[format!("{name}_namespace_id")] = id.0.into();
            }
        }
    }
    object
}

fn role(role: Role) -> &'static str {
    match role {
        Role::Joining => "joining",
        Role::Voter => "voter",
        Role::Leaving => "leaving",
        Role::Learner => "learner",
    }
}

/// Returns the namespace of a partition boundary, or `None` if it is in `default` or at either end
/// of the key space.
pub fn other_namespace(internal: &[u8]) -> Option<NamespaceId> {
    Some(key::namespace_of(internal)).filter(|id| *id > NamespaceId::DEFAULT)
}

/// Returns a partition boundary without its namespace prefix. The result is empty at the ends of
/// the key space and at the start of a namespace.
pub fn user_bound(internal: &[u8]) -> &[u8] {
    key::split_internal(internal).map_or(&[], |(_, user)| user)
}

/// Formats a user key for use in a sentence. Text is quoted, because a key may be a space.
pub fn show_key(user: &[u8], encoding: Encoding) -> String {
    if encoding == Encoding::Text {
        format!("\"{}\"", encoding.show_key(user))
    } else {
        encoding.show_key(user)
    }
}

/// Formats a range of internal keys as user keys, each after the name of its namespace unless that
/// is the default one.
pub fn show_keys(range: &KeyRange, names: &Namespaces, encoding: Encoding) -> String {
    let name = |id| names.get(id).map(|namespace| namespace.name.clone());
    let named = |id| name(id).unwrap_or_else(|| id.to_string());
    let bound =
        |internal: &[u8], open: &str| match (other_namespace(internal), user_bound(internal)) {
            (None, []) => open.to_owned(),
            (None, user) => show_key(user, encoding),
            (Some(id), []) => named(id),
            (Some(id), user) => format!("{}:{}", named(id), show_key(user, encoding)),
        };

    // A namespace ends where the next id begins, which may not be in use.
    let end = if let (Some(id), []) = (other_namespace(&range.end), user_bound(&range.end))
        && name(id).is_none()
        && let Some(previous) = name(NamespaceId(id.0 - 1))
    {
        format!("end of {previous}")
    } else {
        bound(&range.end, "+inf")
    };
    format!("{} .. {end}", bound(&range.start, "-inf"))
}

/// Fetches the names of the namespaces. If that fails, ranges are shown with their ids.
pub async fn namespace_names(client: &Client) -> Namespaces {
    let listed = client.with_timeout(NOTE_TIMEOUT).list_namespaces(Selection::All).await;
    Namespaces::of(NamespaceId::default(), listed.map_or_default(|listed| listed.namespaces))
}

/// Formats the range of a partition as user keys.
pub fn show_range(descriptor: &Descriptor, names: &Namespaces, encoding: Encoding) -> String {
    if descriptor.id == PartitionId::SYSTEM {
        "(system)".to_owned()
    } else {
        show_keys(&descriptor.range, names, encoding)
    }
}

/// Prints the partitions, each with its leader, size, load and replication progress.
pub async fn partitions(client: &Client, output: Output) -> Result<(), Stop> {
    let map = client.refresh_map().await?;
    let (statuses, reports, names) =
        tokio::join!(client.status(), client.replica_reports(), namespace_names(client));
    let statuses = access::unless_denied(statuses?)?;

    // The rest of the table is useful even without sizes and loads.
    let reports = reports
        .inspect_err(|error| tracing::debug!(%error, "no sizes and loads"))
        .unwrap_or_default();
    let reasons: BTreeMap<_, _> = reports.iter().flat_map(|report| &report.boundaries).collect();
    let boundary =
        |descriptor: &Descriptor| reasons.get(&descriptor.range.start).map(|reason| **reason);
    let views = map
        .partitions
        .iter()
        .map(|one| View { boundary: boundary(one), ..View::new(one, &statuses) });
    let views: Vec<_> = views.map(|view| (view.figures(&reports), view)).collect();
    let mut header = vec![
        "PARTITION",
        "KEYS",
        "LEADER",
        "TERM",
        "SIZE",
        "STORED",
        "LOAD",
        "BOUNDARY",
        "REPLICAS (APPLIED)",
    ];
    header.extend(views.iter().any(|(figures, _)| hot_key(*figures).is_some()).then_some("REMARK"));

    let rows = views.iter().map(|(figures, view)| view.cells(*figures, &names, output));
    let partitions: Value = views
        .iter()
        .map(|(figures, view)| view.json(*figures, view.newest(&reports), output.encoding))
        .collect();
    output.print(
        output::table(&header, rows),
        json!({ "partitions": partitions, "nodes": capacities_json(&reports) }),
    )?;

    let unknown = reasons.values().filter(|reason| ***reason == BoundaryReason::Unknown).count();
    if unknown > 0 {
        advise_merging(client, unknown, reports.iter().any(|report| report.merges_unknown)).await;
    }
    Ok(())
}

/// Lists the cores and the disk of each node that has reported them.
fn capacities_json(reports: &[ReplicaReport]) -> Value {
    let nodes: BTreeMap<_, _> =
        reports.iter().filter_map(|report| Some((report.node, report.capacity?))).collect();
    let nodes = nodes.into_iter().map(|(node, has)| {
        json!({
            "node": node.0,
            "millicores": has.millicores,
            "disk_bytes": has.disk_bytes,
            "disk_free_bytes": has.disk_free_bytes,
        })
    });
    nodes.collect()
}

/// Prints advice on merging away partition boundaries of unknown origin, which come from an older
/// Kontiki release or a restore. Prints nothing if the cluster already merges across such
/// boundaries.
async fn advise_merging(client: &Client, unknown: usize, merges_unknown: bool) {
    if let Ok(settings) = client.partition_settings().await
        && !(settings.merge && merges_unknown)
    {
        say(&merge_advice(settings, unknown));
    }
}

/// Returns advice on how to merge away partition boundaries of unknown origin. `unknown` is the
/// number of such boundaries.
fn merge_advice(settings: PartitionSettings, unknown: usize) -> String {
    let state = if settings.merge {
        "merges remove them only between very small, idle partitions"
    } else {
        "merging is off"
    };
    let mut advice = format!(
        "kontiki: no reason is known for {unknown} of the boundaries, and {state}. Fewer \
         partitions are faster; to merge those that are not needed while the cluster serves, run: \
         kontiki partition settings --merge on\n\
         kontiki: to keep such a boundary, as one from --boundaries or --partitions, first run: \
         kontiki partition split --at KEY"
    );
    let limits = [
        ("split-size", settings.split_size, "small"),
        ("split-load", settings.split_load, "nearly idle"),
    ];
    for (name, limit, what) in limits {
        if limit != SplitLimit::Auto {
            advice += &format!(
                "\nkontiki: as long as {name} is not auto, only {what} partitions are merged"
            );
        }
    }
    advice
}

/// Transfers the leadership of a partition to `node`.
pub async fn transfer_leader(
    client: &Client,
    output: Output,
    TransferLeaderArgs { partition, node }: TransferLeaderArgs,
) -> Result<(), Stop> {
    let node = super::node::id_of(&client.map(), &node)?;
    client.transfer_leader(partition, node).await?;
    output.confirm(
        format!("{node} leads {partition}"),
        json!({ "partition": partition.0, "leader": node.0 }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::OutputFormat;

    #[test]
    fn a_hot_key_is_named_and_what_was_not_measured_is_left_open() {
        let internal = |user: &[u8]| key::internal(NamespaceId::DEFAULT, user);
        let descriptor = Descriptor::new(
            PartitionId(2),
            KeyRange::new(internal(b"a"), internal(b"m")),
            &[NodeId(1)],
        );
        let view = View {
            descriptor: &descriptor,
            replicas: BTreeMap::new(),
            boundary: Some(BoundaryReason::Size),
        };
        let output = Output { format: OutputFormat::Table, encoding: Encoding::Text };
        let mut figures = Figures::default();
        figures.size_bytes = 3 << 20;
        figures.load_us = 519_600;
        figures.hot = Some(Hot::Key(internal(b"counter")));
        assert_eq!(
            view.cells(Some(&figures), &Namespaces::default(), output)[5],
            "-",
            "an older leader reports no stored bytes"
        );
        figures.stored_bytes = Some(5 << 20);
        assert_eq!(
            view.cells(Some(&figures), &Namespaces::default(), output)[4..],
            ["3.0 MiB", "5.0 MiB", "520 ms/s", "size", "n1 ?", "hot: one key \"counter\""]
        );
        assert_eq!(
            view.cells(None, &Namespaces::default(), output)[4..],
            ["-", "-", "-", "size", "n1 ?"]
        );
        let fields = |json: Value| {
            json!(["size_bytes", "load_us", "hot", "hot_key"].map(|name| json[name].clone()))
        };
        assert_eq!(
            fields(view.json(Some(&figures), None, Encoding::Text)),
            json!([3 << 20, 519_600, true, "counter"])
        );
        assert_eq!(fields(view.json(None, None, Encoding::Text)), json!([null, null, false, null]));

        figures.is_size_unverified = true;
        assert_eq!(view.cells(Some(&figures), &Namespaces::default(), output)[4], "~3.0 MiB");
        assert_eq!(view.json(Some(&figures), None, Encoding::Text)["size_unverified"], true);
    }

    #[test]
    fn the_advice_to_merge_leaves_explicit_limits_alone_and_names_them() {
        let mut settings = PartitionSettings::default();
        settings.split_load = SplitLimit::Off;
        let advice = merge_advice(settings, 3);
        assert!(
            advice.contains("merging is off")
                && advice.contains("run: kontiki partition settings --merge on\n"),
            "{advice}"
        );
        assert!(
            advice.contains("split-load is not auto") && !advice.contains("split-size"),
            "{advice}"
        );
        settings.merge = true;
        assert!(!merge_advice(settings, 3).contains("merging is off"));
    }

    #[test]
    fn a_range_shows_the_names_of_its_namespaces() {
        let sales = kontiki::namespace::Namespace::new(NamespaceId(2), "sales");
        let names = Namespaces::of(NamespaceId::default(), [sales]);
        let at = |id, user: &str| key::internal(NamespaceId(id), user.as_bytes());
        for (start, end, shown) in [
            (at(1, "g"), at(2, ""), r#""g" .. sales"#),
            (at(2, "m"), at(3, ""), r#"sales:"m" .. end of sales"#),
            (at(3, ""), at(4, ""), "ns3 .. ns4"),
            (at(4, ""), at(4, "m"), r#"ns4 .. ns4:"m""#),
        ] {
            assert_eq!(show_keys(&KeyRange::new(start, end), &names, Encoding::Text), shown);
        }
    }
}
