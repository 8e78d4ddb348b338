//! Rules for the transitive dependencies of each crate. `cargo deny` checks licences, bans and
//! sources (`deny.toml`).

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

/// Packages that must not be reachable from a crate by normal and build dependencies, with the
/// reason.
const UNREACHABLE: &[(&str, &[&str], &str)] = &[
    (
        "kontiki-client",
        &["rocksdb", "librocksdb-sys", "openraft"],
        "a remote user must not compile RocksDB",
    ),
    (
        "kontiki-recipes",
        &["rocksdb", "librocksdb-sys", "openraft"],
        "a remote user must not compile RocksDB",
    ),
    (
        "kontiki-backup",
        &["rocksdb", "librocksdb-sys", "openraft", "reqwest"],
        "only its features may add an engine or S3",
    ),
    (
        "kontiki-console",
        &["rocksdb", "librocksdb-sys", "openraft"],
        "a remote user must not compile RocksDB",
    ),
    (
        "kontiki-etcd",
        &["rocksdb", "librocksdb-sys", "openraft"],
        "the front end is a client of its node",
    ),
    ("kontiki-types", &["tokio", "tonic", "openraft", "rand"], "the core does no I/O"),
    ("kontiki-placement", &["tokio", "tonic", "openraft", "rand"], "the core does no I/O"),
    ("kontiki-storage", &["tokio", "tonic", "openraft", "rand"], "the core does no I/O"),
    (
        "kontiki",
        &["tikv-jemalloc-sys"],
        "a library that is embedded does not choose its host's allocator",
    ),
    ("kontiki-cli", &["turmoil"], "production code is not linked with the simulator"),
];

/// One package of the graph.
#[derive(Clone, Debug, Deserialize)]
pub struct Package {
    id: String,
    name: String,
    dependencies: Vec<Wanted>,
}

/// A dependency as declared in the package's manifest.
#[derive(Clone, Debug, Deserialize)]
struct Wanted {
    name: String,
    optional: bool,
}

impl Package {
    /// Returns whether this is one of our crates and `other` is an optional dependency of it. Such
    /// a dependency appears in the graph of the whole workspace as soon as another crate enables
    /// it.
    fn leaves_out(&self, other: &str) -> bool {
        self.name.starts_with("kontiki")
            && self.dependencies.iter().any(|wanted| wanted.name == other && wanted.optional)
    }
}

#[derive(Debug, Deserialize)]
struct Resolve {
    nodes: Vec<Node>,
}

#[derive(Debug, Deserialize)]
struct Node {
    id: String,
    deps: Vec<Edge>,
}

#[derive(Debug, Deserialize)]
struct Edge {
    pkg: String,
    dep_kinds: Vec<EdgeKind>,
}

#[derive(Debug, Deserialize)]
struct EdgeKind {
    kind: Option<String>,
}

/// Packages and their edges, as `cargo metadata` prints them.
#[derive(Debug, Deserialize)]
pub struct Graph {
    packages: Vec<Package>,
    resolve: Resolve,
}

impl Graph {
    /// Reads the output of `cargo metadata --format-version 1`.
    pub fn parse(json: &str) -> Self {
        serde_json::from_str(json).expect("cargo metadata prints what it documents")
    }

    /// Returns the transitive normal and build dependencies of `name`, excluding the optional
    /// dependencies of our own crates.
    fn reach(&self, name: &str) -> BTreeSet<&str> {
        let packages: BTreeMap<&str, &Package> =
            self.packages.iter().map(|p| (p.id.as_str(), p)).collect();
        let edges: BTreeMap<&str, &Vec<Edge>> =
            self.resolve.nodes.iter().map(|node| (node.id.as_str(), &node.deps)).collect();
        let mut seen = BTreeSet::new();
        let mut open: Vec<&str> =
            self.packages.iter().filter(|p| p.name == name).map(|p| p.id.as_str()).collect();
        while let Some(id) = open.pop() {
            if !seen.insert(id) {
                continue;
            }
            for edge in edges.get(id).copied().into_iter().flatten() {
                let other =
                    packages.get(edge.pkg.as_str()).map_or("", |package| package.name.as_str());
                let left_out = packages.get(id).is_some_and(|package| package.leaves_out(other));
                if !left_out
                    && edge.dep_kinds.iter().any(|kind| kind.kind.as_deref() != Some("dev"))
                {
                    open.push(&edge.pkg);
                }
            }
        }
        seen.into_iter()
            .filter_map(|id| packages.get(id).map(|package| package.name.as_str()))
            .collect()
    }
}

/// Checks that no crate depends, even indirectly, on a package that its users must not have to
/// compile.
pub fn check_reach(graph: &Graph) -> Vec<String> {
    let mut violations = Vec::new();
    for (name, banned, why) in UNREACHABLE {
        let reach = graph.reach(name);
        if !reach.contains(name) {
            violations.push(format!("crate {name} is not in the graph: this rule holds nothing"));
        }
        violations.extend(
            banned
                .iter()
                .filter(|b| reach.contains(*b))
                .map(|b| format!("{name} compiles {b}: {why}")),
        );
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn graph(packages: &[&str], edges: &[(&str, &str, &str)]) -> Graph {
        let package = |name: &&str| Package {
            id: (*name).to_owned(),
            name: (*name).to_owned(),
            dependencies: edges
                .iter()
                .filter(|(from, _, _)| from == name)
                .map(|(_, to, kind)| Wanted {
                    name: (*to).to_owned(),
                    optional: *kind == "optional",
                })
                .collect(),
        };

        let node = |name: &str| Node {
            id: name.to_owned(),
            deps: edges
                .iter()
                .filter(|(from, _, _)| *from == name)
                .map(|(_, to, kind)| Edge {
                    pkg: (*to).to_owned(),
                    dep_kinds: vec![EdgeKind {
                        kind: ["dev", "build"].contains(kind).then(|| (*kind).to_owned()),
                    }],
                })
                .collect(),
        };
        Graph {
            packages: packages.iter().map(package).collect(),
            resolve: Resolve { nodes: packages.iter().map(|name| node(name)).collect() },
        }
    }

    #[test]
    fn what_is_compiled_through_others_is_found_and_development_does_not_count() {
        let names = UNREACHABLE.iter().map(|(name, ..)| *name).chain(["middle", "rocksdb"]);
        let packages: Vec<_> = names.collect();
        let through =
            graph(&packages, &[("kontiki-client", "middle", ""), ("middle", "rocksdb", "build")]);
        assert_eq!(
            check_reach(&through),
            ["kontiki-client compiles rocksdb: a remote user must not compile RocksDB"]
        );
        let in_tests = graph(&packages, &[("kontiki-client", "rocksdb", "dev")]);
        assert!(check_reach(&in_tests).is_empty());
        let on_demand = graph(&packages, &[("kontiki-client", "rocksdb", "optional")]);
        assert!(check_reach(&on_demand).is_empty());
        let by_others = graph(
            &packages,
            &[("kontiki-client", "middle", ""), ("middle", "rocksdb", "optional")],
        );
        assert_eq!(check_reach(&by_others).len(), 1);
        assert_eq!(check_reach(&graph(&[], &[])).len(), UNREACHABLE.len());
    }
}
