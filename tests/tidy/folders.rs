//! Checks that the folders of a crate form layers, like the crates: a file may use only its own
//! folder and those below it.
//!
//! ```text
//!   crates/NAME/src/log/queue.rs   use crate::node::Groups;     imports a higher layer: a violation
//!   crates/NAME/src/lib.rs         pub use node::Groups;        `crate::Groups` counts as `node`
//! ```
//!
//! A folder here is a module that the crate's root declares, such as `log/` or the file `log.rs`.
//! The root may use all of them. So may code under `#[cfg(test)]`, so that a test in a lower folder
//! can build what it needs.

use std::collections::HashMap;

use crate::sources::{Source, code, only_in_tests};

/// For each crate, its folders from the highest layer to the lowest. `kontiki-types` has no row,
/// because its module `limits` holds both the limits that other modules use and the checks of those
/// modules' types.
const FOLDERS: &[(&str, &[&str])] = &[
    (
        "kontiki-backup",
        &[
            "schedule", "restore", "rebuild", "load", "backup", "proof", "catalog", "target",
            "summary", "format", "store", "pace", "report", "blocking", "error",
        ],
    ),
    (
        "kontiki-cli",
        &[
            "commands",
            "output",
            "log",
            "args",
            "settings",
            "checkpoint",
            "encoding",
            "paths",
            "failure",
            "signals",
            "values",
            "text",
        ],
    ),
    (
        "kontiki-client",
        &[
            "admin", "error", "rpc", "toolkit", "client", "remote", "router", "places", "endpoint",
            "dial", "options",
        ],
    ),
    (
        "kontiki-console",
        &[
            "console", "pages", "problems", "health", "catalog", "listing", "history", "layout",
            "query", "text", "clock",
        ],
    ),
    (
        "kontiki-etcd",
        &[
            "import",
            "front",
            "http",
            "services",
            "store",
            "convert",
            "error",
            "host",
            "pb",
            "generated",
        ],
    ),
    ("kontiki-observe", &["explain", "stopwatch", "trace"]),
    (
        "kontiki-placement",
        &[
            "policy",
            "pressure",
            "planner",
            "handover",
            "replicas",
            "learners",
            "leaders",
            "merges",
            "splits",
            "probation",
            "refusal",
            "class",
            "scale",
            "view",
            "members",
            "change",
            "namespaces",
            "load",
            "step",
            "limits",
        ],
    ),
    (
        "kontiki-proto",
        &["error", "convert", "wire", "pack", "v1", "generated", "codec", "metadata"],
    ),
    ("kontiki-raft", &["upkeep", "node", "replica", "adapter", "snapshot", "log", "base"]),
    (
        "kontiki-recipes",
        &[
            "inspect",
            "table",
            "queue",
            "registry",
            "watched",
            "election",
            "lock",
            "wait_queue",
            "live",
            "mirror",
            "lease_guard",
            "unknown_fields",
            "tuples",
            "schema_error",
            "panics",
            "calls",
        ],
    ),
    (
        "kontiki-server",
        &[
            "start",
            "services",
            "local",
            "watch",
            "leases",
            "txn",
            "cluster",
            "transport",
            "state",
            "directory",
            "base",
        ],
    ),
    (
        "kontiki-storage",
        &[
            "salvage",
            "system",
            "machine",
            "pinned",
            "sessions",
            "locks",
            "ends",
            "size",
            "mvcc",
            "engine",
            "record",
            "schema",
            "log",
            "disk",
            "open_files",
            "simulation",
        ],
    ),
    (
        "kontiki-testing",
        &[
            "chaos",
            "shrink",
            "node",
            "builder",
            "cluster",
            "stage",
            "look",
            "machines",
            "interpose",
            "process",
            "env",
            "connections",
            "host",
            "applies",
            "story",
            "clock",
            "links",
            "dice",
            "failure",
            "panics",
            "tags",
        ],
    ),
    (
        "kontiki-tls",
        &[
            "https",
            "tls",
            "verify",
            "guard",
            "chain",
            "certificates",
            "login",
            "secret",
            "token",
            "issue",
            "path",
            "signature",
            "x509",
            "names",
            "provider",
            "line",
        ],
    ),
];

/// The folders of the server's `cluster`, which is large enough to have layers of its own.
const CLUSTER: &[&str] = &[
    "placement",
    "identity",
    "replicas",
    "namespaces",
    "reshape",
    "peers",
    "access",
    "members",
    "system",
];

/// An identifier, `::`, or one other character, with its line.
type Token = (usize, String);

/// Checks that every module of a crate is listed in `FOLDERS`, and uses no module of a higher
/// layer.
pub fn check_folders(sources: &[Source]) -> Vec<String> {
    let of_crates = FOLDERS
        .iter()
        .flat_map(|(name, row)| check_crate(&format!("crates/{name}/src/"), row, sources));
    of_crates.chain(sources.iter().filter_map(check_in_cluster)).collect()
}

