//! The table of crate layers, and the checks that enforce it on the manifests.

use std::collections::BTreeSet;

/// For each crate, the workspace crates that it may use. Development dependencies count too,
/// because a test that uses a higher layer is in the wrong place.
const LAYERS: &[(&str, &[&str])] = &[
    ("kontiki-types", &[]),
    ("kontiki-storage", &["kontiki-types"]),
    ("kontiki-placement", &["kontiki-types"]),
    ("kontiki-proto", &["kontiki-types"]),
    ("kontiki-tls", &["kontiki-types"]),
    ("kontiki-observe", &["kontiki-types"]),
    ("kontiki-raft", &["kontiki-types", "kontiki-observe", "kontiki-storage"]),
    ("kontiki-client", &["kontiki-observe", "kontiki-tls", "kontiki-types", "kontiki-proto"]),
    (
        "kontiki-server",
        &[
            "kontiki-observe",
            "kontiki-tls",
            "kontiki-types",
            "kontiki-storage",
            "kontiki-placement",
            "kontiki-proto",
            "kontiki-raft",
            "kontiki-client",
            "kontiki-etcd",
        ],
    ),
    (
        "kontiki",
        &[
            "kontiki-server",
            "kontiki-client",
            "kontiki-console",
            "kontiki-recipes",
            "kontiki-testing",
            "kontiki-types",
        ],
    ),
    ("kontiki-recipes", &["kontiki-client", "kontiki-types"]),
    ("kontiki-console", &["kontiki-client", "kontiki-recipes", "kontiki-types"]),
    (
        "kontiki-backup",
        &[
            "kontiki",
            "kontiki-client",
            "kontiki-etcd",
            "kontiki-recipes",
            "kontiki-tls",
            "kontiki-types",
        ],
    ),
    (
        "kontiki-cli",
        &[
            "kontiki",
            "kontiki-backup",
            "kontiki-client",
            "kontiki-etcd",
            "kontiki-launcher",
            "kontiki-recipes",
            "kontiki-storage",
            "kontiki-tls",
        ],
    ),
    ("kontiki-etcd", &["kontiki-client", "kontiki-proto", "kontiki-types"]),
    (
        "kontiki-chaos",
        &[
            "kontiki",
            "kontiki-checker",
            "kontiki-client",
            "kontiki-launcher",
            "kontiki-recipes",
            "kontiki-scenarios",
            "kontiki-tests",
            "kontiki-types",
            "kontiki-workload",
        ],
    ),
    ("kontiki-applications", &["kontiki-client", "kontiki-recipes"]),
    ("kontiki-checker", &[]),
    ("kontiki-examples", &["kontiki"]),
    ("kontiki-launcher", &[]),
    ("kontiki-replay", &["kontiki-proto", "kontiki-storage", "kontiki-types"]),
    ("kontiki-tidy", &[]),
    (
        "kontiki-testing",
        &[
            "kontiki-tls",
            "kontiki-server",
            "kontiki-client",
            "kontiki-raft",
            "kontiki-recipes",
            "kontiki-storage",
            "kontiki-types",
        ],
    ),
    (
        "kontiki-sim",
        &[
            "kontiki-applications",
            "kontiki-checker",
            "kontiki-client",
            "kontiki-raft",
            "kontiki-recipes",
            "kontiki-scenarios",
            "kontiki-server",
            "kontiki-storage",
            "kontiki-testing",
            "kontiki-tls",
            "kontiki-types",
            "kontiki-workload",
        ],
    ),
    (
        "kontiki-scenarios",
        &[
            "kontiki-checker",
            "kontiki-client",
            "kontiki-etcd",
            "kontiki-recipes",
            "kontiki-testing",
            "kontiki-types",
        ],
    ),
    (
        "kontiki-workload",
        &["kontiki-checker", "kontiki-client", "kontiki-recipes", "kontiki-types"],
    ),
    (
        "kontiki-tests",
        &[
            "kontiki",
            "kontiki-applications",
            "kontiki-backup",
            "kontiki-tls",
            "kontiki-checker",
            "kontiki-cli",
            "kontiki-client",
            "kontiki-etcd",
            "kontiki-launcher",
            "kontiki-proto",
            "kontiki-raft",
            "kontiki-recipes",
            "kontiki-server",
            "kontiki-storage",
            "kontiki-types",
            "kontiki-workload",
        ],
    ),
    ("kontiki-basics", &["kontiki", "kontiki-checker", "kontiki-testing", "kontiki-tests"]),
    ("kontiki-bench", &["kontiki", "kontiki-client", "kontiki-launcher", "kontiki-recipes"]),
    (
        "kontiki-micro",
        &["kontiki-bench", "kontiki-client", "kontiki-storage", "kontiki-testing", "kontiki-types"],
    ),
];

/// Packages that only the named crates may use, with the reason. A name ending in `*` covers every
/// package with that prefix.
const ONLY: &[(&str, &[&str], &str)] = &[
    ("openraft*", &["kontiki-raft"], "an upgrade of openraft touches one crate"),
    (
        "rocksdb",
        &["kontiki-storage", "kontiki-bench"],
        "one engine trait hides RocksDB; a benchmark compares with it",
    ),
    ("fjall", &["kontiki-bench"], "only a benchmark compares with other stores"),
    ("redb", &["kontiki-bench"], "only a benchmark compares with other stores"),
    ("rusqlite", &["kontiki-bench"], "only a benchmark compares with other stores"),
    ("bincode", &["kontiki-types"], "one encoding of what is persisted or sent"),
    ("rustls*", &["kontiki-tls", "kontiki-replay"], "one home for cryptography"),
    ("tokio-rustls", &["kontiki-tls"], "one home for cryptography"),
    ("aws-lc*", &["kontiki-tls", "kontiki-replay"], "one home for cryptography"),
    ("graviola", &["kontiki-tls"], "one home for cryptography"),
    ("rcgen", &["kontiki-tls"], "one home for cryptography"),
    ("x509*", &["kontiki-tls", "kontiki-replay"], "one home for cryptography"),
    ("object_store", &["kontiki-backup"], "only backups talk to S3"),
    ("reqwest", &["kontiki-backup", "kontiki-cli"], "only backups and traces are sent over HTTP"),
    ("turmoil", &["kontiki-testing"], "production code does not know that it is simulated"),
    (
        "clap*",
        &["kontiki-cli", "kontiki-bench", "kontiki-chaos", "kontiki-micro", "kontiki-sim"],
        "only the command line reads the command line",
    ),
    (
        "opentelemetry*",
        &["kontiki-cli"],
        "a host must be free to choose its version of OpenTelemetry",
    ),
    (
        "tracing-opentelemetry",
        &["kontiki-cli"],
        "a host must be free to choose its version of OpenTelemetry",
    ),
    ("toml", &["kontiki-cli", "kontiki-tidy"], "only the command line reads settings files"),
];

/// Packages that a crate must never use, with the reason.
const NEVER: &[(&[&str], &[&str], &str)] = &[
    (
        &["kontiki-types", "kontiki-storage", "kontiki-placement"],
        &["tokio*", "tonic*", "openraft*", "rand", "rand_*", "turmoil", "futures", "uuid"],
        "the core is deterministic and does no I/O of its own",
    ),
    (
        &["kontiki-proto"],
        &["tokio*", "openraft*", "rocksdb", "rand"],
        "proto is generated code and conversions",
    ),
    (
        &["kontiki-raft"],
        &["tonic*", "prost*", "hyper*"],
        "raft declares a Transport that the server implements",
    ),
    (
        &["kontiki-console"],
        &["axum*", "hyper*"],
        "the console fits any version of any web framework",
    ),
    (&["kontiki-client"], &["rocksdb", "openraft*"], "a remote user must not compile RocksDB"),
    (
        &["kontiki-checker"],
        &["tokio*", "tonic*", "openraft*", "rocksdb", "rand", "rand_*", "turmoil"],
        "a judge is a function of the history: the same history, the same verdict",
    ),
];

/// The features that enable the etcd front end, as (crate, feature, what it enables). They let an
/// embedding application avoid compiling the front end.
const ETCD: [(&str, &str, &str); 2] =
    [("kontiki", "etcd", "kontiki-server/etcd"), ("kontiki-server", "etcd", "dep:kontiki-etcd")];

/// The features that enable RocksDB. They are on by default, and only the test kit and remote users
/// of backups build without them.
const ROCKSDB: [(&str, &str, &str); 5] = [
    ("kontiki-backup", "default", "rocksdb"),
    ("kontiki-backup", "rocksdb", "dep:kontiki"),
    ("kontiki-server", "default", "rocksdb"),
    ("kontiki-server", "rocksdb", "kontiki-storage/rocksdb"),
    ("kontiki-storage", "default", "rocksdb"),
];