fn check_in_cluster(source: &Source) -> Option<String> {
    let file = source
        .path
        .strip_prefix("crates/kontiki-server/src/cluster/")
        .filter(|file| *file != "mod.rs")?;
    let own = CLUSTER.iter().position(|folder| *folder == module(file)[0]);
    let is_used = |folder: &&str| source.text.contains(&format!("crate::cluster::{folder}"));
    let looks_down = own.is_some_and(|own| !CLUSTER[..own].iter().any(is_used));
    (!looks_down).then(|| {
        format!(
            "{} must be in one of {CLUSTER:?}, and use only the folders that follow",
            source.path
        )
    })
}

fn check_crate(root: &str, row: &[&str], sources: &[Source]) -> Vec<String> {
    let files: Vec<(&str, &Source)> = sources
        .iter()
        .filter_map(|source| Some((source.path.strip_prefix(root)?, source)))
        .collect();
    let is_root = |file: &str| matches!(file, "lib.rs" | "main.rs");
    let exported = files
        .iter()
        .find(|(file, _)| is_root(file))
        .map(|(_, lib)| exports(&tokens(&code(&lib.text))));
    let exported = exported.unwrap_or_default();
    let place = |name: &str| row.iter().position(|folder| *folder == name);
    let mut violations: Vec<String> = row
        .iter()
        .filter(|folder| !files.iter().any(|(file, _)| module(file)[0] == **folder))
        .map(|folder| format!("{root} has no {folder}, which its row names"))
        .collect();

    for (file, source) in files
        .iter()
        .filter(|(file, source)| !is_root(file) && !only_in_tests(&source.path, sources))
    {
        let module = module(file);
        let Some(own) = place(module[0]) else {
            violations
                .push(format!("{} has no place in the row of its crate: {row:?}", source.path));
            continue;
        };

        for (line, name) in from_root(&without_tests(tokens(&code(&source.text))), module.len()) {
            let folder = exported.get(&name).unwrap_or(&name);
            // What the crate root re-exports from other crates counts as the lowest layer. The
            // root's own definitions, and glob imports from the root, count as the highest.
            let is_foreign = folder != &name && place(folder).is_none();
            if !is_foreign && place(folder).is_none_or(|used| used < own) {
                violations.push(format!(
                    "{}:{line} uses crate::{name}: {} may use only what follows it in {row:?}",
                    source.path, row[own]
                ));
            }
        }
    }
    violations
}

/// Returns a file's module path, relative to the root of its crate.
fn module(file: &str) -> Vec<&str> {
    file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect()
}

fn tokens(code: &str) -> Vec<Token> {
    let of_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut found: Vec<Token> = Vec::new();
    for (number, line) in code.lines().enumerate() {
        let mut rest = line.trim_start();
        while let Some(first) = rest.chars().next() {
            let length = match first {
                _ if of_word(first) => rest.find(|c| !of_word(c)).unwrap_or(rest.len()),
                ':' if rest.starts_with("::") => 2,
                _ => first.len_utf8(),
            };
            found.push((number + 1, rest[..length].to_owned()));
            rest = rest[length..].trim_start();
        }
    }
    found
}

fn is(tokens: &[Token], at: usize, text: &str) -> bool {
    tokens.get(at).is_some_and(|(_, token)| token == text)
}

/// Removes the items under `#[cfg(test)]`.
fn without_tests(tokens: Vec<Token>) -> Vec<Token> {
    const TESTS: [&str; 7] = ["#", "[", "cfg", "(", "test", ")", "]"];
    let mut left = Vec::with_capacity(tokens.len());
    let mut at = 0;
    while at < tokens.len() {
        if !TESTS.iter().enumerate().all(|(offset, text)| is(&tokens, at + offset, text)) {
            left.push(tokens[at].clone());
            at += 1;
            continue;
        }
        let mut depth = 0_usize;
        for (_, token) in &tokens[at..] {
            at += 1;
            match token.as_str() {
                "{" => depth += 1,
                "}" if depth == 1 => break,
                "}" => depth -= 1,
                ";" if depth == 0 => break,
                _ => {}
            }
        }
    }
    left
}