/// The feature that lets backups use S3, as (crate, feature, what it enables): the object store's
/// client, and the crates that its requests need.
const S3: (&str, &str, [&str; 8]) = (
    "kontiki-backup",
    "s3",
    [
        "dep:async-trait",
        "dep:base64",
        "dep:kontiki-tls",
        "dep:md-5",
        "dep:object_store",
        "dep:quick-xml",
        "dep:reqwest",
        "kontiki-tls/system-roots",
    ],
);

/// The feature with which an HTTPS client trusts the system's authorities. Only backups to S3 need
/// it.
const SYSTEM_ROOTS: (&str, &str, &str) =
    ("kontiki-tls", "system-roots", "dep:rustls-platform-verifier");

/// The feature that selects rustls's own crypto provider.
const PROVIDER: [(&str, &str, &str); 3] = [
    ("kontiki", "aws-lc-rs", "kontiki-client/aws-lc-rs"),
    ("kontiki-client", "aws-lc-rs", "kontiki-tls/aws-lc-rs"),
    ("kontiki-tls", "aws-lc-rs", "rustls/aws_lc_rs"),
];

/// What the feature `uuid` enables in each crate that has it.
const UUID: [(&str, &[&str]); 2] = [
    ("kontiki", &["kontiki-client/uuid"]),
    ("kontiki-client", &["dep:uuid", "foundationdb-tuple/uuid"]),
];

/// What the feature `schedules` enables in each crate that has it.
const SCHEDULES: [(&str, &[&str]); 2] = [
    ("kontiki", &["recipes", "kontiki-recipes/schedules"]),
    ("kontiki-recipes", &["dep:croner", "dep:jiff"]),
];

/// The feature that re-exports the console.
const CONSOLE: (&str, &str, &str) = ("kontiki", "console", "dep:kontiki-console");

/// The feature that re-exports the recipes.
const RECIPES: (&str, &str, &str) = ("kontiki", "recipes", "dep:kontiki-recipes");

/// The feature that re-exports the test kit to applications. It enables nothing but that
/// dependency.
const TESTING: (&str, &str, &str, &str) =
    ("kontiki", "testing", "kontiki-testing", "dep:kontiki-testing");

/// The crates with their own lint settings. They need `unsafe` in one file
/// (`tests/chaos/src/kernel.rs`), and the workspace's `forbid(unsafe_code)` allows no exceptions.
const OWN_LINTS: &[&str] = &["kontiki-chaos"];

/// The parts of a crate's manifest that the rules check.
pub struct Manifest {
    /// Its directory, relative to the root.
    pub folder: String,
    /// Its package name.
    pub name: String,
    /// Everything it names in any dependency section.
    pub dependencies: BTreeSet<String>,
    /// Names of dependencies that do not say `workspace = true`.
    pub not_inherited: Vec<String>,
    /// Its features, and what each switches on.
    pub features: Vec<(String, Vec<String>)>,
    /// The names of its non-optional dependencies, excluding development ones.
    pub always: BTreeSet<String>,
    /// The features that it enables in its dependencies, as (dependency, feature), excluding
    /// development dependencies.
    pub switched_on: Vec<(String, String)>,
    /// Whether it inherits the workspace's lints.
    pub lints_inherited: bool,
}

impl Manifest {
    /// Reads a `Cargo.toml`.
    pub fn parse(folder: &str, text: &str) -> Self {
        let toml: toml::Table =
            text.parse().unwrap_or_else(|error| panic!("{folder}/Cargo.toml: {error}"));
        let mut sections: Vec<(&str, &toml::Table)> = Vec::new();
        let mut tables = vec![&toml];
        if let Some(targets) = toml.get("target").and_then(toml::Value::as_table) {
            tables.extend(targets.values().filter_map(toml::Value::as_table));
        }

        for table in tables {
            for section in ["dependencies", "dev-dependencies", "build-dependencies"] {
                sections.extend(
                    table
                        .get(section)
                        .and_then(toml::Value::as_table)
                        .map(|found| (section, found)),
                );
            }
        }

        let mut dependencies = BTreeSet::new();
        let mut not_inherited = Vec::new();
        let mut always = BTreeSet::new();
        let mut switched_on = Vec::new();
        let entries = sections
            .into_iter()
            .flat_map(|(section, table)| table.iter().map(move |entry| (section, entry)));
        for (section, (name, value)) in entries {
            // A renamed dependency counts under its real name.
            let real = value.get("package").and_then(toml::Value::as_str).unwrap_or(name);
            dependencies.insert(real.to_owned());
            if section != "dev-dependencies" {
                switched_on.extend(
                    strings(value.get("features"))
                        .into_iter()
                        .map(|feature| (real.to_owned(), feature)),
                );
                if value.get("optional").and_then(toml::Value::as_bool) != Some(true) {
                    always.insert(real.to_owned());
                }
            }

            if value.get("workspace").and_then(toml::Value::as_bool) != Some(true) {
                not_inherited.push(name.clone());
            }
        }

        let name = toml["package"]["name"].as_str().expect("a package has a name").to_owned();
        let features = toml.get("features").and_then(toml::Value::as_table).into_iter().flatten();
        let features = features.map(|(name, value)| (name.clone(), strings(Some(value)))).collect();
        let lints = toml
            .get("lints")
            .and_then(|lints| lints.get("workspace"))
            .and_then(toml::Value::as_bool);
        let lints_inherited = lints == Some(true);
        Self {
            folder: folder.to_owned(),
            name,
            dependencies,
            not_inherited,
            features,
            always,
            switched_on,
            lints_inherited,
        }
    }
}

fn strings(array: Option<&toml::Value>) -> Vec<String> {
    let array = array.and_then(toml::Value::as_array).into_iter().flatten();
    array.filter_map(|value| value.as_str().map(str::to_owned)).collect()
}

fn covers(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start))
}

/// Checks that every crate has a row in `LAYERS`, and depends only on the workspace crates listed
/// there.
pub fn check_layers(manifests: &[Manifest]) -> Vec<String> {
    let mut violations = Vec::new();
    for manifest in manifests {
        let Some((_, allowed)) = LAYERS.iter().find(|(name, _)| *name == manifest.name) else {
            violations.push(format!(
                "{}: crate {} has no row in the layer table",
                manifest.folder, manifest.name
            ));
            continue;
        };
        let ours = manifest
            .dependencies
            .iter()
            .filter(|name| LAYERS.iter().any(|(known, _)| known == name));
        for dependency in ours.filter(|name| !allowed.contains(&name.as_str())) {
            violations.push(format!(
                "{} must not depend on {dependency}; it may use {allowed:?}",
                manifest.name
            ));
        }
    }
    violations
}

/// Checks that no crate uses a package that is banned for it or reserved for other crates.
pub fn check_never(manifests: &[Manifest]) -> Vec<String> {
    let mut violations = Vec::new();
    for manifest in manifests {
        for dependency in &manifest.dependencies {
            let homes = ONLY.iter().filter(|(pattern, _, _)| covers(pattern, dependency));
            for (_, homes, why) in
                homes.filter(|(_, homes, _)| !homes.contains(&manifest.name.as_str()))
            {
                violations.push(format!(
                    "{} uses {dependency}, which only {homes:?} may: {why}",
                    manifest.name
                ));
            }
            let bans =
                NEVER.iter().filter(|(crates, _, _)| crates.contains(&manifest.name.as_str()));
            for (_, _, why) in bans.filter(|(_, patterns, _)| {
                patterns.iter().any(|pattern| covers(pattern, dependency))
            }) {
                violations.push(format!("{} must never use {dependency}: {why}", manifest.name));
            }
        }
    }
    violations
}

/// Checks that the folder name matches the crate name, versions are declared only in the workspace,
/// lints are inherited, and only the allowed features exist.
pub fn check_shape(manifests: &[Manifest]) -> Vec<String> {
    let mut violations = Vec::new();
    for manifest in manifests {
        let expected = match manifest.folder.strip_prefix("crates/") {
            Some(folder) => folder.to_owned(),
            None => format!("kontiki-{}", manifest.folder.rsplit('/').next().unwrap_or_default()),
        };
        if manifest.name != expected {
            violations.push(format!(
                "{} holds crate {}; it should be {expected}",
                manifest.folder, manifest.name
            ));
        }
        for dependency in &manifest.not_inherited {
            violations.push(format!(
                "{}: {dependency} is declared here; declare it once in the workspace's table",
                manifest.name
            ));
        }
        if !manifest.lints_inherited && !OWN_LINTS.contains(&manifest.name.as_str()) {
            violations.push(format!("{} does not inherit the workspace's lints", manifest.name));
        }
        violations.extend(check_features(manifest));
    }
    violations
}