/// Returns the names in the crate's root that a file refers to, either through `crate::` or through
/// enough `super::` to reach the root from a module at `depth`.
fn from_root(tokens: &[Token], depth: usize) -> Vec<Token> {
    let mut found = Vec::new();
    let mut braces = 0_usize;
    let mut inline = Vec::new();
    for (at, (_, token)) in tokens.iter().enumerate() {
        match token.as_str() {
            "{" => {
                braces += 1;
                if at >= 2 && is(tokens, at - 2, "mod") {
                    inline.push(braces);
                }
            }
            "}" => {
                inline.pop_if(|opened| *opened == braces);
                braces -= 1;
            }
            "crate" if is(tokens, at + 1, "::") => found.extend(first_segments(&tokens[at + 2..])),
            "super" if at < 2 || !is(tokens, at - 2, "super") => {
                let ups = tokens[at..]
                    .chunks(2)
                    .take_while(|pair| is(pair, 0, "super") && is(pair, 1, "::"))
                    .count();
                if ups == depth + inline.len() {
                    found.extend(first_segments(&tokens[at + 2 * ups..]));
                }
            }
            _ => {}
        }
    }

    found
}

/// Returns the first segment of a path, or of each path in a braced group.
fn first_segments(tokens: &[Token]) -> Vec<Token> {
    let mut found = Vec::new();
    let mut depth = 0_usize;
    let mut begins = true;
    for token in tokens {
        match token.1.as_str() {
            "{" => {
                begins = depth == 0;
                depth += 1;
            }
            "}" => depth -= 1,
            "," => begins = depth == 1,
            _ if begins => {
                found.push(token.clone());
                begins = false;
            }
            _ => {}
        }
        if depth == 0 {
            break;
        }
    }
    found
}

/// Returns each name that a root re-exports, with the folder or crate that it comes from.
fn exports(tokens: &[Token]) -> HashMap<String, String> {
    let mut exported = HashMap::new();
    let uses = tokens.iter().enumerate().filter(|(_, (_, token))| token == "use");
    for (at, _) in uses {
        let Some((_, from)) = tokens.get(at + 1) else { continue };
        let end = tokens[at..]
            .iter()
            .position(|(_, token)| token == ";")
            .map_or(tokens.len(), |length| at + length + 1);
        let last =
            tokens[at..end].windows(2).filter(|pair| [",", "}", ";"].contains(&pair[1].1.as_str()));
        exported.extend(last.map(|pair| (pair[0].1.clone(), from.clone())));
    }
    exported
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: [&str; 3] = ["node", "log", "base"];

    /// Returns the violations in one file of a sample crate whose layers are `ROW`.
    fn found(file: &str, text: &str) -> Vec<String> {
        let root = "pub mod base;\n\
                    pub use log::{Queue, queue::Writer as LogWriter};\n\
                    pub use node::Groups;\n\
                    pub use types::Id;\n\
                    fn own() {}";
        let files = [
            ("lib.rs", root),
            ("node.rs", ""),
            ("log/mod.rs", ""),
            ("base/mod.rs", ""),
            (file, text),
        ];
        let source = |(file, text): (&str, &str)| Source {
            path: format!("crates/x/src/{file}"),
            text: text.to_owned(),
        };
        check_crate("crates/x/src/", &ROW, &files.map(source))
    }

    #[test]
    fn a_path_that_runs_up_is_found_however_it_is_written() {
        for bad in [
            "use crate::node::Groups;",
            "use crate::{base::Id, node::{self, Groups}};",
            "use crate::Groups;",
            "use crate::own;",
            "use crate::*;",
            "use super::super::node;",
            "fn f() { crate::node::run() }",
            "mod inner { use super::super::super::node::Groups; }",
            "mod inner {} use super::super::{base, node};",
        ] {
            let found = found("log/queue.rs", bad);
            assert_eq!(found.len(), 1, "{bad}: {found:?}");
            assert!(found[0].starts_with("crates/x/src/log/queue.rs:1 uses crate::"), "{found:?}");
        }
    }

    #[test]
    fn a_path_that_stays_or_runs_down_is_none() {
        for good in [
            "use crate::base::{self, node};",
            "use crate::{LogWriter, Queue, Id};",
            "use super::{node, file};",
            "mod inner { use super::super::node; }",
            "// crate::node\nconst TEXT: &str = \"crate::node\";",
            "#[cfg(test)]\nmod tests { use crate::node::Groups; }",
            "#[cfg(test)]\nuse crate::node::Groups;\nuse crate::base;",
            "pub(crate) struct X;",
        ] {
            assert_eq!(found("log/queue.rs", good), Vec::<String>::new(), "{good}");
        }
        assert_eq!(
            found("log/queue.rs", "#[cfg(test)]\nmod tests {}\nuse crate::node;").len(),
            1,
            "a test ends where it ends"
        );
        assert_eq!(found("node/inbound.rs", "use crate::{base, log, node};"), Vec::<String>::new());
    }

    #[test]
    fn a_module_without_a_place_and_a_place_without_a_module_are_found() {
        assert_eq!(found("other.rs", "").len(), 1);
        let lib = Source { path: "crates/x/src/lib.rs".to_owned(), text: String::new() };
        assert_eq!(check_crate("crates/x/src/", &ROW, &[lib]).len(), ROW.len());
    }
}