/// Checks that each feature of a crate only enables a dependency on a whole crate, and that the
/// test kit is always opt-in.
fn check_features(manifest: &Manifest) -> Vec<String> {
    let (home, testing, kit, content) = TESTING;
    let mut violations = Vec::new();
    for (feature, contents) in &manifest.features {
        let is_this = |(name, known, content): &(&str, &str, &str)| {
            *name == manifest.name && known == feature && *contents == [*content]
        };
        let is_s3 = manifest.name == S3.0 && feature == S3.1 && *contents == S3.2;
        let is_engine = [("kontiki-storage", "rocksdb"), ("kontiki-bench", "peers")]
            .contains(&(&manifest.name, feature))
            && contents.iter().all(|one| one.starts_with("dep:"));
        let is_uuid = feature == "uuid"
            && UUID.iter().any(|(name, enabled)| *name == manifest.name && contents == enabled);
        let is_schedules = feature == "schedules"
            && SCHEDULES
                .iter()
                .any(|(name, enabled)| *name == manifest.name && contents == enabled);
        let is_of_fuzzing = manifest.name == "kontiki-replay";
        if !is_s3
            && !is_of_fuzzing
            && !is_uuid
            && !is_schedules
            && !is_engine
            && !PROVIDER.iter().any(is_this)
            && !ETCD
                .iter()
                .chain(&ROCKSDB)
                .chain([&CONSOLE, &RECIPES, &SYSTEM_ROOTS, &(home, testing, content)])
                .any(is_this)
        {
            violations.push(format!(
                "{} has feature {feature} = {contents:?}: there is one build of production code; \
                 only `{testing}`, `aws-lc-rs`, `console`, `recipes`, `etcd`, `peers`, `rocksdb`, \
                 `s3`, `schedules`, `system-roots` and `uuid` exist, which only add dependencies",
                manifest.name
            ));
        }
    }

    if manifest.folder.starts_with("crates/") && manifest.always.contains(kit) {
        violations.push(format!(
            "{} always depends on {kit}, which is for tests: make it optional",
            manifest.name
        ));
    }

    let on = |(dependency, feature): &&(String, String)| dependency == home && feature == testing;
    if manifest.switched_on.iter().any(|switched| on(&switched)) {
        violations.push(format!(
            "{} switches {home}/{testing} on: only dev-dependencies may",
            manifest.name
        ));
    }
    violations
}

/// Checks that pre-releases, openraft's crates and bincode are pinned with `=`. Our own crates must
/// name the workspace's version, because a packaged crate has no paths and finds the other crates
/// of its release by version.
pub fn check_pins(workspace: &str) -> Vec<String> {
    let toml: toml::Table = workspace.parse().expect("the workspace manifest parses");
    let released =
        toml["workspace"].get("package").and_then(|package| package.get("version")?.as_str());
    let released = format!("={}", released.unwrap_or_default());
    let mut violations = Vec::new();
    for (name, value) in
        toml["workspace"]["dependencies"].as_table().expect("dependencies are a table")
    {
        let version = value.as_str().or_else(|| value.get("version").and_then(toml::Value::as_str));
        let packaged = value
            .get("path")
            .and_then(toml::Value::as_str)
            .is_some_and(|path| path.starts_with("crates/"));
        if packaged && version != Some(released.as_str()) {
            violations.push(format!("{name} must have version = \"{released}\" beside its path"));
        }
        let Some(version) = version else { continue };
        let must = version.contains('-') || name == "bincode" || name.starts_with("openraft");
        if must && !version.starts_with('=') {
            violations.push(format!(
                "{name} = \"{version}\" must be pinned with `=`: it would drift by itself"
            ));
        }
        if version.contains('*') {
            violations.push(format!("{name} = \"{version}\" is a wildcard"));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(name: &str, rest: &str) -> Manifest {
        Manifest::parse(
            &format!("crates/{name}"),
            &format!("[package]\nname = \"{name}\"\n[lints]\nworkspace = true\n{rest}"),
        )
    }

    #[test]
    fn a_dependency_upwards_is_found_in_every_section() {
        for section in [
            "dependencies",
            "dev-dependencies",
            "build-dependencies",
            "target.'cfg(unix)'.dependencies",
        ] {
            let bad =
                manifest("kontiki-client", &format!("[{section}]\nkontiki-raft.workspace = true"));
            let found = check_layers(&[bad]);
            assert_eq!(found.len(), 1, "{section}");
            assert!(
                found[0].starts_with("kontiki-client must not depend on kontiki-raft"),
                "{found:?}"
            );
        }
        let good = manifest(
            "kontiki-raft",
            "[dependencies]\n\
             kontiki-storage.workspace = true\n\
             bytes.workspace = true",
        );
        assert!(check_layers(&[good]).is_empty());
        assert_eq!(check_layers(&[manifest("kontiki-new", "")]).len(), 1);
    }

    #[test]
    fn a_forbidden_package_is_found_also_when_it_is_renamed() {
        let bad = manifest(
            "kontiki-storage",
            "[dependencies]\nclock = { package = \"tokio\", version = \"1\" }",
        );
        assert_eq!(check_never(&[bad]).len(), 1);
        let bad = manifest(
            "kontiki-server",
            "[dependencies]\n\
             openraft-rt.workspace = true\n\
             turmoil.workspace = true",
        );
        assert_eq!(check_never(&[bad]).len(), 2);
        let bad = manifest("kontiki-raft", "[dependencies]\ntonic.workspace = true");
        assert_eq!(check_never(&[bad]).len(), 1);
        let good = manifest(
            "kontiki-raft",
            "[dependencies]\nopenraft.workspace = true\ntokio.workspace = true",
        );
        assert!(check_never(&[good]).is_empty());
    }

    #[test]
    fn shape_finds_foreign_names_local_versions_missing_lints_and_sim_features() {
        let text = "[package]\nname = \"other\"\n\
                    [dependencies]\n\
                    bytes = \"1\"\n\
                    [features]\nsim = []";
        assert_eq!(check_shape(&[Manifest::parse("crates/kontiki-x", text)]).len(), 4);
        assert!(
            check_shape(&[manifest("kontiki-x", "[dependencies]\nbytes.workspace = true")])
                .is_empty()
        );
        let within = |name: &str| {
            Manifest::parse(
                "tests/checker",
                &format!("[package]\nname = \"{name}\"\n[lints]\nworkspace = true"),
            )
        };
        assert!(check_shape(&[within("kontiki-checker")]).is_empty());
        let kit = "[features]\n\
                   testing = [\"dep:kontiki-testing\"]\n\
                   [dependencies]\n\
                   kontiki-testing = { workspace = true, optional = true }";
        assert!(check_shape(&[manifest("kontiki", kit)]).is_empty());
        assert_eq!(check_shape(&[manifest("kontiki-server", kit)]).len(), 1, "a feature elsewhere");
        assert_eq!(
            check_shape(&[manifest("kontiki", &kit.replace("= [", "= [\"more\", "))]).len(),
            1,
            "it does more"
        );
        assert_eq!(
            check_shape(&[manifest("kontiki", &kit.replace(", optional = true", ""))]).len(),
            1,
            "everybody gets it"
        );
        let on = |section| {
            format!(
                "[{section}]\n\
                 kontiki = {{ workspace = true, features = [\"testing\"] }}"
            )
        };
        assert_eq!(check_shape(&[manifest("kontiki-cli", &on("dependencies"))]).len(), 1);
        assert!(check_shape(&[manifest("kontiki-cli", &on("dev-dependencies"))]).is_empty());
        assert_eq!(check_shape(&[within("kontiki-tests-checker")]).len(), 1);
    }

    #[test]
    fn an_unpinned_alpha_is_found() {
        let table = |line: &str| format!("[workspace.dependencies]\n{line}");
        assert_eq!(check_pins(&table("openraft = { version = \"0.10.0-alpha.37\" }")).len(), 1);
        assert_eq!(check_pins(&table("new = \"2.0.0-rc.1\"")).len(), 1);
        assert_eq!(check_pins(&table("bincode = \"2.0.1\"")).len(), 1);
        assert_eq!(check_pins(&table("bytes = \"*\"")).len(), 1);
        assert!(check_pins(&table("openraft = \"=0.10.0-alpha.37\"\nbytes = \"1\"")).is_empty());
    }

    #[test]
    fn a_crate_without_the_version_of_its_release_is_found() {
        let ours = |line: &str| {
            format!(
                "[workspace.package]\n\
                 version = \"0.2.0\"\n\
                 [workspace.dependencies]\n\
                 kontiki = {{ path = \"{line} }}"
            )
        };
        assert_eq!(check_pins(&ours("crates/kontiki\"")).len(), 1);
        assert_eq!(check_pins(&ours("crates/kontiki\", version = \"=0.1.0\"")).len(), 1);
        assert!(check_pins(&ours("crates/kontiki\", version = \"=0.2.0\"")).is_empty());
        assert!(check_pins(&ours("tests\"")).is_empty(), "tests are not packaged");
    }
}
